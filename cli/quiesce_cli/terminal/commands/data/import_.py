"""quiesce import: loads an OrientDB export file into the cluster.

The import runs in this process, or on a coordinator with `--via-coordinator`. The output consists of OrientDB's
progress messages, a progress bar, and a final report.
"""

import asyncio
import errno
import os
import signal
import sys
from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Any

import click
import msgspec

from quiesce import models
from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.client.loop_thread import run_coroutine
from quiesce.errors import DeadlineExceeded, FileUnusable, QuiesceError, Unavailable
from quiesce.text import format_amount
from quiesce_cli.terminal.commands.data.orientdb_options import add_option_flags, apply_flags
from quiesce_cli.terminal.completion import complete_databases
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.target import (
    MutatingCommand,
    cluster_option,
    coordinator_option,
    find_credentials,
    get_long_timeout_s,
    get_optional_timeout_s,
    get_timeout_s,
)
from quiesce_core.base.durable_files import build_write_error, fsync
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from quiesce_core.orientdb import (
    ImportOptions,
    ImportProgress,
    ImportReport,
    KeyConflict,
    OnError,
    SkippedRecord,
    import_database,
    parse_import_options,
)
from quiesce_core.orientdb.messages import import_options_to_message, replay_import_response

# The maximum number of items in each list of the text report.
MAX_LISTED = 10


class SkippedRecordsFile:
    """Writes skipped records as JSON Lines with the keys section, record, byte and reason. Raises FileUnusable."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self._path = path
        try:
            self._file = stack.enter_context(path.open("wb"))
        except OSError as error:
            raise FileUnusable(file=path, detail=error.strerror or error) from error
        stack.callback(self._sync)

    def _sync(self) -> None:
        try:
            self._file.flush()
            # The path may be a pipe or a terminal, which cannot be synced.
            if self._path.is_file():
                fsync(self._path)
                fsync(self._path.resolve().parent)
        except OSError as error:
            raise build_write_error(self._path, error) from error

    def write_record(self, skipped_record: dict[str, Any]) -> None:
        """Write one line."""
        try:
            self._file.write(msgspec.json.encode(skipped_record) + b"\n")
        except OSError as error:
            raise FileUnusable(file=self._path, detail=error.strerror or error) from error


class ImportProgressPrinter(ImportProgress):
    """Prints the same progress messages as OrientDB's import, and shows a progress bar."""

    def __init__(
        self, output: Output, stack: ExitStack, file: Path, skipped_file: SkippedRecordsFile | None = None
    ) -> None:
        self._output = output
        self._file = file
        self._skipped_file = skipped_file
        self._importing = False
        self._progress = StagedProgress(output, stack)

    def show_upload_progress(self, sent_bytes: int) -> None:
        """Show how much of the file a coordinator has received."""
        self._progress.show_stage("Send", sent_bytes, self._file.stat().st_size, "bytes")

    def on_survey_progress(self, fraction: float) -> None:
        """Show the progress of the first validation pass over the file."""
        self._show_read_progress("Check", fraction)

    def on_check_progress(self, fraction: float) -> None:
        """Show the progress of the second validation pass, which checks keys and links."""
        self._show_read_progress("Check keys and links", fraction)

    def _show_read_progress(self, title: str, fraction: float) -> None:
        size = self._file.stat().st_size
        self._progress.show_stage(title, round(fraction * size), size, "bytes")

    def on_key_conflict(self, conflict: KeyConflict) -> None:
        """Report two records with the same key."""
        self._output.print_message(f"Duplicate key: {conflict}", shared_key=asdict(conflict))

    def on_record_skipped(self, skipped: SkippedRecord) -> None:
        """Report a skipped record."""
        if self._skipped_file is not None:
            self._skipped_file.write_record(asdict(skipped))
        if self._output.json:
            self._output.print_message(f"Skipped: {skipped.record} {skipped.reason}", skipped=asdict(skipped))

    def on_records_written(self, records: int, total: int) -> None:
        """Update the progress bar."""
        self._announce_import_once()
        self._progress.show_stage("Import", records, total, "records")

    def on_cluster_done(self, name: str, records: int) -> None:
        """Print OrientDB's line about a finished record cluster."""
        self._announce_import_once()
        text = f"- Imported records into the cluster '{name}': {records} records"
        self._output.print_message(text, cluster=name, records=records)

    def _announce_import_once(self) -> None:
        if not self._importing:
            self._importing = True
            self._progress.close()
            self._output.print_message("Importing records...")


def print_import_report(output: Output, report: dict[str, Any]) -> None:
    """Print the report of an import."""
    output.print_result(report, "\n".join(_format_report_lines(report)))


def _describe_outcome(report: dict[str, Any]) -> str:
    if report["error"]:
        return "cannot be imported"
    if report["dry_run"]:
        return "would receive the file's records" if report["merged"] else "would be imported"
    return "received the file's records" if report["merged"] else "was imported"


