"""Runs generated histories. A failure prints its seed and its steps."""

import argparse
import random
from collections import Counter

from tests.robustness.backup_histories.checks import run_history

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--count", type=int, default=2_000)
parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="the first seed")
arguments = parser.parse_args()
totals: Counter[str] = Counter()
for seed in range(arguments.seed, arguments.seed + arguments.count):
    totals += run_history(seed)
print(f"{arguments.count} histories from seed {arguments.seed} are clean: {dict(sorted(totals.items()))}")
