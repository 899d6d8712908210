"""Export a database as OrientDB's JSON, from one consistent scan."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from quiesce.errors import QuiesceError
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.text import format_amount
from quiesce.v1.records_pb2 import Record, RecordKind, ScanResponse
from quiesce_core._native import RecordTexts, reserved_key_error
from quiesce_core.orientdb.export_file import ExportFile, ExportStream
from quiesce_core.orientdb.export_text import ENGINE_RECORD_STUBS, ExportLayout, format_record
from quiesce_core.orientdb.options import ExportOptions
from quiesce_core.records.scans import ExportClient, write_scan

# A note names at most so many records.
_MAX_LISTED = 5
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_DEFAULT_OPTIONS = ExportOptions()


class ExportProgress:
    """Receives the progress of an export. The methods do nothing; override them."""

    def on_scan_started(self, records: int) -> None:
        """The scan has started, or has started again after a failure. It will return about `records` records."""

    def on_records_written(self, records: int) -> None:
        """`records` records have been written so far."""

    def on_cluster_done(self, name: str, records: int) -> None:
        """All records of a record cluster have been written."""


@dataclass(slots=True)
class ExportReport:
    """The result of an export."""

    database: str
    # None: an open file.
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
    # Records of the database that are not in the file, by the name of their record cluster.
    left_out: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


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
    """Write the state of a database at one log position. Equal content gives equal bytes.

    Reads and writes of other clients continue meanwhile.

    Args:
        client: the client of the cluster.
        database: its name.
        target: the path of the file; `build_export_path` returns OrientDB's name for it. Or the number of an open
            file, such as 1 for standard output. If the connection to the node breaks, an export to a path starts again.
            An export to an open file fails if it has already written data.
        options: content and form; parse_export_options reads them in the spelling of OrientDB's console.
        gzip: compress the file.
        overwrite: replace an existing file.
        progress: receives the progress.

    Raises:
        FileExists, FileUnusable, UnknownDatabase, UnknownClass, UnknownRecordCluster, ...: the export failed. It left
        no new file, and an existing file is unchanged.
    """
    level = options.level if gzip else None
    if isinstance(target, Path):
        file: ExportStream = ExportFile(target, level=level, buffer_bytes=options.buffer_bytes, overwrite=overwrite)
    else:
        file = ExportStream(os.fdopen(target, "wb", options.buffer_bytes, closefd=False), level=level)
    try:
        begin = partial(_ScanWriter, file, database, options, progress or ExportProgress())
        writer = await write_scan(client, database, begin, _ScanWriter.write_scan_message, file.restart)
        report = writer.finish_export()
        await asyncio.to_thread(file.publish)
        report.file = target if isinstance(target, Path) else None
        report.bytes_out = file.bytes_out
        return report
    finally:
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
        self._file = file
        self._options = options
        self._progress = progress
        self._separator = b",\n" if options.line_feeds else b","
        self._database = database
        self._layout = ExportLayout(first_message.database, options)
        self._log_index = first_message.index
        self._notes: list[str] = []
        # Records with invalid reserved keys: their number, and the first ones with the reason.
        self._invalid_count = 0
        self._invalid_listed: list[str] = []
        self._counts_by_cluster: dict[int, int] = {}
        self._cluster_names = self._layout.cluster_names
        self._current_cluster = -1
        self._record_count = 0
        self._formatter = self._write_header()

    def write_scan_message(self, message: bytes) -> None:
        try:
            index, text, counts = self._formatter.format_scan(message)
        except ValueError as error:
            raise QuiesceError(detail=f"an answer of the scan cannot be read: {error}") from error
        if index != self._log_index:
            raise QuiesceError(detail=f"a scan changed from index {self._log_index} to {index}")
        if counts:
            self._write_records(text, counts)

    def _write_records(self, text: bytes, counts_by_cluster: list[tuple[int, int]]) -> None:
        self._file.write(text)
        for cluster, records in counts_by_cluster:
            self._count_cluster_records(cluster, records)
            self._record_count += records
        self._progress.on_records_written(self._record_count)

    def _write_header(self) -> RecordTexts:
        """Write the text before the records, and return their formatter."""
        layout = self._layout
        self._progress.on_scan_started(layout.record_count)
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
        """Return the text of a record that is not a plain document, or None to leave it out."""
        if (cluster, position) in ENGINE_RECORD_STUBS:
            # OrientDB has its own records at these ids, so the file cannot contain others there.
            self._notes.append(f"record #{cluster}:{position} is not in the file: OrientDB keeps its own there")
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
        """Report the finished record cluster, and the empty ones between it and the following one."""
        for cluster, name in self._cluster_names.items():
            if self._current_cluster <= cluster < next_cluster:
                self._progress.on_cluster_done(name, self._counts_by_cluster.get(cluster, 0))
        self._current_cluster = next_cluster

    def finish_export(self) -> ExportReport:
        layout = self._layout
        options = self._options
        if options.records:
            for cluster, position, body in layout.added_records:
                record = Record(cluster=cluster, position=position, version=1, kind=_DOCUMENT, body=body)
                text = format_record(record, layout.flat_rids, layout.id_mapper)
                self._write_records(self._separator + text, [(cluster, 1)])
            self._report_finished_clusters(MAX_CLUSTER_ID + 1)
        self._file.write(layout.format_footer())
        if self._invalid_count:
            self._notes.append(
                f"invalid keys of {format_amount(self._invalid_count, 'records')} are not in the file: "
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
