"""A real replicated state behind the calls that the recovery of a whole database makes. There is no daemon."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, cast

from nodes.levels import LEVEL
from nodes.service.validation import validate_and_encode_write, validate_used_ids
from quiesce.client import AsyncClient
from quiesce.errors import build_error_from_reason
from quiesce.records.changes import ChangePosition
from quiesce.v1 import database_pb2 as db
from quiesce.v1.node_pb2 import MemberList
from quiesce.v1.peer_pb2 import Command, ComputeChecksums, Outcome
from quiesce.v1.record_pb2 import Operation
from quiesce.v1.recovery_pb2 import RecoverRequest, RecoveryReport
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.database import recover_database
from quiesce_core.repository import Repository
from quiesce_core.repository.recovery_point import RecoveryPoint
from quiesce_core.snapshot import Manifest
from tests.support.core.replica_client import RecordingAttempt
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, command
from tests.support.nodes.restored import new_replica


def new_checksummed_replica(directory: Path, level: int = LEVEL) -> Replica:
    replica = new_replica(directory, level)
    replica.apply_ok(command(compute_checksums=ComputeChecksums(records=1, bytes=1)))
    return replica


class ReplicaCluster:
    """`before` sees each command before it is applied, and may change it. Snapshots of `back_up` are of cluster c1."""

    def __init__(self, replica: Replica, cluster_id: str = "c1") -> None:
        self.replica = replica
        self.admin = self
        self.cluster_id = cluster_id
        self.before: Callable[[Command], object] = lambda _: None
        self.job_count = 0

    @property
    def client(self) -> AsyncClient:
        return cast("AsyncClient", self)

    def recover(
        self,
        repository: Repository,
        manifest: Manifest,
        attempt: RecoveryAttempt | None = None,
        until: ChangePosition | None = None,
        **fields: Any,
    ) -> RecoveryReport:
        self.job_count += 1
        request = RecoverRequest(**{"database": "people", **fields})
        attempt = attempt or RecordingAttempt(f"recovery-{self.job_count}")
        return asyncio.run(
            recover_database(self.client, RecoveryPoint(repository, manifest, until=until), request, attempt)
        )

    def _apply(self, proposed: Command) -> Outcome:
        self.before(proposed)
        [outcome] = self.replica(proposed)
        if outcome.HasField("failure"):
            raise build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))
        return outcome

    async def members(self) -> MemberList:
        return MemberList(cluster_id=self.cluster_id, level=self.replica.state.level)

    async def database(self, name: str) -> db.Database:
        with self.replica.state.store.open_view() as view:
            return view.get_database(name)

    async def list_databases(self, *, all: bool = False) -> list[db.Database]:  # noqa: A002
        with self.replica.state.store.open_view() as view:
            return [database for database in view.list_databases() if all or database.state == db.DATABASE_STATE_ONLINE]

    async def create_database(self, name: str, **fields: Any) -> None:
        self._apply(entries.new_database(name, **fields))

    async def drop_database(self, name: str) -> None:
        self._apply(command(drop_database=db.DropDatabaseRequest(name=name)))

    async def alter_schema(self, name: str, changes: Sequence[db.SchemaChange], **_: Any) -> None:
        self._apply(entries.alter(*changes, database=name))

    async def write(self, database: str, operations: Sequence[Operation], **_: Any) -> None:
        proposed = entries.write(*operations, database=database)
        validate_and_encode_write(proposed.write)
        self._apply(proposed)

    async def set_key_owners(self, request: db.SetKeyOwnersRequest) -> None:
        self._apply(command(set_key_owners=request))

    async def publish_recovered(self, request: db.PublishRecoveredRequest) -> None:
        validate_used_ids(request.source)
        self._apply(command(publish_recovered=request))
