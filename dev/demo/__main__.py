"""`make demo`: back up a cluster under load, undo a mistake, destroy the cluster, and restore it.

The exit code is 0 only if all checks pass.
"""

import argparse
import asyncio
import contextlib
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import grpc

from dev.demo.backup import take_backup
from dev.demo.expected import Content, differences, index_differences, play, read_content
from dev.demo.journal import Acknowledged, Request, read_journal
from dev.demo.latency import count_failures, print_errors, report_latency
from dev.demo.report import Claims, console, print_line, print_title
from dev.demo.rotation import report_rotation, sample_counters
from dev.demo.running import (
    CommandFailed,
    UpResult,
    destroy_cluster,
    run,
    run_load,
    run_up,
    run_web,
)
from dev.demo.schedule import create_schedule, report_scheduled_backup
from dev.harness.cluster import free_port_range
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce import AsyncClient, Document
from quiesce.client import Coordinator
from quiesce.errors import QuiesceError
from quiesce.records import decode_document
from quiesce.rpc.conversion import to_protos
from quiesce.text import format_duration

WORLD = ROOT / "examples" / "world-3.2.49.json.gz"
JOURNAL = Path("journal")
NODES = 3
ZONE = "America/Sao_Paulo"
WRONG_ZONE = "America/Sao Paolo"
WRONG_UPDATE = f"UPDATE City SET timezone = '{WRONG_ZONE}' WHERE timezone = '{ZONE}'"  # noqa: S608
# How long the load is measured before the backup, and again after it.
BASELINE_S = 3.0
# How long the clients write after the mistake, and again after its undo.
GOOD_WRITES_S = 1.0
MAX_LOSS_S = 5.0


def wait_for_first_snapshot(cluster: UpResult) -> None:
    """Wait for the initial snapshot, which continuous backup takes automatically."""
    with Coordinator(cluster.coordinator) as coordinator:
        until(
            lambda: any(job.snapshot_id and job.ended_ms for job in to_protos(coordinator.backups.list())),
            30,
            "the first snapshot",
        )


def back_up_under_load(cluster: UpResult, metrics_port: int, rate: float, claims: Claims) -> None:
    """Take a backup, and show its effect on the nodes and on the clients."""
    metrics_addresses = {node_id: f"127.0.0.1:{metrics_port + node_id}" for node_id in cluster.members}
    with sample_counters(metrics_addresses) as samples:
        time.sleep(BASELINE_S)
        backup = take_backup(cluster)
        time.sleep(BASELINE_S)
    report_rotation(samples, backup, claims)
    requests = [entry for entry in read_journal(JOURNAL) if isinstance(entry, Request)]
    report_latency(requests, backup, rate, claims)


def undo_mistake(cluster: UpResult) -> None:
    history = run("history", "--database", "world", "--min-records", "100")
    statement_id = history.splitlines()[-1].split()[0]
    run("undo", statement_id, "--yes")
    with Coordinator(cluster.coordinator) as coordinator:
        # This call returns when the archive contains the undo.
        coordinator.snapshot_records.get_history("world", limit=1)


async def compare_restored(cluster: UpResult, before: Content, writes: list[Acknowledged], claims: Claims) -> None:
    """Compare each node of the restored cluster with the writes that were acknowledged to the clients."""
    async with AsyncClient(cluster.addresses) as client:
        end_index = (await client.admin.members()).ancestors[0].index
    expected = play(before, writes, end_index)
    documents = {rid: decode_document(body) for rid, (_, body) in before.records.items() if ZONE.encode() in body}
    undone = {
        rid: Document(timezone=ZONE)
        for rid, document in documents.items()
        if document.class_name == "City" and document.get("timezone") == ZONE
    }
    wrong: list[str] = []
    wrong_entries: list[str] = []
    entries = 0
    for address in cluster.members.values():
        restored = await read_content(address, "world")
        wrong += differences(expected, restored.records, undone)
        entries, lines = await index_differences(address, restored.database, expected)
        wrong_entries += lines
    good = [write for write in writes if write.index <= end_index]
    same_cities = sum(bool(write.body and WRONG_ZONE.encode() in write.body) for write in good)
    claims.check(
        "the UPDATE was undone, and later writes to the same cities were kept",
        not wrong and same_cities > 0,
        f"{len(undone):,} cities, {same_cities:,} writes",
    )
    claims.check("every node has the expected records", not wrong, f"{len(expected):,} records, {len(good):,} changes")
    claims.check("every index matches the records", not wrong_entries, f"{entries:,} entries")
    for line in (wrong + wrong_entries)[:5]:
        print_line(f"  {line}", style="red")
    lost_s = writes[-1].at - min((write.at for write in writes if write.index > end_index), default=writes[-1].at)
    claims.check(f"less than {MAX_LOSS_S:g} s of writes were lost", lost_s < MAX_LOSS_S, f"the last {lost_s:.1f} s")


