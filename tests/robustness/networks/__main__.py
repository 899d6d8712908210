"""Runs backups, copies and restores over generated links. A failure prints its steps, and keeps its logs."""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from tests.robustness.networks.runner import FAILED, run_seeds

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=200, help="the number of seeds")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=4, help="seeds at a time; they mostly wait for their links")
    arguments = parser.parse_args()
    began_s = time.monotonic()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    jobs = min(arguments.jobs, len(seeds))
    # Processes, because each seed has its own environment variables.
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        totals = sum(pool.map(run_seeds, [seeds[job::jobs] for job in range(jobs)]), Counter[str]())
    minutes = (time.monotonic() - began_s) / 60
    print(f"{len(seeds)} seeds from {seeds[0]} in {minutes:.1f} minutes: {dict(sorted(totals.items()))}")
    sys.exit(1 if totals[FAILED] else 0)
