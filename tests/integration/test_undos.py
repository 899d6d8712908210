"""A sample of the generated histories of tests/robustness/undos, in one process: P20."""

from collections import Counter

import pytest

from tests.robustness.undos.backends import InProcess
from tests.robustness.undos.history import run_history
from tests.robustness.undos.migrations import run_migration


@pytest.mark.timeout(300)
@pytest.mark.long
def test_undos_and_recoveries_equal_the_model() -> None:
    counts = sum((run_history(InProcess(), seed, command_count=6) for seed in range(6)), Counter[str]())
    assert all(counts[case] for case in ("atomic", "steps", "kill", "write beside a job"))


@pytest.mark.parametrize("seed", [5135, 5309, 5310, 5361])
@pytest.mark.long
def test_undo_that_overlaps_an_undo_of_several_statements(seed: int) -> None:
    """These histories had a needless conflict, a revived record, an unlisted edge, and a rerun that listed too much."""
    run_history(InProcess(), seed, command_count=6)


@pytest.mark.extended
def test_one_history_equals_the_model() -> None:
    run_history(InProcess(), seed=12, command_count=6)


@pytest.mark.timeout(300)
@pytest.mark.long
@pytest.mark.promise("P20", fault="the undo of a migration is killed between its steps")
def test_undone_migrations_equal_the_model() -> None:
    counts = sum((run_migration(InProcess(), seed) for seed in range(30)), Counter[str]())
    endings = ("alone", "undo of the undo", "beside an application", "refusal", "stop", "skip", "undo of all users")
    events = ("finished after a correction", "write to a closed class", "write of the same value", "kill")
    assert all(counts[case] for case in (*endings, *events)), counts


@pytest.mark.extended
def test_one_migration_equals_the_model() -> None:
    counts = run_migration(InProcess(), seed=204)
    assert all(counts[case] for case in ("beside an application", "write beside a job", "kill")), counts
