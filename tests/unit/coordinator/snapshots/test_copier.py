"""Copying a policy's snapshots to other repositories, with real directories and a fake clock."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dev.harness.waiting import async_until
from quiesce.errors import DamagedObject
from quiesce_coordinator.scheduling.policies import RunKind
from quiesce_coordinator.upkeep import copier
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.name_uses import NameUse, list_name_uses, record_name_uses
from quiesce_core.repository.removal import pin_snapshot, read_pin_reasons, remove_snapshot
from quiesce_core.snapshot.manifest import Manifest, decode_manifest
from tests.support.coordinator.copies import HOUR, START, CopierFixture
from tests.support.coordinator.parts import make_draft
from tests.support.virtual_time import ThreadGate


@pytest.fixture
def site(tmp_path: Path) -> CopierFixture:
    return CopierFixture(tmp_path)


async def test_snapshots_are_copied_but_not_again_after_pruning(site: CopierFixture) -> None:
    first = await site.backup(10)
    second = await site.backup(20)
    await site.backup(25, policy="")
    assert await site.copy() == sorted([first, second])
    policy = await site.policy()
    assert not policy.is_copy_behind("offsite")
    assert policy.events[-1].text == "2 snapshots copied to offsite"
    remove_snapshot(open_repository(str(site.there)), first, lambda _: None, now_ms=START)
    third = await site.backup(30)
    assert (await site.policy()).is_copy_behind("offsite")
    assert await site.copy() == sorted([second, third])


async def test_first_copy_includes_the_names_of_deleted_snapshots(site: CopierFixture) -> None:
    await site.backup(10)
    record_name_uses(open_repository(str(site.here)), "before", [NameUse("before", "deleted")])
    await site.copy()
    assert list_name_uses(open_repository(str(site.there)), "before")


async def test_a_copy_that_fails_is_tried_again_and_raises_the_alarm(site: CopierFixture) -> None:
    snapshot_id = await site.backup(10)
    site.there.write_text("not a directory")
    for failures, pause_ms in ((1, 60_000), (2, 120_000), (3, 240_000)):
        await site.run_due_copies()
        state = await site.result()
        assert (state.failures, str(site.there) in state.error) == (failures, True)
        site.time_ms += pause_ms - 1
        assert (await site.run_due_copies()).failures == failures, "it waits"
        assert not await site.has_alarm()
        site.time_ms += 1
    await site.run_due_copies()
    assert await site.has_alarm()
    assert (await site.policy()).backups.table.failures == 0
    site.there.unlink()
    site.time_ms += HOUR
    assert await site.copy() == [snapshot_id]
    assert not await site.has_alarm()


async def test_damaged_snapshot_does_not_block_other_copies(
    site: CopierFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, damaged, third = [await site.backup(index) for index in (10, 20, 30)]
    order = list[str]()
    real = copier.copy_snapshot

    def copy(source: Repository, target: Repository, one: Manifest, **options: Any) -> bool:
        order.append(one.snapshot_id)
        if one.snapshot_id == damaged:
            raise DamagedObject(object="packs/1", repository="r", detail="a flipped bit")
        return real(source, target, one, **options)

    monkeypatch.setattr(copier, "copy_snapshot", copy)
    assert await site.copy() == sorted([first, third])
    assert order == [third, damaged, first]
    policy = await site.policy()
    assert "flipped" in (await site.result()).error
    assert policy.is_copy_behind("offsite")


async def test_a_file_system_that_is_not_mounted_gets_no_copies(site: CopierFixture) -> None:
    await site.backup(10)
    await site.copy()
    shutil.rmtree(site.there)
    site.there.mkdir()
    await site.backup(20)
    await site.run_due_copies()
    assert "file system is mounted" in (await site.result()).error
    assert list(site.there.iterdir()) == []


async def test_an_accepted_new_target_gets_all_snapshots_at_once(site: CopierFixture) -> None:
    snapshot_ids = [await site.backup(index) for index in (10, 20)]
    await site.copy()
    pin_snapshot(open_repository(str(site.here)), snapshot_ids[0], "legal hold", owner="ann", now_ms=START)
    shutil.rmtree(site.there)
    await site.repositories.known.store_protection(
        str(site.there), open_repository(str(site.there), create=True).protection, accept=True
    )
    assert await site.copy() == sorted(snapshot_ids)
    assert list(read_pin_reasons(open_repository(str(site.there)), START)) == snapshot_ids[:1]
    shutil.rmtree(site.there)
    assert not (await site.run_due_copies()).failures, "nothing is due"


async def test_new_backup_resets_the_copy_backoff(site: CopierFixture) -> None:
    snapshot_id = await site.backup(10)
    site.there.write_text("not a directory")
    await site.run_due_copies()
    site.there.unlink()
    next_id = await site.backup(20)
    assert await site.copy() == [next_id, snapshot_id]


async def test_pause_of_the_policy_keeps_the_failure(site: CopierFixture) -> None:
    await site.backup(10)
    site.there.write_text("not a directory")
    await site.run_due_copies()
    await site.policies.update_policy(
        "nightly", lambda old: old.with_runs(RunKind.BACKUP, table=old.backups.table.pause())
    )
    site.time_ms += HOUR
    assert (await site.run_due_copies()).failures == 1


async def test_encrypted_snapshots_need_an_encrypted_copy(
    site: CopierFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    create_repository(str(site.here), {"cluster": key}, 1)
    await site.backup(10)
    await site.run_due_copies()
    assert "encrypted" in (await site.result()).error
    assert not site.there.exists()
    with monkeypatch.context() as patch:
        patch.delenv("QUIESCE_KEY_FILE")
        create_repository(str(site.there), {}, 1)
    while not await site.has_alarm():
        site.time_ms += HOUR
        await site.run_due_copies()
        assert "is not encrypted" in (await site.result()).error
    assert [path.name for path in site.there.iterdir()] == ["format.json"]


async def test_copy_stops_when_leadership_is_lost(site: CopierFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    began = list[str]()
    ended = list[str]()
    may_continue = ThreadGate()

    def copy(source: Repository, _target: Repository, one: Manifest, **_options: object) -> bool:
        began.append(one.snapshot_id)
        try:
            may_continue.wait()
            source.list_snapshot_ids()
            return True
        except BaseException:
            ended.append(one.snapshot_id)
            raise

    monkeypatch.setattr(copier, "copy_snapshot", copy)
    await site.backup(10)
    running = asyncio.create_task(site.queue.run([site.copier.plan]))
    await async_until(lambda: began)
    running.cancel()
    await asyncio.wait([running])
    may_continue.set()
    await async_until(lambda: ended)
    monkeypatch.undo()
    assert (await site.result()).failures == 0
    assert len(await site.copy()) == 1


async def test_a_copy_into_another_history_of_the_same_name_fails(site: CopierFixture) -> None:
    there = open_repository(str(site.there), create=True)
    lost = decode_manifest(make_draft(str(site.there), "lost", 2, 5))
    there.publish_manifest(msgspec.structs.replace(lost, cluster_id="earlier", cluster_name="c1"))
    await site.backup(10)
    assert await site.copy() == ["lost"]
    assert "snapshots accept-loss" in (await site.result()).error
