"""Keeps each imported DATE on its calendar day.

OrientDB stores a DATE as midnight in the time zone of its database, and an export does not record that zone. In any
other zone, the same instant can fall on another day. So an import checks that the DATEs fit the zone that it was given,
and a merge moves them to the zone of the target database.
"""

import json
import re
from collections import Counter
from contextlib import suppress
from datetime import UTC, tzinfo
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec

from quiesce.errors import TimeZoneRequired
from quiesce.records.dates import find_day, holds_dates
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.schema import Schema, load_time_zone
from quiesce.sql.expressions.conversion import to_milliseconds
from quiesce.sql.times import attach_time_zone
from quiesce.text import DAY_MS, HOUR_MS, MINUTE_MS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce_core.orientdb.options import ImportOptions
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce_core.orientdb.survey import ExportSurvey

# The UTC offsets that are in use: the quarter hours from -12:00 to +14:00.
_OFFSETS_MS = range(-12 * HOUR_MS, 14 * HOUR_MS + 1, 15 * MINUTE_MS)
_MAX_LISTED_OFFSETS = 4
# The days of about 270 years.
_MAX_CACHED_VALUES = 100_000
# Up to this number, searching a batch for each field name is faster than listing the classes in it.
_MAX_SEARCHED_NAMES = 5

_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_NUMBER = re.compile(rb"-?\d{1,19}")
_CLASS_NAME = re.compile(rb'@class":\s*+(%b)' % _STRING)
# A number, or a list or map up to its first closing bracket.
_VALUE = rb'\s*:\s*(-?\d+|[\[{](?:%b|[^\]}"])*+)' % _STRING
# The type code of a DATE. Only Quiesce writes it.
_DATE_CODE = re.compile(rb'=a[,"]')
_split_container = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw]).decode


class ImportZones(NamedTuple):
    """The names of the time zones of an import."""

    # The zone of the exported database, and the zone of the database that receives the records.
    source: str
    target: str
    # Neither the user nor the file named the source zone, so a DATE that does not fit it must stop the import.
    is_assumed: bool


def choose_time_zones(survey: ExportSurvey, options: ImportOptions) -> ImportZones:
    """Return the time zones of an import."""
    source = options.time_zone
    if source in (None, "UTC"):
        # UTC, unless Quiesce wrote the file and recorded another zone in it.
        source = Schema(Database(preserved=survey.preserved)).time_zone_name
    is_assumed = options.time_zone is None and not survey.info.quiesce_json
    return ImportZones(source, survey.target_time_zone or source, is_assumed)


