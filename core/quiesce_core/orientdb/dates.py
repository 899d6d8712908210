"""Converts the dates that an export stores as strings into Unix milliseconds.

OrientDB 1.4 and earlier (up to exporter version 5) write every date as `yyyy-MM-dd HH:mm:ss:SSS`. OrientDB 2.1 and
later write dates in embedded documents as `yyyy-MM-dd HH:mm:ss`. Both forms use the database's time zone, which the
export does not record.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import maybe_dated
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json

# The last exporter version that wrote dates without a type.
LAST_UNTYPED_DATES_VERSION = 5
MAX_LISTED = 5

_QUOTED_DATE = re.compile(rb'"\d{4}-\d\d-\d\d(?: \d\d:\d\d:\d\d(?::\d{3})?)?"')
_DATE_TEXT = re.compile(r"(\d{4})-(\d\d)-(\d\d)(?: (\d\d):(\d\d):(\d\d)(?::(\d{3}))?)?")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_DATE_TYPES = frozenset({"DATE", "DATETIME"})
_DATE_TYPE_CODES = frozenset("ta")
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT


def parse_date_ms(text: str, zone: tzinfo) -> int | None:
    """Parse a date string from an export into Unix milliseconds. Return None if it is not a valid date."""
    match = _DATE_TEXT.fullmatch(text)
    if not match:
        return None
    try:
        year, month, day, hour, minute, second, millisecond = (int(part or 0) for part in match.groups())
        timestamp = datetime(year, month, day, hour, minute, second, tzinfo=zone)
        return (timestamp - _EPOCH) // _MILLISECOND + millisecond
    except ValueError, OverflowError:
        return None


@dataclass(slots=True)
class DateConverter:
    """Converts date strings into Unix milliseconds, which is how an export stores all other dates.

    Attributes:
        types: the declared type of each property, including inherited ones, by class name and property name.
        zone: the time zone of the exported database.
        exporter_version: the exporter version of the file.
    """

    types: Mapping[str, Mapping[str, str]]
    zone: tzinfo
    exporter_version: int
    # The number of converted fields.
    converted_count: int = 0
    # The number of fields left as strings: untyped strings that look like dates, and typed dates that do not parse.
    unconverted_count: int = 0
    # The paths of the first MAX_LISTED unconverted fields.
    unconverted_paths: list[str] = field(default_factory=list)

    def convert_dates(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records with their date strings converted. Records without date strings are unchanged."""
        candidate_indexes = maybe_dated(records)
        if not candidate_indexes:
            return records
        converted = list(records)
        for index in candidate_indexes:
            record = records[index]
            if record.kind == _DOCUMENT and _QUOTED_DATE.search(record.body):
                converted[index] = self._convert_record_dates(record)
        return converted

    def _convert_record_dates(self, record: ExportedRecord) -> ExportedRecord:
        body = parse_json(record.body)
        fields = self._convert_document_dates(body, f"{record.rid} ")
        return record if fields == body else record._replace(body=format_json(fields).encode("ascii"))

    def _convert_document_dates(self, fields: JsonPairs, path: str) -> JsonPairs:
        """Return a document with its date strings converted to milliseconds, and `@fieldTypes` updated to match.

        A string is converted only if the schema or `@fieldTypes` declares it as a date. Unparsable dates, and untyped
        strings that look like dates, stay strings and are reported. `path` prefixes the field names in that report.
        """
        values_by_name: dict[str, Any] = dict(fields)
        entries = [entry.rpartition("=") for entry in values_by_name.get("@fieldTypes", "").split(",") if entry]
        codes = {name: code for name, _, code in entries}
        declared_types = self.types.get(values_by_name.get("@class", ""), {})

        for name, value in values_by_name.items():
            if name.startswith("@"):
                continue
            # JsonNumber is a subclass of str, but is never a date string.
            if not isinstance(value, str) or isinstance(value, JsonNumber):
                values_by_name[name] = self._convert_nested_dates(value, f"{path}{name}")
                continue

            has_date_type = declared_types.get(name) in _DATE_TYPES or codes.get(name) in _DATE_TYPE_CODES
            date_ms = parse_date_ms(value, self.zone) if has_date_type else None
            if date_ms is not None:
                values_by_name[name] = JsonNumber(date_ms)
                codes.setdefault(name, "t")  # OrientDB's type code for DATETIME
                self.converted_count += 1
                continue

            is_untyped = declared_types.get(name) is None and name not in codes
            if has_date_type or (is_untyped and self._looks_like_legacy_date(value)):
                # Drop the type code, because a value that does not match its type makes the whole record unreadable.
                if codes.get(name) in _DATE_TYPE_CODES:
                    del codes[name]
                self._record_unconverted(f"{path}{name}")

        values_by_name.pop("@fieldTypes", None)
        if codes:
            values_by_name["@fieldTypes"] = ",".join(f"{name}={code}" for name, code in codes.items())
        return JsonPairs(values_by_name.items())

    def _convert_nested_dates(self, value: Any, path: str) -> Any:
        """Convert the dates in any documents embedded in `value`. Date strings in collections are only reported."""
        if isinstance(value, JsonPairs):
            if any(key == "@type" for key, _ in value):
                return self._convert_document_dates(value, f"{path}.")
            return JsonPairs((key, self._convert_nested_dates(item, f"{path}.{key}")) for key, item in value)
        if isinstance(value, list):
            return [self._convert_nested_dates(item, f"{path}[{index}]") for index, item in enumerate(value)]
        if isinstance(value, str) and not isinstance(value, JsonNumber) and self._looks_like_legacy_date(value):
            self._record_unconverted(path)
        return value

    def _looks_like_legacy_date(self, text: str) -> bool:
        """Return whether this is an old export, and the untyped string is in the date format of old exports."""
        match = _DATE_TEXT.fullmatch(text)
        has_milliseconds = match is not None and match[7] is not None
        return 0 < self.exporter_version <= LAST_UNTYPED_DATES_VERSION and has_milliseconds

    def _record_unconverted(self, field_path: str) -> None:
        self.unconverted_count += 1
        if len(self.unconverted_paths) < MAX_LISTED:
            self.unconverted_paths.append(field_path)
