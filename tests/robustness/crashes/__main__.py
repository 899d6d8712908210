"""`make test-crashes`: send SIGKILL, SIGTERM or SIGSTOP at every named point of backup, recovery and archive.

With `--storm 1000` this happens so often at random moments, while backups are made one after another.

Exit codes: 0 all that must hold did; 1 something did not.
"""

import argparse
import atexit
import random
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from dev.harness.cluster import use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from tests.robustness.crashes.archive_crashes import list_archive_cases
from tests.robustness.crashes.crash_case import (
    COORDINATOR,
    DEGRADED,
    DRILL,
    ITSELF,
    QUEUED,
    REPLACED,
    REPLICA,
    RETENTION,
    RETRYING,
    STOPPED,
    TWICE,
    CrashCase,
    CrashInjector,
    CrashResult,
)
from tests.robustness.crashes.crash_points import (
    DEGRADED_POINTS,
    DRAIN_POINTS,
    DRILL_POINTS,
    NODE_POINTS,
    RETENTION_POINTS,
    coordinator_points,
    queue_points,
    retry_points,
    second_death_points,
)
from tests.robustness.crashes.harness import BACKUP_REPLICA, CrashHarness, InvariantViolated
from tests.robustness.crashes.random_crashes import RandomCrashes
from tests.robustness.crashes.recovery_crashes import COORDINATOR_DIES, list_recovery_cases

PREFERRED = 2
# The writers never stop, and each case reads all their records. So later cases get a new cluster.
CASES_PER_CLUSTER = 15


def all_cases() -> list[CrashCase]:
    """Return every death that there is."""
    kills = [
        *(CrashCase(point, COORDINATOR) for point in coordinator_points()),
        *(CrashCase(point, TWICE) for point in second_death_points()),
        *(CrashCase(point, RETRYING) for point in retry_points()),
        *(CrashCase(point, DEGRADED) for point in DEGRADED_POINTS),
        *(CrashCase(point, QUEUED) for point in queue_points()),
        *(CrashCase(point, REPLICA) for point in coordinator_points()),
        *(CrashCase(point, ITSELF, named=True) for point in (*DRAIN_POINTS, *NODE_POINTS)),
        *(CrashCase(point, RETENTION) for point in RETENTION_POINTS),
        *(CrashCase(point, DRILL) for point in DRILL_POINTS),
    ]
    return [
        *kills,
        *(CrashCase(point, victim) for point in coordinator_points() for victim in (*STOPPED, REPLACED)),
        *(CrashCase(case.point, case.victim, signal.SIGTERM) for case in kills),
        *(
            CrashCase(case.point, case.victim, signal.SIGTERM, named=True)
            for case in kills
            # The lease of a named replica does not move. Retention and drills use no replica.
            if case.victim not in (RETRYING, RETENTION, DRILL)
        ),
        *(CrashCase(point, victim) for point, victim in list_recovery_cases()),
        *(CrashCase(*case, signal.SIGTERM) for case in list_recovery_cases() if case[1] == COORDINATOR_DIES),
        *(CrashCase(point, victim) for point, victim in list_archive_cases()),
        *(
            CrashCase(case.point, case.victim, on_learner=True)
            for case in kills
            if case.victim not in (RETENTION, DRILL) and case.point not in DRAIN_POINTS
        ),
    ]


def _run(cases: list[CrashCase]) -> Iterator[CrashResult | str]:
    for with_learner in (False, True):
        group = [case for case in cases if case.on_learner == with_learner]
        for start in range(0, len(group), CASES_PER_CLUSTER):
            yield from _run_on_new_cluster(group[start : start + CASES_PER_CLUSTER], with_learner=with_learner)


def _run_on_new_cluster(cases: list[CrashCase], *, with_learner: bool) -> Iterator[CrashResult | str]:
    with tempfile.TemporaryDirectory(prefix="crashes-") as directory:
        scratch = Path(directory)
        with CrashHarness(
            scratch, coordinators=2, prefer=PREFERRED, small_change_log=True, with_learner=with_learner
        ) as field:
            dealer = CrashInjector(field, BACKUP_REPLICA if with_learner else PREFERRED, scratch)
            for case in cases:
                try:
                    yield dealer.deal(case)
                except (InvariantViolated, TimeoutError, AssertionError) as error:
                    yield f"{case.label} at {case.point}: {error}\n{field.last_words()}"
                    return


def _storm(crashes: int, seed: int) -> int:
    print(f"storm: {crashes} crashes, seed {seed}", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="storm-") as directory,
        CrashHarness(Path(directory), coordinators=2) as field,
    ):
        storm = RandomCrashes(field, random.Random(seed))
        try:
            for rest in storm.rage(crashes):
                jobs = ", ".join(f"{count} {state}" for state, count in sorted(rest.jobs.items()))
                print(f"{rest.crashes} crashes: {jobs}, {rest.snapshots} snapshots; {rest.rest_s:.0f} s", flush=True)
        except (InvariantViolated, TimeoutError, AssertionError) as error:
            print(f"WRONG: {error}\n{field.last_words()}", flush=True)
            return 1
        dealt = ", ".join(f"{count} of a {name}" for name, count in sorted(storm.dealt.items()))
        writes = sum(len(writer.created) for writer in field.writers)
    print(f"all invariants held: {dealt}; {writes} writes were acknowledged, none failed")
    return 0


def main(arguments: list[str]) -> int:
    """Run the cases that the arguments choose."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.robustness.crashes", description=(__doc__ or "").partition("\n\n")[0]
    )
    parser.add_argument("names", nargs="*", help="only points, or victims, whose name contains one of these")
    parser.add_argument("--sample", type=int, help="only so many")
    parser.add_argument("--storm", type=int, metavar="CRASHES", help="so many at random moments instead")
    parser.add_argument("--seed", type=int, default=None, help="of the sample or the storm (random)")
    options = parser.parse_args(arguments)
    certificates = tempfile.TemporaryDirectory(prefix="crashes-")
    use_test_certificate(Path(certificates.name))
    Daemon.launcher = Launcher()
    atexit.register(Daemon.launcher.close)
    if options.storm:
        return _storm(options.storm, options.seed if options.seed is not None else secrets.randbits(32))
    cases = [
        case
        for case in all_cases()
        if not options.names or any(name in f"{case.label} {case.point}" for name in options.names)
    ]
    if options.sample:
        cases = random.Random(options.seed).sample(cases, min(options.sample, len(cases)))
    print(f"crashes: {len(cases)} of {len(all_cases())}", flush=True)
    began = time.monotonic()
    print(f"{'who dies':<36}{'at':<40}{'the job':<12}{'attempts':>8}  replica back")
    for result in _run(cases):
        if isinstance(result, str):
            print(f"WRONG: {result}", flush=True)
            return 1
        case = result.case
        line = f"{case.label:<36}{case.point:<40}{result.state:<12}{result.attempts:>8}  {result.back_s:.1f} s"
        print(line, flush=True)
    print(f"all invariants held: {len(cases)} crashes in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
