"""quiesce nodes check: checks the data directory of a stopped node for corruption."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from quiesce.text import format_amount, format_size
from quiesce_cli.terminal.output import Output, ProgressDisplay, pass_output

if TYPE_CHECKING:
    from quiesce_node.offline.check import DirectoryCheckResult


@click.command("check")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--quick", is_flag=True, help="Skip checking records and indexes.")
@click.option(
    "--extent",
    is_flag=True,
    help="Also print the data checksum (content id) and the record and link counts, for comparison with a snapshot.",
)
@pass_output
def check_node(output: Output, directory: Path, quick: bool, extent: bool) -> int:
    """Check the data directory of a stopped node for damage.

    $ quiesce nodes check node-1

    The command checks that the node's identity, Raft log, store and checkpoints are intact and consistent, without
    modifying them. It prints a summary, the last log position, and any damage. The exit code is 8 if damage is found,
    and 0 otherwise.
    """
    from quiesce.errors import ExitCode, FileUnusable
    from quiesce_node.data_directory import IDENTITY_FILE, DataDirectory
    from quiesce_node.offline.check import check_data_directory

    data = DataDirectory(directory.expanduser().absolute())
    data.check_access()
    # Check this first, to avoid creating a lock file in an unrelated directory.
    if not (data.path / IDENTITY_FILE).exists():
        raise FileUnusable(file=data.path, detail="it is not the data directory of a node")
    data.lock()
    try:
        with output.show_progress("Check", unit="entries") as bar:
            result = check_data_directory(data, deep=not quick, progress=_ProgressAdapter(bar), extent=extent)
    finally:
        data.unlock()
    _print_check_result(output, result)
    return ExitCode.DAMAGED if result.findings.count else ExitCode.SUCCESS


class _ProgressAdapter:
    """Converts the increments that the check reports into the running total that a progress bar expects."""

    def __init__(self, bar: ProgressDisplay) -> None:
        self._bar = bar
        self._done = 0

    def __call__(self, done: int, total: int | None) -> None:
        self._done += done
        # RocksDB's estimate may be too low.
        self._bar.update(self._done, max(total or 0, self._done))


def _print_check_result(output: Output, result: DirectoryCheckResult) -> None:
    # Operators use the last log position to compare nodes.
    last_index, last_term = result.log.last or (None, None)
    text = "\n".join(_format_result_lines(result))
    output.print_result(result, text, intact=not result.findings.count, last_index=last_index, last_term=last_term)


def _format_result_lines(result: DirectoryCheckResult) -> list[str]:
    """Format the report: the node's identity, statistics about its Raft log and store, and then the findings."""
    log = result.log
    content = result.content
    findings = result.findings
    lines = [_format_node_identity(result)]
    lines.append(
        f"Log: {format_amount(log.segments, 'segments')}, {format_amount(log.records, 'records')}, "
        f"{format_amount(log.entries, 'entries')}, {format_size(log.size)}."
    )
    if log.last and log.base:
        last_index, last_term = log.last
        base_index, _ = log.base
        voted_for = log.vote or "no node"
        lines.append(
            f"  It ends at index {last_index}, term {last_term}; begins after {base_index}; committed at least "
            f"up to {log.commit}; current term {log.term}, voted for {voted_for}."
        )

    files = result.files
    lines.append(f"Store: {format_amount(files.tables, 'tables')}, {format_size(files.bytes)}.")
    if result.applied is not None:
        applied_index, applied_term = result.applied
        lines.append(f"  Applied log: up to index {applied_index}, term {applied_term}.")
    if result.deep:
        lines.append(
            f"  {format_amount(content.databases, 'databases')}, {format_amount(content.records, 'records')}, "
            f"{format_amount(content.entries, 'index entries')}, {format_amount(content.pages, 'pages')}, "
            f"{format_amount(content.sessions, 'sessions')} with {format_amount(content.outcomes, 'outcomes')}."
        )
    else:
        lines.append("  Its records and indexes were not read.")
    if result.extent is not None:
        lines.append(f"Content id: {result.extent.content_id}.")
        lines += [
            f"  {database.name}: {format_amount(database.records, 'records')}, "
            f"{format_amount(database.links, 'resolved links')}, "
            f"{database.dangling_links:,} dangling."
            for database in result.extent.databases
        ]
    if result.checkpoints:
        lines.append(f"Checkpoints: {', '.join(map(str, result.checkpoints))}.")

    lines += [f"Note: {note}" for note in findings.notes]
    lines += [f"DAMAGED: {finding.to_text()}" for finding in findings.listed]
    if findings.count > len(findings.listed):
        lines.append(f"DAMAGED: {findings.count - len(findings.listed)} more not shown")
    if not findings.count:
        lines.append("No damage found.")
    else:
        lines.append("If the node cannot repair itself, replace it. See `quiesce nodes replace --help`.")
    return lines


def _format_node_identity(result: DirectoryCheckResult) -> str:
    identity = result.identity
    if identity is None:
        return f"{result.path}: the identity cannot be read."
    members = ""
    if result.membership is not None:
        members = " of " + ", ".join(f"{node.node_id}={node.address}" for node in result.membership.nodes)
    removed = "; it was removed" if identity.removed else ""
    return f"Node {identity.node_id}{members}, cluster {identity.lineage.name}{removed}, in {result.path}."
