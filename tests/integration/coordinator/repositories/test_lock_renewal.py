"""Locks last as long as a snapshot is kept. The coordinator's clock moves ahead, and MinIO shows the locks."""

import os
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from dev.harness.archives import make_change, write_archive
from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import RepositoryUnusable, SnapshotNotLocked, SnapshotObjectGone
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.policies_pb2 import RetentionRules
from quiesce_cli.terminal.main import run
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.hidden_faults import HiddenFaultWatch
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.upkeep.lock_renewer import LockRenewer
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.keys.keys import create_repository, generate_key, rotate_keys
from quiesce_core.repository.maintenance.archive_upkeep import prune_archive
from quiesce_core.repository.maintenance.locks import LockRenewal, check_locks
from quiesce_core.repository.removal import pin_snapshot, remove_for_operator, unpin_snapshot
from quiesce_core.repository.repository import (
    compute_lock_end_ms,
    list_format_and_key_objects,
    list_snapshot_objects,
    publish_snapshot,
)
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.bucket_connection import BucketConnection
from quiesce_core.repository.storage.versions import BucketVersions, ObjectVersion
from quiesce_core.snapshot.manifest import Manifest, encode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.health import find_problems
from tests.support.coordinator.parts import make_context
from tests.support.coordinator.specs import make_spec
from tests.support.nodes.snapshots import build_sample_store, take_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]

DAYS = 28
PERIOD_MS = DAYS * DAY_MS


class LockedSite:
    """An encrypted and locked repository, and the parts of a coordinator that look after its locks."""

    def __init__(self, s3: S3Server, key: str) -> None:
        self.key = key
        self.bucket = s3.client()
        self.prefix = os.urandom(8).hex()
        self.address = s3.address(self.prefix, bucket=LOCKED_BUCKET)
        create_repository(self.address, {"cluster": key}, clock_ms(), DAYS)
        self.repository = open_repository(self.address)
        self.cluster = InProcessCluster()
        self.store = build_sample_store(pages=1)
        self.now_ms = clock_ms()
        # The requests that concern locks and versions, as (method, stored name).
        self.requests: list[tuple[str, str]] = []
        # The bucket refuses to lock this object.
        self.refused_name = ""
        self.restart_coordinator()

    def restart_coordinator(self) -> None:
        client = self.cluster.async_client
        repositories = Repositories(client, {"default": self.address}, list_authority_fingerprints=list)
        self.context = make_context(self.cluster, repositories, lambda: self.now_ms)
        self.monitor = RepositoryMonitor(self.context, WorkQueue(self.context), AsyncMock(), Throttle(0), 0)
        self.conditions: list[Condition] = []
        hidden_faults = HiddenFaultWatch(self.context, interval_s=1, list_conditions=lambda: self.conditions)
        self.monitor.tamper_watch.listeners.append(hidden_faults.inspect_repository)
        self.queue = WorkQueue(self.context)
        self.renewer = LockRenewer(self.context, self.queue, self.monitor)

    def back_up(self, snapshot_id: str, policy: str = "") -> Manifest:
        """Change a record, and publish an incremental snapshot."""
        self.store.put(1, 9, 7, snapshot_id.encode())
        draft, _ = take_snapshot(self.store, self.repository, snapshot_id, publish=False)
        self.now_ms += 1
        manifest = msgspec.structs.replace(draft, policy=policy, started_ms=self.now_ms, ended_ms=self.now_ms)
        publish_snapshot(self.repository, manifest, self.now_ms)
        return manifest

    async def run_upkeep(self, after_ms: int = 0) -> str:
        """Let time pass, check the repository, and run the renewer. Return its error, and record only its requests."""
        self.now_ms += after_ms
        location = self.context.repositories.configured["default"]
        await self.monitor.check_repository(location)
        self.requests.clear()
        self.queue.request(WorkKind.RENEW_LOCKS)
        await self.queue.wait_idle()
        await self.queue.plan([self.renewer.plan])
        await self.queue.wait_idle()
        return (await self.queue.load_results()).get_worst(WorkKey(WorkKind.RENEW_LOCKS, location)).error

    def list_locked_names(self) -> list[str]:
        return sorted(name for method, name in self.requests if method == "put_object_retention")

    def list_stored_names(self, *manifests: Manifest) -> set[str]:
        names = {storage.format_manifest_name(manifest.snapshot_id) for manifest in manifests}
        names.update(list_format_and_key_objects(self.repository), *map(list_snapshot_objects, manifests))
        return set(map(self.repository.objects.to_stored_name, names))

    def find_renewed_versions(self, name: str) -> list[bool]:
        """Return for each version of an object, oldest first, whether it is locked for one period from now."""
        key = f"{self.prefix}/{self.repository.objects.to_stored_name(name)}"
        versions = self.bucket.list_object_versions(Bucket=LOCKED_BUCKET, Prefix=key)["Versions"]
        answers = []
        for version in reversed(versions):
            head = self.bucket.head_object(Bucket=LOCKED_BUCKET, Key=key, VersionId=version["VersionId"])
            until = head.get("ObjectLockRetainUntilDate")
            answers.append(bool(until) and until.timestamp() * 1000 == compute_lock_end_ms(self.now_ms, DAYS))
        return answers

    def describe_incidents(self) -> str:
        return " ".join(f"{incident.summary} {incident.detail}" for incident in self.context.incidents.list_shown())


