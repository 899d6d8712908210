"""The next attempt of a backup reuses the packs of the earlier ones, and collectors leave them alone."""

import os
from pathlib import Path

import pytest

from quiesce.text import DAY_MS, clock_ms
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.garbage import (
    WriterRegistration,
    collect_garbage,
    read_newest_garbage_list,
    unlist_recent_garbage,
)
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage import storage
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot

HOUR_MS = 3_600_000
pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path, create=True)


def age_all_files(repository: Repository) -> None:
    """Let an hour pass on the clock of the storage."""
    for path in Path(repository.location).rglob("*"):
        modified_s = path.stat().st_mtime - HOUR_MS / 1000
        os.utime(path, (modified_s, modified_s))


def list_garbage_packs(repository: Repository) -> list[str]:
    return [name for name in read_newest_garbage_list(repository.objects).objects if storage.parse_pack_name(name)]


@pytest.mark.extended
def test_more_than_a_thousand_packs_are_reused(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 1)
    store = MemoryStore()
    store.add_database(build_sample_store().definitions[0])
    for page in range(1_100):
        store.put(1, 3, page * 1024, b"%d" % page)
    take_snapshot(store, repository, "s1", publish=False)
    assert len(repository.list_packs()) > 1_100
    _, counts = take_snapshot(store, repository, "s2")
    assert counts.pages_uploaded == 0


def test_bucket_does_not_send_back_the_packs_of_the_same_job(address: str) -> None:
    repository = open_repository(address, create=True)
    store = build_sample_store()
    take_snapshot(store, repository, "s1", publish=False, writer_id="job")
    _, same_job = take_snapshot(store, repository, "s2", writer_id="job", publish=False)
    _, other_job = take_snapshot(store, repository, "s3")
    assert (same_job.pages_uploaded, other_job.pages_uploaded) == (0, 0)
    assert bool(same_job.bytes_downloaded) is Path(address).is_dir()
    assert other_job.bytes_downloaded
    verify_snapshot(repository, "s3")


def test_full_backup_reuses_only_its_own_packs(repository: Repository) -> None:
    store = build_sample_store()
    earlier, _ = take_snapshot(store, repository, "s0")
    take_snapshot(store, repository, "s1", full=True, publish=False, writer_id="job")
    manifest, counts = take_snapshot(store, repository, "s2", full=True, writer_id="job")
    assert counts.pages_uploaded == 0
    assert list_snapshot_objects(manifest).keys().isdisjoint(list_snapshot_objects(earlier))
    verify_snapshot(repository, "s2")


def test_packs_of_a_long_backup_are_never_listed(repository: Repository) -> None:
    store = build_sample_store()
    now_ms = clock_ms()
    lease = WriterRegistration(repository, "job", lambda: now_ms)
    take_snapshot(store, repository, "s1", publish=False, writer_id="job")
    age_all_files(repository)
    # Another cluster publishes a snapshot meanwhile.
    take_snapshot(build_sample_store(pages=1), repository, "other", cluster_id="c2", full=True)
    age_all_files(repository)
    for _ in range(20):
        now_ms += 4 * HOUR_MS
        lease.renew_if_due()
        collect_garbage(repository, now_ms)
        assert not list_garbage_packs(repository)
    lease.release()
    collect_garbage(repository, now_ms)
    assert list_garbage_packs(repository)


def test_packs_of_a_failed_job_are_not_listed_while_the_next_job_runs(repository: Repository) -> None:
    take_snapshot(build_sample_store(), repository, "s1", publish=False, writer_id="failed")
    WriterRegistration(repository, "failed", clock_ms).release()
    age_all_files(repository)
    WriterRegistration(repository, "next", clock_ms)
    collect_garbage(repository, clock_ms())
    assert not list_garbage_packs(repository)


def test_job_takes_back_its_packs_after_its_lease_has_expired(repository: Repository) -> None:
    store = build_sample_store()
    started_ms = clock_ms()
    take_snapshot(store, repository, "s1", publish=False, writer_id="job")
    later_ms = started_ms + 2 * DAY_MS
    collect_garbage(repository, later_ms)
    listed_packs = list_garbage_packs(repository)
    assert listed_packs
    # A job that began later has no claim to them.
    unlist_recent_garbage(repository.objects, later_ms + 1, later_ms + 1)
    assert list_garbage_packs(repository) == listed_packs
    unlist_recent_garbage(repository.objects, started_ms, later_ms)
    _, counts = take_snapshot(store, repository, "s2", writer_id="job")
    assert counts.pages_uploaded == 0


def test_damaged_pack_of_the_same_job_in_a_directory_is_not_reused(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = build_sample_store()
    take_snapshot(store, repository, "s1", publish=False, writer_id="job")
    for info in repository.list_packs().values():
        data = repository.objects.get(info.name)
        repository.objects.replace(info.name, data[:20] + bytes(20) + data[40:])
    # Let the files count as old. They then have versions, like the objects of a bucket.
    monkeypatch.setattr(storage, "FILE_TIME_RESOLUTION_S", 0)
    take_snapshot(store, repository, "s2", writer_id="job")
    verify_snapshot(repository, "s2")