def _describe_omitted_records(report: dict[str, Any]) -> str:
    by_cluster = ", ".join(f"{records:,} of `{name}`" for name, records in report["left_out"].items())
    count = sum(report["left_out"].values())
    internal_count = report["engine_records"]
    verb = "would not be" if report["dry_run"] else "were not"
    text = f"{count:,} records in the file {verb} imported: {by_cluster}"
    if internal_count:
        text += f"; {internal_count:,} of them are internal OrientDB records"
    return f"{text}."


def _format_report_lines(report: dict[str, Any]) -> list[str]:
    """Format an import report, given in its JSON form: a summary, then anything that was skipped or changed."""
    outcome = _describe_outcome(report)
    summary = (
        f"Database `{report['database']}` {outcome}: {format_amount(report['records'], 'records')} in "
        f"{format_amount(len(report['clusters']), 'clusters')}, "
        f"{format_amount(report['classes'], 'classes')}, {format_amount(report['indexes'], 'indexes')}. "
        f"{format_amount(report['links'], 'links')} resolved."
    )
    lines = [summary]
    # Every export has a few records of OrientDB's engine, such as its copy of the schema. No data is lost with them.
    if sum(report["left_out"].values()) > report["engine_records"]:
        lines.append(_describe_omitted_records(report))
    if report["moved_clusters"]:
        moved = ", ".join(f"{old} to {new}" for old, new in list(report["moved_clusters"].items())[:MAX_LISTED])
        lines.append(f"Record ids and the links to them have changed: clusters {moved}.")
    if report["duplicate_keys"]:
        lines.append(f"Duplicate keys in unique indexes: {report['duplicate_keys']:,}.")
    if report["skipped"]:
        lines.append(f"{format_amount(report['skipped'], 'records')} skipped:")
        listed = report["skipped_listed"][:MAX_LISTED]
        lines += [f"  {record['record']} at byte {record['byte']}: {record['reason']}" for record in listed]
    if report["dangling"]:
        lines.append(
            f"{format_amount(report['dangling'], 'dangling links')} kept (the file does not contain their targets):"
        )
        lines += [f"  {link}" for link in report["dangling_listed"][:MAX_LISTED]]
        if report["dangling"] > MAX_LISTED:
            lines.append(f"  ... (use --output json to list {len(report['dangling_listed']):,} of them)")
    if report["unmaintained_indexes"]:
        lines.append(f"Indexes kept as definitions only: {', '.join(report['unmaintained_indexes'])}.")
    if report["fragile_values"]:
        lines.append("Values that Quiesce keeps, but OrientDB's own import does not:")
        lines += [f"  {description}: {count:,}" for description, count in report["fragile_values"].items()]
    return lines + [f"Note: {note}." for note in report["notes"]]


_CHUNK_BYTES = 1 << 20


@contextmanager
def spool_stdin_to_file() -> Iterator[Path]:
    """Copy standard input to a temporary file, because an import reads its file several times.

    The file is unlinked, so it disappears when this process exits. Errors refer to it as "standard input".

    Raises:
        FileUnusable: the disk has too little free space, or standard input cannot be read.
    """
    # `sys.stdin` is None if the shell closed it, for example with `<&-`.
    if sys.stdin is None or sys.stdin.buffer.isatty():
        raise click.UsageError(
            "Standard input is a terminal or closed. Pipe the export into the command, or specify a file."
        )
    with TemporaryFile(prefix="quiesce-import-") as file:
        path = Path(f"/proc/self/fd/{file.fileno()}")
        try:
            _copy_input(sys.stdin.buffer, file)
            yield path
        except QuiesceError as error:
            raise error.replace_in_fields(str(path), "standard input") from error


def _copy_input(source: IO[bytes], file: IO[bytes]) -> None:
    try:
        while data := source.read(_CHUNK_BYTES):
            _check_free_space(file)
            file.write(data)
        file.flush()
    except OSError as error:
        detail = f"{error.strerror or error}"
        if error.errno == errno.ENOSPC:
            detail = f"the disk of {gettempdir()} is full; set TMPDIR to a directory with more space, or import a file"
        raise FileUnusable(file="standard input", detail=detail) from error


def _check_free_space(file: IO[bytes]) -> None:
    if read_free_bytes(file.fileno()) < compute_default_reserve_bytes(file.fileno()):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class _ImportCommand(MutatingCommand):
    def get_target(self, ctx: click.Context) -> str | None:
        addresses = super().get_target(ctx)
        return ctx.params["coordinator"] if addresses and ctx.params["via_coordinator"] else addresses


