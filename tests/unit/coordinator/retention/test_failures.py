"""Retention and garbage collection continue past an object that cannot be deleted, and raise an alarm."""

from pathlib import Path

import pytest

from quiesce.errors import ObjectsNotDeleted
from quiesce.text import DAY_MS
from quiesce_coordinator.upkeep.results import WorkKind
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage import storage
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.retention import HOUR, START, Coordinator


async def make_coordinator(tmp_path: Path) -> Coordinator:
    """Return a coordinator whose policy keeps one of four snapshots."""
    coordinator = Coordinator(InProcessCluster(), new_repository(tmp_path))
    await coordinator.add(keep_last=1)
    for number in range(4):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    return coordinator


async def test_retention_continues_past_a_snapshot_that_cannot_be_deleted(tmp_path: Path, immutable: set[str]) -> None:
    coordinator = await make_coordinator(tmp_path)
    immutable.add("s0.manifest")
    await coordinator.run_due_retention()
    assert coordinator.snapshot_ids() == ["s0", "s3"]
    [(key, result)] = (await coordinator.queue.load_results()).failed
    assert key.kind is WorkKind.RETENTION
    assert "s0.manifest" in result.error
    with pytest.raises(ObjectsNotDeleted):
        await coordinator.keeper.apply_retention("nightly")


async def test_collection_that_fails_outside_of_the_queue_begins_and_ends_the_alarm(
    tmp_path: Path, immutable: set[str]
) -> None:
    coordinator = await make_coordinator(tmp_path)
    open_repository(coordinator.repository).objects.put_if_absent(storage.format_pack_name("0" * 64), b"garbage")
    immutable.add(".pack")
    # The pack is listed before the daily collection, and so it is due before the next one.
    await coordinator.keeper.collect_garbage("")
    coordinator.time_ms += DAY_MS // 2
    await coordinator.run_due_retention()
    coordinator.time_ms += DAY_MS // 2
    with pytest.raises(ObjectsNotDeleted):
        await coordinator.keeper.collect_garbage("")
    await coordinator.run_due_retention()
    assert [key.kind for key, _ in (await coordinator.queue.load_results()).failed] == [WorkKind.GARBAGE]
    immutable.clear()
    await coordinator.keeper.collect_garbage("")
    await coordinator.run_due_retention()
    assert not (await coordinator.queue.load_results()).failed
