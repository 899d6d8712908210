"""Damages the files of one node of three under load. A failure prints its steps, and keeps its data and logs."""

import argparse
import sys
import time

from tests.robustness.disk_damage.cases import draw_case
from tests.robustness.disk_damage.runner import format_table, run_cases
from tests.robustness.disk_damage.scenario import Outcome

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=500, help="the number of cases")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first case")
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time")
    arguments = parser.parse_args()
    began_s = time.monotonic()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    outcomes = run_cases([draw_case(seed) for seed in seeds], arguments.jobs)
    print(format_table(outcomes))
    print(f"{len(seeds)} cases from seed {seeds[0]} in {(time.monotonic() - began_s) / 60:.1f} minutes")
    sys.exit(1 if Outcome.FAILED in outcomes.values() else 0)
