"""History and undo wait for the archive (neondatabase/neon#2579), and say what is wrong if it does not come."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordinator.snapshots import statements
from coordinator.snapshots.statements import StatementSearch
from quiesce.errors import ArchiveBehind, ChangeLogOff, HistoryTimeout, NoArchive, NoLeader, StatementRunning
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.recovery_pb2 import RecoverRequest
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository import Repository
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import NAME
from tests.support.nodes.changes import read_changes


class World:
    """The client and the repository threads of a coordinator. The archiver writes after so many requests."""

    def __init__(self, site: ArchivedSite) -> None:
        self.site, self.admin = site, self
        self.is_enabled, self.requests_until_flush = True, -1
        world: Any = self
        self.search = StatementSearch(world, world, world)
        self.timeline_id = "c1"

    async def fetch_timeline_id(self, *_: object) -> str:
        return self.timeline_id

    check_archive = fetch_timeline_id

    async def list_databases(self) -> None:
        pass

    async def statuses(self) -> list[tuple[None, object]]:
        last = read_changes(self.site.replica.state.store)[-1].position
        current = NodeStatus(applied_index=last.index, change_log={"enabled": self.is_enabled, "last": last})
        return [(None, NoLeader()), (None, NodeStatus(applied_index=1, change_log={"enabled": True})), (None, current)]

    async def run_with_repository(self, _: str, call: Callable[[Repository], Any]) -> Any:
        self.requests_until_flush -= 1
        if not self.requests_until_flush:
            self.site.flush()
        return call(self.site.repository)

    def resolve_undo(self, statement_id: int, cluster_id: str = "c1") -> RecoverRequest:
        request = RecoverRequest(undo={"statement_ids": [statement_id]})
        self.timeline_id = cluster_id
        asyncio.run(self.search.resolve_undo("here", request))
        return request


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(statements, "_POLL_S", 0)
    monkeypatch.setattr(statements, "_QUIET_S", 0)
    with contextlib.closing(ArchivedSite(tmp_path)) as site:
        site.sql("CREATE CLASS Note")
        site.flush()
        yield World(site)


def test_an_undo_waits_until_the_archive_has_its_statement(world: World) -> None:
    statement_id, world.requests_until_flush = world.site.run("INSERT INTO Note SET n = 1"), 4
    request = world.resolve_undo(statement_id)
    assert (request.database, request.undo.resolved.total.created) == (NAME, 1)


def test_a_recovery_waits_until_the_archive_has_its_statement(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    statement_id, world.requests_until_flush = world.site.run("INSERT INTO Note SET n = 1"), 2
    # The change log of this world has no time to wait for.
    monkeypatch.setattr(statements, "ARCHIVE_WAIT_S", -1)
    point = asyncio.run(world.search.resolve_target("here", RecoveryTarget(before_statement=statement_id)))
    assert ChangePosition.from_message(point.position) < world.site.position


def test_a_statement_that_still_writes_is_not_undone(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_again() -> None:
        world.site.write([create({}, class_name="Note")], 7)
        world.site.flush()

    monkeypatch.setattr(world, "list_databases", write_again)
    with pytest.raises(StatementRunning):
        world.resolve_undo(7)


def test_an_archive_that_is_behind_or_off_is_reported(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_history() -> Any:
        world.timeline_id = "c1"
        return asyncio.run(world.search.read_history("here", GetHistoryRequest(database=NAME)))

    monkeypatch.setattr(statements, "ARCHIVE_WAIT_S", -1)
    statement_id = world.site.run("INSERT INTO Note SET n = 1")
    with pytest.raises(ArchiveBehind):
        world.resolve_undo(statement_id)
    assert "has not got the later changes" in read_history().warnings[0]
    with pytest.raises(NoArchive):
        world.resolve_undo(statement_id, "c2")
    monkeypatch.setattr(statements, "_HISTORY_S", -1)
    with pytest.raises(HistoryTimeout):
        read_history()
    world.is_enabled = False
    with pytest.raises(ChangeLogOff):
        read_history()
