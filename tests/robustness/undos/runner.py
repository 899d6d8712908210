"""Runs generated histories and migrations, first in one process, and then with real daemons."""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from tests.robustness.daemons import keep_directory_on_failure, prepare_daemons
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, format_seeds, select_seed
from tests.robustness.undos.backends import RECORD_STEP, SCHEMA_STEP, Backend, InProcess, RealProcesses
from tests.robustness.undos.history import run_history
from tests.robustness.undos.migrations import run_migration

type RunSeed = Callable[[Backend, int], Counter[str]]


def _run_in_process(run_seed: RunSeed, seeds: Iterator[int], report: Report[int]) -> None:
    backend = InProcess()
    for seed in seeds:
        report(CaseResult(seed, run_seed(backend, seed)))


def _run_with_daemons(run_seed: RunSeed, steps: Sequence[str], seeds: Iterator[int], report: Report[int]) -> None:
    with prepare_daemons(), keep_directory_on_failure("undos") as directory, contextlib.ExitStack() as resources:
        backend = RealProcesses(directory, resources, steps)
        for seed in seeds:
            earlier_kills = backend.coordinator_kills
            counts = run_seed(backend, seed)
            counts["kill of the coordinator"] = backend.coordinator_kills - earlier_kills
            report(CaseResult(seed, counts))


_IN_PROCESS_COUNT = 500
_IN_PROCESS_WORKERS = {
    "histories in one process": partial(_run_in_process, partial(run_history, command_count=6)),
    "migrations in one process": partial(_run_in_process, run_migration),
}
_DAEMON_COUNT = 20
_DAEMON_WORKERS = {
    "histories with daemons": partial(_run_with_daemons, partial(run_history, command_count=3), [RECORD_STEP]),
    "migrations with daemons": partial(_run_with_daemons, run_migration, [SCHEMA_STEP, SCHEMA_STEP, RECORD_STEP]),
}


def _run(options: Options) -> ExitCode:
    workers = _IN_PROCESS_WORKERS | _DAEMON_WORKERS
    summary = Summary(options)
    for part in options.select(workers):
        default_count = _DAEMON_COUNT if part in _DAEMON_WORKERS else _IN_PROCESS_COUNT
        seeds = range(options.seed, options.seed + (options.count or default_count))
        summary.run_cases(f"{part}, {format_seeds(seeds)}", workers[part], seeds, partial(_select_alone, part))
    return summary.finish()


def _select_alone(part: str, seed: int) -> dict[str, object]:
    return {"only": part} | select_seed(seed)


SUITE = Suite(_run, {"seed": 0, "count": None, "jobs": 2, "only": None, "max_failures": 5})