@click.command(name="import", cls=_ImportCommand)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--database", required=True, metavar="NAME", shell_complete=complete_databases,
    help="Name of the database to create, or of the existing database if you use --merge.",
)  # fmt: skip
@add_option_flags(ImportOptions)
@click.option(
    "--skipped",
    "skipped_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write a list of the skipped records to this file. Requires --on-error=skip.",
)
# The console's IMPORT DATABASE uses this option.
@click.option("--replace-empty", is_flag=True, hidden=True)
@click.option("--via-coordinator", is_flag=True, help="Upload the file to a coordinator and run the import there.")
@coordinator_option
@cluster_option
@pass_output
def run_import(
    output: Output,
    /,
    file: Path,
    database: str,
    skipped_path: Path | None,
    via_coordinator: bool,
    coordinator: str,
    cluster: str,
    **flag_values: Any,
) -> None:
    """Import a database from OrientDB's export format.

    $ quiesce import shop.json.gz --database shop

    FILE may be compressed. Use `-` to read from standard input. The database becomes visible only after all records
    have been imported and checked.
    """
    options = build_import_options(**flag_values)
    if skipped_path is not None and options.on_error != OnError.SKIP:
        raise click.UsageError("--skipped requires --on-error=skip.")
    for ignored_option in options.without_effect:
        output.print_message(f"No effect: {ignored_option}.")
    with ExitStack() as files:
        skipped_file = SkippedRecordsFile(skipped_path, files) if skipped_path is not None else None
        if str(file) == "-":
            output.print_message("Reading standard input...")
            file = files.enter_context(spool_stdin_to_file())
        if via_coordinator:
            run_cancellable(import_via_coordinator(coordinator, file, database, options, output, skipped_file))
        else:
            _import_in_process(cluster, file, database, options, output, skipped_file)


def _import_in_process(
    cluster: str,
    file: Path,
    database: str,
    options: ImportOptions,
    output: Output,
    skipped_file: SkippedRecordsFile | None,
) -> None:
    """Import a file, and show the progress and the report."""
    with ExitStack() as bars:
        printer = ImportProgressPrinter(output, bars, file, skipped_file)
        try:
            report = run_cancellable(_import_locally(cluster, file, database, options, output, printer))
        except KeyboardInterrupt:
            output.print_message(f"Interrupted. {_describe_interrupted_import(printer.published, database)}")
            raise
    print_import_report(output, report.to_json())
    if report.error:
        raise report.error


def _describe_interrupted_import(published: bool | None, database: str) -> str:
    if published is None:
        return (
            "The import may have completed. Before you retry, run `quiesce databases discard-import "
            f"{database}`, which removes an unfinished import but never a completed one."
        )
    return f"The import into `{database}` is complete." if published else "Nothing was imported."


def build_import_options(*, options: str = "", replace_empty: bool = False, **flags: Any) -> ImportOptions:
    """Build the import options from the command line. Flags take precedence over `options`, in OrientDB's syntax.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    return replace(apply_flags(parse_import_options(options), flags), replace_empty=replace_empty)


def run_cancellable[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine to completion. SIGTERM cancels it like Ctrl-C, so that an unfinished import is cleaned up."""

    async def run_with_sigterm_handler() -> Result:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - the runner makes one
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        return await coroutine

    try:
        return run_coroutine(run_with_sigterm_handler())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _import_locally(
    cluster: str, file: Path, database: str, options: ImportOptions, output: Output, progress: ImportProgress
) -> ImportReport:
    """Probe the cluster with a short timeout to fail fast, then run the import with a long timeout.

    If the cluster is unreachable, a dry run without --merge still proceeds, and validates only the file.
    """
    can_run_offline = not options.needs_cluster
    try:
        async with AsyncClient(
            cluster,
            timeout=get_optional_timeout_s() if can_run_offline else get_timeout_s(),
            follow_primary=False,
            **find_credentials(cluster),
        ) as client:
            await client.raw.list_databases()
    except Unavailable, DeadlineExceeded:
        if not can_run_offline:
            raise
        output.print_message(
            f"The cluster is unreachable, so only the file is checked. Database `{database}` may already exist."
        )
        return await import_database(None, file, database, options, progress=progress)

    async with AsyncClient(
        cluster, timeout=get_long_timeout_s(), follow_primary=False, **find_credentials(cluster)
    ) as client:
        return await import_database(client, file, database, options, progress=progress)


async def import_via_coordinator(
    coordinator: str,
    file: Path,
    database: str,
    options: ImportOptions,
    output: Output,
    skipped_file: SkippedRecordsFile | None,
) -> None:
    """Upload a file for the coordinator to import, and display the progress and report that it streams back.

    The report arrives as chunks of JSON. `import_file` returns it only on success, so the chunks are also collected
    here, to print the report after a failure.
    """
    received_report = bytearray()

    def show_response(answer: models.ImportResponse) -> None:
        response = answer.proto
        match response.WhichOneof("event"):
            case "received":
                printer.show_upload_progress(response.received)
            case "report":
                received_report.extend(response.report)
            case _:
                replay_import_response(response, printer)

    settings = {field.name: value for field, value in import_options_to_message(options).ListFields()}
    try:
        with ExitStack() as bars:
            printer = ImportProgressPrinter(output, bars, file, skipped_file)
            async with AsyncCoordinator(
                coordinator, timeout=get_timeout_s(), **find_credentials(coordinator)
            ) as client:
                report = await client.orientdb_files.import_file(file, database, on_progress=show_response, **settings)
    except QuiesceError:
        # A failed dry run sends its report before the error. The report may be truncated if the connection was lost.
        with suppress(msgspec.DecodeError):
            print_import_report(output, msgspec.json.decode(received_report, type=dict[str, Any]))
        raise
    print_import_report(output, report)
