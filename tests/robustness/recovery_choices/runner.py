"""Runs one generated history for each seed."""

from collections import Counter
from collections.abc import Iterator

from tests.robustness.jobs import CaseResult, Report
from tests.robustness.recovery_choices.history import list_missing_events, run_history
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, format_seeds, select_seed

# Fewer seeds can miss a rare kind of answer by chance.
_CONCLUSIVE_SEEDS = 200


def _run(options: Options) -> ExitCode:
    summary = Summary(options)
    results = summary.run_cases(format_seeds(options.seeds), _run_histories, options.seeds, select_seed)
    code = summary.finish()
    missing = list_missing_events(sum((result.counts for result in results), Counter[str]()))
    if code is ExitCode.PASSED and missing and options.count >= _CONCLUSIVE_SEEDS:
        print(f"These never occurred: {', '.join(missing)}")
        return ExitCode.INCONCLUSIVE
    return code


def _run_histories(seeds: Iterator[int], report: Report[int]) -> None:
    for seed in seeds:
        report(CaseResult(seed, run_history(seed)))


SUITE = Suite(_run, {"seed": None, "count": 1_000, "jobs": 2, "max_failures": 5})
