"""Runs one generated history for each seed."""

from collections.abc import Iterator

from tests.robustness.backup_histories.checks import run_history
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, format_seeds, select_seed


def _run(options: Options) -> ExitCode:
    summary = Summary(options)
    summary.run_cases(format_seeds(options.seeds), _run_histories, options.seeds, select_seed)
    return summary.finish()


def _run_histories(seeds: Iterator[int], report: Report[int]) -> None:
    for seed in seeds:
        report(CaseResult(seed, run_history(seed)))


SUITE = Suite(_run, {"seed": None, "count": 2_000, "jobs": 2, "max_failures": 5})
