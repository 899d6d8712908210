"""The coordinator serves exactly what a repository has, in bounded parts, and only to those who may read it."""

import asyncio
import random
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from dev.harness.waiting import async_until
from quiesce import models
from quiesce.client import AsyncCoordinator, Coordinator
from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.errors import (
    AmbiguousLabel,
    DamagedObject,
    DatabaseNotInSnapshot,
    InvalidRequest,
    NotAllowed,
    QuiesceError,
    ServerOverloaded,
    SnapshotDeleted,
    SnapshotReadTimeout,
    TooManyChanges,
    UnknownRepository,
    UnknownSnapshot,
)
from quiesce.limits import OPEN_SNAPSHOT_DATABASES, SNAPSHOT_READS
from quiesce.records.changes import ChangePosition
from quiesce.v1 import snapshot_records_pb2 as messages
from quiesce.v1.access_pb2 import ROLE_OPERATOR, ROLE_READER
from quiesce.v1.node_pb2 import ClusterAncestor, MemberList
from quiesce.v1.records_pb2 import RecordId
from quiesce.v1.snapshot_records_pb2_grpc import add_SnapshotRecordsServicer_to_server
from quiesce.v1.snapshots_pb2 import GetSnapshotRequest
from quiesce.v1.users_pb2 import User
from quiesce_coordinator.api import snapshot_records as records
from quiesce_coordinator.api.snapshot_records import SnapshotRecordsService
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.server import calls
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, CallerClass, Principal
from quiesce_core.snapshot.containers import compress
from quiesce_core.snapshot.manifest import PolicyDocument, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_pruner, make_snapshots_service
from tests.support.nodes.entries import alter, create, new_class, new_database, write
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot, take_snapshot_with_delta
from tests.support.repository.archived import ArchivedReplica
from tests.support.repository.stores import HangingMount
from tests.support.virtual_time import ThreadGate

pytestmark = [pytest.mark.extended, pytest.mark.timeout(120)]
NO_CONTEXT: Any = None


@dataclass
class ServedRepositories:
    """A service over two repositories. The default one has snapshot `s1` of this cluster, `c1`."""

    store: MemoryStore
    repository: Repository
    other_repository: Repository
    members: MemberList
    service: SnapshotRecordsService
    address: str

    async def read[Result](self, action: Callable[[ServedDatabase], Result], snapshot_id: str = "latest") -> Result:
        """Call `action` with database `world`, as the blocking client gives it."""

        def open_and_call() -> Result:
            with Coordinator(self.address, insecure=True) as client:
                return action(client.snapshot_records.open(snapshot_id, "world"))

        return await asyncio.to_thread(open_and_call)

    async def get(self, snapshot_id: str, repository: str = "", position: int = 0) -> messages.SnapshotRecordList:
        """Ask the service itself for one record, without Open."""
        request = messages.GetSnapshotRecordsRequest(
            repository=repository,
            snapshot_id=snapshot_id,
            database="world",
            ids=[RecordId(cluster=3, position=position)],
        )
        return await self.service.Get(request, NO_CONTEXT)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ServedRepositories]:
    repository, other = (open_repository(tmp_path / name, create=True) for name in ("default", "other"))
    store = build_sample_store()
    members = MemberList(cluster_id="c1", cluster_name="c1")
    take_snapshot_with_delta(store, repository, "s1")
    configured = {"default": repository.location, "other": other.location}

    async def fetch_members() -> models.MemberList:
        return models.MemberList.from_proto(members)

    repositories = Repositories(InProcessCluster().async_client, configured, list_authority_fingerprints=list)
    find_repository = AsyncMock(side_effect=lambda request: repositories.get(request.repository))
    service = SnapshotRecordsService(
        repositories=repositories,
        fetch_members=fetch_members,
        statements=StatementSearch(
            cast("Any", None),
            cast("Any", None),
            cast("Any", None),
            ArchiverLink(),
            AsyncMock(return_value=None),
            find_repository,
        ),
        policies=cast("Any", None),
        admission=AdmissionController("here"),
    )
    server = RpcServer("127.0.0.1:0", lambda: None, lambda: None)
    add_SnapshotRecordsServicer_to_server(service, server.grpc)
    yield ServedRepositories(store, repository, other, members, service, f"127.0.0.1:{await server.start([])}")
    await server.stop(0)


