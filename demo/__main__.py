"""`make demo`: a cluster backs itself up while it serves, undoes a mistake, is lost, and comes back.

Exit code 0 only if all of it held.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from demo.backup import Backup, take_backup
from demo.expected import Content, differences, index_differences, play, read_content
from demo.journal import Acknowledged, Request, read_journal
from demo.running import CommandFailed, UpResult, destroy_cluster, load_process, run, run_up
from quiesce import AsyncClient, Document
from quiesce.client import Coordinator
from quiesce.errors import QuiesceError
from quiesce.records import decode_document
from quiesce.text import format_duration
from scripts.harness.cluster import free_port_range
from scripts.harness.waiting import until

ROOT = Path(__file__).resolve().parent.parent
WORLD = ROOT / "examples" / "world-3.2.49.json.gz"
ZONE, WRONG_ZONE = "America/Sao_Paulo", "America/Sao Paolo"
WRONG_UPDATE = f"UPDATE City SET timezone = '{WRONG_ZONE}' WHERE timezone = '{ZONE}'"  # noqa: S608
SETTLE_S, GOOD_WRITES_S = 3.0, 1.0
MAX_LOSS_S = 5.0
# How far the answers may be behind at the end of the backup. A shared machine can stand still for a moment.
ANSWER_S = 1.0
COLUMNS = 60
BARS, ASCII_BARS = "▁▂▃▄▅▆▇█", "_.:-=+*#"

console = Console(highlight=False, soft_wrap=True)


@dataclass
class Claims:
    """What the demo claims, and whether it held."""

    rows: list[tuple[str, bool, str]] = field(default_factory=list)

    def check(self, claim: str, held: bool, seen: str) -> None:
        self.rows.append((claim, held, seen))
        console.print(f"  {'[green]held[/]' if held else '[red]BROKEN[/]'}  {claim}: {seen}")

    @property
    def all_held(self) -> bool:
        return bool(self.rows) and all(held for _, held, _ in self.rows)


def title(text: str) -> None:
    console.print(f"\n[bold]{text}[/]")


def quantile(sorted_values: list[float], share: float) -> float:
    return (
        sorted_values[min(len(sorted_values) - 1, int(share * len(sorted_values)))] if sorted_values else float("nan")
    )


def chart(requests: list[Request], backup: Backup, bars: str) -> list[str]:
    """Draw the p99 over time as a line of bars, and mark the backup below it."""
    begin, end = min(request.due for request in requests), max(request.due for request in requests)
    step_s = (end - begin) / COLUMNS
    steps: list[list[float]] = [[] for _ in range(COLUMNS + 1)]
    for request in requests:
        steps[int((request.due - begin) / step_s)].append(request.latency)
    heights = [quantile(sorted(step or [0.0]), 0.99) for step in steps[:COLUMNS]]
    highest = max(heights)
    first, last = (int((at - begin) / step_s) for at in (backup.started, backup.ended))
    return [
        f"p99 of each {format_duration(step_s)}; the highest is {format_duration(highest)}:",
        "".join(bars[min(len(bars) - 1, int(height / highest * len(bars)))] for height in heights),
        " " * first + "backup".center(last - first + 1, "-"),
    ]


def report_load(requests: list[Request], backup: Backup, rate: float, claims: Claims) -> None:
    """Print requests and latencies inside and outside the backup, and check that clients were served."""
    table = Table("", "requests", "failed", "per second", "p50", "p99", "slowest", box=None, pad_edge=True)
    begin, end = requests[0].due, max(request.due for request in requests)
    inside = [r for r in requests if backup.started <= r.due < backup.ended]
    outside = [r for r in requests if not backup.started <= r.due < backup.ended]
    lengths = {"inside the backup": backup.ended - backup.started}
    lengths["outside it"] = end - begin - lengths["inside the backup"]
    p99 = []
    for name, part in (("inside the backup", inside), ("outside it", outside)):
        latencies = sorted(request.latency for request in part)
        failed = sum(bool(request.error) for request in part)
        per_second = len(part) / lengths[name]
        numbers = [format_duration(quantile(latencies, share)) for share in (0.5, 0.99, 1)]
        p99.append(quantile(latencies, 0.99))
        table.add_row(name, f"{len(part):,}", f"{failed:,}", f"{per_second:,.0f}", *numbers)
    console.print(table)
    console.print(f"  During the backup, the p99 of the clients was {p99[0] / p99[1]:.2f} times that outside it.")
    for line in chart(requests, backup, ASCII_BARS if console.options.ascii_only else BARS):
        console.print(f"  {line}")
    errors = sorted({request.error for request in requests if request.error})
    for error in errors[:5]:
        console.print(f"  [red]{error}[/]")
    failed = sum(bool(request.error) for request in inside)
    claims.check(
        "no client request failed during the backup", failed == 0 and bool(inside), f"{failed} of {len(inside)}"
    )
    # The last of them are answered a moment after the end.
    answered = sum(r.due + r.latency < backup.ended + ANSWER_S for r in inside if not r.error)
    served = answered / (backup.ended - backup.started)
    claims.check(
        "the paced load was served at its full rate",
        served > 0.95 * rate,
        f"{served:,.0f}/s answered of {rate:,.0f}/s asked, until {ANSWER_S:g} s after the backup",
    )


def wait_for_first_snapshot(cluster: UpResult) -> None:
    """Wait until the backup that continuous backup starts by itself has ended."""
    with Coordinator(cluster.coordinator) as coordinator:
        until(
            lambda: any(job.snapshot_id and job.ended_ms for job in coordinator.backups.list()),
            30,
            "the first snapshot",
        )


def make_and_undo_mistake(cluster: UpResult) -> None:
    title("3. A wrong UPDATE. The clients keep changing the populations of the same cities")
    run("console", "--database", "world", "-c", WRONG_UPDATE)
    time.sleep(GOOD_WRITES_S)

    title("4. Find the statement, and undo it. The clients still write")
    statement = run("history", "--database", "world", "--min-records", "100").splitlines()[-1].split()[0]
    run("undo", statement, "--yes")
    with Coordinator(cluster.coordinator) as coordinator:
        # This returns when the archive has the undo.
        coordinator.snapshot_records.get_history("world", limit=1)


async def compare_restored(cluster: UpResult, before: Content, writes: list[Acknowledged], claims: Claims) -> None:
    """Compare each node of the restored cluster with what the clients saw confirmed."""
    async with AsyncClient(cluster.addresses) as client:
        end_index = (await client.admin.members()).ancestors[0].index
    expected = play(before, writes, end_index)
    documents = {place: decode_document(body) for place, (_, body) in before.records.items() if ZONE.encode() in body}
    undone = {
        place: Document(timezone=ZONE)
        for place, document in documents.items()
        if document.class_name == "City" and document.get("timezone") == ZONE
    }
    wrong, wrong_entries, entries = [], [], 0
    for address in cluster.members.values():
        restored = await read_content(address, "world")
        wrong += differences(expected, restored.records, undone)
        entries, lines = await index_differences(address, restored.database, expected)
        wrong_entries += lines
    good = [write for write in writes if write.index <= end_index]
    same_cities = sum(bool(write.body and WRONG_ZONE.encode() in write.body) for write in good)
    claims.check(
        "the UPDATE is gone, and the later writes to its cities are there",
        not wrong and same_cities > 0,
        f"{len(undone):,} cities, {same_cities:,} writes",
    )
    claims.check("each node has the confirmed records", not wrong, f"{len(expected):,} records, {len(good):,} changes")
    claims.check("each index fits the records", not wrong_entries, f"{entries:,} entries")
    for line in (wrong + wrong_entries)[:5]:
        console.print(f"    [red]{escape(line)}[/]")
    lost_s = writes[-1].at - min((write.at for write in writes if write.index > end_index), default=writes[-1].at)
    claims.check(f"less than {MAX_LOSS_S:g} s of writes are lost", lost_s < MAX_LOSS_S, f"the last {lost_s:.1f} s")


def demonstrate(claims: Claims) -> None:
    journal_path = Path("journal")
    nodes = ("--nodes", "3", "--first-port", str(free_port_range(4)))
    title("1. Start three nodes, import what real OrientDB exported, and turn continuous backup on")
    with run_up("cluster", *nodes, "--repository", "./repository") as cluster:
        run("import", os.path.relpath(WORLD), "--database", "world", shown=lambda line: "is imported" in line)
        run("policies", "create", "nightly", "--every", "1d", "--continuous", "7d", shown=lambda _: False)
        before = asyncio.run(read_content(next(iter(cluster.members.values())), "world"))
        wait_for_first_snapshot(cluster)

        title("2. Read and write at a third of what this cluster can do, and back it up meanwhile")
        with load_process(cluster, journal_path, seed=time.time_ns()) as (_, measured):
            time.sleep(SETTLE_S)
            backup = asyncio.run(take_backup(cluster, console))
            time.sleep(SETTLE_S)
            requests = [entry for entry in read_journal(journal_path) if isinstance(entry, Request)]
            report_load(requests, backup, measured["rate"], claims)
            make_and_undo_mistake(cluster)
            time.sleep(GOOD_WRITES_S)
        title("5. Lose the whole cluster, and restore a new one to the last second")
        destroy_cluster(cluster, "cluster")

    run("restore", "--at", "end", "--repository", "./repository", "--data", "restored", *nodes)
    with run_up("restored") as restored:
        title("6. Compare it with what the clients saw confirmed")
        journal = list(read_journal(journal_path))
        failed = sum(bool(entry.error) for entry in journal if isinstance(entry, Request))
        claims.check("no client request failed at any step", not failed, f"{failed} failed")
        if any(entry.error and entry.kind == "write" for entry in journal if isinstance(entry, Request)):
            console.print("  The records are not compared, because a write that timed out may have been applied.")
            return
        writes = [entry for entry in journal if isinstance(entry, Acknowledged)]
        asyncio.run(compare_restored(restored, before, writes, claims))


def main() -> int:
    parser = argparse.ArgumentParser(prog="make demo", description=__doc__)
    parser.add_argument("--directory", type=Path, default=ROOT / "demo-output", help="emptied first")
    directory = parser.parse_args().directory.resolve()
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    os.chdir(directory)
    claims = Claims()
    started = time.monotonic()
    try:
        demonstrate(claims)
    except (CommandFailed, AssertionError, TimeoutError, QuiesceError, grpc.RpcError) as error:
        claims.check("the demo ran to its end", False, f"{type(error).__name__}: {error}")
    held = sum(held for _, held, _ in claims.rows)
    console.print(
        f"\n[bold]{held} of {len(claims.rows)} claims held[/], in {format_duration(time.monotonic() - started)}"
    )
    if not claims.all_held:
        return 1
    console.print("To start a cluster of your own: source .venv/bin/activate && quiesce up")
    return 0


if __name__ == "__main__":
    sys.exit(main())
