"""Exports a database in OrientDB's JSON format. All data comes from one scan, so the file is consistent."""

import asyncio
import os
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from quiesce.errors import QuiesceError
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.text import format_amount
from quiesce.v1.records_pb2 import Record, RecordKind, ScanResponse
from quiesce_core._native import RecordTexts, reserved_key_error
from quiesce_core.orientdb.export_file import ExportFile, ExportStream
from quiesce_core.orientdb.export_text import ENGINE_RECORD_STUBS, ExportLayout, format_record
from quiesce_core.orientdb.options import ExportOptions
from quiesce_core.records.scans import ExportClient, write_scan

# The maximum number of records listed in a note of the report.
_MAX_LISTED = 5
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_DEFAULT_OPTIONS = ExportOptions()


class ExportProgress:
    """Progress callbacks for an export. They do nothing by default; override the ones that you need."""

    def on_scan_started(self, records: int) -> None:
        """Called when the scan starts, or restarts after a failure, with the approximate number of records."""

    def on_classes_withheld(self, names: list[str]) -> None:
        """Called before anything is written, if the user may not read the database's security classes."""

    def on_records_written(self, records: int) -> None:
        """Called with the total number of records written so far."""

    def on_cluster_done(self, name: str, records: int) -> None:
        """Called when all records of a record cluster have been written."""


