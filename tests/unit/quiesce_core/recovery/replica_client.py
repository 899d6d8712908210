"""One real state machine with a repository, as the engine of a recovery, SQL and CHECK DATABASE use a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from nodes.service.requests import raise_on_failure
from nodes.service.validation import validate_and_encode_write
from quiesce.client.results import GetResult, LookupResult
from quiesce.client.watch import WatchEvent, _build_event
from quiesce.errors import CheckFailed, IndexNotBuilt
from quiesce.limits import GET_IDS
from quiesce.records import RID, Record, encode_key
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.sql.catalog import Catalog
from quiesce.sql.execution import run_command
from quiesce.sql.parser import parse_statement
from quiesce.sql.record_writes import RecordWrite, send_record_writes
from quiesce.v1.database_pb2 import Database, SchemaChange
from quiesce.v1.node_pb2 import MemberList
from quiesce.v1.peer_pb2 import Command
from quiesce.v1.record_pb2 import LookupResponse, Operation, ScanIndexResponse
from quiesce.v1.recovery_pb2 import OnConflict, PartChanges, PartReport, PlannedRecord, RecoverRequest, RecoveryReport
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.part import recover_part
from quiesce_core.repository import open_repository
from quiesce_core.repository.recovery_point import RecoveryPoint
from quiesce_tools.cli.console.database_check import check_database
from tests.unit.nodes.offline.restored import back_up, new_replica
from tests.unit.nodes.state import entries, test_checksums
from tests.unit.nodes.state.changes import read_changes

NAME = "people"


@dataclass
class RecordingAttempt(RecoveryAttempt):
    changes: list[PlannedRecord] = field(default_factory=list)

    def report_progress(self, step: str, done: int = 0, total: int = 0) -> None:
        pass

    def report_changes(self, changes: PartChanges) -> None:
        self.changes += changes.records

    async def check_ownership(self) -> None:
        pass


class Site:
    """The database `people`. It is also the `DatabaseAccess` and `DatabaseView` for its SQL."""

    def __init__(self, directory: Path) -> None:
        self.replica = new_replica(directory / "node")
        self.replica.apply_ok(test_checksums.step(), entries.new_database())
        self.repository = open_repository(directory / "repository", create=True)
        self.members = MemberList(cluster_id="c1", level=self.replica.state.level)
        # Called before each write of a recovery, and after it.
        self.before_write: Callable[[], None] = lambda: None
        self.after_write: Callable[[], None] = lambda: None
        # What the last recovery has done.
        self.attempt = RecordingAttempt()
        self.write_count = self.read_count = 0
        self.changes: list[PlannedRecord] = []

    def close(self) -> None:
        self.replica.state.close()

    def sql(self, *statements: str) -> RID:
        """Run statements. Return the id of the last record that they created."""
        rid = RID(-1, -1)
        access: Any = self
        for statement in statements:
            for row in run_command(access, parse_statement(statement)).records:
                rid = row.rid or rid
        return rid

    def back_up(self) -> RecoveryPoint:
        manifest = back_up(self.replica, self.repository, f"s{self.replica.state.applied[0]}")
        return RecoveryPoint(self.repository, manifest)

    def recover(
        self,
        point: RecoveryPoint,
        *parts: str | RID,
        on_conflict: str = "fail",
        dry_run: bool = False,
        allow_steps: bool = False,
        continues: bool = False,
        **selection: Any,
    ) -> PartReport:
        """Recover classes and records. `continues`: the last run was the same, and has not finished."""
        request = RecoverRequest(database=NAME, dry_run=dry_run, selection=selection)  # type: ignore[arg-type]
        request.allow_steps = allow_steps
        request.on_conflict = OnConflict.Value(f"ON_CONFLICT_{on_conflict.upper()}")
        request.selection.classes.extend(part for part in parts if isinstance(part, str))
        request.selection.records.extend(part.to_proto() for part in parts if isinstance(part, RID))
        return self.run_engine(recover_part, point, request, continues=continues).part

    def run_engine(
        self, engine: Callable[..., Any], point: RecoveryPoint, request: RecoverRequest, *, continues: bool = False
    ) -> RecoveryReport:
        client: Any = _EngineClient(self)
        earlier = self.attempt if continues else RecordingAttempt()
        attempt = self.attempt = replace(earlier, job_id=f"recovery-{self.replica.state.applied}", changes=[])
        self.changes, self.write_count, self.read_count = attempt.changes, 0, 0
        report: RecoveryReport = asyncio.run(engine(client, point, request, attempt))
        return report

    def read_all(self) -> dict[RID, Record]:
        return {record.rid: record for batch in self.scan() for record in batch}

    def read(self, rid: RID) -> Record:
        return self.get([rid])[0]

    def write(self, operations: Sequence[Operation], statement_id: int = 0) -> list[tuple[RID, int]]:
        command = self.build_write(operations, statement_id)
        validate_and_encode_write(command.write)
        written = raise_on_failure(self.replica(command)[0]).write.written
        return [(RID.from_proto(record), record.version) for record in written]

    def build_write(self, operations: Sequence[Operation], statement_id: int) -> Command:
        return entries.write(*operations, statement_id=statement_id)

    def find_problems(self) -> set[str]:
        """Return what CHECK DATABASE finds. The checksums must be right, too."""
        test_checksums.check(self.replica)
        problems = set()

        def scan_index(_: str, name: str) -> Iterator[ScanIndexResponse]:
            with self.replica.state.store.open_view() as view:
                return iter([ScanIndexResponse(entries=batch) for batch in view.scan_index(NAME, name)])

        client = SimpleNamespace(
            scan=lambda _: self.read_all().values(),
            get=lambda _, ids: GetResult(0, self.get(ids)),
            scan_index=scan_index,
        )
        session: Any = SimpleNamespace(client=client, database_name=NAME, fetch_catalog=lambda: self.catalog)
        output: Any = SimpleNamespace(
            print_message=lambda _, problem="": problems.add(problem), print_result=lambda *_: None
        )
        with contextlib.suppress(CheckFailed):
            check_database(session, output)
        return problems - {""}

    def find_broken_edges(self) -> set[str]:
        return {problem for problem in self.find_problems() if re.search(r"`(out|in)(_\w*)?`|its end", problem)}

    # --- for SQL

    @property
    def catalog(self) -> Catalog:
        with self.replica.state.store.open_view() as view:
            return Catalog(view.get_database(NAME))

    def open_view(self) -> contextlib.nullcontext[Site]:
        return contextlib.nullcontext(self)

    def scan(self, *, class_name: str | None = None, cluster: int | None = None, **_: int) -> Iterator[list[Record]]:
        catalog = self.catalog
        clusters = catalog.list_cluster_ids(class_name) if class_name else [one.id for one in catalog.database.clusters]
        with self.replica.state.store.open_view() as view:
            batches = [batch for one in clusters if cluster in (None, one) for batch in view.scan_cluster(NAME, one)]
        return (list(map(Record.from_proto, batch)) for batch in batches)

    def get(self, rids: Sequence[RID]) -> list[Record]:
        with self.replica.state.store.open_view() as view:
            return list(map(Record.from_proto, view.get(NAME, [rid.to_proto() for rid in rids])[0]))

    def look_up(self, *_: object) -> None:
        return None

    def read_ranges(self, index: str, *_: object, **__: object) -> None:
        raise IndexNotBuilt(index=index, detail="it has no ranges")

    def write_records(self, writes: Sequence[RecordWrite], statement_id: int) -> Sequence[tuple[RID, int]]:
        return send_record_writes(lambda operations: self.write(operations, statement_id), writes, self.catalog)

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        return raise_on_failure(self.replica(entries.alter(*changes))[0]).database

    def is_view_lost(self, _: object) -> bool:
        return False


class _EngineClient:
    """The methods of AsyncClient that the engine uses."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.admin = self

    async def members(self) -> MemberList:
        return self._site.members

    async def database(self, name: str) -> Database:
        with self._site.replica.state.store.open_view() as view:
            return view.get_database(name)

    async def get(self, _: str, ids: Sequence[RID]) -> GetResult:
        assert len(ids) <= GET_IDS
        self._site.read_count += len(ids)
        return GetResult(self._site.replica.state.applied[0], self._site.get(ids))

    async def watch(self, _: str, *, after: WatchToken | None = None, **__: bool) -> AsyncGenerator[WatchEvent]:
        store = self._site.replica.state.store
        for change in read_changes(store, after.position if after else store.state.position):
            yield _build_event(WatchToken("c1", ChangePosition.from_message(change.position)), change)
        yield WatchEvent(WatchToken("c1", store.state.position), 0)

    async def lookup(self, name: str, index_name: str, keys: Sequence[Sequence[Any]]) -> LookupResult:
        with self._site.replica.state.store.open_view() as view:
            return LookupResult(LookupResponse(matches=view.lookup(name, index_name, list(map(encode_key, keys)), 0)))

    async def scan(self, _: str, *, cluster: int, after: RID | None, **__: bool) -> AsyncGenerator[Record]:
        for batch in self._site.scan(cluster=cluster):
            for record in batch:
                if after is None or record.rid > after:
                    yield record

    async def write(self, _: str, operations: Sequence[Operation], *, statement_id: int, **__: int) -> None:
        self._site.before_write()
        self._site.write(operations, statement_id)
        self._site.write_count += 1
        self._site.after_write()

    async def alter_schema(self, _: str, changes: Sequence[SchemaChange]) -> Database:
        return self._site.alter_schema(changes)
