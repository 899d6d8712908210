"""quiesce export."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import IO, Any

import click

from quiesce.cli.completion import complete_databases, complete_files
from quiesce.cli.options import (
    LONG_TIMEOUT_S,
    REPOSITORY,
    RareOption,
    cluster_id_option,
    cluster_option,
    without_address,
)
from quiesce.cli.output import Output, StagedProgress, pass_output
from quiesce.cli.transfer_options import option_flags, with_flags
from quiesce.client import AsyncClient
from quiesce.client.blocking import run_coroutine
from quiesce.errors import InvalidOption
from quiesce.orientdb import (
    ExportOptions,
    ExportProgress,
    ExportReport,
    export_database,
    export_path,
    parse_export_options,
)
from quiesce.orientdb.exporter import ExportClient
from quiesce.orientdb.options import SECTIONS, names_of
from quiesce.repository import open_repository
from quiesce.repository.reader import SnapshotContents
from quiesce.repository.removal import held
from quiesce.text import amount, size_text

_SECTIONS = tuple(name.replace("_", "-") for name in SECTIONS)


@click.command(name="export")
@click.argument("name", shell_complete=complete_databases)
@click.argument("file", required=False, default="", shell_complete=complete_files)
@click.option("--only", metavar="SECTIONS", help=f"Export only these of {', '.join(_SECTIONS)}.")
@click.option("--without", metavar="SECTIONS", help="Export all sections except these.")
@option_flags(ExportOptions)
@click.option(
    "--admin-password-file", type=click.File(), cls=RareOption, metavar="FILE",
    help="With --security: if the database has no users, add the user `admin` with the password in this file.",
)  # fmt: skip
@click.option("--plain", is_flag=True, help="Do not compress.")
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists.")
@click.option("--snapshot", metavar="ID", help="Export from this snapshot, or `latest`. Needs --repository.")
@click.option(
    "--repository",
    type=REPOSITORY,
    is_eager=True,
    callback=without_address,
    metavar="ADDRESS",
    help="Repository of the snapshot. No cluster is needed.",
)
@cluster_id_option
@cluster_option
@pass_output
def command(
    output: Output,
    /,
    name: str,
    file: str,
    overwrite: bool,
    cluster: str,
    plain: bool,
    snapshot: str | None,
    repository: str | None,
    cluster_id: str,
    **given: Any,
) -> None:
    """Export a database in OrientDB's export format.

    $ quiesce export shop shop.json.gz

    The file contains the database NAME as it was at one moment. Writes continue during the export. The default FILE is
    NAME.json.gz. If FILE is `-`, the export goes to standard output.
    """
    if (snapshot is None) is not (repository is None):
        raise click.UsageError("--snapshot and --repository belong together.")
    if cluster_id and snapshot is None:
        raise click.UsageError("--cluster-id needs --snapshot.")
    options = chosen_options(**given)
    target: Path | int = export_path(file, name, gzip=not plain)
    if file == "-":
        if sys.stdout is None:
            raise click.UsageError("Standard output is closed.")
        target, file = sys.stdout.fileno(), "standard output"
        if not plain and os.isatty(target):
            raise click.UsageError("Compressed data is not written to a terminal. Use --plain, or redirect the output.")
        output = output.on_stderr()
    for idle in options.without_effect:
        output.message(f"No effect: {idle}.")
    with ExitStack() as stack:
        shown = ExportShown(output, stack, file or str(target), options)

        async def export() -> ExportReport:
            async with _source(cluster, snapshot, repository, cluster_id) as source:
                return await export_database(
                    source, name, target, options=options, gzip=not plain, overwrite=overwrite, progress=shown
                )

        report = run_coroutine(export())
    output.message("Export of database completed.")
    _show(output, report)


@asynccontextmanager
async def _source(
    cluster: str, snapshot: str | None, repository: str | None, cluster_id: str
) -> AsyncIterator[ExportClient]:
    """Return what the export reads: the cluster, or a snapshot, which is not removed meanwhile."""
    if snapshot is None or repository is None:
        async with AsyncClient(cluster, timeout_s=LONG_TIMEOUT_S) as client:
            yield client
        return
    opened = open_repository(repository)
    manifest = opened.find(snapshot, cluster_id)
    with held(opened, manifest.snapshot_id, "it is being exported", unprotected=lambda _: None):
        yield SnapshotContents(opened, manifest)


def chosen_options(
    *,
    options: str = "",
    only: str | None = None,
    without: str | None = None,
    admin_password_file: IO[str] | None = None,
    **flags: Any,
) -> ExportOptions:
    """Return the export options of a command line. Flags override options in OrientDB's syntax.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    chosen = with_flags(parse_export_options(options), flags)
    sections: dict[str, Any] = {}
    if only is not None:
        sections = dict.fromkeys(SECTIONS, False) | dict.fromkeys(_sections("--only", only), True)
    if without is not None:
        sections |= dict.fromkeys(_sections("--without", without), False)
    if admin_password_file:
        sections["admin_password"] = admin_password_file.read().rstrip("\r\n")
    return replace(chosen, **sections)


