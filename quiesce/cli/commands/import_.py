"""quiesce import: in this process, or with `--via-coordinator` in a coordinator.

The output has OrientDB's lines, a progress bar, and a report.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import sys
from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, aclosing, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Any, TypeVar

import click
import msgspec

from quiesce.cli.completion import complete_databases
from quiesce.cli.options import LONG_TIMEOUT_S, TIMEOUT_S, ChangingCommand, cluster_option, coordinator_option
from quiesce.cli.output import Output, StagedProgress, pass_output
from quiesce.cli.transfer_options import option_flags, with_flags
from quiesce.client import AsyncClient
from quiesce.client.blocking import run_coroutine
from quiesce.client.coordinator import Transfers
from quiesce.errors import DeadlineExceeded, FileUnusable, QuiesceError, TransferFailed, Unavailable
from quiesce.orientdb import (
    ImportOptions,
    ImportProgress,
    ImportReport,
    KeyConflict,
    OnError,
    SkippedRecord,
    import_export,
    parse_import_options,
)
from quiesce.paths import default_reserve, free_bytes
from quiesce.text import amount
from quiesce.v1.transfer_pb2 import ImportSettings

# A dry run does not need the cluster.
DRY_RUN_TIMEOUT_S = 1.0
SHOWN = 10


class SkippedFile:
    """A list of skipped records, one JSON object per line: section, record, byte, reason. Raises FileUnusable."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self._path = path
        try:
            self._file = stack.enter_context(path.open("wb"))
        except OSError as error:
            raise FileUnusable(file=path, detail=error.strerror or error) from error

    def add(self, skipped: dict[str, Any]) -> None:
        """Write one line."""
        try:
            self._file.write(msgspec.json.encode(skipped) + b"\n")
        except OSError as error:
            raise FileUnusable(file=self._path, detail=error.strerror or error) from error


class ImportShown(ImportProgress):
    """Prints the lines of OrientDB's manual, and shows a progress bar."""

    def __init__(self, output: Output, stack: ExitStack, file: Path, skipped: SkippedFile | None = None) -> None:
        self._output = output
        self._file = file
        self._skipped = skipped
        self._importing = False
        self._progress = StagedProgress(output, stack)

    def surveying(self, part: float) -> None:
        """Show the progress of the first check of the file."""
        self._reading("Check", part)

    def checking(self, part: float) -> None:
        """Show the progress of the second check, which reads keys and links."""
        self._reading("Check keys and links", part)

    def _reading(self, title: str, part: float) -> None:
        size = self._file.stat().st_size
        self._progress.show(title, round(part * size), size, "bytes")

    def shared_key(self, shared: KeyConflict) -> None:
        """Report two records with the same key."""
        self._output.message(f"Duplicate key: {shared}", shared_key=asdict(shared))

    def skipped(self, skipped: SkippedRecord) -> None:
        """Report a skipped record."""
        if self._skipped is not None:
            self._skipped.add(asdict(skipped))
        if self._output.json:
            self._output.message(f"Skipped: {skipped.record} {skipped.reason}", skipped=asdict(skipped))

    def written(self, records: int, total: int) -> None:
        """Move the progress bar."""
        self._begin()
        self._progress.show("Import", records, total, "records")

    def cluster_done(self, name: str, records: int) -> None:
        """Print OrientDB's line about a finished record cluster."""
        self._begin()
        text = f"- Imported records into the cluster '{name}': {records} records"
        self._output.message(text, cluster=name, records=records)

    def _begin(self) -> None:
        if not self._importing:
            self._importing = True
            self._progress.close()
            self._output.message("Importing records...")


def facts_of(report: ImportReport) -> dict[str, Any]:
    """Return the report of an import in its JSON form."""
    facts = asdict(replace(report, error=None))
    facts["error"] = report.error.reason() if report.error else None
    facts["dangling_listed"] = [str(one) for one in report.dangling_listed]
    return facts


def show(output: Output, facts: dict[str, Any]) -> None:
    """Print the report of an import."""
    output.result(facts, "\n".join(_lines(facts)))


