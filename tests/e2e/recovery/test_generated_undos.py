"""A sample of the generated histories of tests/robustness/undos, with real processes: P20."""

import contextlib
from pathlib import Path

import pytest

from tests.robustness.undos.backends import SCHEMA_STEP, RealProcesses
from tests.robustness.undos.history import run_history
from tests.robustness.undos.migrations import run_migration


@pytest.mark.timeout(600)
@pytest.mark.promise("P16", "P20", fault="the job or the coordinator is killed")
def test_commands_equal_the_model_despite_kills(tmp_path: Path) -> None:
    with contextlib.ExitStack() as resources:
        counts = run_history(RealProcesses(tmp_path, resources), seed=1, command_count=3)
    assert counts["kill"]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.promise("P20", fault="the coordinator is killed between the schema changes of an undo")
def test_undone_migration_equals_the_model_despite_kills(tmp_path: Path) -> None:
    with contextlib.ExitStack() as resources:
        backend = RealProcesses(tmp_path, resources, [SCHEMA_STEP])
        run_migration(backend, seed=9)
    assert backend.coordinator_kills
