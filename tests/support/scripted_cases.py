"""A worker for the jobs of tests/robustness, whose seeds say how they end. A job must be able to import it."""

import os
import signal
from collections import Counter
from collections.abc import Iterator

from tests.robustness.jobs import CaseResult, Report

RAISES = 101
CRASHES = 102
HANGS = 103


def run_scripted_cases(seeds: Iterator[int], report: Report[int]) -> None:
    for seed in seeds:
        if seed == RAISES:
            raise AssertionError("the model differs")
        if seed == CRASHES:
            os.kill(os.getpid(), signal.SIGKILL)
        if seed == HANGS:
            signal.pause()
        report(CaseResult(seed, Counter(writes=2)))
