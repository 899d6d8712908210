"""Retention and copies of a policy with continuous backup: real directories."""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot, read_timeline, write_archive
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.upkeep import copier
from quiesce_coordinator.upkeep.copier import CHANGE_COPY_INTERVAL_MS, IDLE_COPY_INTERVAL_MS
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.maintenance.archive_upkeep import ORPHANED_ARCHIVE_MS
from quiesce_core.repository.removal import remove_snapshot
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.copies import CopierFixture
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.retention import HOUR, Coordinator
from tests.support.coordinator.specs import make_spec

CHANGES = [make_change(index) for index in range(1, 31)]


@pytest.fixture(autouse=True)
def small_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_format, "GROUP_FILES", 4)


async def start(tmp_path: Path, window_ms: int, snapshots: list[int], **rules: int) -> tuple[Coordinator, Archive]:
    coordinator = Coordinator(InProcessCluster(), new_repository(tmp_path))
    spec = make_spec("nightly", every_ms=HOUR, retention=rules, continuous_ms=window_ms)
    await coordinator.policies.put(None, BackupPolicy.from_spec(spec, START_MS))
    repository = open_repository(coordinator.repository)
    for index in snapshots:
        publish_empty_snapshot(repository, "c1", index, policy="nightly")
    coordinator.time_ms = START_MS + 30_000
    return coordinator, write_archive(repository, "c1", CHANGES, commands_per_file=1)


async def test_retention_keeps_the_whole_window_restorable(tmp_path: Path) -> None:
    coordinator, archive = await start(tmp_path, 10_000, [2, 9, 13, 22, 28], keep_last=1)
    other = write_archive(archive.repository, "other", CHANGES)
    plan = {
        decision.snapshot_id: tuple(decision.reasons) for decision in await coordinator.keeper.plan_retention("nightly")
    }
    assert plan["c1-22"] == ("in the recovery window of 10 s",)
    assert plan["c1-13"] == ("the recovery window of 10 s starts from it, and older change files are deleted",)
    result = await coordinator.keeper.apply_retention("nightly")
    assert (result.removed, result.removed_change_files) == (["c1-2", "c1-9"], 12)
    assert "12 change files deleted: no restore needs them" in await coordinator.events()
    ranges = read_timeline(archive).bases
    assert (ranges[0].start, ranges[-1].end) == (ChangePosition(13), ChangePosition(30))
    assert list(other.read_changes(ChangePosition(0))) == CHANGES


async def test_requested_snapshot_does_not_displace_the_scheduled_start_of_the_window(tmp_path: Path) -> None:
    coordinator, archive = await start(tmp_path, 10_000, [2, 9, 22, 28], keep_last=1)
    publish_empty_snapshot(archive.repository, "c1", 13, policy="nightly", manual_run=True)
    for expected in (["c1-2"], []):
        assert (await coordinator.keeper.apply_retention("nightly")).removed == expected


async def test_changes_expire_also_if_all_snapshots_stay(tmp_path: Path) -> None:
    coordinator, archive = await start(tmp_path, 10_000, [2, 13])
    await coordinator.run_due_retention()
    assert (len(coordinator.snapshot_ids()), archive.list_groups()[0]) == (2, 3)


@pytest.mark.extended
@pytest.mark.parametrize(("snapshots", "first_group"), [([], 0), ([2], 0), ([29], 0)])
async def test_changes_stay_if_they_are_in_the_window_or_needed(
    tmp_path: Path, snapshots: list[int], first_group: int
) -> None:
    coordinator, archive = await start(tmp_path, 10_000, snapshots, keep_last=1)
    await coordinator.keeper.apply_retention("nightly")
    assert archive.list_groups()[0] == first_group


