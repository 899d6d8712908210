"""The cluster remembers the protection of its repositories. Each call of `start` is a restart or a failover."""

import os
import shutil
from pathlib import Path

import pytest

from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import LockPeriodTooShort, NoLeader, NotAllowed, RepositoryChanged, RepositoryMissing
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_OPERATOR
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.snapshots_pb2 import AcceptRepositoryRequest
from quiesce.v1.users_pb2 import User
from quiesce_coordinator.repositories.access import Repositories
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, PLAIN_VARIABLE
from quiesce_core.server.access import Caller, get_required_right
from quiesce_core.snapshot.containers import seal_json
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.copies import HOUR, CopierFixture
from tests.support.coordinator.parts import make_draft, make_monitor

KEY = generate_key()


def start(cluster: InProcessCluster, location: str) -> Repositories:
    return Repositories(cluster.async_client, {"default": location}, list_authority_fingerprints=list)


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


@pytest.fixture
async def location(cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """An encrypted repository that the cluster has seen, without a backup: as after an upgrade."""
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(tmp_path / "key"))
    address = str(tmp_path / "repository")
    create_repository(address, {"cluster": KEY}, 1)
    await make_monitor(cluster, start(cluster, address), lambda: 1).check_repository(address)
    return address


@pytest.mark.parametrize("change", ["same key", "key no longer configured", "exempted"])
async def test_a_replaced_repository_is_refused_until_it_is_accepted(
    cluster: InProcessCluster, location: str, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = start(cluster, location)
    await running.get(location).check_writable()
    manifest = make_draft(location, "s1", 2, 5)
    shutil.rmtree(location)
    if change == "exempted":
        monkeypatch.setenv(PLAIN_VARIABLE, location)
    elif change == "key no longer configured":
        monkeypatch.delenv(KEY_FILE_VARIABLE)
    create_repository(location, {"cluster": KEY} if change == "same key" else {}, 1)
    make_draft(location, "s1", 2, 5)
    with pytest.raises(RepositoryChanged):
        await running.get(location).publish_draft(manifest, 5, {}, {})
    with pytest.raises(RepositoryChanged, match="quiesce repository accept"):
        await start(cluster, location).get(location).check_writable(create=True)
    with pytest.raises(RepositoryChanged):
        await start(cluster, location).get(location).list_snapshots()
    assert (await running.get(location).get_status("default")).error_reason == RepositoryChanged.reason
    actual = open_repository(location).protection
    with pytest.raises(RepositoryChanged):
        await running.get(location).accept(actual._replace(id="what the administrator saw before"))
    await start(cluster, location).get(location).accept(actual)
    await running.get(location).check_writable()


@pytest.mark.extended
@pytest.mark.xdist_group("s3")
async def test_the_remedy_for_a_missing_copy_has_the_locks_of_its_source(
    cluster: InProcessCluster, s3: S3Server
) -> None:
    source, target = (s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET) for _ in range(2))
    create_repository(source, {}, 1, lock_days=3)
    repositories = Repositories(
        cluster.async_client, {"default": source, "offsite": target}, list_authority_fingerprints=list
    )
    await repositories.get(source).check_writable()
    assert "--lock-days 3`" in (await repositories.get(target).get_status("offsite", [source])).error_fields["detail"]


