"""Runs series of cases in several processes, because a case mostly waits, and prints their outcomes."""

import asyncio
import contextlib
import shutil
import signal
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from dev.harness.cluster import set_variables, use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import MEMTABLE_VARIABLE, Launcher
from quiesce_core.base.parent_death import set_parent_death_signal
from tests.robustness.disk_damage.cases import Case
from tests.robustness.disk_damage.files import Damage, Target
from tests.robustness.disk_damage.scenario import STEPS_FILE, Outcome, start_scenario

# The cases of a series share a cluster, whose start costs as much as several cases.
_MAX_SERIES_CASES = 25
# A few transactions fill a memtable, so that a small store has flushes, compactions and several WALs.
_MEMTABLE_BYTES = 256 << 10
_SHOWN_STEPS = 12

Outcomes = dict[Case, Outcome]


def run_cases(cases: Sequence[Case], job_count: int) -> Outcomes:
    """Run the cases, and print a line for each."""
    length = min(_MAX_SERIES_CASES, -(-len(cases) // job_count))
    series = [cases[first : first + length] for first in range(0, len(cases), length)]
    with ProcessPoolExecutor(job_count, get_context("spawn"), max_tasks_per_child=1) as jobs:
        return {case: outcome for outcomes in jobs.map(_run_series, series) for case, outcome in outcomes.items()}


def _run_series(cases: Sequence[Case]) -> Outcomes:
    set_parent_death_signal(signal.SIGKILL)
    outcomes: Outcomes = {}
    with _prepare_launcher(), asyncio.Runner() as runner:
        while remaining_cases := cases[len(outcomes) :]:
            outcomes |= runner.run(_run_until_failure(remaining_cases))
    return outcomes


@contextlib.contextmanager
def _prepare_launcher() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as directory:
        use_test_certificate(Path(directory) / "certificates")
        variables = {
            # A context of the user would lead the commands to another cluster.
            "XDG_CONFIG_HOME": directory,
            # A coordinator that is killed leaves its temporary files.
            "TMPDIR": directory,
            MEMTABLE_VARIABLE: str(_MEMTABLE_BYTES),
        }
        with set_variables(**variables), contextlib.closing(Launcher()) as Daemon.launcher:
            yield


async def _run_until_failure(cases: Sequence[Case]) -> Outcomes:
    """Run cases on a new cluster. A wrong archive counts as a failure of the last case."""
    case = cases[0]
    directory = Path(tempfile.mkdtemp(prefix=f"quiesce-damage-{case.seed}-"))
    (directory / STEPS_FILE).touch()
    outcomes: Outcomes = {}
    try:
        async with start_scenario(directory, case.seed) as scenario:
            for case in cases:
                began_s = time.monotonic()
                outcomes[case] = await scenario.run_case(case)
                print(
                    f"Seed {case.seed}, {time.monotonic() - began_s:.0f} s: {case}: {outcomes[case].name.lower()}",
                    flush=True,
                )
            await scenario.check_archive()
    except Exception:  # noqa: BLE001 - the remaining cases get a new cluster
        outcomes[case] = Outcome.FAILED
        steps = (directory / STEPS_FILE).read_text().splitlines()[-_SHOWN_STEPS:]
        advice = f"The logs are in {directory}. To see it again: make test-disk-damage SEED={case.seed} SEEDS=1"
        print(f"Seed {case.seed} FAILED: {case}", *steps, traceback.format_exc(), advice, sep="\n", flush=True)
    else:
        shutil.rmtree(directory)
    return outcomes


def format_table(outcomes: Outcomes) -> str:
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
