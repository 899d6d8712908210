"""Copies of a policy's snapshots in other repositories: real directories, a clock that stands."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordinator.upkeep import copier
from quiesce.errors import DamagedObject
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys import create_repository, generate_key
from quiesce_core.repository.removal import pin_snapshot, read_pin_reasons, remove_snapshot
from quiesce_core.snapshot import Manifest, decode_manifest
from scripts.harness.waiting import async_until
from tests.support.coordinator.copies import HOUR, START, CopierFixture
from tests.support.coordinator.parts import list_coordinator_tasks, make_draft, run_with_started_tasks
from tests.support.virtual_time import ThreadGate


@pytest.fixture
def site(tmp_path: Path) -> CopierFixture:
    return CopierFixture(tmp_path)


async def test_snapshots_are_copied_but_not_again_after_pruning(site: CopierFixture) -> None:
    first, second = await site.backup(10), await site.backup(20)
    await site.backup(25, policy="")
    assert await site.copy() == sorted([first, second])
    policy = await site.policy()
    assert not policy.is_copy_behind("offsite")
    assert policy.events[-1].text == "2 snapshots copied to offsite"
    remove_snapshot(open_repository(str(site.there)), first, lambda _: None, now_ms=START)
    third = await site.backup(30)
    assert (await site.policy()).is_copy_behind("offsite")
    assert await site.copy() == sorted([second, third])


async def test_a_copy_that_fails_is_tried_again_and_raises_the_alarm(site: CopierFixture) -> None:
    snapshot_id = await site.backup(10)
    site.there.write_text("not a directory")
    for failures, pause_ms in ((1, 60_000), (2, 120_000), (3, 240_000)):
        await run_with_started_tasks(site.copier.start_due_copies())
        state = (await site.policy()).get_copy_state("offsite")
        assert (state.failures, str(site.there) in state.last_error) == (failures, True)
        site.time_ms += pause_ms - 1
        assert await site.copier.start_due_copies() <= 0.001
        assert not list_coordinator_tasks(), "it waits"
        assert not (await site.policy()).alarm
        site.time_ms += 1
    await run_with_started_tasks(site.copier.start_due_copies())
    assert (await site.policy()).alarm
    assert (await site.policy()).backups.table.failures == 0
    site.there.unlink()
    site.time_ms += HOUR
    assert await site.copy() == [snapshot_id]
    assert not (await site.policy()).alarm


async def test_damaged_snapshot_does_not_block_other_copies(
    site: CopierFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, damaged, third = [await site.backup(index) for index in (10, 20, 30)]
    order, real = list[str](), copier.copy_snapshot

    def copy(source: Repository, target: Repository, one: Manifest, *options: Any) -> bool:
        order.append(one.snapshot_id)
        if one.snapshot_id == damaged:
            raise DamagedObject(object="packs/1", repository="r", detail="a flipped bit")
        return real(source, target, one, *options)

    monkeypatch.setattr(copier, "copy_snapshot", copy)
    assert await site.copy() == sorted([first, third])
    assert order == [third, damaged, first]
    policy = await site.policy()
    assert "flipped" in policy.get_copy_state("offsite").last_error
    assert policy.is_copy_behind("offsite")


async def test_a_file_system_that_is_not_mounted_gets_no_copies(site: CopierFixture) -> None:
    await site.backup(10)
    await site.copy()
    shutil.rmtree(site.there)
    site.there.mkdir()
    await site.backup(20)
    await run_with_started_tasks(site.copier.start_due_copies())
    assert "mount it" in (await site.policy()).get_copy_state("offsite").last_error
    assert list(site.there.iterdir()) == []


async def test_an_accepted_new_target_gets_all_snapshots_at_once(site: CopierFixture) -> None:
    snapshot_ids = [await site.backup(index) for index in (10, 20)]
    await site.copy()
    pin_snapshot(open_repository(str(site.here)), snapshot_ids[0], "legal hold", owner="ann", now_ms=START)
    shutil.rmtree(site.there)
    await site.known.store_protection(
        str(site.there), open_repository(str(site.there), create=True).protection, accept=True
    )
    assert await site.copy() == sorted(snapshot_ids)
    assert list(read_pin_reasons(open_repository(str(site.there)), START)) == snapshot_ids[:1]
    await site.copier.start_due_copies()
    assert not list_coordinator_tasks()


async def test_a_retry_ends_the_pause_after_a_failure(site: CopierFixture) -> None:
    snapshot_id = await site.backup(10)
    site.there.write_text("not a directory")
    await run_with_started_tasks(site.copier.start_due_copies())
    site.there.unlink()
    site.copier.reset_backoff()
    assert await site.copy() == [snapshot_id]


async def test_encrypted_snapshots_need_an_encrypted_copy(
    site: CopierFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    create_repository(str(site.here), {"cluster": key}, 1)
    await site.backup(10)
    await run_with_started_tasks(site.copier.start_due_copies())
    assert "encrypted" in (await site.policy()).get_copy_state("offsite").last_error
    assert not site.there.exists()
    with monkeypatch.context() as patch:
        patch.delenv("QUIESCE_KEY_FILE")
        create_repository(str(site.there), {}, 1)
    while not (await site.policy()).alarm:
        site.time_ms += HOUR
        await run_with_started_tasks(site.copier.start_due_copies())
        assert "is not encrypted" in (await site.policy()).get_copy_state("offsite").last_error
    assert [path.name for path in site.there.iterdir()] == ["format.json"]


async def test_copy_stops_when_leadership_is_lost(site: CopierFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    began, ended, may_continue = list[str](), list[str](), ThreadGate()

    def copy(
        _source: Repository, _target: Repository, one: Manifest, progress: Callable[[int, int], None], _limit: object
    ) -> bool:
        began.append(one.snapshot_id)
        try:
            may_continue.wait()
            progress(1, 2)
            return True
        except BaseException:
            ended.append(one.snapshot_id)
            raise

    monkeypatch.setattr(copier, "copy_snapshot", copy)
    await site.backup(10)
    ready = asyncio.Event()
    ready.set()
    running = asyncio.create_task(site.copier.run(ready))
    await async_until(lambda: began)
    running.cancel()
    await async_until(lambda: not list_coordinator_tasks())
    may_continue.set()
    await async_until(lambda: ended)
    monkeypatch.undo()
    assert (await site.policy()).get_copy_state("offsite").failures == 0
    assert len(await site.copy()) == 1


async def test_a_copy_into_another_history_of_the_same_name_fails(site: CopierFixture) -> None:
    there = open_repository(str(site.there), create=True)
    lost = decode_manifest(make_draft(str(site.there), "lost", 2, 5))
    there.publish_manifest(msgspec.structs.replace(lost, cluster_id="earlier", cluster_name="c1"))
    await site.backup(10)
    assert await site.copy() == ["lost"]
    assert "snapshots new-lineage" in (await site.policy()).get_copy_state("offsite").last_error
