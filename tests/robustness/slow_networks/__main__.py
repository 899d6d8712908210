"""Runs backups, copies and restores over generated links. A failure prints its steps, and keeps its logs."""

import argparse
import sys
import time

from tests.robustness.slow_networks.plans import draw_plan
from tests.robustness.slow_networks.runner import PASSED, run_seeds

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=200, help="the number of seeds")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=8, help="seeds at a time; they mostly wait for their links")
    arguments = parser.parse_args()
    began_s = time.monotonic()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    totals = run_seeds([draw_plan(seed) for seed in seeds], min(arguments.jobs, len(seeds)))
    minutes = (time.monotonic() - began_s) / 60
    print(f"{len(seeds)} seeds from {seeds[0]} in {minutes:.1f} minutes: {dict(sorted(totals.items()))}")
    sys.exit(0 if totals[PASSED] == len(seeds) else 1)