class DayConverter:
    """Counts the DATEs that are not midnight in the source zone, and moves all DATEs to the target zone.

    Raises:
        InvalidRequest: a time zone is unknown.
    """

    def __init__(self, survey: ExportSurvey, zones: ImportZones) -> None:
        self.zones = zones
        self._file = survey.path
        self._source = load_time_zone(zones.source)
        self._target = load_time_zone(zones.target)
        self._moves_dates = zones.source != zones.target
        self._fields_by_class = _collect_date_fields(survey)
        names = frozenset[str]().union(*self._fields_by_class.values())
        is_searchable = len(names) <= _MAX_SEARCHED_NAMES and all(map(str.isascii, names))
        self._searched_names = [json.dumps(name).encode() for name in names] if is_searchable else None
        # Whether a value is midnight in the source zone, unless that is UTC.
        self._days: dict[bytes, bool] = {}
        # The numbers that `_needs_parsing` has already accepted.
        self._fitting_values: set[bytes] = set()
        self.moved_count = 0
        # The "misfits" are the DATEs that are not midnight. The first is described as `#12:3 born`.
        self.misfit_count = 0
        self.first_misfit = ""
        self._misfits_by_minute: Counter[int] = Counter()

    @property
    def has_date_properties(self) -> bool:
        """Whether any class declares a DATE."""
        return bool(self._fields_by_class)

    @property
    def confirms_zone(self) -> bool:
        """Whether there were DATEs, and all of them are midnight in a source zone other than UTC."""
        return any(self._days.values()) and not self.misfit_count

    def convert_days(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Check the DATEs of a batch, whose date strings must already be numbers, and move them if necessary."""
        if not self._fields_by_class and not self._moves_dates:
            return records
        converted: list[ExportedRecord] = []
        for _, group in groupby(records, attrgetter("cluster")):
            members = list(group)
            converted += map(self._convert_record, members) if self._needs_parsing(members) else members
        return converted

    def build_error(self) -> TimeZoneRequired:
        """Return the error for the misfits found so far. The source zone must be UTC."""
        counts = Counter(
            {offset_ms: self._misfits_by_minute[-offset_ms % DAY_MS // MINUTE_MS] for offset_ms in _OFFSETS_MS}
        )
        offsets = ", ".join(
            f"{_format_offset(offset_ms)} fits {count:,}"
            for offset_ms, count in (+counts).most_common(_MAX_LISTED_OFFSETS)
        )
        return TimeZoneRequired(
            file=self._file, count=self.misfit_count, example=self.first_misfit, offsets=offsets or "no offset fits"
        )

    def _needs_parsing(self, records: list[ExportedRecord]) -> bool:
        """Return False if no DATE in the records needs attention. Searching them all at once keeps an import fast."""
        text = b"".join(map(attrgetter("body"), records))
        if self._moves_dates and _DATE_CODE.search(text):
            return True
        if self._searched_names is not None and not any(name in text for name in self._searched_names):
            return False
        fields: set[str] = set()
        for class_name in _list_class_names(text):
            # A blob can contain anything.
            with suppress(ValueError):
                fields |= self._get_date_fields(class_name)
        if not fields:
            return False
        values = set(re.findall(rb"(?:%b)%b" % (b"|".join(map(_match_name, sorted(fields))), _VALUE), text))
        if self._moves_dates:
            return bool(values)
        values = values.difference(self._fitting_values)
        numbers = _NUMBER.findall(b" ".join(values))
        if not all(map(self._is_midnight, numbers)):
            return True
        if len(self._fitting_values) < _MAX_CACHED_VALUES:
            # Unlike single numbers, lists and maps rarely repeat, and can be large.
            self._fitting_values |= values.intersection(numbers)
        return False

    def _get_date_fields(self, class_json: bytes) -> frozenset[str]:
        return self._fields_by_class.get(to_lower_case(json.loads(class_json) or ""), frozenset())

    def _is_midnight(self, number: bytes) -> bool:
        if self._source is UTC:
            return int(number) % DAY_MS == 0
        if number not in self._days:
            if len(self._days) >= _MAX_CACHED_VALUES:
                self._days.clear()
            self._days[number] = find_day(self._source, int(number)) is not None
        return self._days[number]

    def _convert_record(self, record: ExportedRecord) -> ExportedRecord:
        if record.kind != DOCUMENT:
            return record
        try:
            body = self._convert_container(record.body, record)
        except ValueError, msgspec.DecodeError, TypeError, AttributeError, RecursionError:
            # The record is malformed. The check of the import or the nodes report why.
            return record
        return record if body is record.body else record._replace(body=body)

    def _convert_container(self, text: bytes, record: ExportedRecord, date_field: str = "") -> bytes:
        """Convert a document, list or map. `date_field` is set for the value of a property whose items are DATEs."""
        items = _split_container(text)
        declared: frozenset[str] = frozenset()
        coded: set[str] = set()
        if isinstance(items, dict):
            if "@type" in items:
                date_field = ""
            declared = self._get_date_fields(bytes(items.get("@class", b"null")))
            if _DATE_CODE.search(field_types := bytes(items.get("@fieldTypes", b""))):
                coded = {entry.removesuffix("=a") for entry in json.loads(field_types).split(",")}

        is_changed = False
        for key, raw in list(items.items() if isinstance(items, dict) else enumerate(items)):
            value = new_value = bytes(raw)
            field = str(key) if key in declared else date_field
            if value[0] in b"[{":
                if field or b'"@' in value:
                    new_value = self._convert_container(value, record, field if key in declared else "")
            elif (field or key in coded) and _NUMBER.fullmatch(value):
                # With the type code of a DATE, midnight in UTC stands for that day in every time zone.
                is_plain_day = key in coded and int(value) % DAY_MS == 0
                if field or not is_plain_day:
                    new_value = self._convert_date(value, record, field or str(key), is_plain_day=is_plain_day)
            if new_value != value:
                items[key] = msgspec.Raw(new_value)  # type: ignore[call-overload, index]
                is_changed = True
        return msgspec.json.encode(items) if is_changed else text

    def _convert_date(self, number: bytes, record: ExportedRecord, field: str, *, is_plain_day: bool) -> bytes:
        time_ms = int(number)
        if not is_plain_day and not self._is_midnight(number):
            self.misfit_count += 1
            self.first_misfit = self.first_misfit or f"{record.rid} {field}"
            if time_ms % MINUTE_MS == 0:
                self._misfits_by_minute[time_ms % DAY_MS // MINUTE_MS] += 1
        if not self._moves_dates:
            return number
        moved_ms = _move_date(time_ms, UTC if is_plain_day else self._source, self._target)
        self.moved_count += moved_ms != time_ms
        return b"%d" % moved_ms


def _move_date(time_ms: int, source: tzinfo, target: tzinfo) -> int:
    """Return the instant at which the clocks in `target` show the same day and time as those in `source`."""
    try:
        local_time = (EPOCH + time_ms * MILLISECOND).astimezone(source)
        # Where the clocks change at midnight, a day starts at another time.
        if find_day(source, time_ms) is not None:
            return to_milliseconds(local_time.date(), target)
        return to_milliseconds(attach_time_zone(local_time, target))
    except OverflowError, ValueError:
        # The value is outside the calendar, so it has no day to keep.
        return time_ms


def _collect_date_fields(survey: ExportSurvey) -> dict[str, frozenset[str]]:
    """Return the properties that hold DATEs, including inherited ones, by lower-case class name."""
    fields_by_class: dict[str, frozenset[str]] = {}
    # In a merge, a property counts if either the file or the database declares it.
    for classes in (survey.record_classes, [*survey.classes, *survey.target_classes]):
        schema = Schema(Database(classes=classes))
        for name in schema.classes:
            properties = schema.get_properties(name).values()
            if fields := frozenset(declared.name for declared in properties if holds_dates(declared)):
                fields_by_class[name] = fields | fields_by_class.get(name, frozenset())
    return fields_by_class


def _list_class_names(text: bytes) -> set[bytes]:
    """Return the JSON of each class name in a text."""
    # Most texts contain only one class. Counting its name is much faster than matching every occurrence.
    first = _CLASS_NAME.search(text)
    if first is not None and text.count(first[0]) == text.count(b"@class"):
        return {first[1]}
    return set(_CLASS_NAME.findall(text))


def _match_name(name: str) -> bytes:
    """Return a pattern for a field name in JSON, whose non-ASCII characters may or may not be escaped."""
    escaped = re.escape(json.dumps(name).encode())
    if name.isascii():
        return escaped
    return rb"(?i:%b)|%b" % (escaped, re.escape(msgspec.json.encode(name)))


def _format_offset(offset_ms: int) -> str:
    hours, minutes = divmod(abs(offset_ms) // MINUTE_MS, 60)
    return f"UTC{'-' if offset_ms < 0 else '+'}{hours:02}:{minutes:02}"
