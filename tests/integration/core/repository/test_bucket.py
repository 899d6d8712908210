"""Repositories in buckets, under the faults that object stores have."""

import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from dev.harness.s3_proxy import Fault, Proxy
from dev.harness.s3_server import S3Server
from quiesce.errors import ObjectArchived, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository import ObjectStore, Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage import bucket, storage
from quiesce_core.repository.storage.format_file import open_store
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import Bodies, read_live_records, read_snapshot_records
from tests.support.repository.verification import verify_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]


@pytest.fixture
def address(s3: S3Server, proxy: Proxy) -> str:
    return s3.address(os.urandom(8).hex(), proxy.endpoint)


@pytest.fixture
def store(address: str) -> ObjectStore:
    return open_store(parse_repository_address(address))


@pytest.mark.parametrize(
    ("fault", "error", "remedy"),
    [
        (Fault.FULL, RepositoryFull, "Free up space"),
        (Fault.EXPIRED, RepositoryUnusable, "Renew them"),
        (Fault.CLOCK, RepositoryUnusable, "this machine's clock is wrong"),
    ],
)
def test_rejected_request_reports_a_remedy(
    store: ObjectStore, proxy: Proxy, fault: Fault, error: type[QuiesceError], remedy: str
) -> None:
    proxy.inject(*[fault] * 20)
    with pytest.raises(error, match=remedy):
        store.put_if_absent("packs/a", b"x")


def test_the_requests_of_a_backup_do_not_grow_with_the_number_of_snapshots(
    address: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A backup that has found its base cancels the reads of other manifests. The number already started would vary.
    monkeypatch.setattr("quiesce_core.repository.repository.READ_AHEAD", 1)
    store = build_sample_store(pages=2)
    repository = open_repository(address, create=True)
    counts = []
    for number in range(8):
        store.put(1, 3, 0, b"%d" % number)
        # Each worker is a new process.
        repository.evict_manifests(lambda _: True)
        proxy.requests.clear()
        take_snapshot(store, repository, f"s{number:02}")
        counts.append(len(proxy.requests))
    # A backup with a delta sends different requests than a backup without one.
    assert max(counts[4:]) <= max(counts[1:4])
    assert len(repository.list_snapshots()) == 8
    proxy.requests.clear()
    assert len(repository.list_snapshots()) == 8
    assert len(proxy.requests) == 1
    verify_snapshot(repository, "s00")


@pytest.mark.usefixtures("no_power_is_lost")
@pytest.mark.long
def test_backups_restores_and_garbage_collection_survive_faults(address: str, proxy: Proxy, s3: S3Server) -> None:
    """Each operation succeeds, or fails with a typed error and succeeds later. No snapshot is harmed."""
    store = build_sample_store(pages=3)
    repository = open_repository(address, create=True)
    now_ms = clock_ms()
    # What each snapshot must contain, and the successful ones that are not removed.
    expected_records: dict[str, Bodies] = {}
    kept: list[str] = []
    failures: list[QuiesceError] = []

    def retry(work: Callable[[], object]) -> None:
        for _ in range(20):
            try:
                work()
                return
            except QuiesceError as error:
                failures.append(error)
        raise failures[-1]

    def back_up() -> None:
        # A backup that is repeated has a new id.
        snapshot_id = f"s{len(expected_records):03}"
        expected_records[snapshot_id] = read_live_records(store)
        take_snapshot(store, repository, snapshot_id)
        kept.append(snapshot_id)

    proxy.disturb(0.25, seed=1)
    for number in range(12):
        store.put(1, 3, number, b'{"n":%d}' % number)
        retry(back_up)
        now_ms += DAY_MS
        if number % 3 == 2:
            retry(partial(remove_snapshot, repository, kept.pop(0), lambda _: None, now_ms=now_ms))
            retry(partial(collect_garbage, repository, now_ms))
        retry(lambda: read_snapshot_records(repository, kept[-1]))
        if number == 6:
            s3.kill()
            with pytest.raises(RepositoryUnusable):
                back_up()
            s3.start()
        if number == 9:
            # Old snapshots can be deleted on a full server, and all others stay.
            proxy.full = True
            store.put(1, 3, 99, os.urandom(1_000))
            while not any(isinstance(error, RepositoryFull) for error in failures):
                with pytest.raises(QuiesceError) as caught:
                    back_up()
                failures.append(caught.value)
            retry(partial(remove_snapshot, repository, kept.pop(0), lambda _: None, now_ms=now_ms))
            retry(partial(collect_garbage, repository, now_ms))
            retry(lambda: read_snapshot_records(repository, kept[0]))
            proxy.full = False
    assert failures
    proxy.disturb(0, seed=0)
    for _ in range(3):
        now_ms += 2 * DAY_MS
        collect_garbage(repository, now_ms)
    remaining_ids = [manifest.snapshot_id for manifest in repository.list_snapshots()]
    assert set(kept) <= set(remaining_ids)
    assert all(
        read_snapshot_records(repository, snapshot_id) == expected_records[snapshot_id] for snapshot_id in remaining_ids
    )
    report = report_damage(repository, 1, now_ms)
    assert (report.garbage_bytes, report.damages) == (0, [])
    # Nothing of the failed attempts is left for ever.
    collect_garbage(repository, now_ms + 40 * DAY_MS)
    left = (storage.WRITERS, storage.CLAIMS, storage.DELETE_INTENTS, storage.SWEEPS, storage.TOMBSTONES, storage.PINS)
    assert [info.name for folder in left for info in repository.objects.list_objects(folder)] == []


def test_node_deletes_only_its_probe(address: str, proxy: Proxy) -> None:
    """A node's credentials therefore need no permission to delete snapshots."""
    repository = open_repository(address, create=True)
    proxy.requests.clear()
    repository.objects.check_writable()
    take_snapshot(build_sample_store(pages=1), repository, "s1", publish=False)
    assert {path.split("/")[3] for method, path in proxy.requests if method == "DELETE"} == {"probe"}


def archive_packs_and_tables(repository: Repository, proxy: Proxy, storage_class: str = "GLACIER") -> set[str]:
    """Archive all packs and page tables, and return their names in the bucket."""
    infos = (*repository.objects.list_objects(storage.PACKS), *repository.objects.list_objects(storage.TABLES))
    proxy.archived = {repository.objects.to_stored_name(info.name): storage_class for info in infos}
    return set(proxy.archived)


@pytest.mark.long
@pytest.mark.parametrize(
    ("storage_class", "state"),
    [("GLACIER", "cold"), ("DEEP_ARCHIVE", "thawed"), ("GLACIER", "encrypted"), ("INTELLIGENT_TIERING", "thawed")],
)
def test_archived_objects_are_not_reused(
    address: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, storage_class: str, state: str
) -> None:
    monkeypatch.setattr(bucket, "MIN_TIERING_ARCHIVE_AGE", timedelta())
    key = generate_key() if state == "encrypted" else ""
    if key:
        create_repository(address, {"cluster": key}, 1)
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True, key=key)
    take_snapshot(store, repository, "s1")
    archived_names = archive_packs_and_tables(repository, proxy, storage_class)
    proxy.thawed = archived_names if state == "thawed" else set()
    take_snapshot(store, repository, "s2")
    proxy.thawed = set()
    assert read_snapshot_records(repository, "s2") == read_live_records(store)
    assert take_snapshot(store, repository, "s3")[1].bytes_uploaded == 0


