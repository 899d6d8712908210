"""History and undo wait for the archive (neondatabase/neon#2579), and say what is wrong if it does not come."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from quiesce.errors import (
    ArchiveBehind,
    ChangeLogOff,
    DatabaseNotInHistory,
    NoArchive,
    PartlyApplied,
    StatementRunning,
    StatementUnfinished,
    UnknownSnapshot,
    UnknownStatement,
    UserNotInHistory,
)
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.sql.writes import changes as sql_changes
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_READER
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.users_pb2 import DatabaseGrant, User
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.search import MAX_STATEMENT_PAUSE_MS
from quiesce_core.repository.snapshots.choice import PointRequest
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.snapshot.lineage import Lineage
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import NAME
from tests.support.nodes.changes import set_change_log


class DelayedArchive:
    """A coordinator's repository. The archive is flushed after `requests_until_flush` requests."""

    location = name = "here"

    def __init__(self, site: ArchivedSite) -> None:
        self.site = site
        self.requests_until_flush = -1
        world: Any = self
        self.search = StatementSearch(
            site.cluster.async_client,
            world,
            self.is_archive_paused,
            ArchiverLink(),
            AsyncMock(return_value=None),
            AsyncMock(),
        )
        self.timeline_id = "c1"

    async def fetch_timeline_id(self, *_: object) -> str:
        return self.timeline_id

    check_archive = fetch_timeline_id

    async def fetch_lineage(self) -> Lineage:
        return Lineage(self.timeline_id, "")

    async def is_archive_paused(self) -> bool:
        return False

    def list_others(self) -> list[Any]:
        return []

    def in_lane(self, _: object) -> DelayedArchive:
        return self

    async def run(self, call: Callable[[Repository], Any]) -> Any:
        self.requests_until_flush -= 1
        if not self.requests_until_flush:
            self.site.flush()
        await self.site.cluster.visit("repository")
        return call(self.site.repository)

    async def resolve_undo(self, statement_id: int, cluster_id: str = "c1") -> RecoverRequest:
        request = RecoverRequest(undo={"statement_ids": [statement_id]})
        self.timeline_id = cluster_id
        await self.search.resolve_undo(self, request)
        return request


@pytest.fixture
def world(tmp_path: Path) -> Iterator[DelayedArchive]:
    with contextlib.closing(ArchivedSite(tmp_path)) as site:
        site.sql("CREATE CLASS Note")
        site.flush()
        yield DelayedArchive(site)


async def test_statements_of_another_database_with_the_same_name_are_unknown(world: DelayedArchive) -> None:
    statement_id = world.site.run("INSERT INTO Note SET n = 1")
    world.site.flush()
    CALLER.set(Caller("new", frozenset(), frozenset([NAME]), grants={NAME: DatabaseGrant(database_ids=[99])}))
    with pytest.raises(UnknownStatement):
        await world.resolve_undo(statement_id)
    with pytest.raises(DatabaseNotInHistory):
        await world.search.read_history(world, GetHistoryRequest(database=NAME), lambda _: True)


async def test_an_undo_waits_until_the_archive_has_its_statement(world: DelayedArchive) -> None:
    statement_id = world.site.run("INSERT INTO Note SET n = 1")
    world.requests_until_flush = 4
    request = await world.resolve_undo(statement_id)
    assert (request.database, request.undo.resolved.total.created) == (NAME, 1)


async def test_a_recovery_waits_until_the_archive_has_its_statement(world: DelayedArchive) -> None:
    statement_id = world.site.run("INSERT INTO Note SET n = 1")
    world.requests_until_flush = 2
    request = PointRequest(target=RecoveryTarget(before_statement=statement_id), lineage=Lineage("c1", ""))
    point = (await world.search.choose_point(world, request)).point
    assert ChangePosition.from_message(point.position) < world.site.position


