"""Exports a database as Parquet, from one consistent scan."""

from __future__ import annotations

import functools
import importlib
import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC
from typing import TYPE_CHECKING, Any, NamedTuple

from quiesce.errors import ExtraMissing, QuiesceError
from quiesce.records.dates import find_day
from quiesce.records.schema import Schema
from quiesce.v1.records_pb2 import ScanResponse
from quiesce_cli.parquet.datasets import Dataset, PropertyColumn, list_omitted_classes, plan_columns, select_datasets
from quiesce_cli.parquet.destination import ExportDestination
from quiesce_core._native import split_scan
from quiesce_core.records.scans import ExportClient, write_scan
from quiesce_core.schema.class_filter import ClassFilter

if TYPE_CHECKING:
    from quiesce_cli.parquet.files import ParquetEncoder

FORMAT_VERSION = 1
# More than 150 years of dates.
_CACHED_DAYS = 1 << 16


@dataclass(slots=True)
class DatasetReport:
    """The export result for one class. docs/formats/parquet.md describes the fields."""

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
    """The result of an export, which is stored as its manifest."""

    format: int
    database: str
    # The log index of the exported state.
    index: int
    # The exported snapshot and recovery point, or None for an export of the running cluster.
    source: Mapping[str, Any] | None
    time_zone: str
    records: int
    bytes: int
    datasets: list[DatasetReport]
    # OrientDB's security classes, whose records were left out.
    omitted_classes: list[str]


def require_pyarrow() -> None:
    """Raise ExtraMissing unless pyarrow can be imported. Call this before `export_parquet`."""
    try:
        importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise ExtraMissing(feature="Parquet export", package="pyarrow", extra="parquet", detail=error) from None


