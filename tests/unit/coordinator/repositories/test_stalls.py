"""A repository that hangs fails after its deadline, and delays no work on the others."""

import asyncio
import inspect
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import RepositoryBusy, RepositoryMissing, RepositoryStalled
from quiesce_coordinator.repositories.threads import MAX_THREADS
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.removal import read_pin_reasons
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.storage import ObjectStore
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.copies import CopierFixture
from tests.support.coordinator.parts import AnyRepositories, new_repository, start_for_caller
from tests.support.coordinator.retention import HOUR, START, Coordinator, add_second_site
from tests.support.repository.stores import OPERATIONS, HangingMount
from tests.support.virtual_time import ThreadGate

pytestmark = pytest.mark.timeout(60)
TIMEOUT_S = 2.0


@pytest.fixture
def mount(monkeypatch: pytest.MonkeyPatch) -> Iterator[HangingMount]:
    hanging_mount = HangingMount(monkeypatch)
    yield hanging_mount
    hanging_mount.repair()


@pytest.mark.parametrize("operation", OPERATIONS)
async def test_each_storage_operation_has_a_deadline(tmp_path: Path, mount: HangingMount, operation: str) -> None:
    location = new_repository(tmp_path)
    samples = {str: "pins/x", bytes: b"x", int: 1, float: 0.0}
    _, *parameters = inspect.signature(getattr(ObjectStore, operation)).parameters.values()

    def call_operation(repository: Repository) -> None:
        result = getattr(repository.objects, operation)(*(samples[parameter.annotation] for parameter in parameters))
        if isinstance(result, Iterator):
            list(result)

    mount.hang(location, operation)
    with pytest.raises(RepositoryStalled, match=location):
        await AnyRepositories(stall_s=TIMEOUT_S).get(location).run(call_operation)


async def test_long_call_without_a_pending_operation_has_no_deadline(tmp_path: Path) -> None:
    repositories = AnyRepositories(stall_s=TIMEOUT_S)
    location = new_repository(tmp_path)
    may_end = ThreadGate()
    asyncio.get_running_loop().call_later(10 * TIMEOUT_S, may_end.set)
    assert await repositories.get(location).run_blocking(may_end.wait)


async def test_hanging_repository_takes_only_its_own_threads(tmp_path: Path, mount: HangingMount) -> None:
    hanging = new_repository(tmp_path / "hanging")
    healthy = new_repository(tmp_path / "healthy")
    repositories = AnyRepositories()
    mount.hang(hanging)
    calls = [start_for_caller(repositories.get(hanging).list_snapshots()) for _ in range(MAX_THREADS * 7 // 8)]
    calls += [asyncio.create_task(repositories.get(hanging).check_writable()) for _ in range(MAX_THREADS * 7 // 8)]
    await async_until(lambda: len(mount.waiting_calls) == len(calls))
    with pytest.raises(RepositoryBusy):
        await start_for_caller(repositories.get(hanging).list_snapshots())
    assert await repositories.get(healthy).list_snapshots() == []
    await repositories.get(healthy).check_writable()
    mount.repair()
    await asyncio.gather(*calls)


async def test_status_reports_a_hanging_write_until_it_returns(tmp_path: Path, mount: HangingMount) -> None:
    location = new_repository(tmp_path)
    repositories = AnyRepositories(stall_s=TIMEOUT_S)
    mount.hang(location, "check_writable")
    with pytest.raises(RepositoryStalled):
        await repositories.get(location).check_writable()
    await async_until(lambda: mount.waiting_calls)
    assert (await repositories.get(location).get_status("default")).error_reason == RepositoryStalled.reason
    # Later calls do not fail because of it.
    assert await repositories.get(location).list_snapshots() == []
    mount.repair()
    await async_until(lambda: get_link(location).find_wait() is None)


async def test_slow_repository_keeps_its_status_until_the_probe_times_out(tmp_path: Path, mount: HangingMount) -> None:
    location = new_repository(tmp_path)
    repositories = AnyRepositories()
    status = await repositories.get(location).get_status("default")
    assert status.actual.id
    mount.hang(location)
    assert await repositories.get(location).get_status("default") == status
    await asyncio.sleep(60)
    assert (await repositories.get(location).get_status("default")).error_reason == RepositoryStalled.reason


async def test_only_a_hanging_repository_counts_as_stalled(tmp_path: Path, mount: HangingMount) -> None:
    location = new_repository(tmp_path)
    repositories = AnyRepositories()
    for answering in (location, str(tmp_path / "missing")):
        assert await repositories.get(answering).find_stall() is None
    mount.hang(location)
    assert isinstance(await repositories.get(location).find_stall(), RepositoryStalled)


async def test_pin_of_a_stalled_call_is_removed(tmp_path: Path, mount: HangingMount) -> None:
    coordinator = Coordinator(InProcessCluster(), new_repository(tmp_path))
    coordinator.snapshot("s0", START)
    repository = open_repository(coordinator.repository)
    repositories = AnyRepositories(stall_s=TIMEOUT_S)
    mount.hang(coordinator.repository, "put_if_absent")
    earlier_threads = set(threading.enumerate())
    with pytest.raises(RepositoryStalled):
        async with repositories.get(coordinator.repository).pin_temporarily("s0", "a test"):
            pass
    mount.repair()
    await async_until(lambda: set(threading.enumerate()) <= earlier_threads)
    assert not read_pin_reasons(repository, START)


async def test_retention_continues_beside_a_hanging_repository(tmp_path: Path, mount: HangingMount) -> None:
    coordinator = Coordinator(InProcessCluster(), new_repository(tmp_path))
    offsite = await add_second_site(coordinator, tmp_path)
    await coordinator.add("other", keep_last=1)
    mount.hang(offsite)
    retention = asyncio.create_task(coordinator.queue.run([coordinator.keeper.plan]))
    await async_until(lambda: mount.waiting_calls and "s0" not in coordinator.snapshot_ids())
    for number in range(3):
        coordinator.snapshot(f"other{number}", START + (3 + number) * HOUR, policy="other")
    coordinator.time_ms += 24 * HOUR
    coordinator.policies.changed.notify()
    await async_until(lambda: coordinator.snapshot_ids() == ["s1", "s2", "other2"])
    retention.cancel()
    await asyncio.wait([retention])


async def test_hanging_source_takes_no_threads_of_its_target(tmp_path: Path, mount: HangingMount) -> None:
    repositories = AnyRepositories(stall_s=TIMEOUT_S)
    source, target = (repositories.get(new_repository(tmp_path / name)) for name in ("source", "target"))
    mount.hang(source.location, "list_objects")
    for _ in range(MAX_THREADS):
        with pytest.raises((RepositoryStalled, RepositoryBusy)):
            await target.run_copy(source, lambda original, _: original.list_snapshot_ids())
    assert await target.list_snapshots() == []


async def test_stalled_copy_counts_as_failed(tmp_path: Path, mount: HangingMount) -> None:
    site = CopierFixture(tmp_path)
    await site.backup(10)
    site.repositories.stall_s = TIMEOUT_S
    mount.hang(site.there)
    await site.run_due_copies()
    state = await site.result()
    assert (state.failures, "has not responded" in state.error) == (1, True)


async def test_new_repository_that_hangs_is_not_reported_as_missing(tmp_path: Path, mount: HangingMount) -> None:
    location = str(tmp_path / "new")
    repositories = AnyRepositories()
    assert (await repositories.get(location).get_status("default")).error_reason == RepositoryMissing.reason
    await repositories.get(location).check_writable()
    mount.hang(location)
    assert (await repositories.get(location).get_status("default")).error_reason == RepositoryStalled.reason
