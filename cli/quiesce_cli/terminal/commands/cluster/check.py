"""The command `quiesce nodes check`: checks whether the disk of a stopped node still holds what was written to it."""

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
@click.option("--quick", is_flag=True, help="Do not check records and indexes.")
@click.option("--extent", is_flag=True, help="Also print the content id, records and links that a snapshot would have.")
@pass_output
def check_node(output: Output, directory: Path, quick: bool, extent: bool) -> int:
    """Check DIRECTORY, the data of a stopped node. The command changes nothing in it.

    $ quiesce nodes check node-1

    Reads and compares the identity, the Raft log, the store and the checkpoints. It prints what it read,
    the end of the log, and all damage. The exit code is 0 without damage, and 8 if there is some.
    """
    from quiesce.errors import ExitCode, FileUnusable
    from quiesce_node.data_directory import IDENTITY_FILE, DataDirectory
    from quiesce_node.offline.check import check_data_directory

    data = DataDirectory(directory.expanduser().absolute())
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
    def __init__(self, bar: ProgressDisplay) -> None:
        self._bar = bar
        self._done = 0

    def __call__(self, done: int, total: int | None) -> None:
        self._done += done
        # RocksDB's estimate may be too low.
        self._bar.update(self._done, max(total or 0, self._done))


def _print_check_result(output: Output, result: DirectoryCheckResult) -> None:
    # Operators compare nodes by the end of their logs.
    last_index, last_term = result.log.last or (None, None)
    text = "\n".join(_format_result_lines(result))
    output.print_result(result, text, intact=not result.findings.count, last_index=last_index, last_term=last_term)


def _format_result_lines(result: DirectoryCheckResult) -> list[str]:
    log = result.log
    content = result.content
    findings = result.findings
    lines = [_format_node_identity(result)]
    lines.append(
        f"Log: {format_amount(log.segments, 'segments')}, {format_amount(log.records, 'records')}, "
        f"{format_amount(log.entries, 'entries')}, {format_size(log.size)}."
    )
    if log.last and log.base:
        lines.append(
            f"  It ends at index {log.last[0]}, term {log.last[1]}; begins after {log.base[0]}; committed at least "
            f"up to {log.commit}; term {log.term}, vote for {log.vote or 'no node'}."
        )
    files = result.files
    lines.append(f"Store: {format_amount(files.tables, 'tables')}, {format_size(files.bytes)}.")
    if result.applied is not None:
        lines.append(f"  Applied log: up to index {result.applied[0]}, term {result.applied[1]}.")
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
        lines.append(f"DAMAGED: {findings.count - len(findings.listed)} more like these")
    if not findings.count:
        lines.append("No damage found.")
    else:
        lines.append("Unless the node can repair itself, replace it: see `quiesce nodes replace --help`.")
    return lines


def _format_node_identity(result: DirectoryCheckResult) -> str:
    identity = result.identity
    if identity is None:
        return f"{result.path}: the identity cannot be read."
    members = ""
    if result.membership is not None:
        members = f" of {', '.join(f'{node.node_id}={node.address}' for node in result.membership.nodes)}"
    removed = "; it was removed" if identity.removed else ""
    return f"Node {identity.node_id}{members}, cluster {identity.lineage.name}{removed}, in {result.path}."