@pytest.fixture
def site(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LockedSite:
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    site = LockedSite(s3, key)
    call_api = BucketConnection.call_api

    def record_call(connection: BucketConnection, method: str, name: str = "", **arguments: Any) -> Any:
        if method == "put_object_retention" and name == site.refused_name:
            raise RepositoryUnusable(repository=site.address, detail="access denied")
        site.requests.append((method, name))
        return call_api(connection, method, name, **arguments)

    monkeypatch.setattr(BucketConnection, "call_api", record_call)
    return site


def get_first_pack_name(manifest: Manifest) -> str:
    return storage.format_pack_name(manifest.packs[0].digest)


@pytest.mark.long
@pytest.mark.usefixtures("small_groups")
async def test_each_kept_object_is_renewed_once_and_released_objects_are_not(site: LockedSite) -> None:
    repository = site.repository
    first, released, last = (site.back_up(name) for name in ("s1", "s2", "s3"))
    remove_for_operator(repository, released.snapshot_id, force=True, now_ms=site.now_ms)
    user_pin = pin_snapshot(repository, "s1", "audit", owner="ada", now_ms=site.now_ms)
    pin_snapshot(repository, "s3", "restore", owner="reader", now_ms=site.now_ms, until_ms=site.now_ms + DAY_MS)
    PromotionMarkers(repository, "older").put(PromotionMarker("newer"))
    archive = write_archive(repository, first.timeline_id, [make_change(index) for index in range(1, 19)])
    assert prune_archive(archive, 1, site.now_ms + 2 * DAY_MS)
    folders = (storage.CHANGES, storage.ARCHIVE_STARTS, storage.PROMOTIONS)
    other_names = {info.name for folder in folders for info in repository.objects.list_objects(folder)}

    assert not await site.run_upkeep(after_ms=PERIOD_MS // 4)
    assert site.list_locked_names() == sorted({*site.list_stored_names(first, last), *other_names, user_pin})
    assert site.find_renewed_versions(get_first_pack_name(first)) == [True]

    # The guide states this cost: one PUT for each object, and a few listings.
    assert not await site.run_upkeep(after_ms=PERIOD_MS // 4)
    counts = Counter(method for method, _ in site.requests)
    assert counts.pop("put_object_retention") == len(site.list_stored_names(first, last)) + len(other_names) + 1
    assert counts == {"list_object_versions": 9 + len(archive.list_groups(1))}
    assert not await site.run_upkeep()
    assert not site.requests


async def test_backup_does_not_lock_the_packs_that_were_just_renewed(site: LockedSite) -> None:
    shared_name = site.repository.objects.to_stored_name(get_first_pack_name(site.back_up("s1")))
    await site.run_upkeep(after_ms=PERIOD_MS)
    site.back_up("s2")
    assert site.list_locked_names().count(shared_name) == 1


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_interrupted_renewal_skips_the_finished_snapshots(site: LockedSite, restarts: bool) -> None:
    first, second = site.back_up("s1"), site.back_up("s2")
    site.refused_name = storage.format_manifest_name("s1")
    assert "access denied" in await site.run_upkeep(after_ms=PERIOD_MS)
    site.refused_name = ""
    if restarts:
        site.restart_coordinator()
    assert not await site.run_upkeep()
    finished_names = site.list_stored_names(second) - site.list_stored_names()
    assert finished_names.isdisjoint(site.list_locked_names())
    check_locks(site.repository, first, site.now_ms, lambda _done, _total: None)


async def test_intruder_cannot_fake_a_finished_renewal(site: LockedSite) -> None:
    manifest = site.back_up("s1")
    await site.run_upkeep()
    site.repository.lock_manifest("s1", since_ms=site.now_ms + 2 * PERIOD_MS)
    assert not await site.run_upkeep(after_ms=PERIOD_MS)
    assert site.find_renewed_versions(get_first_pack_name(manifest)) == [True]


@pytest.mark.promise("P30", fault="an intruder overwrites locked objects, and waits for their locks to expire")
@pytest.mark.parametrize("after_deletion", [False, True])
async def test_original_is_renewed_in_place_of_a_forgery(site: LockedSite, after_deletion: bool) -> None:
    objects = site.repository.objects
    manifest = site.back_up("s1")
    archive = write_archive(site.repository, manifest.timeline_id, [make_change(1)])
    forgeries = {
        get_first_pack_name(manifest): bytes(manifest.packs[0].size),
        storage.format_manifest_name("s1"): encode_manifest(msgspec.structs.replace(manifest, policy="forged")),
        archive_format.format_change_file_name(archive.timeline_id, 0): b"forged",
    }
    for name, data in forgeries.items():
        if after_deletion:
            objects.delete(name)
        objects.replace(name, data)
    assert not await site.run_upkeep(after_ms=PERIOD_MS)
    for name in forgeries:
        assert site.find_renewed_versions(name) == [True, False]
        assert objects.to_stored_name(name) in site.describe_incidents()


async def test_backup_does_not_lock_an_overwritten_pack(site: LockedSite) -> None:
    pack = site.back_up("s1").packs[0]
    name = storage.format_pack_name(pack.digest)
    site.store.put(1, 9, 7, b"changed")
    draft, _ = take_snapshot(site.store, site.repository, "s2", publish=False)
    site.repository.objects.replace(name, bytes(pack.size))
    with pytest.raises(SnapshotObjectGone):
        site.repository.publish_manifest(draft)
    assert site.find_renewed_versions(name) == [True, False]
    assert pack not in site.back_up("s3").packs


async def test_repaired_version_takes_the_place_of_the_original(site: LockedSite) -> None:
    repository = site.repository
    assert repository.encrypted is not None
    name = get_first_pack_name(site.back_up("s1"))
    data = repository.objects.get(name)
    repository.objects.replace(name, b"forged")
    rotate_keys(repository.encrypted, repository.id, {"cluster": site.key}, clock_ms())
    open_repository(site.address).replace_content_addressed(name, data)
    assert not await site.run_upkeep(after_ms=PERIOD_MS)
    assert site.find_renewed_versions(name) == [False, False, True]
    assert not site.describe_incidents()


async def test_snapshot_behind_a_delete_marker_is_still_renewed(site: LockedSite) -> None:
    manifest = site.back_up("s1")
    await site.run_upkeep()
    names = [storage.format_manifest_name("s1"), *list_snapshot_objects(manifest)]
    for name in names:
        site.repository.objects.delete(name)
    assert not await site.run_upkeep(after_ms=PERIOD_MS)
    assert all(site.find_renewed_versions(name) == [True] for name in names)
    assert site.describe_incidents().endswith(": s1")


@pytest.mark.long
async def test_snapshot_that_is_hidden_only_during_a_renewal_is_reported(
    site: LockedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.back_up("s1")
    site.back_up("s2")
    await site.run_upkeep()
    # The manifest's own lock proves nothing, because the intruder can extend it.
    site.repository.lock_manifest("s2", since_ms=site.now_ms + 2 * PERIOD_MS)
    manifest = {"Bucket": LOCKED_BUCKET, "Key": f"{site.prefix}/{storage.format_manifest_name('s2')}"}
    renew = LockRenewal.run

    def renew_while_hidden(*arguments: Any, **options: Any) -> None:
        marker_id = site.bucket.delete_object(**manifest)["VersionId"]
        renew(*arguments, **options)
        site.bucket.delete_object(**manifest, VersionId=marker_id)

    monkeypatch.setattr(LockRenewal, "run", renew_while_hidden)
    first_end_ms = compute_lock_end_ms(site.now_ms, DAYS)
    while "has locks that are not renewed" not in site.describe_incidents():
        assert not await site.run_upkeep(after_ms=PERIOD_MS // 16)
        assert first_end_ms - site.now_ms > PERIOD_MS // 4


@pytest.mark.long
@pytest.mark.parametrize("folder", [storage.PINS, storage.CHANGES, storage.PACKS])
async def test_renewal_that_skips_one_kind_of_object_is_reported(
    site: LockedSite, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    """An intruder who has taken the leadership can renew all other locks."""
    manifest = site.back_up("s1")
    pin_snapshot(site.repository, "s1", "audit", owner="ada", now_ms=site.now_ms)
    write_archive(site.repository, manifest.timeline_id, [make_change(index) for index in range(1, 6)])
    for _ in range(4):
        assert not await site.run_upkeep(after_ms=PERIOD_MS // 4)
    assert not site.describe_incidents()

    lock_versions = BucketVersions.lock_versions

    def lock_other_versions(bucket: BucketVersions, versions: list[ObjectVersion], *arguments: Any) -> None:
        lock_versions(bucket, [version for version in versions if not version.name.startswith(folder)], *arguments)

    monkeypatch.setattr(BucketVersions, "lock_versions", lock_other_versions)
    for _ in range(7):
        assert not await site.run_upkeep(after_ms=PERIOD_MS // 7)
    assert f"such as {folder}/" in site.describe_incidents()


@pytest.mark.parametrize("has_condition", [False, True])
async def test_stopped_renewal_is_an_incident_only_if_its_condition_is_hidden(
    site: LockedSite, has_condition: bool
) -> None:
    site.back_up("s1")
    if has_condition:
        site.conditions.append(Condition(ConditionKind.LOCKS_OVERDUE, "default", Severity.WARNING, "", ""))
    for _ in range(6):
        site.now_ms += PERIOD_MS // 4
        await site.monitor.check_repository(site.context.repositories.configured["default"])
    assert site.describe_incidents().count("has locks that are not renewed") == (0 if has_condition else 1)


@pytest.mark.promise("P30", fault="an intruder deletes kept snapshots, with valid tombstones")
async def test_deletion_is_reported_unless_retention_explains_it(site: LockedSite) -> None:
    spec = make_spec("nightly", every_ms=DAY_MS)
    spec.retention.CopyFrom(RetentionRules(keep_last=2))
    await site.context.policies.put(None, BackupPolicy.from_spec(spec, site.now_ms))
    site.back_up("manual")
    for name in ("s1-expired", "s2-pinned", "s3-kept", "s4-kept"):
        site.back_up(name, policy="nightly")
    pin_snapshot(site.repository, "s2-pinned", "audit", owner="ada", now_ms=site.now_ms)

    remove_for_operator(site.repository, "s1-expired", force=True, now_ms=site.now_ms)
    assert not await site.run_upkeep()
    assert not site.describe_incidents()

    # A node has the key, so an intruder can write valid tombstones.
    unpin_snapshot(site.repository, "s2-pinned")
    remove_for_operator(site.repository, "s2-pinned", force=True, now_ms=site.now_ms)
    remove_for_operator(site.repository, "manual", force=True, now_ms=site.now_ms)
    site.restart_coordinator()
    assert not await site.run_upkeep()
    unpinned, deleted = site.context.incidents.list_shown()
    assert unpinned.detail == "s2-pinned"
    assert deleted.detail.endswith(": manual")
    remove_for_operator(site.repository, "s3-kept", force=True, now_ms=site.now_ms)
    for _ in range(2):
        assert not await site.run_upkeep()
        assert site.describe_incidents().count("s3-kept") == 1


@pytest.mark.parametrize("deletes_policy", [False, True])
async def test_restart_does_not_judge_old_deletions_by_new_rules(site: LockedSite, deletes_policy: bool) -> None:
    spec = make_spec("nightly", every_ms=DAY_MS)
    spec.retention.keep_last = 1
    policy = BackupPolicy.from_spec(spec, site.now_ms)
    for name in ("s1-expired", "s2-kept"):
        site.back_up(name, policy="nightly")
    remove_for_operator(site.repository, "s1-expired", force=True, now_ms=site.now_ms)

    if not deletes_policy:
        longer_spec = make_spec("nightly", every_ms=DAY_MS)
        longer_spec.retention.keep_last = 10
        await site.context.policies.put(None, policy.with_spec(longer_spec, clock_ms() + 1_000))
    site.restart_coordinator()
    assert not await site.run_upkeep()
    assert not site.describe_incidents()


@pytest.mark.promise("P19", fault="the renewal of locks stops")
async def test_overdue_renewal_is_a_condition_although_no_upkeep_runs(site: LockedSite) -> None:
    manifest = site.back_up("s1")

    async def find_severity() -> Severity | None:
        inventories = await site.monitor.load_inventories()
        condition = find_problems(now_ms=site.now_ms, inventories=inventories).get(ConditionKind.LOCKS_OVERDUE)
        return condition.severity if condition else None

    await site.run_upkeep()
    assert await find_severity() is None
    site.now_ms = compute_lock_end_ms(site.now_ms, DAYS) - PERIOD_MS // 3
    assert await find_severity() is Severity.WARNING
    with pytest.raises(SnapshotNotLocked):
        check_locks(site.repository, manifest, site.now_ms, lambda _done, _total: None)
    site.now_ms += PERIOD_MS
    assert await find_severity() is Severity.ERROR

    # The second check sees the renewal.
    await site.run_upkeep()
    await site.run_upkeep()
    assert await find_severity() is None
    check_locks(site.repository, manifest, site.now_ms, lambda _done, _total: None)


def test_copy_command_renews_the_locks_of_its_target(
    site: LockedSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = site.back_up("s1")
    source = str(tmp_path / "source")
    create_repository(source, {"cluster": site.key}, clock_ms())
    take_snapshot(build_sample_store(pages=2), open_repository(source), "other")
    site.now_ms += PERIOD_MS
    monkeypatch.setattr("quiesce_cli.terminal.commands.backups.repository.clock_ms", lambda: site.now_ms)
    assert run(["repository", "copy", source, site.address]) == 0
    assert site.find_renewed_versions(get_first_pack_name(manifest)) == [True]
