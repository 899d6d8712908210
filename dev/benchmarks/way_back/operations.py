"""The cases: restore points, undo, the diff with the live database, and the recovery of a whole database.

The two sides of a ratio take turns in each round. Each case checks the result of what it has timed.
"""

import io
import json
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from random import Random

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.records import CLASS, DATABASE
from dev.benchmarks.way_back.preloaded import PreloadedCluster, start_preloaded_cluster, wait_until_quiet
from dev.harness import archiving
from dev.harness.cluster import set_variables
from quiesce.errors import DatabasesDiffer
from quiesce_cli.terminal.main import run

CHANGED_RECORDS = 100
TINY_RECORDS = 10
# A restore point takes milliseconds, so the sample of a round is the median of several.
_MARKS_PER_ROUND = 5


def measure_marks(plan: Plan, directory: Path) -> Findings:
    """Create restore points right after a write, at two sizes, and take snapshots of a tiny database."""
    findings = Findings()
    random = Random(1)
    with (
        _start_both_sizes(plan, directory) as clusters,
        start_preloaded_cluster(directory / "tiny", TINY_RECORDS) as tiny,
    ):
        tiny.take_snapshot()
        for round_number in range(plan.rounds):
            wait_until_quiet()
            times_s: dict[str, list[float]] = {size: [] for size in (*clusters, "tiny")}
            for number in range(_MARKS_PER_ROUND):
                name = f"mark-{round_number}-{number}"
                for size, cluster in clusters.items():
                    cluster.change_records(CHANGED_RECORDS, random)
                    times_s[size].append(_time(partial(cluster.coordinator.restore_points.create, name)))
                tiny.change_records(TINY_RECORDS, random)
                times_s["tiny"].append(_time(tiny.take_snapshot))
            for size, values_s in times_s.items():
                findings.add(size, mark_s=statistics.median(values_s))
    return findings


def measure_small_undo(plan: Plan, directory: Path) -> Findings:
    """Undo a small migration, which adds a property and changes a few records, at two sizes."""
    findings = Findings()
    random = Random(1)
    with _start_both_sizes(plan, directory) as clusters:
        for round_number in range(plan.rounds):
            name = f"before-migration-{round_number}"
            for cluster in clusters.values():
                cluster.coordinator.restore_points.create(name)
                cluster.client.database(DATABASE).create_property(CLASS, "price", "LONG", unsafe=True)
                cluster.change_records(CHANGED_RECORDS, random)
            for size, cluster in clusters.items():
                wait_until_quiet()
                findings.add(size, undo_s=_time(partial(_undo_since, cluster, name, CHANGED_RECORDS)))
                assert "price" not in cluster.client.database(DATABASE).describe().classes[CLASS].properties
    return findings


def measure_live_diff(plan: Plan, directory: Path) -> Findings:
    """Compare a snapshot with the live database after a few changes, at two sizes."""
    findings = Findings()
    random = Random(1)
    with _start_both_sizes(plan, directory) as clusters:
        # The first run of a command also imports its modules.
        _run_command(clusters["small"], "snapshots", "diff", "latest", "--database", DATABASE)
        for _ in range(plan.rounds):
            for cluster in clusters.values():
                cluster.take_snapshot()
                cluster.change_records(CHANGED_RECORDS, random)
            for size, cluster in clusters.items():
                wait_until_quiet()
                findings.add(size, diff_s=_time(partial(_compare_with_live_database, cluster)))
    return findings


def measure_large_undo(plan: Plan, directory: Path) -> Findings:
    """Update all records with one SQL statement, and undo it."""
    findings = Findings()
    with start_preloaded_cluster(directory / "cluster", plan.undo_records) as cluster:
        archiving.turn_on(cluster.daemons)
        for round_number in range(plan.long_rounds):
            # Otherwise each undo would also replay the changes of all earlier rounds.
            snapshot_id = cluster.take_snapshot()
            wait_until_quiet()
            statement = f"UPDATE {CLASS} SET price = {round_number}"  # noqa: S608
            update_s = _time(partial(cluster.client.database(DATABASE).command, statement))
            archiving.wait_until_restorable(cluster.daemons)
            wait_until_quiet()
            undo_s = _time(partial(_undo_since, cluster, snapshot_id, plan.undo_records))
            findings.add("large", update_s=update_s, undo_s=undo_s)
    return findings


def measure_recovery(plan: Plan, directory: Path) -> Findings:
    """Load a second copy of a database, from a snapshot with `recover` and from an export with `import`."""
    findings = Findings()
    export = directory / "export.json.gz"
    with start_preloaded_cluster(directory / "cluster", plan.huge_records) as cluster:
        _run_command(cluster, "export", DATABASE, str(export))
    commands = {
        "recover": ["recover", "latest", "--database", DATABASE, "--as", "copy", "--yes"],
        "import": ["import", str(export), "--database", "copy"],
    }
    for _ in range(plan.long_rounds):
        for name, arguments in commands.items():
            # A new cluster, because compactions after the previous load would slow down the next one.
            with start_preloaded_cluster(directory / "cluster", plan.huge_records) as cluster:
                cluster.take_snapshot()
                wait_until_quiet()
                findings.add(name, load_s=_time(partial(_run_command, cluster, *arguments)))
                assert cluster.client.database("copy").describe().record_count == plan.huge_records
    return findings


@contextmanager
def _start_both_sizes(plan: Plan, directory: Path) -> Iterator[dict[str, PreloadedCluster]]:
    """Yield a small and a large cluster with continuous backup, under the names of their samples."""
    with ExitStack() as stack:
        clusters = {}
        for size, records in (("small", plan.undo_records), ("large", plan.preloaded_records)):
            clusters[size] = stack.enter_context(start_preloaded_cluster(directory / size, records))
            archiving.turn_on(clusters[size].daemons)
        yield clusters


def _time(operation: Callable[[], object]) -> float:
    """Call `operation`, and return how many seconds it took."""
    began_s = time.perf_counter()
    operation()
    return time.perf_counter() - began_s


def _undo_since(cluster: PreloadedCluster, name: str, expected_records: int) -> None:
    job = cluster.coordinator.recoveries.undo(since=name, database=DATABASE).wait()
    assert job.proto.recovery.report.records == expected_records


def _compare_with_live_database(cluster: PreloadedCluster) -> None:
    arguments = ["snapshots", "diff", "latest", "--database", DATABASE, "--output", "json"]
    output = _run_command(cluster, *arguments, expected_code=DatabasesDiffer.exit_code)
    [summary] = (document for document in map(json.loads, output.splitlines()) if "after" in document)
    assert (summary["after"]["method"], summary["changed"]) == ("archive", CHANGED_RECORDS), summary


def _run_command(cluster: PreloadedCluster, *arguments: str, expected_code: int = 0) -> str:
    """Run a `quiesce` command, and return its output.

    It runs in this process, because the time to start Python would bring the ratio of two short commands closer to 1.
    """
    daemons = cluster.daemons
    with (
        set_variables(QUIESCE_CLUSTER=daemons.addresses, QUIESCE_COORDINATOR=daemons.coordinator_address),
        redirect_stdout(io.StringIO()) as output,
        redirect_stderr(io.StringIO()) as errors,
    ):
        code = run(arguments)
    assert code == expected_code, errors.getvalue()
    return output.getvalue()