def log_in(*roles: Any, databases: tuple[str, ...] = ()) -> None:
    CALLER.set(Caller.from_user(User(name="ada", roles=roles, databases=databases)))


@pytest.mark.parametrize("answer_bytes", [700, 4 << 20])
async def test_served_database_equals_that_in_the_repository(
    site: ServedRepositories, monkeypatch: pytest.MonkeyPatch, answer_bytes: int
) -> None:
    """Small answers end inside pages and segments."""
    monkeypatch.setattr(records, "SNAPSHOT_READ_BYTES", answer_bytes)
    monkeypatch.setattr(records, "GET_PAGES_BYTES", answer_bytes * 100)
    # A page of three segments.
    for position in (1, 2, 3):
        site.store.put(1, 9, position, b'{"text":"%s"}' % (b"x" * (3 << 20)))
    point = RecoveryPoint(site.repository, take_snapshot(site.store, site.repository, "s2")[0])
    direct = point.open_database("world")
    pages = random.Random(1).sample(direct.list_pages(), 8)
    ids = [(9, 2), (3, 7), (3, 8), (-1, -1), (9, 1 << 62), (3, 7), (77, 0), (3, 3 * 1024)]

    def compare(served: ServedDatabase) -> None:
        assert (served.snapshot.id, served.definition) == ("s2", direct.definition)
        assert list(served.list_pages()) == list(direct.list_pages())
        batches = list(served.read_pages(pages))
        assert all(len({(record.cluster, record.position // 1024) for record in batch}) == 1 for batch in batches)
        assert [record for batch in batches for record in batch] == [
            record for batch in direct.read_pages(pages) for record in batch
        ]
        assert served.get_records(ids) == direct.get_records(ids)
        assert [
            (segment.cluster, segment.page, segment.digest, segment.frame) for segment in served.read_segments()
        ] == [
            (row.cluster, row.page, row.digest, compress(raw))
            for row, _, raw in point.read_segments(point.list_rows("world"))
        ]

    await site.read(compare)


async def test_latest_is_resolved_once(site: ServedRepositories) -> None:
    async with AsyncCoordinator(site.address, insecure=True) as client:
        world = await client.snapshot_records.open("latest", "world")
        site.store.put(1, 3, 0, b'{"n":-1}')
        take_snapshot(site.store, site.repository, "s2")
        assert [row["n"] async for row in world.query("SELECT n FROM #3:0 WHERE n < ?", [1])] == [0]
        newer = await client.snapshot_records.open("latest", "world")
        assert [row["n"] async for row in newer.query("SELECT n FROM #3:0")] == [-1]
    with pytest.raises(InvalidRequest, match="latest"):
        await site.get("latest")


async def test_latest_means_this_cluster_in_a_shared_repository(site: ServedRepositories) -> None:
    site.store.put(1, 3, 0, b"{}")
    take_snapshot(site.store, site.repository, "s2", cluster_id="foreign")
    assert await site.read(lambda served: served.snapshot.id) == "s1"


@pytest.mark.parametrize("packs_are_gone", [False, True])
async def test_snapshot_deleted_during_a_read_is_not_reported_as_damaged(
    site: ServedRepositories, packs_are_gone: bool
) -> None:
    def delete_and_read(served: ServedDatabase) -> None:
        pages = served.list_pages()
        remove_snapshot(site.repository, "s1", lambda _: None, now_ms=0)
        for pack in list(site.repository.objects.list_objects("packs")) if packs_are_gone else ():
            site.repository.objects.delete(pack.name)
        list(served.read_pages(pages))

    with pytest.raises(SnapshotDeleted, match="s1"):
        await site.read(delete_and_read)


async def test_missing_pack_is_damage(site: ServedRepositories) -> None:
    for pack in list(site.repository.objects.list_objects("packs")):
        site.repository.objects.delete(pack.name)
    with pytest.raises(DamagedObject):
        await site.get("s1")


async def test_caller_names_only_configured_repositories_and_existing_databases(
    site: ServedRepositories, tmp_path: Path
) -> None:
    take_snapshot(site.store, tmp_path / "secret", "s1")
    with pytest.raises(UnknownRepository):
        await site.get("s1", str(tmp_path / "secret"))
    async with AsyncCoordinator(site.address, insecure=True) as client:
        with pytest.raises(DatabaseNotInSnapshot, match="s1"):
            await client.snapshot_records.open("latest", "system")


@pytest.mark.parametrize(
    ("name", "left_at", "is_own"),
    [("c1", 1 << 20, True), ("c1", 5, False), ("staging", 1 << 20, False), ("c1", None, False)],
    ids=["restored", "after the restore", "staging", "stranger of the same name"],
)
async def test_snapshot_of_another_cluster_needs_the_right_to_restore(
    site: ServedRepositories, name: str, left_at: int | None, is_own: bool
) -> None:
    ancestors = [] if left_at is None else [ClusterAncestor(cluster_id="c1", index=left_at)]
    site.members.CopyFrom(MemberList(cluster_id="c2", cluster_name=name, ancestors=ancestors))
    # After this call the database is open, and that must not help the next caller.
    log_in(ROLE_READER, ROLE_OPERATOR)
    assert (await site.get("s1")).records
    log_in(ROLE_READER)
    listed = await site.service.List(messages.ListReadableSnapshotsRequest(), NO_CONTEXT)
    assert len(listed.snapshots) == is_own
    if is_own:
        assert (await site.get("s1")).records
    else:
        with pytest.raises(NotAllowed, match="another cluster"):
            await site.get("s1")


async def test_user_learns_nothing_about_other_databases(site: ServedRepositories) -> None:
    take_snapshot(site.store, site.repository, "s2", databases=("atlas",))
    log_in(ROLE_READER, databases=("world",))
    listed = await site.service.List(messages.ListReadableSnapshotsRequest(), NO_CONTEXT)
    assert [(snapshot.id, snapshot.databases) for snapshot in listed.snapshots] == [("s1", ["world"])]
    request = messages.OpenSnapshotDatabaseRequest(snapshot_id="s1", database="world")
    opened = await site.service.Open(request, NO_CONTEXT)
    assert b"atlas" not in opened.SerializeToString()
    assert [database.name for database in decode_manifest(opened.manifest).databases] == ["world"]


async def test_grant_opens_only_the_backups_of_its_own_database(site: ServedRepositories) -> None:
    [world_id] = (database.id for database in site.repository.read_manifest("s1").databases if database.name == "world")

    async def log_in_and_list(database_id: int) -> list[str]:
        user = User(roles=[ROLE_READER, ROLE_OPERATOR], databases=["world"])
        user.grants.add(database="world", database_ids=[database_id])
        CALLER.set(Caller.from_user(user))
        listed = await site.service.List(messages.ListReadableSnapshotsRequest(), NO_CONTEXT)
        return [snapshot.id for snapshot in listed.snapshots]

    assert "s1" in await log_in_and_list(world_id)
    assert (await site.get("s1")).records
    # Another cluster has given the same id to an unrelated database.
    site.repository.publish_manifest(replace(site.repository.read_manifest("s1"), snapshot_id="s9", cluster_id="c9"))
    with pytest.raises(NotAllowed, match="another one with that name"):
        await site.get("s9")
    assert await log_in_and_list(world_id + 100) == []
    with pytest.raises(NotAllowed, match="another one with that name"):
        await site.get("s1")


async def test_hanging_repository_keeps_its_slots_and_delays_no_other(
    site: ServedRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_snapshot(site.store, site.other_repository, "s1")
    mount = HangingMount(monkeypatch)
    mount.hang(site.repository.location)
    try:
        with monkeypatch.context() as impatient:
            impatient.setattr(calls, "DEFAULT_WAIT_S", 0.2)
            # The rest is for other callers.
            share = SNAPSHOT_READS - 1
            for position in range(1, share + 1):
                with pytest.raises(SnapshotReadTimeout):
                    await site.get("s1", position=position)
            await async_until(lambda: len(mount.waiting_calls) == share)
            with pytest.raises(ServerOverloaded):
                await site.get("s1")
        assert (await site.get("s1", "other")).records
    finally:
        mount.repair()
    assert (await site.get("s1")).records


async def test_point_between_snapshots_is_served_within_its_history_and_limit(
    site: ServedRepositories, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This cluster was restored from `c1` after the first change. The second one belongs to another history."""
    with closing(ArchivedReplica(tmp_path / "c1")) as source:
        source.apply_ok(new_database(), alter(new_class("A")))
        source.back_up("s9")
        first, second = (source.apply_ok(write(create("A", n=number))) for number in range(2))
        source.write_file()
    shutil.rmtree(site.other_repository.location)
    shutil.copytree(source.repository.location, site.other_repository.location)
    site.members.CopyFrom(MemberList(cluster_id="c2", cluster_name="c1"))
    site.members.ancestors.add(cluster_id="c1", index=first.log_index)

    def query(at: ChangePosition) -> list[object]:
        with Coordinator(site.address, insecure=True) as client:
            served = client.snapshot_records.open("latest", "people", repository="other", at=str(at))
            return [len(served.get_records([(6, 0), (6, 1)])), *(row["n"] for row in served.query("SELECT FROM A"))]

    with monkeypatch.context() as patch:
        patch.setattr(records, "SERVED_CHANGES_BYTES", 10)
        with pytest.raises(TooManyChanges):
            await asyncio.to_thread(query, first)
    assert [await asyncio.to_thread(query, at) for at in (first, second)] == [[1, 0], [2, 0, 1]]
    log_in(ROLE_READER)
    request = messages.GetSnapshotRecordsRequest(repository="other", snapshot_id="s9", database="people")
    request.until.CopyFrom(first.to_message())
    await site.service.Get(request, NO_CONTEXT)
    request.until.CopyFrom(second.to_message())
    with pytest.raises(NotAllowed):
        await site.service.Get(request, NO_CONTEXT)


async def test_changes_of_one_database_do_not_block_the_past_of_another(
    site: ServedRepositories, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "SERVED_CHANGES_BYTES", 5_000)
    with closing(ArchivedReplica(tmp_path / "c1")) as source:
        for name in ("busy", "quiet", "third"):
            source.apply_ok(new_database(name), alter(new_class("A"), database=name))
        source.back_up("s9")
        source.apply_ok(write(create("A", n="x" * 10_000), database="busy"))
        until = source.apply_ok(*(write(create("A", n=name), database=name) for name in ("quiet", "third")))
        source.write_file()
    shutil.rmtree(site.other_repository.location)
    shutil.copytree(source.repository.location, site.other_repository.location)

    def query(database: str) -> list[object]:
        with Coordinator(site.address, insecure=True) as client:
            served = client.snapshot_records.open("latest", database, repository="other", at=str(until))
            return [row["n"] for row in served.query("SELECT FROM A")]

    assert await asyncio.to_thread(query, "quiet") == ["quiet"]
    assert await asyncio.to_thread(query, "third") == ["third"]
    with pytest.raises(TooManyChanges):
        await asyncio.to_thread(query, "busy")


async def test_reader_of_many_snapshots_closes_only_its_own(site: ServedRepositories) -> None:
    await site.get("s1")
    PRINCIPAL.set(Principal(CallerClass.USER, "eve"))
    snapshot_ids = [f"t{number}" for number in range(OPEN_SNAPSHOT_DATABASES)]
    for snapshot_id in snapshot_ids:
        take_snapshot(site.store, site.repository, snapshot_id)
        await site.get(snapshot_id)
    # Only a snapshot that is still open can be read without its table.
    shutil.rmtree(Path(site.repository.location) / "tables")
    for snapshot_id in ("s1", *snapshot_ids[1:]):
        await site.get(snapshot_id)
    with pytest.raises(QuiesceError):
        await site.get(snapshot_ids[0])


async def test_errors_show_a_reader_no_address(site: ServedRepositories, tmp_path: Path) -> None:
    shutil.rmtree(site.other_repository.location)
    shutil.rmtree(tmp_path / "default" / "packs")
    for roles in ([ROLE_READER], [ROLE_READER, ROLE_OPERATOR]):
        log_in(*roles)
        for repository, snapshot_id in (("default", "missing"), ("default", "s1"), ("other", "s1")):
            for method, request_type in (
                (site.service.Open, messages.OpenSnapshotDatabaseRequest),
                (site.service.ListPages, messages.ListSnapshotPagesRequest),
            ):
                with pytest.raises(QuiesceError, match=repository) as caught:
                    await method(request_type(repository=repository, snapshot_id=snapshot_id, database="world"), None)
                assert (str(tmp_path) in str(caught.value.fields)) is (ROLE_OPERATOR in roles)


async def test_manifest_has_assertions_only_for_readers_of_all_databases(site: ServedRepositories) -> None:
    manifest = replace(site.repository.read_manifest("s1"), policies=[PolicyDocument("nightly", "secret")])
    site.repository.publish_manifest(replace(manifest, snapshot_id="s2"))
    location = site.repository.location
    service = make_snapshots_service(make_pruner(InProcessCluster(), location, int), location, int)
    for role, databases, policies in (
        (ROLE_OPERATOR, (), [PolicyDocument("nightly", "{}")]),
        (ROLE_READER, ("a",), []),
        (ROLE_READER, (), [PolicyDocument("nightly", "secret")]),
    ):
        log_in(role, databases=databases)
        details = await service.Get(GetSnapshotRequest(snapshot_id="s2"), NO_CONTEXT)
        assert decode_manifest(details.manifest).policies == policies


async def test_https_proxy_does_not_capture_calls(site: ServedRepositories, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    monkeypatch.delenv("no_proxy", raising=False)
    with Coordinator(site.address, insecure=True) as client:
        await asyncio.to_thread(client.snapshot_records.open, "s1", "world")


async def test_retry_resumes_the_read_that_timed_out(site: ServedRepositories, monkeypatch: pytest.MonkeyPatch) -> None:
    mount = HangingMount(monkeypatch)
    mount.hang(site.repository.location, "get_range")
    try:
        with monkeypatch.context() as impatient:
            impatient.setattr(calls, "DEFAULT_WAIT_S", 0.05)
            # Without resuming, the retries would use up the slots.
            for _ in range(2 * SNAPSHOT_READS):
                with pytest.raises(SnapshotReadTimeout):
                    await site.get("s1")
    finally:
        mount.repair()
    assert (await site.get("s1")).records


async def test_caller_that_leaves_does_not_fail_a_shared_load(
    site: ServedRepositories, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both calls need the page table, which is loaded once."""
    opening = ThreadGate()
    open_database = RecoveryPoint.open_database
    loads = []

    def open_slowly(point: RecoveryPoint, name: str) -> Any:
        loads.append(name)
        opening.wait(60)
        point.check_not_deleted()
        return open_database(point, name)

    monkeypatch.setattr(RecoveryPoint, "open_database", open_slowly)
    leaving = asyncio.create_task(site.get("s1", position=1))
    await async_until(lambda: bool(loads))
    staying = asyncio.create_task(site.get("s1"))
    await asyncio.wait([staying], timeout=0.3)
    leaving.cancel()
    await asyncio.wait([leaving])
    opening.set()
    assert (await staying).records


async def test_label_reveals_no_snapshot_that_the_reader_cannot_list(site: ServedRepositories) -> None:
    own = site.repository.read_manifest("s1")
    secret_database = replace(own.databases[0], name="secret")
    for snapshot_id, label, fields in (
        ("visible", "shared", {}),
        ("of-secret", "shared", {"databases": [secret_database]}),
        ("of-other", "shared", {"cluster_id": "c2", "cluster_name": "c2"}),
        ("hidden", "private", {"databases": [secret_database]}),
    ):
        site.repository.publish_manifest(replace(own, snapshot_id=snapshot_id, label=label, **fields))

    async def open_by(name: str) -> str:
        request = messages.OpenSnapshotDatabaseRequest(snapshot_id=name, database="world")
        return (await site.service.Open(request, NO_CONTEXT)).snapshot.id

    log_in(ROLE_READER, databases=("world",))
    assert await open_by("shared") == "visible"
    assert await site.get("shared") == await site.get("visible")
    with pytest.raises(UnknownSnapshot, match="no snapshot private "):
        await open_by("private")

    log_in(ROLE_READER, ROLE_OPERATOR)
    with pytest.raises(AmbiguousLabel, match="3 snapshots"):
        await open_by("shared")
