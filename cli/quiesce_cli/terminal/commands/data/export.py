"""quiesce export: writes a database, from the running cluster or a backup, as OrientDB JSON or as Parquet."""

import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import click

from quiesce.client import AsyncClient
from quiesce.client.loop_thread import run_coroutine
from quiesce.errors import InvalidOption
from quiesce.records.schema import Schema
from quiesce.text import escape_to_single_line, format_amount, format_size
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.parquet.datasets import select_datasets
from quiesce_cli.parquet.destination import ExportDestination
from quiesce_cli.parquet.exporter import DatasetReport, ParquetManifest, export_parquet, require_pyarrow
from quiesce_cli.rescue import choose_rescue_source
from quiesce_cli.terminal.commands.data.orientdb_options import add_option_flags, apply_flags
from quiesce_cli.terminal.completion import complete_databases, complete_files
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.source.options import add_point_options, add_source_options
from quiesce_cli.terminal.source.point import OpenedPoint, Source, print_origin
from quiesce_cli.terminal.source.routes import open_point
from quiesce_cli.terminal.target import cluster_option, find_credentials, get_long_timeout_s
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.paths import is_bucket_address, parse_repository_address
from quiesce_core.orientdb import (
    ExportOptions,
    ExportProgress,
    ExportReport,
    build_export_path,
    export_database,
    parse_export_options,
)
from quiesce_core.orientdb.options import SECTIONS, build_class_filter, parse_name_list
from quiesce_core.records.scans import ExportClient, PointExportClient

_SECTIONS = tuple(name.replace("_", "-") for name in SECTIONS)


@click.command(name="export")
@click.argument("name", shell_complete=complete_databases)
@click.argument("file", type=NAME_OR_FILE, required=False, default="", shell_complete=complete_files)
@click.option(
    "--format", "file_format", type=click.Choice(["json", "parquet"]), default="json",
    help="Export format: OrientDB JSON (the default) or Parquet.",
)  # fmt: skip
@click.option(
    "--only", metavar="SECTIONS", help=f"Export only the listed sections. Valid sections: {', '.join(_SECTIONS)}."
)
@click.option("--without", metavar="SECTIONS", help="Skip the listed sections. See --only for the section names.")
@add_option_flags(ExportOptions)
@click.option(
    "--admin-password-file", type=click.File(encoding="utf-8"), cls=AdvancedOption, metavar="FILE",
    help="If the database has no users, add an `admin` user to the export, with the password from this file. "
    "Only used with --security.",
)  # fmt: skip
@click.option("--plain", is_flag=True, help="Write uncompressed JSON instead of gzip.")
@click.option("--overwrite", is_flag=True, help="Replace an existing export.")
@click.option(
    "--snapshot",
    type=NAME_OR_FILE,
    metavar="ID",
    help="Export from this snapshot (an id, a label or `latest`) instead of the live data.",
)
@click.option(
    "--rescue", is_flag=True, cls=AdvancedOption,
    help="If the nodes' data directories were deleted, export the newest data that a running node still has open.",
)  # fmt: skip
@add_point_options
@add_source_options
@cluster_option
@pass_output
def run_export(
    output: Output,
    /,
    name: str,
    file: str,
    file_format: str,
    overwrite: bool,
    cluster: str,
    plain: bool,
    snapshot: str | None,
    rescue: bool,
    targets: list[RecoveryTarget],
    source: Source,
    **flag_values: Any,
) -> None:
    """Export a database in OrientDB's format, or as Parquet.

    $ quiesce export shop shop.json.gz

    The export is a consistent copy of the database NAME, and does not block writes. FILE defaults to NAME.json.gz. Use
    `-` to write to standard output. For Parquet, FILE must be a directory or a bucket URL.
    """
    exported = _ExportedDatabase(name, cluster, source.select_optional(snapshot, *targets), rescue)
    if rescue and exported.past is not None:
        raise click.UsageError("--rescue reads from a running node, so it cannot be combined with a backup.")
    options = build_export_options(**flag_values)
    if file_format == "json":
        if file.lower().endswith(".parquet"):
            raise click.UsageError(
                f"{file} ends in .parquet, but would contain JSON. Add --format parquet, or choose another name."
            )
        if is_bucket_address(file):
            raise click.UsageError(
                "Only Parquet exports can be written to a bucket. Add --format parquet, or specify a local file."
            )
        _export_json(output, exported, file, options, gzip=not plain, overwrite=overwrite)
        return

    options_without_class_filters = replace(options, include_classes=None, exclude_classes=frozenset())
    has_json_only_options = plain or options_without_class_filters != ExportOptions()
    if has_json_only_options:
        raise click.UsageError(
            "Some of these options only apply to JSON exports. "
            "To filter a Parquet export, use --include-class or --exclude-class."
        )
    if file in ("", "-"):
        raise click.UsageError("A Parquet export requires a directory, or an address such as s3://BUCKET/PREFIX.")
    _export_parquet(output, exported, file, options, overwrite=overwrite)