async def test_a_statement_that_still_writes_is_not_undone(world: DelayedArchive) -> None:
    async def write_again() -> None:
        world.site.write([create({}, class_name="Note")], 7)
        world.site.flush()

    world.site.cluster.hooks["get_change_log"] = write_again
    with pytest.raises(StatementRunning):
        await world.resolve_undo(7)


async def test_unfinished_statement_needs_force(world: DelayedArchive, monkeypatch: pytest.MonkeyPatch) -> None:
    site = world.site
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 1)
    site.sql("CREATE PROPERTY Note.n INTEGER (MAX 2)", "INSERT INTO Note SET n = 1", "INSERT INTO Note SET n = 2")
    with pytest.raises(PartlyApplied):
        site.sql("UPDATE Note SET n = n + 1")
    unfinished = site.history().statements[0].id
    site.sql("UPDATE Note SET n = 1 LIMIT 1")
    # Its last batch changes nothing.
    finished = site.run("UPDATE Note SET n = 2")
    site.flush()

    await world.resolve_undo(finished)
    request = RecoverRequest(undo={"statement_ids": [unfinished, finished]})
    with pytest.raises(StatementUnfinished, match=f"{unfinished:016x}"):
        await world.search.resolve_undo(world, request)
    request.force = True
    await world.search.resolve_undo(world, request)

    site.time_ms += MAX_STATEMENT_PAUSE_MS
    site.sql("INSERT INTO Note SET n = 0")
    site.flush()
    await world.resolve_undo(unfinished)


async def test_history_does_not_reveal_a_label_that_the_caller_cannot_see(world: DelayedArchive) -> None:
    world.site.back_up_with_label("private")
    world.timeline_id = "c1"
    request = GetHistoryRequest(database=NAME, until_name="private")
    assert (await world.search.read_history(world, request, lambda _: True)).statements
    with pytest.raises(UnknownSnapshot):
        await world.search.read_history(world, request, lambda manifest: not manifest.label)


async def test_history_does_not_reveal_users_to_a_caller_who_may_not_list_them(world, monkeypatch):
    site = world.site
    site.user = "writer"
    site.run("INSERT INTO Note SET n = 1")
    site.user = "elsewhere"
    await site.cluster.async_client.raw.create_database("other")
    await site.cluster.async_client.raw.alter_schema("other", [SchemaChange(create_class={"name": "Other"})])
    site.flush()
    monkeypatch.setattr(site.cluster.async_client.users, "list", AsyncMock(return_value=[User(name="idle")]))

    async def list_known_users(caller):
        known = []
        with CALLER.set(caller):
            for user in ("writer", "elsewhere", "idle", "me", "nobody"):
                with contextlib.suppress(UserNotInHistory):
                    request = GetHistoryRequest(database=NAME, user=user, since_ms=site.time_ms + 10**6)
                    await world.search.read_history(world, request, lambda _: True)
                    known.append(user)
        return known

    admin = Caller.from_user(User(name="me", roles=[ROLE_ADMIN]))
    assert await list_known_users(admin) == ["writer", "elsewhere", "idle", "me"]
    assert await list_known_users(Caller.from_user(User(name="me", roles=[ROLE_READER]))) == ["writer", "me"]
    assert await list_known_users(replace(admin, databases=frozenset({NAME}))) == ["writer", "me"]


async def test_an_archive_that_is_behind_or_off_is_reported(world: DelayedArchive) -> None:
    async def read_history() -> Any:
        world.timeline_id = "c1"
        return await world.search.read_history(world, GetHistoryRequest(database=NAME), lambda _: True)

    statement_id = world.site.run("INSERT INTO Note SET n = 1")
    with pytest.raises(ArchiveBehind):
        await world.resolve_undo(statement_id)
    assert "waiting for the latest changes to be archived" in (await read_history()).warnings[0]
    with pytest.raises(NoArchive):
        await world.resolve_undo(statement_id, "c2")
    world.site.cluster.apply(set_change_log(enabled=False))
    with pytest.raises(ChangeLogOff):
        await read_history()
