"""Exports a database as Parquet, from one consistent scan."""

from __future__ import annotations

import functools
import importlib
import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, time, tzinfo
from typing import TYPE_CHECKING, Any

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.schema import Schema
from quiesce.sql.times import attach_time_zone
from quiesce.v1.records_pb2 import ScanResponse
from quiesce_cli.parquet.datasets import Dataset, PropertyColumn, plan_columns, select_datasets
from quiesce_cli.parquet.destination import ExportDestination
from quiesce_core._native import split_scan
from quiesce_core.records.scans import ExportClient, write_scan

if TYPE_CHECKING:
    from quiesce_cli.parquet.files import ParquetEncoder

FORMAT_VERSION = 1
# More than 150 years of dates.
_CACHED_DAYS = 1 << 16


@dataclass(slots=True)
class DatasetReport:
    """What an export has written for one class. docs/formats/parquet.md describes the fields."""

    class_name: str | None
    directory: str
    super_classes: list[str]
    records: int = 0
    bytes: int = 0
    files: list[str] = field(default_factory=list)
    unfit_values: dict[str, int] = field(default_factory=dict)
    renamed_columns: dict[str, str] = field(default_factory=dict)
    properties_without_column: int = 0
    invalid_documents: int = 0


@dataclass(frozen=True, slots=True)
class ParquetManifest:
    """The result of an export, as its manifest has it."""

    format: int
    database: str
    # The log index of the exported state.
    index: int
    # The snapshot and the recovery point. None: the running cluster.
    source: Mapping[str, Any] | None
    time_zone: str
    records: int
    bytes: int
    datasets: list[DatasetReport]


def require_pyarrow() -> None:
    """Raise ExtraMissing unless pyarrow can be imported. Call this before `export_parquet`."""
    try:
        importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise reasons.extra_missing(
            what="An export to Parquet", package="pyarrow", extra="parquet", detail=error
        ) from None