async def export_parquet(
    client: ExportClient,
    database: str,
    destination: ExportDestination,
    *,
    classes: ClassFilter | None = None,
    source: Mapping[str, Any] | None = None,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> ParquetManifest:
    """Export a database as of one log position, and publish the manifest.

    The export restarts if the connection to the node breaks. Writing the files blocks the event loop.

    Args:
        client: a cluster client, or a `PointExportClient` to export from a backup.
        database: the name of the database.
        destination: where the files are stored. An existing export is kept until the scan has started.
        classes: the classes to export. None exports all except OrientDB's security classes.
        source: a description of the recovery point, for the manifest.
        on_progress: called with the number of records exported so far, and the total.

    Raises:
        FileUnusable, UnknownDatabase, UnknownClass, ...: the export failed. Partial output is marked as incomplete.
    """
    create_writer = functools.partial(_DatasetWriter, destination, classes or ClassFilter(), on_progress)
    writer = await write_scan(client, database, create_writer, _DatasetWriter.write_scan_message)
    manifest = writer.finish_export(source)
    destination.publish(json.dumps(asdict(manifest), indent=2).encode() + b"\n")
    return manifest


class _OpenDataset(NamedTuple):
    """The dataset that is currently being written."""

    report: DatasetReport
    columns: list[PropertyColumn]
    encoder: ParquetEncoder


class _DatasetWriter:
    """Writes the messages of one scan to their datasets.

    A scan is sorted by record cluster, so only one file is open at a time, however many classes there are.
    """

    def __init__(
        self,
        destination: ExportDestination,
        classes: ClassFilter,
        on_progress: Callable[[int, int], None],
        first_message: ScanResponse,
    ) -> None:
        """Plan the datasets from the schema in the scan's first message, and begin writing to `destination`.

        A dataset is a directory of Parquet files with one class's records, which are stored in that class's record
        clusters. The datasets are marked as incomplete until the export finishes. `on_progress` receives the exported
        and total record counts.
        """
        self._destination = destination
        self._on_progress = on_progress
        # The manifest entry for each dataset, in order and by record cluster id.
        self._reports: list[DatasetReport] = []
        self._reports_by_cluster: dict[int, DatasetReport] = {}
        # Converts midnight in the database's time zone from Unix milliseconds to days since 1970. None for UTC.
        self._find_day: Callable[[int], int | None] | None = None
        # The dataset that is currently being written.
        self._open: _OpenDataset | None = None
        self._done_records = 0
        self._schema = Schema(first_message.database)
        self._log_index = first_message.index

        for dataset in select_datasets(self._schema, classes):
            report = self._create_report(dataset)
            self._reports.append(report)
            self._reports_by_cluster |= dict.fromkeys(dataset.cluster_ids, report)
        self._omitted_classes = list_omitted_classes(self._schema, classes)
        self._total_records = self._schema.count_records(self._reports_by_cluster)

        zone = self._schema.time_zone
        if zone is not UTC:
            find_local_day = functools.partial(find_day, zone)
            self._find_day = functools.lru_cache(_CACHED_DAYS)(find_local_day)  # noqa: TID251 - cheap
        self._destination.begin([report.directory for report in self._reports])

    def write_scan_message(self, message: bytes) -> None:
        """Append the records of an encoded ScanResponse to their datasets, skipping unselected classes."""
        try:
            index, runs = split_scan(message)
        except ValueError as error:
            raise QuiesceError(detail=f"a scan response cannot be read: {error}") from error
        if index != self._log_index:
            raise QuiesceError(detail=f"the log index changed from {self._log_index} to {index} during the scan")
        for cluster, records, run in runs:
            if (report := self._reports_by_cluster.get(cluster)) is not None:
                self._open_dataset(report).append(run)
                self._done_records += records
        self._on_progress(self._done_records, self._total_records)

    def _create_report(self, dataset: Dataset) -> DatasetReport:
        lineage = self._schema.list_class_and_superclasses(dataset.class_name or "")
        return DatasetReport(dataset.class_name, dataset.directory, [definition.name for definition in lineage[1:]])

    def _open_dataset(self, report: DatasetReport) -> ParquetEncoder:
        """Return the encoder for a dataset. If another dataset is open, close it first."""
        # Imported here, because pyarrow is an optional dependency.
        from quiesce_cli.parquet.files import ParquetEncoder

        if self._open is None or self._open.report is not report:
            self._close_dataset()
            columns, report.properties_without_column = plan_columns(self._schema, report.class_name)
            report.renamed_columns = {
                column.property_name: column.name for column in columns if column.name != column.property_name
            }
            store_file = functools.partial(self._store_file, report)
            encoder = ParquetEncoder(report.class_name, columns, self._find_day, store_file)
            self._open = _OpenDataset(report, columns, encoder)
        return self._open.encoder

    def _store_file(self, report: DatasetReport, content: bytes, records: int) -> None:
        report.files.append(self._destination.store_part(report.directory, len(report.files), content))
        report.records += records
        report.bytes += len(content)

    def _close_dataset(self) -> None:
        if self._open is None:
            return
        report, columns, encoder = self._open
        self._open = None
        encoder.finish()

        # Add to the counts, because a class with several record clusters may be opened more than once.
        property_names = [column.property_name for column in columns]
        counts = dict(zip(property_names, encoder.builder.unfit_values, strict=True))
        report.unfit_values = dict(Counter(report.unfit_values) + Counter(counts))
        report.invalid_documents += encoder.builder.invalid_documents

    def finish_export(self, source: Mapping[str, Any] | None) -> ParquetManifest:
        """Store the remaining files, check that no record is missing, and return the manifest."""
        self._close_dataset()
        # An empty class gets a file too, so that querying it returns no rows instead of an error.
        for report in self._reports:
            if not report.files:
                self._open_dataset(report)
                self._close_dataset()

        records = sum(report.records for report in self._reports)
        if records != self._total_records:
            raise QuiesceError(detail=f"{records} records were exported, but {self._total_records} were expected")
        return ParquetManifest(
            format=FORMAT_VERSION,
            database=self._schema.name,
            index=self._log_index,
            source=source,
            time_zone=self._schema.time_zone_name,
            records=records,
            bytes=sum(report.bytes for report in self._reports),
            datasets=self._reports,
            omitted_classes=self._omitted_classes,
        )
