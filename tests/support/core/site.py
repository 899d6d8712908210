"""Runs the engines of recoveries on the cluster in one process."""

import contextlib
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce import Client
from quiesce.errors import CheckFailed
from quiesce.records import RID, RawRecord
from quiesce.sql.execution import run_command
from quiesce.sql.parsing.parser import parse_statement
from quiesce.v1.recovery_job_pb2 import (
    OnConflict,
    PartChanges,
    PartReport,
    PlannedRecord,
    PlannedSchemaChange,
    RecoverRequest,
    RecoveryReport,
    SchemaViolation,
)
from quiesce_cli.terminal.console.database_check import check_database
from quiesce_core.recovery import checks, worksheet, writer
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.database import recover_database
from quiesce_core.recovery.part import recover_part
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from tests.support.cluster import InProcessCluster
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.nodes import checksums
from tests.support.nodes.entries import Replica
from tests.support.nodes.restored import back_up


@dataclass
class RecordingAttempt(RecoveryAttempt):
    changes: list[PlannedRecord] = field(default_factory=list)
    schema_changes: list[PlannedSchemaChange] = field(default_factory=list)
    violations: list[SchemaViolation] = field(default_factory=list)

    def report_progress(self, step: str, done: int = 0, total: int = 0) -> None:
        pass

    def report_changes(self, changes: PartChanges) -> None:
        self.changes += changes.records
        self.schema_changes += changes.schema_changes
        self.violations += changes.violations

    async def check_ownership(self) -> None:
        pass


def recover_whole(
    cluster: InProcessCluster, point: RecoveryPoint, attempt: RecoveryAttempt | None = None, **fields: Any
) -> RecoveryReport:
    request = RecoverRequest(**{"database": NAME, **fields})
    attempt = attempt or RecordingAttempt(f"recovery-{cluster.replica.state.applied[0]}")
    return cluster.run_with_client(lambda client: recover_database(client, point, request, attempt))


class BackedUpDatabase(SqlDatabase):
    """The database `people`, and a repository for its snapshots."""

    def __init__(self, directory: Path) -> None:
        super().__init__(InProcessCluster(directory))
        self.repository = open_repository(directory / "repository", create=True)
        # Called before each write of a recovery, and after it.
        self.before_write: Callable[[], object] = lambda: None
        self.after_write: Callable[[], object] = lambda: None
        self.cluster.hooks = {"write": lambda *_: self.before_write(), "write_answer": lambda *_: self.after_write()}
        # Whether the user of recoveries lacks the `security` right.
        self.closes_security = False
        # What the last recovery has done.
        self.attempt = RecordingAttempt()
        self.changes: list[PlannedRecord] = []

    @property
    def replica(self) -> Replica:
        return self.cluster.replica

    @property
    def write_count(self) -> int:
        """The successful writes of the last recovery."""
        return self.cluster.calls["write_answer"]

    def replace_cluster(self, replica: Replica) -> None:
        self.close()
        self._resources.callback(replica.state.close)
        self._connect(InProcessCluster(replica))

    def sql(self, *statements: str) -> RID:
        """Run statements. Return the id of the last record that they created."""
        rid = RID(-1, -1)
        for statement in statements:
            for row in run_command(self, parse_statement(statement)).records:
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
        force: bool = False,
        **selection: Any,
    ) -> PartReport:
        """Recover classes and records. `continues`: the last run was the same, and has not finished."""
        request = RecoverRequest(database=NAME, dry_run=dry_run, force=force, selection=selection)
        request.allow_steps = allow_steps
        request.on_conflict = OnConflict.Value(f"ON_CONFLICT_{on_conflict.upper()}")
        request.selection.classes.extend(part for part in parts if not isinstance(part, RID))
        request.selection.records.extend(part.to_proto() for part in parts if isinstance(part, RID))
        return self.run_engine(recover_part, point, request, continues=continues).part

    def run_engine(
        self, engine: Callable[..., Any], point: RecoveryPoint, request: RecoverRequest, *, continues: bool = False
    ) -> RecoveryReport:
        earlier = self.attempt if continues else RecordingAttempt()
        attempt = self.attempt = replace(
            earlier,
            job_id=f"recovery-{self.replica.state.applied}",
            closes_security=self.closes_security,
            changes=[],
            schema_changes=[],
            violations=[],
        )
        self.changes = attempt.changes
        self.cluster.calls.clear()
        report: RecoveryReport = self.cluster.run_with_client(lambda client: engine(client, point, request, attempt))
        return report

    def get(self, rids: Sequence[RID]) -> list[RawRecord]:
        with self.cluster.open_store() as view:
            return list(map(RawRecord.from_proto, view.get(NAME, [rid.to_proto() for rid in rids]).records))

    def read(self, rid: RID) -> RawRecord:
        return self.get([rid])[0]

    def find_problems(self) -> set[str]:
        """Return what CHECK DATABASE finds. The checksums must be right, too."""
        checksums.assert_checksums_match(self.replica)
        problems = set()
        session: Any = SimpleNamespace(
            client=self._blocking_client, database_name=NAME, fetch_schema=lambda: self.schema
        )
        output: Any = SimpleNamespace(
            print_message=lambda _, problem="": problems.add(problem), print_result=lambda *_: None
        )
        with contextlib.suppress(CheckFailed):
            check_database(session, output)
        return problems - {""}

    def find_broken_edges(self) -> set[str]:
        edge_problem = re.compile(r"`(out|in)(_\w*)?`|does not link back to this edge")
        return {problem for problem in self.find_problems() if edge_problem.search(problem)}

    @cached_property
    def _blocking_client(self) -> Client:
        return self._resources.enter_context(self.cluster.client())


ADA, BOB, CY = (RID(6, position) for position in range(3))
ADA_KNOWS_BOB = RID(7, 0)
CY_KNOWS_ADA = RID(7, 1)


def limit_writes(monkeypatch: pytest.MonkeyPatch, operations: int) -> None:
    """Make one write so small that a few records need several."""
    monkeypatch.setattr(writer, "BATCH_OPERATIONS", operations)
    monkeypatch.setattr(checks, "BATCH_OPERATIONS", operations)
    monkeypatch.setattr(worksheet, "RECOVERY_STEP_RECORDS", operations)


def is_bag(name: str) -> bool:
    return name.startswith(("out_", "in_"))


def count_links(record: RawRecord | None) -> Counter[tuple[str, RID]]:
    return Counter((name, link) for name, bag in (record or {}).items() if is_bag(name) for link in bag)
