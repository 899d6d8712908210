"""A site with continuous backup, for the history and the undo. Each write takes one second."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from quiesce.records import RID
from quiesce.records.changes import ChangePosition
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.peer_pb2 import Command
from quiesce.v1.record_pb2 import Operation
from quiesce.v1.recovery_pb2 import OnConflict, RecoverRequest, RecoveryReport
from quiesce_core.recovery.history import read_history
from quiesce_core.recovery.undo import undo_statement
from quiesce_core.recovery.undo_selection import resolve_undo
from quiesce_core.repository.archive import Archive
from quiesce_core.repository.recovery_point import RecoveryPoint
from quiesce_core.repository.targets import find_snapshot
from tests.unit.nodes.state.changes import read_changes, set_change_log
from tests.unit.quiesce_core.recovery.replica_client import NAME, Site

START_MS = 1_700_000_000_000


class ArchivedSite(Site):
    """`between_writes` is called before each write but the first of a statement."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.time_ms, self.user = START_MS, "ada"
        self.between_writes: Callable[[], object] = lambda: None
        self._last_statement_id = 0
        self.last_request = RecoverRequest()
        self.replica.apply_ok(set_change_log(time_ms=START_MS))
        self.archive = Archive(self.repository, "c1")
        self._end = self.archive.start(self.position, START_MS)
        self.back_up()

    @property
    def position(self) -> ChangePosition:
        return self.replica.state.store.state.position

    def build_write(self, operations: Sequence[Operation], statement_id: int) -> Command:
        if statement_id and statement_id == self._last_statement_id:
            self.between_writes()
        self._last_statement_id = statement_id
        self.time_ms += 1_000
        command = super().build_write(operations, statement_id)
        command.time_ms, command.user = self.time_ms, self.user
        return command

    def run(self, action: str | Callable[[], object]) -> int:
        """Run a statement or a function. Return the id of its first statement, or 0 if nothing has changed."""
        before = self.position
        self.sql(action) if isinstance(action, str) else action()
        return next((change.statement_id for change in read_changes(self.replica.state.store, before)), 0)

    def flush(self, *, gap: str = "") -> None:
        """Archive the new changes, or lose them."""
        if gap:
            self._end = self.archive.append_gap(self._end, self.position, self.time_ms, gap)
        else:
            changes = read_changes(self.replica.state.store, self._end.position)
            self._end = self.archive.append(self._end, changes, self.position, self.time_ms)

    def history(self, record: RID | None = None, **filters: Any) -> GetHistoryResponse:
        self.flush()
        request = GetHistoryRequest(**{"database": NAME, "record": record and record.to_proto(), **filters})
        return read_history(self.archive, request)

    def undo(
        self, ids: int | Sequence[int], on_conflict: str = "fail", *, flush: bool = True, **options: Any
    ) -> RecoveryReport:
        if flush:
            self.flush()
        selection = {name: options.pop(name, None) for name in ("user", "since_ms", "until_ms")}
        request = RecoverRequest(undo={"statement_ids": [ids] if isinstance(ids, int) else ids, **selection}, **options)
        request.on_conflict = OnConflict.Value(f"ON_CONFLICT_{on_conflict.upper()}")
        resolve_undo(self.archive, request, lambda _: True)
        self.last_request = request
        manifest = find_snapshot(self.repository, request.snapshot_id)
        until = ChangePosition.from_message(request.point.position)
        return self.run_engine(undo_statement, RecoveryPoint(self.repository, manifest, until=until), request)
