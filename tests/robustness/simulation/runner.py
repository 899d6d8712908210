"""Runs seeds of the simulation."""

import argparse
from collections.abc import Iterator
from functools import partial

from tests.robustness.jobs import CaseResult, Report
from tests.robustness.simulation.plan import generate_plan
from tests.robustness.simulation.simulator import STEPS, simulate
from tests.robustness.suite import ExitCode, Options, Suite, positive_integer
from tests.robustness.summary import Summary, format_seeds, select_seed


def _add_options(parser: argparse.ArgumentParser) -> None:
    steps_help = f"the steps of each seed before the faults are healed (default: {STEPS})"
    parser.add_argument("--steps", type=positive_integer, default=STEPS, metavar="N", help=steps_help)
    parser.add_argument("--trace", action="store_true", help="print each event, and run one seed at a time")


def _run(options: Options) -> ExitCode:
    if options.trace:
        options.refuse("jobs", unless="you leave out --trace")
        options.jobs = 1
    summary = Summary(options)
    summary.run_cases(
        f"{format_seeds(options.seeds)}, {options.steps} steps each",
        partial(_simulate_seeds, steps=options.steps, is_traced=options.trace),
        options.seeds,
        lambda seed: select_seed(seed) | {"trace": True, "jobs": None},
    )
    return summary.finish()


def _simulate_seeds(seeds: Iterator[int], report: Report[int], *, steps: int, is_traced: bool) -> None:
    for seed in seeds:
        result = simulate(seed, steps, print if is_traced else None)
        failure = None
        if result.broken is not None:
            failure = f"At step {result.step}: {result.broken}\nFaults: {generate_plan(seed).faults}"
        report(CaseResult(seed, result.counts, failure=failure))


SUITE = Suite(_run, {"seed": None, "count": 200, "jobs": 2, "max_failures": 5}, _add_options)