@dataclass(slots=True)
class ExportReport:
    """The result of an export."""

    database: str
    # None if the export was written to a file descriptor.
    file: Path | None
    # The OrientDB version that the file is written for.
    orientdb_version: str
    # The log index of the exported state.
    index: int
    records: int
    clusters: dict[str, int]
    classes: int
    indexes: int
    bytes_out: int
    # The number of records that were not exported, by record cluster name.
    left_out: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the form that `quiesce export --output json` prints, and that a coordinator sends."""
        return asdict(self) | {"file": str(self.file.absolute()) if self.file else None}


async def export_database(
    client: ExportClient,
    database: str,
    target: Path | int,
    *,
    options: ExportOptions = _DEFAULT_OPTIONS,
    gzip: bool = True,
    overwrite: bool = False,
    progress: ExportProgress | None = None,
) -> ExportReport:
    """Export a database as of a single log position, while other clients keep reading and writing.

    The output is reproducible: the same content always produces the same bytes.

    Args:
        client: a client connected to the cluster.
        database: the name of the database.
        target: a path (see `build_export_path`), or a file descriptor such as 1 for standard output. If the
            connection to the node breaks, an export to a path starts over. An export to a file descriptor fails
            if it already wrote data.
        options: what to export and how. `parse_export_options` builds them from OrientDB's console syntax.
        gzip: compress the file.
        overwrite: replace an existing file.
        progress: progress callbacks.

    Raises:
        FileExists, FileUnusable, UnknownDatabase, UnknownClass, UnknownRecordCluster, ...: the export failed. No new
            file is left behind, and an existing file is unchanged.
    """
    level = options.level if gzip else None
    if isinstance(target, Path):
        file: ExportStream = ExportFile(target, level=level, buffer_bytes=options.buffer_bytes, overwrite=overwrite)
    else:
        file = ExportStream(os.fdopen(target, "wb", options.buffer_bytes, closefd=False), level=level)

    try:
        # Each attempt at the scan gets a new writer, which is created from the scan's first message.
        create_writer = partial(_ScanWriter, file, database, options, progress or ExportProgress())
        writer = await write_scan(client, database, create_writer, _ScanWriter.write_scan_message, file.restart)
        report = writer.finish_export()
        await asyncio.to_thread(file.publish)
        report.file = target if isinstance(target, Path) else None
        report.bytes_out = file.bytes_out
        return report
    finally:
        # Does not remove a file that was published.
        file.discard()


class _ScanWriter:
    """Writes the messages of one scan to the file."""

    def __init__(
        self,
        file: ExportStream,
        database: str,
        options: ExportOptions,
        progress: ExportProgress,
        first_message: ScanResponse,
    ) -> None:
        """Plan the export from the database definition in the scan's first message, and write the file's header."""
        self._file = file
        self._options = options
        self._progress = progress
        self._separator = b",\n" if options.line_feeds else b","
        self._database = database
        self._layout = ExportLayout(first_message.database, options)
        self._log_index = first_message.index
        self._notes: list[str] = []
        # The number of records with invalid reserved keys, and the ids and reasons of the first few.
        self._invalid_count = 0
        self._invalid_listed: list[str] = []
        self._counts_by_cluster: dict[int, int] = {}
        self._cluster_names = self._layout.cluster_names
        # The id of the record cluster being written, or -1 before the first record.
        self._current_cluster = -1
        self._record_count = 0
        self._formatter = self._write_header()

    def write_scan_message(self, message: bytes) -> None:
        try:
            index, text, counts = self._formatter.format_scan(message)
        except ValueError as error:
            raise QuiesceError(detail=f"cannot decode a scan response: {error}") from error
        if index != self._log_index:
            raise QuiesceError(detail=f"the log index changed from {self._log_index} to {index} during a scan")
        if counts:
            self._write_records(text, counts)

    def _write_records(self, text: bytes, counts_by_cluster: list[tuple[int, int]]) -> None:
        self._file.write(text)
        for cluster, records in counts_by_cluster:
            self._count_cluster_records(cluster, records)
            self._record_count += records
        self._progress.on_records_written(self._record_count)

    def _write_header(self) -> RecordTexts:
        """Write everything that precedes the database's records, and return the native formatter for the records."""
        layout = self._layout
        self._progress.on_scan_started(layout.record_count)
        if layout.withheld_classes:
            self._progress.on_classes_withheld(layout.withheld_classes)
        self._file.write(layout.format_header())
        with_records = self._options.records
        if with_records:
            self._file.write(self._separator.join(ENGINE_RECORD_STUBS.values()))
        return RecordTexts(
            # Each record gets a separator before it, because the stubs come first.
            separator=self._separator,
            special_ids=list(ENGINE_RECORD_STUBS) if with_records else [],
            wanted=sorted(layout.filled_clusters) if layout.filtering else None,
            moved=list(layout.id_mapper.ids.items()),
            fallback=partial(self._format_special_record, layout),
        )

    def _format_special_record(
        self, layout: ExportLayout, cluster: int, position: int, version: int, kind: int, body: bytes
    ) -> bytes | None:
        """Format a record that the native formatter does not handle. Return None to omit the record."""
        if (cluster, position) in ENGINE_RECORD_STUBS:
            self._notes.append(f"record #{cluster}:{position} was not exported, because OrientDB reserves that id")
            return None
        if kind == _DOCUMENT and (reason := reserved_key_error(body)) is not None:
            self._invalid_count += 1
            if len(self._invalid_listed) < _MAX_LISTED:
                self._invalid_listed.append(f"#{cluster}:{position} ({reason})")
        record = Record(cluster=cluster, position=position, version=version, kind=kind, body=body)  # type: ignore[arg-type]
        return format_record(record, layout.flat_rids, layout.id_mapper)

    def _count_cluster_records(self, cluster: int, records: int) -> None:
        if cluster != self._current_cluster:
            self._report_finished_clusters(cluster)
        self._counts_by_cluster[cluster] = self._counts_by_cluster.get(cluster, 0) + records

    def _report_finished_clusters(self, next_cluster: int) -> None:
        """Report the current record cluster as done, along with any empty ones before `next_cluster`."""
        for cluster, name in self._cluster_names.items():
            if self._current_cluster <= cluster < next_cluster:
                self._progress.on_cluster_done(name, self._counts_by_cluster.get(cluster, 0))
        self._current_cluster = next_cluster

    def finish_export(self) -> ExportReport:
        """Write any generated security records and the footer, and return the report.

        The caller fills in the report's `file` and `bytes_out` after it has flushed the file.
        """
        layout = self._layout
        options = self._options
        if options.records:
            for cluster, position, body in layout.added_records:
                record = Record(cluster=cluster, position=position, version=1, kind=_DOCUMENT, body=body)
                text = format_record(record, layout.flat_rids, layout.id_mapper)
                self._write_records(self._separator + text, [(cluster, 1)])
            # An id past the maximum reports all remaining record clusters as finished.
            self._report_finished_clusters(MAX_CLUSTER_ID + 1)
        self._file.write(layout.format_footer())

        if self._invalid_count:
            self._notes.append(
                f"invalid keys were omitted from {format_amount(self._invalid_count, 'records')}: "
                + ", ".join(self._invalid_listed)
            )
        return ExportReport(
            database=self._database,
            file=None,
            orientdb_version=options.engine.version,
            index=self._log_index,
            records=self._record_count,
            clusters={
                self._cluster_names.get(cluster, str(cluster)): count
                for cluster, count in sorted(self._counts_by_cluster.items())
            },
            classes=len(layout.schema.classes) if options.schema else 0,
            indexes=len(layout.schema.indexes) if options.indexes else 0,
            bytes_out=0,
            left_out=layout.count_omitted_records(self._counts_by_cluster),
            notes=[*self._notes, *layout.notes],
        )