async def test_orphaned_archive_is_deleted_after_its_last_snapshot(tmp_path: Path) -> None:
    coordinator, archive = await start(tmp_path, 0, [5, 40], keep_last=2)
    later_ms = max(clock_ms(), START_MS) + ORPHANED_ARCHIVE_MS + HOUR
    coordinator.time_ms = later_ms
    assert (await coordinator.keeper.apply_retention("nightly")).removed_change_files == 0
    remove_snapshot(archive.repository, "c1-5", lambda _: None, now_ms=later_ms)
    coordinator.time_ms = START_MS + HOUR
    assert (await coordinator.keeper.apply_retention("nightly")).removed_change_files == 0
    coordinator.time_ms = later_ms
    assert (await coordinator.keeper.apply_retention("nightly")).removed_change_files == 32
    write_archive(archive.repository, "c1", [make_change(50)], after=ChangePosition(45))
    assert read_timeline(archive).coverage.gaps == []


async def test_clock_that_is_ahead_does_not_shorten_the_window(tmp_path: Path) -> None:
    coordinator, _ = await start(tmp_path, 10_000, [2, 13, 22, 28], keep_last=1)
    coordinator.time_ms += 1_000 * HOUR
    assert (await coordinator.keeper.apply_retention("nightly")).removed == ["c1-2"]


async def test_new_changes_are_copied_and_failures_are_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = CopierFixture(tmp_path)
    change_log = ChangeLogStatus()
    monkeypatch.setattr(copier, "fetch_change_log", AsyncMock(return_value=change_log))
    monkeypatch.setattr(site.repositories.known, "refresh", opening := AsyncMock())

    def archive_changes(first: int, last: int) -> None:
        write_archive(open_repository(str(site.here)), "c1", CHANGES[first - 1 : last])
        change_log.last.CopyFrom(CHANGES[last - 1].position)
        change_log.archived.CopyFrom(ChangePosition(last).to_message())

    async def copy() -> int:
        """Do what is due after one interval, and return 1 if that has used a repository."""
        opening.reset_mock()
        site.time_ms += CHANGE_COPY_INTERVAL_MS
        await site.run_due_copies()
        return int(opening.called)

    await site.backup(1)
    await site.policies.update_policy(
        "nightly", lambda old: replace(old, spec=make_spec(every_ms=HOUR, copy_to=["offsite"], continuous_ms=HOUR))
    )
    archive_changes(1, 10)
    await site.copy()
    assert not Archive(open_repository(str(site.there)), "c1").read_end(), "the first snapshot comes first"
    assert [await copy(), await copy()] == [1, 0]
    site.time_ms += IDLE_COPY_INTERVAL_MS
    assert [await copy(), await copy()] == [1, 0]
    old_disk = shutil.copytree(site.here, tmp_path / "old-disk")
    archive_changes(11, 20)
    shutil.move(site.there, tmp_path / "away")
    assert [await copy(), await copy()] == [1, 1]
    assert (await site.result()).failures == 1, "attempts during the back-off do not hasten the alarm"
    site.time_ms += 60_000
    await copy()
    assert (await site.result()).failures == 2
    shutil.move(tmp_path / "away", site.there)
    site.time_ms += copier.CHANGE_COPY_PROBE_MS
    assert (await site.run_due_copies()).failures == 0
    assert list(Archive(open_repository(str(site.there)), "c1").read_changes(ChangePosition(0))) == CHANGES[:20]
    # A switchover waits neither for the interval, nor until the cluster knows what is archived.
    site.copier.expedite(ChangePosition(21))
    await site.run_due_copies()
    write_archive(open_repository(str(site.here)), "c1", CHANGES[20:21])
    site.time_ms += 1_000
    await site.run_due_copies()
    assert list(Archive(open_repository(str(site.there)), "c1").read_changes(ChangePosition(0))) == CHANGES[:21]
    # The first repository is rolled back together with the nodes, so only the copy can show that.
    shutil.rmtree(site.here)
    shutil.move(old_disk, site.here)
    archive_changes(15, 15)
    site.time_ms += IDLE_COPY_INTERVAL_MS
    await copy()
    assert await site.lineage_checker.load_diverged_location() == str(site.there)
