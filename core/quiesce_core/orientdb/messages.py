"""Converts the options and the progress of imports and exports to and from the messages of orientdb_files.proto.

A coordinator's child process turns progress callbacks into responses. The caller replays the responses into the same
callbacks, so that it can treat a remote import like a local one.
"""

from collections.abc import Callable
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

from quiesce.errors import InvalidRequest
from quiesce.v1.orientdb_files_pb2 import (
    FILE_STEP_CHECK,
    FILE_STEP_SURVEY,
    FILE_STEP_WRITE,
    ExportResponse,
    FileProgress,
    FileStep,
    ImportKeyConflict,
    ImportResponse,
    ImportSettings,
    ImportSkippedRecord,
    RecordClusterDone,
)
from quiesce_core.orientdb.exporter import ExportProgress
from quiesce_core.orientdb.imports.check import KeyConflict
from quiesce_core.orientdb.imports.report import ImportProgress
from quiesce_core.orientdb.options import ImportOptions, list_declared_options
from quiesce_core.orientdb.survey import SkippedRecord
from quiesce_core.schema.class_filter import ExactNames

# The lists that can be `ExactNames`, each with the field of ImportSettings that says so.
_EXACT_FLAGS = {"include_classes": "exact_includes", "exclude_classes": "exact_excludes"}


def import_options_to_message(options: ImportOptions) -> ImportSettings:
    """Convert import options to a protobuf message with the same field names."""
    values = {name: getattr(options, name) for name, _, _ in list_declared_options(ImportOptions)}
    values |= {flag: isinstance(values[name], ExactNames) for name, flag in _EXACT_FLAGS.items()}
    lists: dict[str, Any] = {name: sorted(value) for name, value in values.items() if isinstance(value, frozenset)}
    return ImportSettings(**values | lists)


def import_options_from_message(settings: ImportSettings) -> ImportOptions:
    """Decode a message from `import_options_to_message`. Unset fields get their default values.

    Raises:
        InvalidRequest: a string field has an invalid value.
    """
    parsers = {name: spec.parse for name, _, spec in list_declared_options(ImportOptions)}
    values: dict[str, Any] = {}
    for field, value in settings.ListFields():
        try:
            values[field.name] = parsers[field.name](value) if isinstance(value, str) else value
        except ValueError as error:
            raise InvalidRequest(detail=f"{field.name}: {error}") from None
    lists: dict[str, Any] = {
        name: frozenset(value) for name, value in values.items() if not isinstance(value, bool | str)
    }
    for name, flag in _EXACT_FLAGS.items():
        if values.pop(flag, False) and name in lists:
            lists[name] = ExactNames(lists[name])
    return ImportOptions(**values | lists)


class ImportResponder(ImportProgress):
    """Sends the progress of an import as responses.

    Args:
        send: delivers a response.
        is_due: returns whether it is time for another report about the same step. Other events are always sent.
        file: the file that is imported.
    """

    def __init__(self, send: Callable[[ImportResponse], None], is_due: Callable[[], bool], file: Path) -> None:
        self._send = send
        self._is_due = is_due
        self._file = file
        self._step: FileStep.ValueType | None = None

    def on_survey_progress(self, fraction: float) -> None:
        """Report the bytes that the first pass has read."""
        self._send_read_progress(FILE_STEP_SURVEY, fraction)

    def on_check_progress(self, fraction: float) -> None:
        """Report the bytes whose keys and links have been checked."""
        self._send_read_progress(FILE_STEP_CHECK, fraction)

    def on_records_written(self, records: int, total: int) -> None:
        """Report the records that have been written."""
        self._send_progress(FILE_STEP_WRITE, records, total)

    def on_key_conflict(self, conflict: KeyConflict) -> None:
        """Report two records with the same key."""
        self._send(ImportResponse(key_conflict=ImportKeyConflict(**_to_message_fields(conflict))))

    def on_record_skipped(self, skipped: SkippedRecord) -> None:
        """Report a skipped record."""
        self._send(ImportResponse(skipped=ImportSkippedRecord(**_to_message_fields(skipped))))

    def on_cluster_done(self, name: str, records: int) -> None:
        """Report a finished record cluster."""
        self._send(ImportResponse(cluster_done=RecordClusterDone(name=name, records=records)))

    def _send_read_progress(self, step: FileStep.ValueType, fraction: float) -> None:
        size = self._file.stat().st_size
        self._send_progress(step, round(fraction * size), size)

    def _send_progress(self, step: FileStep.ValueType, done: int, total: int) -> None:
        if self._is_due() or step != self._step or done == total:
            self._step = step
            self._send(ImportResponse(progress=FileProgress(step=step, done=done, total=total)))


def replay_import_response(response: ImportResponse, progress: ImportProgress) -> None:
    """Call the callback that made an `ImportResponder` send this response. Other responses are ignored."""
    match response.WhichOneof("event"):
        case "progress":
            _replay_progress(response.progress, progress)
        case "key_conflict":
            progress.on_key_conflict(KeyConflict(**_read_fields(response.key_conflict, KeyConflict)))
        case "skipped":
            progress.on_record_skipped(SkippedRecord(**_read_fields(response.skipped, SkippedRecord)))
        case "cluster_done":
            progress.on_cluster_done(response.cluster_done.name, response.cluster_done.records)


def _replay_progress(report: FileProgress, progress: ImportProgress) -> None:
    fraction = report.done / max(report.total, 1)
    if report.step == FILE_STEP_SURVEY:
        progress.on_survey_progress(fraction)
    elif report.step == FILE_STEP_CHECK:
        progress.on_check_progress(fraction)
    elif report.step == FILE_STEP_WRITE:
        progress.on_records_written(report.done, report.total)


def _to_message_fields(event: KeyConflict | SkippedRecord) -> dict[str, Any]:
    # Text that is quoted from the file may contain lone surrogates, which protobuf rejects.
    return {
        name: value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value
        for name, value in asdict(event).items()
    }


def _read_fields(message: object, dataclass_type: type[Any]) -> dict[str, Any]:
    return {field.name: getattr(message, field.name) for field in fields(dataclass_type)}


class ExportResponder(ExportProgress):
    """Sends the progress of an export as responses. See `ImportResponder` for the arguments."""

    def __init__(self, send: Callable[[ExportResponse], None], is_due: Callable[[], bool]) -> None:
        self._send = send
        self._is_due = is_due
        self._total_records = 0

    def on_scan_started(self, records: int) -> None:
        """Remember the approximate number of records."""
        self._total_records = records
        self.on_records_written(0)

    def on_records_written(self, records: int) -> None:
        """Report the records that have been written."""
        if self._is_due():
            progress = FileProgress(step=FILE_STEP_WRITE, done=records, total=max(records, self._total_records))
            self._send(ExportResponse(progress=progress))

    def on_cluster_done(self, name: str, records: int) -> None:
        """Report a finished record cluster."""
        self._send(ExportResponse(cluster_done=RecordClusterDone(name=name, records=records)))