def _sections(option: str, text: str) -> list[str]:
    try:
        names = names_of(text.lower())
    except ValueError as error:
        raise InvalidOption(option=option, detail=error) from None
    if unknown := sorted(names - set(_SECTIONS)):
        raise InvalidOption(option=f"{option} {unknown[0]}", detail=f"the sections are {', '.join(_SECTIONS)}")
    return [name.replace("-", "_") for name in names]


def dots(records: int) -> str:
    """Return the dots that OrientDB prints for a record cluster: one for each tenth of its records, none up to ten."""
    step = records // 10
    return "." * ((records + 1) // step - 1 // step) if records > 10 else ""


class ExportShown(ExportProgress):
    """Prints the lines of OrientDB's manual, and shows a progress bar."""

    def __init__(self, output: Output, stack: ExitStack, file: str, options: ExportOptions) -> None:
        self._output = output
        self._file = file
        self._options = options
        self._progress = StagedProgress(output, stack)
        self._records = 0

    def started(self, records: int) -> None:
        """Print the first lines."""
        self._records = records
        options = self._options
        self._output.message(f"Exporting current database to: {self._file}...")
        if not self._output.json:
            self._output.message("")
        # In OrientDB, the dictionary is a manual index.
        parts = {"database info": options.info, "dictionary": options.manual_indexes, "schema": options.schema}
        for part, exported in parts.items():
            if exported:
                self._output.message(f"Exporting {part}...OK")
        if options.records:
            self._output.message("Exporting clusters...")

    def advanced(self, records: int) -> None:
        """Move the progress bar. Without a terminal, the lines of OrientDB's manual are the progress."""
        if self._output.animated:
            self._progress.show("Export", records, self._records, "records")

    def cluster_done(self, name: str, records: int) -> None:
        """Print the line about a finished record cluster."""
        text = f"- Exporting cluster '{name}' (records={records}) -> {dots(records)}OK"
        self._output.message(text, cluster=name, records=records)


def _show(output: Output, report: ExportReport) -> None:
    facts = asdict(report) | {"file": str(report.file.absolute()) if report.file else None}
    summary = (
        f"{amount(report.records, 'records')} as of log index {report.index}, "
        f"{size_text(report.bytes_out)}, in {report.file or 'standard output'}"
    )
    lines = [summary]
    if report.left_out:
        by_cluster = ", ".join(f"{records:,} of `{name}`" for name, records in report.left_out.items())
        lines.append(f"Not exported: {amount(sum(report.left_out.values()), 'records')}, {by_cluster}.")
    lines += [f"Note: {note}." for note in report.notes]
    output.result(facts, "\n".join(lines))