@dataclass(frozen=True, slots=True)
class _ExportedDatabase:
    """The database to export. It is read from the recovery point `past`, or from the live cluster if that is None."""

    database: str
    cluster: str
    past: Source | None = None
    is_rescue: bool = False

    def open_point(self, output: Output, stack: ExitStack) -> OpenedPoint | None:
        if self.past is None:
            return None
        opened = stack.enter_context(open_point(self.past, self.database))
        print_origin(output, opened.origin, opened.point)
        if opened.is_encrypted:
            output.print_message("Warning: the snapshot is encrypted, but the export is not.", unencrypted=True)
        return opened

    async def export_from_cluster[Report](
        self, output: Output, export: Callable[[ExportClient], Awaitable[Report]]
    ) -> Report:
        async with AsyncClient(
            self.cluster, timeout=get_long_timeout_s(), follow_primary=False, **find_credentials(self.cluster)
        ) as client:
            source = await choose_rescue_source(client, output.print_message) if self.is_rescue else client.raw
            return await export(source)


def _export_json(
    output: Output, source: _ExportedDatabase, file: str, options: ExportOptions, *, gzip: bool, overwrite: bool
) -> None:
    """Export a database in OrientDB's JSON format, and print the progress and a report.

    An empty `file` selects the default file name. `-` selects standard output, and messages then go to standard error.
    """
    target: Path | int = build_export_path(file, source.database, gzip=gzip)
    if file == "-":
        if sys.stdout is None:
            raise click.UsageError("Standard output is closed.")
        target = sys.stdout.fileno()
        file = "standard output"
        if gzip and os.isatty(target):
            raise click.UsageError(
                "Refusing to write compressed data to a terminal. Use --plain, or redirect the output."
            )
        output = output.redirect_to_stderr()
    for ignored_option in options.without_effect:
        output.print_message(f"No effect: {ignored_option}.")

    with ExitStack() as stack:
        printer = ExportProgressPrinter(output, stack, file or str(target), options)

        async def export(client: ExportClient) -> ExportReport:
            return await export_database(
                client, source.database, target, options=options, gzip=gzip, overwrite=overwrite, progress=printer
            )

        # `open_point` opens the selected backup, or returns None if the live database is being exported.
        if opened := source.open_point(output, stack):
            report = run_coroutine(export(PointExportClient(opened.database, opened.snapshot.log_position.index)))
        else:
            report = run_coroutine(source.export_from_cluster(output, export))
    output.print_message("Export of database completed.")
    _print_export_report(output, report, opened)


def _export_parquet(
    output: Output, source: _ExportedDatabase, address: str, options: ExportOptions, *, overwrite: bool
) -> None:
    """Export a database as Parquet datasets to the directory or bucket at `address`, and print a summary."""
    require_pyarrow()
    destination = ExportDestination(parse_repository_address(address), overwrite=overwrite)
    with ExitStack() as stack:
        # The selected backup, or None if the live database is being exported.
        opened = source.open_point(output, stack)
        progress = StagedProgress(output, stack)

        async def export(client: ExportClient) -> ParquetManifest:
            return await export_parquet(
                client,
                source.database,
                destination,
                classes=build_class_filter(options),
                source=opened.identify() if opened else None,
                on_progress=lambda done, total: progress.show_stage("Export", done, total, "records"),
            )

        if opened:
            # Read only the record clusters of the exported classes from the backup.
            schema = Schema(opened.database.definition)
            datasets = select_datasets(schema, build_class_filter(options))
            cluster_ids = {cluster_id for dataset in datasets for cluster_id in dataset.cluster_ids}
            manifest = run_coroutine(
                export(PointExportClient(opened.database, opened.snapshot.log_position.index, cluster_ids))
            )
        else:
            manifest = run_coroutine(source.export_from_cluster(output, export))

    summary = (
        f"{format_amount(manifest.records, 'records')} as of log index {manifest.index}, "
        f"{format_size(manifest.bytes)}, in {format_amount(len(manifest.datasets), 'datasets')} "
        f"under {destination.location}"
    )
    notes = [f"Note: {note}." for dataset in manifest.datasets for note in _list_dataset_notes(dataset)]
    if manifest.omitted_classes:
        notes.append(
            f"Note: the records of {', '.join(manifest.omitted_classes)} are omitted. An administrator can export "
            "these security classes with --include-class."
        )
    text = "\n".join(map(escape_to_single_line, (summary, *notes)))
    output.print_result(manifest, text, location=str(destination.location), origin=opened.origin if opened else None)


