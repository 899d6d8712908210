"""Lists the crashes at failpoints, and runs them, or a storm of crashes at random moments."""

import argparse
import contextlib
import itertools
import random
import signal
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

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
from tests.robustness.crashes.harness import BACKUP_REPLICA, CrashHarness
from tests.robustness.crashes.random_crashes import RandomCrashes
from tests.robustness.crashes.recovery_crashes import COORDINATOR_DIES, list_recovery_cases
from tests.robustness.daemons import keep_directory_on_failure, prepare_daemons
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.suite import ExitCode, Options, Suite, WrongOptions
from tests.robustness.summary import Summary, select_name

PREFERRED = 2
# The writers never stop, and each case reads all their records. So later cases get a new cluster.
CASES_PER_CLUSTER = 15
_STORM_CRASHES = 1_000


def all_cases() -> list[CrashCase]:
    """Return each combination of a failpoint, a victim and a signal."""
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


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--storm", action="store_true", help="crash at random moments, instead of at failpoints")


def _run(options: Options) -> ExitCode:
    summary = Summary(options)
    if options.storm:
        if options.only or options.jobs > 1:
            raise WrongOptions("--only and --jobs do not apply to --storm, which has one cluster and no named cases")
        crash_count = options.count or _STORM_CRASHES
        title = f"a storm of {crash_count} crashes, seed {options.seed}"
        summary.run_cases(title, partial(_run_storm, crash_count), [options.seed], lambda seed: {"seed": seed})
        return summary.finish()
    cases_by_name = {str(case): case for case in all_cases()}
    cases = [cases_by_name[name] for name in options.select_sample(cases_by_name)]
    for with_learner in (False, True):
        if group := [case for case in cases if case.on_learner == with_learner]:
            title = f"{len(group)} of {len(cases_by_name)} cases, {'with' if with_learner else 'without'} a learner"
            worker = partial(_run_series, with_learner=with_learner)
            summary.run_cases(title, worker, group, lambda case: select_name(str(case)))
    return summary.finish()


def _run_series(cases: Iterator[CrashCase], report: Report[CrashCase], *, with_learner: bool) -> None:
    with _start_harness(prefer=PREFERRED, small_change_log=True, with_learner=with_learner) as (harness, directory):
        injector = CrashInjector(harness, BACKUP_REPLICA if with_learner else PREFERRED, directory)
        for case in itertools.islice(cases, CASES_PER_CLUSTER):
            result = injector.deal(case)
            remark = f"{case!s:<76} {result.state}, {result.attempts} attempts, replica back in {result.back_s:.1f} s"
            report(CaseResult(case, Counter([result.state]), remark))


def _run_storm(crash_count: int, seeds: Iterator[int], report: Report[int]) -> None:
    seed = next(seeds)
    with _start_harness() as (harness, _):
        storm = RandomCrashes(harness, random.Random(seed))
        for rest in storm.rage(crash_count):
            jobs = ", ".join(f"{count} {state}" for state, count in sorted(rest.jobs.items()))
            print(f"{rest.crashes} crashes: {jobs}, {rest.snapshots} snapshots; {rest.rest_s:.0f} s")
        counts = Counter({f"of a {victim}": count for victim, count in storm.dealt.items()})
        counts["acknowledged writes"] = sum(len(writer.created) for writer in harness.writers)
    report(CaseResult(seed, counts))


@contextlib.contextmanager
def _start_harness(**settings: Any) -> Iterator[tuple[CrashHarness, Path]]:
    with (
        prepare_daemons(),
        keep_directory_on_failure("crashes") as directory,
        CrashHarness(directory, coordinators=2, **settings) as harness,
    ):
        try:
            yield harness, directory
        except Exception as error:
            error.add_note(harness.last_words())
            raise


SUITE = Suite(_run, {"seed": None, "count": None, "jobs": 1, "only": None, "max_failures": 5}, _add_options)
