"""A sample of the generated histories of tests/robustness/undos, in one process: P20."""

from collections import Counter

import pytest

from tests.robustness.undos.backends import InProcess
from tests.robustness.undos.history import run_history


@pytest.mark.timeout(300)
@pytest.mark.parametrize("part", range(2))
def test_undos_and_recoveries_equal_the_model(part: int) -> None:
    counts = sum((run_history(InProcess(), seed, command_count=6) for seed in range(part, 24, 2)), Counter[str]())
    assert all(counts[case] for case in ("atomic", "steps", "kill", "write beside a job"))
