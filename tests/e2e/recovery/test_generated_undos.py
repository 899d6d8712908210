"""A sample of the generated histories of tests/robustness/undos, with real processes: P20."""

import contextlib
from pathlib import Path

import pytest

from tests.robustness.undos.backends import RealProcesses
from tests.robustness.undos.history import run_history


@pytest.mark.timeout(600)
@pytest.mark.promise("P16", "P20", fault="the job or the coordinator is killed")
def test_commands_equal_the_model_despite_kills(tmp_path: Path) -> None:
    with contextlib.ExitStack() as resources:
        counts = run_history(RealProcesses(tmp_path, resources), seed=1, command_count=3)
    assert counts["kill"]
