"""Runs series of cases, each series on one cluster, and prints a table of their outcomes."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from dev.harness.launcher import MEMTABLE_VARIABLE
from tests.robustness.daemons import keep_directory_on_failure, prepare_daemons
from tests.robustness.disk_damage.cases import Case, draw_case
from tests.robustness.disk_damage.files import Damage, Target
from tests.robustness.disk_damage.scenario import STEPS_FILE, Outcome, start_scenario
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, format_seeds, select_seed

# The cases of a series share a cluster, whose start costs as much as several cases.
_MAX_SERIES_CASES = 25
# A few transactions fill a memtable, so that a small store has flushes, compactions and several WALs.
_MEMTABLE_BYTES = 256 << 10
_SHOWN_STEPS = 12


def _run(options: Options) -> ExitCode:
    summary = Summary(options)
    cases = map(draw_case, options.seeds)
    results = summary.run_cases(format_seeds(options.seeds), _run_series, cases, lambda case: select_seed(case.seed))
    print(_format_table({result.case: _read_outcome(result) for result in results}))
    return summary.finish()


def _run_series(cases: Iterator[Case], report: Report[Case]) -> None:
    with prepare_daemons(**{MEMTABLE_VARIABLE: str(_MEMTABLE_BYTES)}), keep_directory_on_failure("damage") as directory:
        (directory / STEPS_FILE).touch()
        try:
            asyncio.run(_run_on_new_cluster(itertools.islice(cases, _MAX_SERIES_CASES), report, directory))
        except Exception as error:
            steps = (directory / STEPS_FILE).read_text().splitlines()[-_SHOWN_STEPS:]
            error.add_note("\n  ".join(["The last steps:", *steps]))
            raise


async def _run_on_new_cluster(cases: Iterator[Case], report: Report[Case], directory: Path) -> None:
    """Run the cases, and check the archive. A wrong archive counts as a failure of the last case."""
    first_case = next(cases)
    seeds = []
    async with start_scenario(directory, first_case.seed) as scenario:
        for case in itertools.chain([first_case], cases):
            seeds.append(case.seed)
            began_s = time.monotonic()
            outcome_name = (await scenario.run_case(case)).name.lower()
            remark = f"Seed {case.seed}, {time.monotonic() - began_s:.0f} s: {case}: {outcome_name}"
            report(CaseResult(case, Counter([outcome_name]), remark))
        try:
            await scenario.check_archive()
        except Exception as error:
            error.add_note(f"Any case on this cluster may have spoiled the archive. Their seeds are {seeds}.")
            raise


def _read_outcome(result: CaseResult[Case]) -> Outcome:
    return next((outcome for outcome in Outcome if result.counts[outcome.name.lower()]), Outcome.FAILED)


def _format_table(outcomes: Mapping[Case, Outcome]) -> str:
    """Return the number of each outcome by kind of file and damage, and the totals."""
    counts = Counter((case.target, case.damage, outcome) for case, outcome in outcomes.items())

    def format_cell(target: Target, damage: Damage) -> str:
        numbers = [counts[target, damage, outcome] for outcome in Outcome]
        return "/".join(map(str, numbers)) if any(numbers) else "-"

    lines = [" " * 18 + "".join(f"{damage:>15}" for damage in Damage)]
    for target in Target:
        cells = "".join(f"{format_cell(target, damage):>15}" for damage in Damage)
        lines.append(f"{target:18}{cells}")
    lines.append("The four numbers count the cases in which the node:")
    totals = Counter(outcomes.values())
    lines += [f"{totals[outcome]:5} {outcome}" for outcome in Outcome]
    return "\n".join(lines)


SUITE = Suite(_run, {"seed": 0, "count": 500, "jobs": 4, "max_failures": 5})
