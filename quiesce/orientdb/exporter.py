"""Export a database as OrientDB's JSON, from one consistent scan."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol

from quiesce._native import RecordTexts, reserved_key_error
from quiesce.errors import QuiesceError
from quiesce.orientdb.export_file import ExportFile, ExportStream
from quiesce.orientdb.export_text import STUBS, ExportLayout, format_record
from quiesce.orientdb.options import ExportOptions
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.text import amount
from quiesce.v1.record_pb2 import Record, RecordKind, ScanResponse

# A broken scan cannot continue on another node, because it would see a different state. The export starts again.
ATTEMPTS = 3
# A note names at most so many records.
_LISTED = 5
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_EVERYTHING = ExportOptions()


class ExportClient(Protocol):
    """The method of quiesce.client.AsyncClient that an export uses."""

    def scan_packed(self, database: str) -> AsyncIterator[bytes]: ...  # noqa: D102


class ExportProgress:
    """Receives the progress of an export. The methods do nothing; override them."""

    def started(self, records: int) -> None:
        """The scan has started, or has started again after a failure. It will return about `records` records."""

    def advanced(self, records: int) -> None:
        """`records` records have been written so far."""

    def cluster_done(self, name: str, records: int) -> None:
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
    options: ExportOptions = _EVERYTHING,
    gzip: bool = True,
    overwrite: bool = False,
    progress: ExportProgress | None = None,
) -> ExportReport:
    """Write the state of a database at one log position. Equal content gives equal bytes.

    Reads and writes of other clients continue meanwhile.

    Args:
        client: the client of the cluster.
        database: its name.
        target: the path of the file; export_path returns the name that OrientDB would use. Or the number of an open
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
        for attempt in range(1, ATTEMPTS + 1):
            writer = _Writer(file, database, options, progress or ExportProgress())
            try:
                await _write_scan(client.scan_packed(database), writer)
                report = writer.end()
                break
            except QuiesceError as error:
                # The client has already repeated a scan that did not begin.
                if not (error.retryable and writer.begun and attempt < ATTEMPTS and file.restart()):
                    raise
        await asyncio.to_thread(file.publish)
        report.file = target if isinstance(target, Path) else None
        report.bytes_out = file.bytes_out
        return report
    finally:
        file.discard()


async def _write_scan(scan: AsyncIterator[bytes], writer: _Writer) -> None:
    try:
        async for message in scan:
            writer.take(message)
    finally:
        # Otherwise the node continues to send until the garbage collector closes the scan.
        if isinstance(scan, AsyncGenerator):
            await scan.aclose()


class _Writer:
    """Writes the messages of one scan to the file."""

    def __init__(self, file: ExportStream, name: str, options: ExportOptions, progress: ExportProgress) -> None:
        self._file = file
        self._options = options
        self._progress = progress
        self._separator = b",\n" if options.line_feeds else b","
        self._database = name
        # Set when the first message arrives.
        self._layout: ExportLayout | None = None
        self._texts: RecordTexts | None = None
        self._index = 0
        self._notes: list[str] = []
        # Records with invalid reserved keys: their number, and the first ones with the reason.
        self._invalid_count = 0
        self._invalid_listed: list[str] = []
        self._counts: dict[int, int] = {}
        self._names: dict[int, str] = {}
        self._cluster = -1
        self._records = 0

    @property
    def begun(self) -> bool:
        """Whether the first message has arrived."""
        return self._layout is not None

    def take(self, message: bytes) -> None:
        texts = self._texts or self._begin(ScanResponse.FromString(message))
        try:
            index, text, counts = texts.of(message)
        except ValueError as error:
            raise QuiesceError(detail=f"an answer of the scan cannot be read: {error}") from error
        if index != self._index:
            raise QuiesceError(detail=f"a scan changed from index {self._index} to {index}")
        if counts:
            self._write(text, counts)

    def _write(self, text: bytes, counts: list[tuple[int, int]]) -> None:
        self._file.write(text)
        for cluster, records in counts:
            self._count(cluster, records)
            self._records += records
        self._progress.advanced(self._records)

    def _begin(self, message: ScanResponse) -> RecordTexts:
        self._index = message.index
        self._layout = layout = ExportLayout(message.database, self._options)
        self._names = layout.names
        self._progress.started(layout.records)
        self._file.write(layout.opening())
        with_records = self._options.records
        if with_records:
            self._file.write(self._separator.join(STUBS.values()))
        wanted = sorted(layout.selection.record_clusters) if layout.filtering else None
        self._texts = RecordTexts(
            # Each record gets a separator before it, because the stubs come first.
            separator=self._separator,
            apart=list(STUBS) if with_records else [],
            wanted=wanted if with_records else [],
            moved=list(layout.ids.ids.items()),
            careful=partial(self._careful, layout),
        )
        return self._texts

    def _careful(
        self, layout: ExportLayout, cluster: int, position: int, version: int, kind: int, body: bytes
    ) -> bytes | None:
        """Return the text of a record that is not a plain document, or None to leave it out."""
        if (cluster, position) in STUBS:
            # OrientDB has its own records at these ids, so the file cannot contain others there.
            self._notes.append(f"record #{cluster}:{position} is not in the file: OrientDB keeps its own there")
            return None
        if kind == _DOCUMENT and (reason := reserved_key_error(body)) is not None:
            self._invalid_count += 1
            if len(self._invalid_listed) < _LISTED:
                self._invalid_listed.append(f"#{cluster}:{position} ({reason})")
        record = Record(cluster=cluster, position=position, version=version, kind=kind, body=body)  # type: ignore[arg-type]
        return format_record(record, layout.flat, layout.ids)

    def _count(self, cluster: int, records: int) -> None:
        if cluster != self._cluster:
            self._end_clusters(cluster)
        self._counts[cluster] = self._counts.get(cluster, 0) + records

    def _end_clusters(self, following: int) -> None:
        """Report the finished record cluster, and the empty ones between it and the following one."""
        for cluster, name in self._names.items():
            if self._cluster <= cluster < following:
                self._progress.cluster_done(name, self._counts.get(cluster, 0))
        self._cluster = following

    def end(self) -> ExportReport:
        layout, options = self._layout, self._options
        if layout is None:
            raise QuiesceError(detail=f"the scan of `{self._database}` ended without its definition")
        if options.records:
            for cluster, position, body in layout.added:
                record = Record(cluster=cluster, position=position, version=1, kind=_DOCUMENT, body=body)
                text = format_record(record, layout.flat, layout.ids)
                self._write(self._separator + text, [(cluster, 1)])
            self._end_clusters(MAX_CLUSTER_ID + 1)
        self._file.write(layout.closing())
        if self._invalid_count:
            self._notes.append(
                f"invalid keys of {amount(self._invalid_count, 'records')} are not in the file: "
                + ", ".join(self._invalid_listed)
            )
        return ExportReport(
            database=self._database,
            file=None,
            orientdb_version=options.engine.version,
            index=self._index,
            records=self._records,
            clusters={self._names.get(cluster, str(cluster)): n for cluster, n in sorted(self._counts.items())},
            classes=len(layout.selection.classes) if options.schema else 0,
            indexes=len(layout.selection.indexes) if options.indexes else 0,
            bytes_out=0,
            left_out=layout.left_out(self._counts),
            notes=[*self._notes, *layout.notes],
        )
