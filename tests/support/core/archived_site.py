"""A site with continuous backup, for the history and the undo. Each write takes one second."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records import RID
from quiesce.records.changes import ChangePosition
from quiesce.sql.record_writes import RecordWrite
from quiesce.v1.changes_pb2 import StandbySource
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.recovery_job_pb2 import OnConflict, RecoverRequest, RecoveryReport, UndoSelection
from quiesce_core.recovery.history.reader import read_history
from quiesce_core.recovery.undo import undo_statement
from quiesce_core.recovery.undo_selection import ClusterState, resolve_undo
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ArchivedRestorePoint
from quiesce_core.repository.archive.history import ClusterHistory, open_history
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.snapshot.lineage import build_takeover
from quiesce_core.snapshot.manifest import Takeover
from quiesce_node.levels import LEVEL
from quiesce_node.offline.restore import restore_node
from tests.support.cluster.database import NAME
from tests.support.core.site import ADA, BOB, CY, BackedUpDatabase
from tests.support.nodes import entries
from tests.support.nodes.changes import read_changes, set_change_log
from tests.support.nodes.entries import Replica
from tests.support.nodes.standby import promote

START_MS = 1_700_000_000_000


class ArchivedSite(BackedUpDatabase):
    """`between_writes` is called before each write but the first of a statement."""

    def __init__(self, directory: Path, level: int = LEVEL) -> None:
        super().__init__(directory)
        self.replica.apply_ok(entries.command(raise_level=ClusterLevel(level=level, version="test")))
        self.time_ms = START_MS
        self.user = "ada"
        self.between_writes: Callable[[], object] = lambda: None
        self._last_statement_id = 0
        self.last_request = RecoverRequest()
        self._takeovers: list[Takeover] = []
        self.cluster.log.before_apply = self._set_time_and_user
        self.replica.apply_ok(set_change_log(time_ms=START_MS))
        self.archive = Archive(self.repository, "c1")
        self._end = self.archive.start(self.position, START_MS)
        self.back_up()

    @property
    def position(self) -> ChangePosition:
        return self.replica.state.store.state.position

    def write_records(
        self, writes: Sequence[RecordWrite], statement_id: int, **options: Any
    ) -> Sequence[tuple[RID, int]]:
        if statement_id and statement_id == self._last_statement_id:
            self.between_writes()
        self._last_statement_id = statement_id
        return super().write_records(writes, statement_id, **options)

    def _set_time_and_user(self, command: Command) -> None:
        if command.HasField("write"):
            self.time_ms += 1_000
        if command.WhichOneof("command") in ("write", "alter_schema", "replace_definition"):
            command.user = self.user
        command.time_ms = self.time_ms
        command.clock_lead_ms = 0
        command.clock_jumped = False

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

    def create_restore_point(self, name: str) -> str:
        """Name the current position, and return the name."""
        changes = read_changes(self.replica.state.store, self._end.position)
        point = ArchivedRestorePoint(name, self.position, self.time_ms, self.user, request_id="")
        self._end = self.archive.append(self._end, changes, self.position, self.time_ms, [point])
        return name

    def back_up_with_label(self, label: str) -> str:
        """Take a snapshot with a label, and return the label."""
        manifest = self.back_up().manifest
        snapshot_id = f"{manifest.snapshot_id}-labelled"
        cluster_id = self.archive.timeline_id
        self.repository.publish_manifest(replace(manifest, snapshot_id=snapshot_id, cluster_id=cluster_id, label=label))
        return label

    def fail_over(self, position: ChangePosition | None = None) -> None:
        """Continue on a standby that has followed up to a position (default: the end). It gets no snapshot."""
        self.flush()
        directory = self.replica.directory / "standby"
        snapshot_id = self.repository.list_snapshots(print)[0].snapshot_id
        source = StandbySource(cluster_id="c1", timeline_id="c1")
        until = position or self.position
        restore_node(directory, self.repository, snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, until=until, standby=source)
        hooks = self.cluster.hooks
        self.replace_cluster(Replica(directory))
        self.cluster.hooks = hooks
        self.cluster.log.before_apply = self._set_time_and_user
        self.archive = Archive(self.repository, "c2")
        self._end = self.archive.start(self.position, self.time_ms)
        promotion = promote(forced=True)
        self._set_time_and_user(promotion)
        self.replica.apply_ok(
            promotion, entries.command(raise_level=ClusterLevel(level=LEVEL, version="test"), time_ms=self.time_ms)
        )
        self._takeovers = [build_takeover(self.replica.state.store.state.replication)]

    def open_history(self) -> ClusterHistory:
        return open_history(self.archive, self._takeovers)

    def history(self, record: RID | None = None, **filters: Any) -> GetHistoryResponse:
        self.flush()
        request = GetHistoryRequest(**{"database": NAME, "record": record and record.to_proto(), **filters})
        return read_history(self.open_history(), request)

    def undo(
        self, ids: int | Sequence[int], on_conflict: str = "fail", *, flush: bool = True, **options: Any
    ) -> RecoveryReport:
        if flush:
            self.flush()
        selection = {
            name: options.pop(name) for name in list(options) if name in UndoSelection.DESCRIPTOR.fields_by_name
        }
        undo = UndoSelection(statement_ids=[ids] if isinstance(ids, int) else ids, **selection)
        request = RecoverRequest(undo=undo, **options)
        request.on_conflict = OnConflict.Value(f"ON_CONFLICT_{on_conflict.upper()}")
        resolve_undo(self.open_history(), request, lambda _: True, ClusterState(self.replica.state.level.level))
        self.last_request = request
        manifest = find_snapshot(self.repository, request.snapshot_id)
        until = ChangePosition.from_message(request.point.position)
        return self.run_engine(undo_statement, RecoveryPoint(self.repository, manifest, until=until), request)


@pytest.fixture
def site(tmp_path: Path) -> ArchivedSite:
    """Ada knows Bob. Names are unique."""
    site = ArchivedSite(tmp_path)
    site.sql(
        "CREATE CLASS Person EXTENDS V",
        "CREATE CLASS Knows EXTENDS E",
        "CREATE PROPERTY Person.name STRING",
        "CREATE INDEX Person.name UNIQUE",
        *(f"CREATE VERTEX Person SET name = '{name}', age = 30" for name in ("Ada", "Bob", "Cy")),
        f"CREATE EDGE Knows FROM {ADA} TO {BOB}",
    )
    return site


def read_documents(site: ArchivedSite) -> dict[RID, Any]:
    return {rid: record.document() for rid, record in site.read_all().items()}


def read_ages(site: ArchivedSite) -> list[int]:
    return [site.read(rid)["age"] for rid in (ADA, BOB, CY)]