async def test_a_lost_or_new_address_never_gets_a_weaker_repository(
    cluster: InProcessCluster, location: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(KEY_FILE_VARIABLE)
    shutil.rmtree(location)
    moved = str(tmp_path / "moved")
    for address in (location, moved):
        for create in (False, True):
            with pytest.raises(RepositoryMissing, match=r"init \S+ --key-file"):
                await start(cluster, address).get(address).check_writable(create=create)
    create_repository(moved, {}, 1)
    with pytest.raises(RepositoryChanged):
        await start(cluster, moved).get(moved).check_writable()
    await start(cluster, moved).get(moved).accept(open_repository(moved).protection)
    await start(cluster, f"{moved}-again").get(f"{moved}-again").check_writable()


@pytest.mark.xdist_group("s3")
async def test_locks_cannot_be_shortened_and_return_after_a_wipe(cluster: InProcessCluster, s3: S3Server) -> None:
    address = s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET)
    create_repository(address, {}, 1, 30)
    await start(cluster, address).get(address).check_writable()
    repository = open_repository(address)
    for changed in ({"version": 2, "lock_days": 1}, {"version": 1}):
        repository.objects.replace(
            storage.FORMAT, seal_json({"format": "quiesce-repository", "id": repository.id, **changed})
        )
        with pytest.raises(RepositoryChanged, match="locked for 30 days"):
            await start(cluster, address).get(address).check_writable()
    repository.objects.delete(storage.FORMAT)
    with pytest.raises(RepositoryMissing, match=r"--lock-days 30.* `--bucket-time`"):
        await start(cluster, address).get(address).check_writable(create=False)
    await start(cluster, address).get(address).check_writable(create=True)
    assert open_repository(address).protection.lock_days == 30
    await start(cluster, address).get(address).check_writable(create=False)


@pytest.mark.xdist_group("s3")
@pytest.mark.parametrize("changed", [{"version": 2, "lock_days": 13}, {"version": 1}])
async def test_the_cluster_cannot_override_the_configured_lock_period(
    cluster: InProcessCluster, s3: S3Server, changed: dict[str, int]
) -> None:
    address = s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET)
    create_repository(address, {}, 1, 14)
    repositories = Repositories(
        cluster.async_client, {"default": address}, list_authority_fingerprints=list, min_lock_days={"default": 14}
    )
    handle = repositories.get(address)
    await handle.check_writable()
    repository = open_repository(address)
    original = repository.objects.get(storage.FORMAT)
    weakened = seal_json({"format": "quiesce-repository", "id": repository.id, **changed})
    repository.objects.replace(storage.FORMAT, weakened)
    actual = open_repository(address).protection

    with pytest.raises(LockPeriodTooShort, match="`min_lock_days` requires locks of 14 days"):
        await handle.accept(actual)
    # A coordinator without the setting accepts the change, as a node's key could by writing to the cluster.
    await start(cluster, address).get(address).accept(actual)
    with pytest.raises(LockPeriodTooShort):
        await handle.check_writable()
    assert (await handle.get_status("default")).error_reason == LockPeriodTooShort.reason
    # Nodes and child processes check the repository against this value.
    assert handle.expected_protection.lock_days == 14

    repository.objects.replace(storage.FORMAT, original)
    await handle.check_writable()


@pytest.mark.xdist_group("s3")
async def test_a_policy_copies_to_a_site_without_locks_only_after_it_is_accepted(s3: S3Server, tmp_path: Path) -> None:
    site = CopierFixture(tmp_path, source=s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET))
    create_repository(str(site.here), {}, 1, 1)
    snapshot_id = await site.backup(10)
    # `copy` creates the plain target when it lists the copies.
    for remedy in ("use an S3 bucket with object lock", "quiesce repository accept"):
        assert await site.copy() == []
        assert remedy in (await site.result()).error
        site.time_ms += HOUR
    await site.repositories.get("offsite").accept(open_repository(site.there).protection)
    assert await site.copy() == [snapshot_id]


async def test_without_the_cluster_snapshots_are_read_but_not_written(cluster: InProcessCluster, location: str) -> None:
    cluster.fail["read_state"] = [NoLeader(), NoLeader()]
    repositories = start(cluster, location)
    assert await repositories.get(location).list_snapshots() == []
    with pytest.raises(NoLeader):
        await repositories.get(location).check_writable()


def test_only_an_administrator_replaces_a_repository() -> None:
    operator, admin = (Caller.from_user(User(name="u", roles=[role])) for role in (ROLE_OPERATOR, ROLE_ADMIN))
    for method, request in (
        ("Snapshots/AcceptRepository", AcceptRepositoryRequest()),
        ("Backups/Create", CreateBackupRequest(create_repository=True)),
    ):
        right = get_required_right(f"/quiesce.v1.{method}")
        admin.authorize_request(request, right)
        with pytest.raises(NotAllowed):
            operator.authorize_request(request, right)