def check_restored_cluster(cluster: UpResult, before: Content, claims: Claims) -> None:
    journal = list(read_journal(JOURNAL))
    requests = [entry for entry in journal if isinstance(entry, Request)]
    failures = count_failures(requests)
    claims.check("no client request failed during the demo", failures == 0, f"{failures} of {len(requests):,}")
    print_errors(requests)
    if any(request.error and request.kind == "write" for request in requests):
        print_line("Skipping the comparison, because a write that timed out may have been applied.")
        return
    writes = [entry for entry in journal if isinstance(entry, Acknowledged)]
    asyncio.run(compare_restored(cluster, before, writes, claims))


def pause_for_user() -> None:
    """Leave the cluster and its load running until the user presses Enter."""
    print_title("The demo is paused, and the cluster and its clients keep running")
    with run_web():
        print_line('Log in with the code, open the Backups view, and press "Back up now".')
        print_line("The reads of one node fall to zero for a few seconds.")
        print_line("Then press Enter here to destroy and restore the cluster, or Ctrl-C to stop the demo.")
        if not sys.stdin.readline():
            # Without a keyboard, only a signal ends the demo.
            signal.pause()


def demonstrate(claims: Claims, *, keep: bool) -> None:
    # The coordinator and each node need one port for gRPC, and another for their metrics.
    daemons = NODES + 1
    first_port = free_port_range(2 * daemons)
    metrics_port = first_port + daemons
    layout = ("--nodes", str(NODES), "--first-port", str(first_port))

    print_title("1. Start three nodes and a coordinator, import an OrientDB export, and enable continuous backup")
    with run_up("cluster", *layout, "--metrics-port", str(metrics_port), "--repository", "./repository") as cluster:
        run("import", os.path.relpath(WORLD), "--database", "world", shown=lambda line: "was imported" in line)
        run("policies", "create", "nightly", "--every", "1d", "--continuous", "7d", shown=lambda _: False)
        before = asyncio.run(read_content(next(iter(cluster.members.values())), "world"))
        wait_for_first_snapshot(cluster)

        print_title("2. Trigger a backup over gRPC while clients read and write at one third of cluster capacity")
        # With a pause, the only login code is printed there, because an earlier one would be taken for it.
        web_server = contextlib.nullcontext() if keep else run_web()
        with web_server, run_load(cluster, JOURNAL, seed=time.time_ns()) as rate:
            back_up_under_load(cluster, metrics_port, rate, claims)

            print_title("3. Schedule backups (the first one runs during the next steps)")
            create_schedule()

            print_title("4. Run a bad UPDATE while clients keep writing to the same cities")
            run("console", "--database", "world", "-c", WRONG_UPDATE)
            time.sleep(GOOD_WRITES_S)

            print_title("5. Find the statement and undo it without stopping the clients")
            undo_mistake(cluster)

            print_title("6. Check the scheduled backup")
            report_scheduled_backup(cluster, claims)
            time.sleep(GOOD_WRITES_S)
            if keep:
                pause_for_user()

        print_title("7. Destroy the cluster and restore it to the latest recovery point")
        destroy_cluster(cluster, "cluster")

    run("restore", "--at", "end", "--repository", "./repository", "--data", "restored", *layout)
    with run_up("restored") as restored:
        print_title("8. Verify the restored cluster against the acknowledged writes")
        check_restored_cluster(restored, before, claims)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make demo", description=__doc__)
    parser.add_argument(
        "--directory", type=Path, default=ROOT / "demo-output", help="working directory (its contents are deleted)"
    )
    parser.add_argument("--keep", action="store_true", help="keep the cluster and its load running until Enter")
    options = parser.parse_args()
    directory = options.directory.resolve()
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    os.chdir(directory)
    # `quiesce up` stores a context with its token. The user's contexts must neither get it nor be used in its place.
    os.environ["XDG_CONFIG_HOME"] = str(directory / "config")
    claims = Claims()
    started = time.monotonic()
    try:
        demonstrate(claims, keep=options.keep)
    except KeyboardInterrupt:
        console.print("\nThe demo was stopped.")
        return 0 if options.keep and claims.all_held else 130
    except (CommandFailed, AssertionError, OSError, QuiesceError, grpc.RpcError) as error:
        claims.check("the demo ran to completion", False, f"{type(error).__name__}: {error}")
    duration = format_duration(time.monotonic() - started)
    console.print(f"\n[bold]{claims.held} of {claims.checked} checks passed.[/] The demo took {duration}.")
    if not claims.all_held:
        return 1
    if not options.keep:
        console.print("To watch a backup on the status page: make demo KEEP=1")
    console.print("To start your own cluster: source .venv/bin/activate && quiesce up")
    return 0


if __name__ == "__main__":
    sys.exit(main())