def _lines(facts: dict[str, Any]) -> list[str]:
    done = "has the records of the file" if facts["merged"] else "is imported"
    if facts["dry_run"]:
        done = "would get the records of the file" if facts["merged"] else "would be imported"
    if facts["error"]:
        done = "cannot be imported"
    summary = (
        f"Database `{facts['database']}` {done}: {amount(facts['records'], 'records')} in "
        f"{amount(len(facts['clusters']), 'clusters')}, "
        f"{amount(facts['classes'], 'classes')}, {amount(facts['indexes'], 'indexes')}. "
        f"{amount(facts['links'], 'links')} resolved."
    )
    lines = [summary]
    if facts["left_out"]:
        by_cluster = ", ".join(f"{records:,} of `{name}`" for name, records in facts["left_out"].items())
        count, own = sum(facts["left_out"].values()), facts["engine_records"]
        records = "internal records of OrientDB" if own == count else "records of the file"
        lines.append(
            f"{count:,} {records} {'would not be' if facts['dry_run'] else 'were not'} imported: {by_cluster}"
            f"{f'; {own:,} of them are internal records of OrientDB' if 0 < own < count else ''}."
        )
    if facts["moved_clusters"]:
        moved = ", ".join(f"{old} to {new}" for old, new in list(facts["moved_clusters"].items())[:SHOWN])
        lines.append(f"Record ids and the links to them have changed: clusters {moved}.")
    if facts["shared_keys"]:
        lines.append(f"Keys of unique indexes with two records: {facts['shared_keys']:,}.")
    if facts["skipped"]:
        lines.append(f"{amount(facts['skipped'], 'records')} skipped:")
        listed = facts["skipped_listed"][:SHOWN]
        lines += [f"  {one['record']} at byte {one['byte']}: {one['reason']}" for one in listed]
    if facts["dangling"]:
        lines.append(f"{amount(facts['dangling'], 'dangling links')} kept (the file does not contain their targets):")
        lines += [f"  {one}" for one in facts["dangling_listed"][:SHOWN]]
        if facts["dangling"] > SHOWN:
            lines.append(f"  ... ({len(facts['dangling_listed']):,} of them with --output json)")
    if facts["unmaintained_indexes"]:
        lines.append(f"Indexes kept as definitions only: {', '.join(facts['unmaintained_indexes'])}.")
    return lines + [f"Note: {note}." for note in facts["notes"]]


_CHUNK_BYTES = 1 << 20


@contextmanager
def stored_input() -> Iterator[Path]:
    """Copy standard input to a temporary file, because an import reads its file several times.

    The file has no name, so it disappears with this process. Errors name standard input instead.

    Raises:
        FileUnusable: the disk has too little free space, or standard input cannot be read.
    """
    # Python has no `stdin` if it was closed, as by `<&-`.
    if sys.stdin is None or sys.stdin.buffer.isatty():
        raise click.UsageError("Standard input is a terminal or closed. Redirect a file to it.")
    with TemporaryFile(prefix="quiesce-import-") as file:
        path = Path(f"/proc/self/fd/{file.fileno()}")
        try:
            _copy_input(sys.stdin.buffer, file)
            yield path
        except QuiesceError as error:
            fields = {name: text.replace(str(path), "standard input") for name, text in error.fields.items()}
            raise type(error)(**fields) from error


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
    if free_bytes(file.fileno()) < default_reserve(file.fileno()):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


Result = TypeVar("Result")


@click.command(name="import", cls=ChangingCommand)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--database", required=True, metavar="NAME", shell_complete=complete_databases,
    help="Name of the new database. With --merge: of an existing one.",
)  # fmt: skip
@option_flags(ImportOptions)
@click.option(
    "--skipped",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="With --on-error=skip: list the skipped records in this file.",
)
# The console's IMPORT DATABASE uses this option.
@click.option("--replace-empty", is_flag=True, hidden=True)
@click.option("--via-coordinator", is_flag=True, help="Send the file to a coordinator, which imports it.")
@coordinator_option
@cluster_option
@pass_output
def command(
    output: Output,
    /,
    file: Path,
    database: str,
    skipped: Path | None,
    via_coordinator: bool,
    coordinator: str,
    cluster: str,
    **given: Any,
) -> None:
    """Import a database from OrientDB's export format.

    $ quiesce import shop.json.gz --database shop

    FILE may be compressed. If FILE is `-`, the export comes from standard input. The database becomes visible after all
    records are imported and checked.
    """
    options = chosen_options(**given)
    if skipped is not None and options.on_error != OnError.SKIP:
        raise click.UsageError("--skipped needs --on-error=skip.")
    for idle in options.without_effect:
        output.message(f"No effect: {idle}.")
    with ExitStack() as files:
        listed = SkippedFile(skipped, files) if skipped is not None else None
        if str(file) == "-":
            output.message("Reading standard input...")
            file = files.enter_context(stored_input())
        if via_coordinator:
            run_cancellable(import_remote(coordinator, file, database, options, output, listed))
            return
        with ExitStack() as bars:
            shown = ImportShown(output, bars, file, listed)
            try:
                report = run_cancellable(_import(cluster, file, database, options, output, shown))
            except KeyboardInterrupt:
                output.message(f"Interrupted. {_outcome(shown.published, database)}")
                raise
        show(output, facts_of(report))
        if report.error:
            raise report.error


