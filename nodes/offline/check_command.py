"""The command `quiesce check`: checks whether the disk of a stopped node still holds what was written to it."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce.cli.output import Output, ProgressDisplay, pass_output
from quiesce.text import amount, size_text

if TYPE_CHECKING:
    from nodes.offline.check import Examined


@click.command()
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--quick", is_flag=True, help="Do not check records and indexes.")
@click.option("--extent", is_flag=True, help="Also print the content id, records and links that a snapshot would have.")
@pass_output
def check(output: Output, directory: Path, quick: bool, extent: bool) -> int:
    """Check DIRECTORY, the data of a stopped node. The command changes nothing in it.

    $ quiesce check node-1

    Reads and compares the identity, the Raft log, the store and the checkpoints. It prints what it read,
    the end of the log, and all damage. The exit code is 0 without damage, and 8 if there is some.
    """
    from nodes.data_directory import IDENTITY_FILE, DataDirectory
    from nodes.offline.check import examine
    from quiesce.errors import ExitCode, FileUnusable

    data = DataDirectory(directory.expanduser().absolute())
    # Check this first, to avoid creating a lock file in an unrelated directory.
    if not (data.path / IDENTITY_FILE).exists():
        raise FileUnusable(file=data.path, detail="it is not the data directory of a node")
    data.lock()
    try:
        with output.progress("Check", unit="entries") as bar:
            examined = examine(data, deep=not quick, progress=_Advance(bar), extent=extent)
    finally:
        data.unlock()
    output.result(_facts(examined), "\n".join(_lines(examined)))
    return ExitCode.DAMAGED if examined.findings.count else ExitCode.SUCCESS


class _Advance:
    def __init__(self, bar: ProgressDisplay) -> None:
        self._bar = bar
        self._done = 0

    def __call__(self, done: int, total: int | None) -> None:
        self._done += done
        # RocksDB's estimate may be too low.
        self._bar.update(self._done, max(total or 0, self._done))


def _facts(examined: Examined) -> dict[str, Any]:
    identity, log, findings = examined.identity, examined.log, examined.findings
    members = examined.membership
    return {
        "data": str(examined.path),
        "sound": findings.count == 0,
        "node_id": identity.node_id if identity else None,
        "cluster_id": identity.cluster_id if identity else None,
        "cluster_name": identity.lineage.name if identity else None,
        "last_index": log.last[0] if log.last else None,
        "last_term": log.last[1] if log.last else None,
        "commit_index": log.commit,
        "term": log.term,
        "vote": log.vote,
        "base_index": log.base[0] if log.base else None,
        "applied_index": examined.applied[0] if examined.applied else None,
        "applied_term": examined.applied[1] if examined.applied else None,
        "members": {str(node.node_id): node.address for node in members.nodes} if members else None,
        "removed": identity.removed if identity else None,
        "examined": {
            "deep": examined.deep,
            "segments": log.segments,
            "log_records": log.records,
            "log_entries": log.entries,
            "log_bytes": log.size,
            "tables": examined.files.tables,
            "table_bytes": examined.files.bytes,
            **{name: getattr(examined.content, name) for name in examined.content.__slots__},
            "checkpoints": examined.checkpoints,
        },
        "extent": asdict(examined.extent) if examined.extent else None,
        "findings": [
            {"reason": one.error.reason(), "where": one.where, "byte": one.byte, "detail": one.detail}
            for one in findings.listed
        ],
        "findings_count": findings.count,
        "notes": findings.notes,
    }


def _lines(examined: Examined) -> list[str]:
    log, content, findings = examined.log, examined.content, examined.findings
    lines = [_whose(examined)]
    lines.append(
        f"Log: {amount(log.segments, 'segments')}, {amount(log.records, 'records')}, "
        f"{amount(log.entries, 'entries')}, {size_text(log.size)}."
    )
    if log.last and log.base:
        lines.append(
            f"  It ends at index {log.last[0]}, term {log.last[1]}; begins after {log.base[0]}; committed at least "
            f"up to {log.commit}; term {log.term}, vote for {log.vote or 'no node'}."
        )
    files = examined.files
    lines.append(f"Store: {amount(files.tables, 'tables')}, {size_text(files.bytes)}.")
    if examined.applied is not None:
        lines.append(f"  Applied log: up to index {examined.applied[0]}, term {examined.applied[1]}.")
    if examined.deep:
        lines.append(
            f"  {amount(content.databases, 'databases')}, {amount(content.records, 'records')}, "
            f"{amount(content.entries, 'index entries')}, {amount(content.pages, 'pages')}, "
            f"{amount(content.sessions, 'sessions')} with {amount(content.outcomes, 'outcomes')}."
        )
    else:
        lines.append("  Its records and indexes were not read.")
    if examined.extent is not None:
        lines.append(f"Content id: {examined.extent.content_id}.")
        lines += [
            f"  {one.name}: {amount(one.records, 'records')}, {amount(one.links, 'resolved links')}, "
            f"{one.dangling_links:,} dangling."
            for one in examined.extent.databases
        ]
    if examined.checkpoints:
        lines.append(f"Checkpoints: {', '.join(map(str, examined.checkpoints))}.")
    lines += [f"Note: {note}" for note in findings.notes]
    lines += [f"DAMAGED: {finding.text()}" for finding in findings.listed]
    if findings.count > len(findings.listed):
        lines.append(f"DAMAGED: {findings.count - len(findings.listed)} more like these")
    if not findings.count:
        lines.append("No damage found.")
    else:
        lines.append(
            "Do not start this node again. Replace it: `quiesce nodes remove`, then `quiesce nodes add` with a new id "
            "and an empty directory."
        )
    return lines


def _whose(examined: Examined) -> str:
    identity = examined.identity
    if identity is None:
        return f"{examined.path}: the identity cannot be read."
    members = ""
    if examined.membership is not None:
        members = f" of {', '.join(f'{node.node_id}={node.address}' for node in examined.membership.nodes)}"
    removed = "; it was removed" if identity.removed else ""
    return f"Node {identity.node_id}{members}, cluster {identity.lineage.name}{removed}, in {examined.path}."