async def export_parquet(
    client: ExportClient,
    database: str,
    destination: ExportDestination,
    *,
    include_classes: Collection[str] | None = None,
    exclude_classes: Collection[str] = (),
    source: Mapping[str, Any] | None = None,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> ParquetManifest:
    """Write the state of a database at one log position. If the connection to the node breaks, it starts again.

    It blocks the event loop while it writes.

    Args:
        client: the client of the cluster, or a `PointExportClient`.
        database: its name.
        destination: where the files go. An older export stays until the scan has begun.
        include_classes: export only these classes, without their sub-classes. None: all records.
        exclude_classes: do not export these classes.
        source: describes the recovery point in the manifest.
        on_progress: receives the number of exported records, and their total.

    Raises:
        FileUnusable, UnknownDatabase, UnknownClass, ...: the export failed. What it left is marked as incomplete.
    """
    begin = functools.partial(_DatasetWriter, destination, include_classes, exclude_classes, on_progress)
    writer = await write_scan(client, database, begin, _DatasetWriter.write_scan_message)
    manifest = writer.finish_export(source)
    destination.publish(json.dumps(asdict(manifest), indent=2).encode() + b"\n")
    return manifest


class _DatasetWriter:
    """Writes the messages of one scan to their datasets.

    A scan is sorted by record cluster. So only one file is open at a time, however many classes there are.
    """

    def __init__(
        self,
        destination: ExportDestination,
        include_classes: Collection[str] | None,
        exclude_classes: Collection[str],
        on_progress: Callable[[int, int], None],
        first_message: ScanResponse,
    ) -> None:
        self._destination = destination
        self._on_progress = on_progress
        self._reports: list[DatasetReport] = []
        self._reports_by_cluster: dict[int, DatasetReport] = {}
        self._find_day: Callable[[int], int | None] | None = None
        self._open: tuple[DatasetReport, list[PropertyColumn], ParquetEncoder] | None = None
        self._done_records = 0
        self._schema = Schema(first_message.database)
        self._log_index = first_message.index
        for dataset in select_datasets(self._schema, include_classes, exclude_classes):
            self._reports.append(self._create_report(dataset))
            self._reports_by_cluster |= dict.fromkeys(dataset.cluster_ids, self._reports[-1])
        self._total_records = self._schema.count_records(self._reports_by_cluster)
        if (zone := self._schema.time_zone) is not UTC:
            self._find_day = functools.lru_cache(_CACHED_DAYS)(functools.partial(_find_day, zone))
        self._destination.begin([report.directory for report in self._reports])

    def write_scan_message(self, message: bytes) -> None:
        try:
            index, runs = split_scan(message)
        except ValueError as error:
            raise QuiesceError(detail=f"an answer of the scan cannot be read: {error}") from error
        if index != self._log_index:
            raise QuiesceError(detail=f"a scan changed from index {self._log_index} to {index}")
        for cluster, records, run in runs:
            if (report := self._reports_by_cluster.get(cluster)) is not None:
                self._open_dataset(report).append(run)
                self._done_records += records
        self._on_progress(self._done_records, self._total_records)

    def _create_report(self, dataset: Dataset) -> DatasetReport:
        lineage = self._schema.list_class_and_superclasses(dataset.class_name or "")
        return DatasetReport(dataset.class_name, dataset.directory, [definition.name for definition in lineage[1:]])

    def _open_dataset(self, report: DatasetReport) -> ParquetEncoder:
        # Imported here, because pyarrow is an extra.
        from quiesce_cli.parquet.files import ParquetEncoder

        if self._open is None or self._open[0] is not report:
            self._close_dataset()
            columns, report.properties_without_column = plan_columns(self._schema, report.class_name)
            report.renamed_columns = {
                column.property_name: column.name for column in columns if column.name != column.property_name
            }
            store_file = functools.partial(self._store_file, report)
            self._open = report, columns, ParquetEncoder(report.class_name, columns, self._find_day, store_file)
        return self._open[2]

    def _store_file(self, report: DatasetReport, content: bytes, records: int) -> None:
        report.files.append(self._destination.store_part(report.directory, len(report.files), content))
        report.records += records
        report.bytes += len(content)

    def _close_dataset(self) -> None:
        if self._open is None:
            return
        (report, columns, encoder), self._open = self._open, None
        encoder.finish()
        counts = dict(zip((column.property_name for column in columns), encoder.builder.unfit_values, strict=True))
        report.unfit_values = dict(Counter(report.unfit_values) + Counter(counts))
        report.invalid_documents += encoder.builder.invalid_documents

    def finish_export(self, source: Mapping[str, Any] | None) -> ParquetManifest:
        self._close_dataset()
        # An empty class gets a file too, so that a query of it returns no rows instead of an error.
        for report in self._reports:
            if not report.files:
                self._open_dataset(report)
                self._close_dataset()
        records = sum(report.records for report in self._reports)
        if records != self._total_records:
            raise QuiesceError(detail=f"{records} records were exported, but there are {self._total_records}")
        return ParquetManifest(
            format=FORMAT_VERSION,
            database=self._schema.name,
            index=self._log_index,
            source=source,
            time_zone=self._schema.time_zone_name,
            records=records,
            bytes=sum(report.bytes for report in self._reports),
            datasets=self._reports,
        )


def _find_day(zone: tzinfo, time_ms: int) -> int | None:
    """Return the days since 1970 if a time is the start of a day in a time zone."""
    try:
        instant = EPOCH + time_ms * MILLISECOND
        day = instant.astimezone(zone).date()
        midnight = datetime.combine(day, time())
        # If the clocks change at midnight, it has two instants.
        starts = midnight.replace(tzinfo=zone), attach_time_zone(midnight, zone)
        return (day - EPOCH.date()).days if any(start.astimezone(UTC) == instant for start in starts) else None
    except (OverflowError, ValueError):
        return None