def test_check_and_restore_name_the_objects_to_thaw(address: str, proxy: Proxy) -> None:
    repository = open_repository(address, create=True)
    take_snapshot(build_sample_store(pages=1), repository, "s1")
    archived_names = archive_packs_and_tables(repository, proxy)
    with pytest.raises(ObjectArchived, match=r"aws s3api restore-object --bucket backups --key \w+/tables/"):
        read_snapshot_records(repository, "s1")
    damages = report_damage(repository, 0, 1).damages
    assert {(damage.name, type(damage.error)) for damage in damages} == {
        (name, ObjectArchived) for name in archived_names
    }
    proxy.thawed = archived_names
    assert report_damage(repository, 1, 1).damages == []


def test_archived_marker_does_not_count_as_damaged(store: ObjectStore, proxy: Proxy) -> None:
    store.put_if_absent("pins/a", b"x")
    proxy.archived = {"pins/a": "GLACIER"}
    with pytest.raises(RepositoryUnusable, match="lifecycle rule"):
        store.get("pins/a")


def test_copy_writes_archived_objects_again(address: str, proxy: Proxy, tmp_path: Path) -> None:
    store = build_sample_store(pages=1)
    source = open_repository(tmp_path / "source", create=True)
    target = open_repository(address, create=True)
    copy_snapshot(source, target, take_snapshot(store, source, "s1")[0])
    proxy.thawed = archive_packs_and_tables(target, proxy)
    proxy.requests.clear()
    copy_snapshot(source, target, take_snapshot(store, source, "s2")[0])
    assert proxy.thawed <= {path.split("/", 3)[3] for method, path in proxy.requests if method == "PUT"}


def test_full_snapshot_shares_no_object(tmp_path: Path) -> None:
    store = build_sample_store(pages=2)
    repository = open_repository(tmp_path / "repository", create=True)
    first_manifest, _ = take_snapshot(store, repository, "s1")
    full_manifest, _ = take_snapshot(store, repository, "s2", full=True)
    for name in list_snapshot_objects(first_manifest):
        repository.objects.delete(name)
    assert read_snapshot_records(repository, "s2") == read_live_records(store)
    assert take_snapshot(store, repository, "s3")[0].packs == full_manifest.packs