def _list_dataset_notes(dataset: DatasetReport) -> Iterator[str]:
    """Yield a message for each way in which the Parquet files deviate from the class's schema."""
    name = dataset.class_name
    if name not in (None, dataset.directory):
        yield f"class `{name}` is in the directory {dataset.directory}"
    for property_name, column in dataset.renamed_columns.items():
        yield f"property `{name}.{property_name}` is in the column `{column}`"
    for property_name, count in dataset.unfit_values.items():
        yield f"`_json` holds {format_amount(count, 'values')} of `{name}.{property_name}` that did not fit the column"
    if count := dataset.properties_without_column:
        yield f"class `{name}` has too many properties to give each a column, so `_json` holds {count:,} of them"
    if count := dataset.invalid_documents:
        documents = format_amount(count, "documents")
        yield f"{dataset.directory} contains {documents} with invalid JSON, stored as base64 in `_json`"


def build_export_options(
    *,
    options: str = "",
    only: str | None = None,
    without: str | None = None,
    admin_password_file: IO[str] | None = None,
    **flags: Any,
) -> ExportOptions:
    """Build the export options from the command line. Flags take precedence over `options`, in OrientDB's syntax.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    export_options = apply_flags(parse_export_options(options), flags)
    overrides: dict[str, Any] = {}
    if only is not None:
        selected_sections = _parse_sections("--only", only)
        overrides = {section: section in selected_sections for section in SECTIONS}
    if without is not None:
        overrides |= dict.fromkeys(_parse_sections("--without", without), False)
    if admin_password_file:
        overrides["admin_password"] = admin_password_file.read().rstrip("\r\n")
    return replace(export_options, **overrides)


def _parse_sections(option: str, text: str) -> list[str]:
    try:
        names = parse_name_list(text.lower())
    except ValueError as error:
        raise InvalidOption(option=option, detail=error) from None
    if unknown := sorted(names - set(_SECTIONS)):
        raise InvalidOption(option=f"{option} {unknown[0]}", detail=f"valid sections are {', '.join(_SECTIONS)}")
    return [name.replace("-", "_") for name in names]


def format_progress_dots(records: int) -> str:
    """Return the progress dots that OrientDB prints for a record cluster: about one per tenth of its records."""
    if records <= 10:
        return ""
    step = records // 10
    # The number of multiples of `step` between 2 and `records + 1`.
    dot_count = (records + 1) // step - 1 // step
    return "." * dot_count


class ExportProgressPrinter(ExportProgress):
    """Prints the same progress messages as OrientDB's export, and shows a progress bar."""

    def __init__(self, output: Output, stack: ExitStack, file: str, options: ExportOptions) -> None:
        self._output = output
        self._file = file
        self._options = options
        self._progress = StagedProgress(output, stack)
        self._total_records = 0

    def on_scan_started(self, records: int) -> None:
        """Print the messages that precede the records."""
        self._total_records = records
        options = self._options
        self._output.print_message(f"Exporting current database to: {self._file}...")
        if not self._output.json:
            self._output.print_message("")
        # In OrientDB, the dictionary is a manual index.
        parts = {"database info": options.info, "dictionary": options.manual_indexes, "schema": options.schema}
        for part, exported in parts.items():
            if exported:
                self._output.print_message(f"Exporting {part}...OK")
        if options.records:
            self._output.print_message("Exporting clusters...")

    def on_records_written(self, records: int) -> None:
        """Update the progress bar. Without a terminal, only the per-cluster messages report progress."""
        if self._output.animated:
            self._progress.show_stage("Export", records, self._total_records, "records")

    def on_cluster_done(self, name: str, records: int) -> None:
        """Print the line about a finished record cluster."""
        text = f"- Exporting cluster '{name}' (records={records}) -> {format_progress_dots(records)}OK"
        self._output.print_message(text, cluster=name, records=records)


def _print_export_report(output: Output, report: ExportReport, opened: OpenedPoint | None) -> None:
    summary = (
        f"{format_amount(report.records, 'records')} as of log index {report.index}, "
        f"{format_size(report.bytes_out)}, in {report.file or 'standard output'}"
    )
    lines = [summary]
    if report.left_out:
        by_cluster = ", ".join(f"{records:,} of `{name}`" for name, records in report.left_out.items())
        lines.append(f"Not exported: {format_amount(sum(report.left_out.values()), 'records')}, {by_cluster}.")
    lines += [f"Note: {note}." for note in report.notes]
    output.print_result(report.to_json(), "\n".join(lines), origin=opened.origin if opened else None)