def _outcome(published: bool | None, database: str) -> str:
    if published is None:
        return (
            "The import may be complete. Check this before you repeat it: `quiesce databases discard-import "
            f"{database}` removes an unfinished import, but not a complete one."
        )
    return f"The import into `{database}` is complete." if published else "Nothing was imported."


def chosen_options(*, options: str = "", replace_empty: bool = False, **flags: Any) -> ImportOptions:
    """Return the import options of a command line. Flags override options in OrientDB's syntax.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    return replace(with_flags(parse_import_options(options), flags), replace_empty=replace_empty)


def run_cancellable(work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine to its end. SIGTERM cancels it as Ctrl-C does, so that an unfinished import is removed."""

    async def cancellable() -> Result:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - the runner makes one
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        return await work

    try:
        return run_coroutine(cancellable())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _import(
    cluster: str, file: Path, database: str, options: ImportOptions, output: Output, progress: ImportProgress
) -> ImportReport:
    file_alone = options.dry_run and not options.merge
    try:
        async with AsyncClient(cluster, timeout_s=DRY_RUN_TIMEOUT_S if file_alone else TIMEOUT_S) as client:
            await client.list_databases()
    except (Unavailable, DeadlineExceeded):
        if not file_alone:
            raise
        output.message(f"No node answers, so only the file is checked, and not whether database `{database}` exists.")
        return await import_export(None, file, database, options, progress=progress)
    async with AsyncClient(cluster, timeout_s=LONG_TIMEOUT_S) as client:
        return await import_export(client, file, database, options, progress=progress)


def settings_of(options: ImportOptions) -> ImportSettings:
    """Return the import options as a message, whose fields have the same names."""
    values = {name: getattr(options, name) for name in ImportSettings.DESCRIPTOR.fields_by_name}
    lists = {name: sorted(value) for name, value in values.items() if isinstance(value, frozenset)}
    return ImportSettings(**values | lists)


async def import_remote(
    coordinator: str,
    file: Path,
    database: str,
    options: ImportOptions,
    output: Output,
    skipped: SkippedFile | None,
) -> None:
    """Send the file, and show the progress of the import and its report."""
    report = b""
    try:
        with ExitStack() as bars:
            progress = StagedProgress(output, bars)
            async with (
                Transfers(coordinator) as transfers,
                aclosing(transfers.import_file(file, database, settings_of(options))) as answers,
            ):
                async for answer in answers:
                    match answer.WhichOneof("event"):
                        case "received":
                            size = (await asyncio.to_thread(file.stat)).st_size
                            progress.show("Send", answer.received, size, "bytes")
                        case "progress":
                            stage = answer.progress
                            progress.show(stage.title, stage.done, stage.total or None, stage.unit)
                        case "message":
                            facts = msgspec.json.decode(answer.message.facts, type=dict[str, Any])
                            if "skipped" in facts and skipped is not None:
                                skipped.add(facts["skipped"])
                            if "skipped" not in facts or output.json:
                                output.message(answer.message.text, **facts)
                        case "report":
                            # A large report comes in several parts.
                            report += answer.report
    except QuiesceError:
        # A dry run reports first, and then fails as the import would. A lost connection may have cut the report.
        with suppress(msgspec.DecodeError):
            show(output, msgspec.json.decode(report, type=dict[str, Any]))
        raise
    if not report:
        raise TransferFailed(detail="the coordinator sent no report")
    show(output, msgspec.json.decode(report, type=dict[str, Any]))
