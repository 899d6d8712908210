"""Where a history runs: on a state machine in this process, or on real daemons through the command line."""

import contextlib
import itertools
import json
import os
import signal
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dev.harness.archiving import turn_on
from dev.harness.cli import Answer, quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.errors import QuiesceError, RecoveryUnfinished, RepeatedRecoveryUnsafe, build_error_from_reason
from quiesce.records import RID, Record
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.sql.parsing.parser import parse_script
from quiesce.sql.scripts import run_script
from quiesce.sql.writes import changes as sql_changes
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Operation
from quiesce.v1.recovery_job_pb2 import RecoveryReport
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.json_forms import to_json_form
from quiesce_core.base import failpoints
from quiesce_core.recovery import undo_selection, worksheet, writer
from quiesce_core.recovery.schema import undo as schema_undo
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.targets import resolve_target
from tests.robustness.undos.model import Key, Link, Recover, Undo
from tests.support.cluster.database import NAME
from tests.support.core.archived_site import ArchivedSite
from tests.support.nodes.changes import read_changes

USERS = ("ada", "bob")
# Changes the schema, and runs the jobs.
OPERATOR = "olga"
# Gets whether the job stands before a write, or after it.
Disturb = Callable[[bool], None]


class Killed(BaseException):
    """Tells a backend to kill the job. The engine cannot handle it, because it is no `Exception`."""


@dataclass
class UndoMigration:
    """An undo of everything since a mark, by one user or by all users. Or else, an undo of statements by their ids."""

    mark: str = ""
    user: str | None = None
    ids: Sequence[int] = ()
    on_conflict: str = "fail"
    allow_steps: bool = False


Command = Undo | Recover | UndoMigration


@dataclass
class Outcome:
    error: QuiesceError | None = None
    # Skipped, omitted or conflicting.
    listed: set[RID] = field(default_factory=set)
    # The records that a dry run would write.
    planned: set[RID] = field(default_factory=set)
    written_since: set[RID] = field(default_factory=set, repr=False)
    atomic: bool = False
    statement_id: int = 0
    attempts: int = 1
    # The schema changes that a dry run would make, and those that are skipped or conflicting.
    planned_schema: set[str] = field(default_factory=set)
    listed_schema: set[str] = field(default_factory=set)
    # The records that are kept, although they violate the restored schema.
    violators: set[RID] = field(default_factory=set)

    @classmethod
    def from_json(cls, result: dict[str, Any], changes: list[dict[str, Any]], error: QuiesceError | None) -> Outcome:
        report = result["recovery"]["report"] if result else {}
        part = report.get("part") or {}
        outcome = cls(error, atomic=part.get("atomic", False), attempts=result.get("attempts", 1))
        outcome.statement_id = int(report.get("statement_id") or "0", 16)
        outcome.violators = {RID(violation["id"]) for violation in part.get("listed_violations", ())}
        assert int(part.get("violations", 0)) == len(outcome.violators), "the count differs from the list"
        for record in part.get("skipped_records", ()):
            assert record["detail"], f"no reason is given: {record}"
            outcome.listed.add(RID(record["id"]))
        for change in (*part.get("listed_schema_changes", ()), *changes):
            if "description" in change:
                is_reverted = change["action"] == "revert"
                (outcome.planned_schema if is_reverted else outcome.listed_schema).add(change["description"])
            elif change["action"] == "conflict":
                outcome.listed.add(RID(change["id"]))
            elif change["action"] == "written since":
                outcome.written_since.add(RID(change["id"]))
            # Only notes have a reason.
            elif not change.get("detail"):
                outcome.planned.add(RID(change["id"]))
        return outcome

    def lists(self, key: Key) -> bool:
        """A lightweight edge has no id, so one of its vertices stands for it."""
        return not self.listed.isdisjoint(key) if isinstance(key, Link) else key in self.listed


class InProcess:
    """The job can be disturbed before and after each of its writes. With two of three seeds, writes are small.

    With every second seed, an undo by time or since a mark identifies its statements by a period, like a large one.
    """

    disturbance_chance = 0.35

    @contextlib.contextmanager
    def open_database(self, seed: int) -> Iterator[None]:
        with (
            tempfile.TemporaryDirectory() as directory,
            contextlib.closing(ArchivedSite(Path(directory))) as self._site,
            pytest.MonkeyPatch.context() as self._patch,
        ):
            self._archived_position = self._site.position
            self._has_small_writes = bool(seed % 3)
            if self._has_small_writes:
                self._patch.setattr(writer, "MAX_ATOMIC_TASKS", 3)
                self._patch.setattr(worksheet, "RECOVERY_STEP_RECORDS", 2)
            if seed % 2:
                self._patch.setattr(undo_selection, "UNDO_STATEMENTS", 1)
            yield

    @contextlib.contextmanager
    def _act_as(self, user: str) -> Iterator[None]:
        self._site.user = user
        try:
            yield
        finally:
            self._site.user = OPERATOR

    def execute(self, user: str, sql: str) -> int:
        access: Any = self._site
        steps: Any = parse_script(sql)
        with self._act_as(user), self._patch.context() as patch:
            if self._has_small_writes and sql.startswith(("UPDATE", "DELETE")):
                patch.setattr(sql_changes, "BATCH_RECORDS", 3)
            return self._site.run(sql if len(steps) == 1 else lambda: run_script(access, steps))

    def write(self, user: str, operations: Sequence[Operation], statement_id: int) -> None:
        with self._act_as(user):
            self._site.write(operations, statement_id)

    def read_all(self) -> list[Record]:
        return [record.decode() for record in self._site.read_all().values()]

    def has_class(self, name: str) -> bool:
        return any(definition.name == name for definition in self.read_definition().classes)

    def read_definition(self) -> Database:
        return self._site.schema.definition

    def mark(self) -> str:
        """Return a name for the current state."""
        return self._site.back_up().snapshot.snapshot_id

    def read_times(self) -> dict[int, tuple[int, int]]:
        return {line.id: (line.first_ms, line.last_ms) for line in self._site.history(limit=1_000).statements}

    def check_database(self) -> None:
        # A note may outlive the record that it is about.
        problems = [problem for problem in self._site.find_problems() if "`about`" not in problem]
        assert not problems, problems

    def reports_unfinished_undo(self) -> bool:
        """There is no coordinator here, so this reads the marker from which it computes the status."""
        return self.read_definition().HasField("unfinished_undo")

    def preview(self, command: Command) -> Outcome:
        return self._run_engine(command, dry_run=True)

    def run(self, command: Command, disturb: Disturb) -> Outcome:
        self._site.before_write, self._site.after_write = partial(disturb, True), partial(disturb, False)
        try:
            with self._patch.context() as patch:
                patch.setattr(schema_undo, "hit_failpoint", lambda name: disturb(name.endswith(".before")))
                return self._run_engine(command, dry_run=False)
        except Killed:
            return Outcome(RecoveryUnfinished(job_id="1", detail="it was killed"))

    def _run_engine(self, command: Command, *, dry_run: bool) -> Outcome:
        site = self._site
        result = {}
        error = None
        if site.position != self._archived_position:
            site.flush()
            self._archived_position = site.position
        options: dict[str, Any] = {
            "on_conflict": command.on_conflict,
            "allow_steps": command.allow_steps,
            "dry_run": dry_run,
        }
        try:
            if isinstance(command, Recover):
                report = self._recover(command, options)
            elif isinstance(command, UndoMigration):
                selection: dict[str, Any] = {"since_name": command.mark, "user": command.user, "database": NAME}
                report = site.undo(command.ids, flush=False, **selection, **options)
            elif command.window:
                user, since_ms, until_ms = command.window
                report = site.undo([], user=user, since_ms=since_ms, until_ms=until_ms, flush=False, **options)
            else:
                report = site.undo([statement.id for statement in command.statements], flush=False, **options)
            result = {"recovery": {"report": to_json_form(report)}}
        except QuiesceError as raised:
            error = raised
        return Outcome.from_json(result, list(map(to_json_form, (*site.attempt.schema_changes, *site.changes))), error)

    def _recover(self, command: Recover, options: dict[str, Any]) -> RecoveryReport:
        site = self._site
        start = self._site.position
        target = resolve_target(site.repository, RecoveryTarget(before_statement=command.before.id))
        manifest = find_snapshot(site.repository, target.snapshot_id)
        point = RecoveryPoint(site.repository, manifest, until=ChangePosition.from_message(target.position))
        try:
            part = site.recover(point, *command.parts, continues=command.continues, **options)
        except RepeatedRecoveryUnsafe:
            assert command.continues, "a first recovery was refused as a repetition"
            assert not site.write_count, "a refused recovery has written"
            part = site.recover(point, *command.parts, continues=True, force=True, **options)
        changes = read_changes(site.replica.state.store, start)
        ids = {change.statement_id for change in changes if change.user == OPERATOR and change.clusters}
        assert len(ids) <= 1, "the writes of a job are several statements"
        return RecoveryReport(part=part, statement_id=max(ids, default=0))


# The coordinator's children inherit these limits, so a recovery needs several writes for a few records.
_SMALL_WRITES = """
from quiesce_core.recovery import worksheet, writer

writer.MAX_ATOMIC_TASKS = 3
worksheet.RECOVERY_STEP_RECORDS = 2
"""


RECORD_STEP = "recovery.part.write"
SCHEMA_STEP = "recovery.undo.schema"


class RealProcesses:
    """One cluster for all histories. Each process of a job stops at a failpoint, before or after its first write.

    `steps` are the kinds of write at which the successive coordinators stop it.
    """

    disturbance_chance = 0.8

    def __init__(self, directory: Path, resources: contextlib.ExitStack, steps: Sequence[str] = (RECORD_STEP,)) -> None:
        self._steps = itertools.cycle(steps)
        self.coordinator_kills = 0
        self._cluster = cluster = Cluster(directory, size=1)
        self._pause_file = directory / "paused"
        cluster.coordinator.add_startup_code(_SMALL_WRITES, directory / "startup")
        self._start_coordinator(stops_before_write=False)
        turn_on(resources.enter_context(cluster))
        self._clients = {}
        for user in (*USERS, OPERATOR):
            self._call("users", "create", user, "--no-password", "--role=developer")
            token = self._call("users", "tokens", "create", user).output.strip()
            self._clients[user] = resources.enter_context(Client(cluster.addresses, token=token, timeout=60))

    def _start_coordinator(self, *, stops_before_write: bool) -> None:
        self._stops_before_write = stops_before_write
        point = f"{next(self._steps)}.{'before' if stops_before_write else 'after'}"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(failpoints.ENVIRONMENT, f"{point}@{self._pause_file}")
            self._cluster.coordinator.start()

    def _call(self, *arguments: str) -> Answer:
        addresses = {
            "QUIESCE_CLUSTER": self._cluster.addresses,
            "QUIESCE_COORDINATOR": self._cluster.coordinator_address,
        }
        return quiesce(*arguments, environment=user_environment() | addresses)

    @contextlib.contextmanager
    def open_database(self, seed: int) -> Iterator[None]:
        self._database, self._random = f"history{seed}", Random(seed)
        self._clients[OPERATOR].create_database(self._database)
        yield
        self._clients[OPERATOR].drop_database(self._database)

    def execute(self, user: str, sql: str) -> int:
        return max(self._clients[user].database(self._database).command(sql).statement_ids, default=0)

    def write(self, user: str, operations: Sequence[Operation], statement_id: int) -> None:
        self._clients[user].raw.write(self._database, operations, statement_id=statement_id)

    def read_all(self) -> list[Record]:
        return list(self._clients[OPERATOR].database(self._database).scan())

    def has_class(self, name: str) -> bool:
        return any(definition.name == name for definition in self.read_definition().classes)

    def read_definition(self) -> Database:
        return self._clients[OPERATOR].raw.get_definition(self._database)

    def mark(self) -> str:
        """Return a name for the current state."""
        name = f"before-{self._database}"
        answer = self._call("restore-points", "create", name)
        assert not answer.code, answer
        return name

    def read_times(self) -> dict[int, tuple[int, int]]:
        with Coordinator(self._cluster.coordinator_address) as coordinator:
            lines = coordinator.snapshot_records.get_history(self._database, limit=1_000).proto.statements
        return {line.id: (line.first_ms, line.last_ms) for line in lines}

    def check_database(self) -> None:
        # A note may outlive the record that it is about.
        self.execute(OPERATOR, "DROP CLASS Note IF EXISTS")
        answer = self._call("console", "--database", self._database, "-c", "CHECK DATABASE")
        assert not answer.code, answer

    def reports_unfinished_undo(self) -> bool:
        def has_error() -> bool:
            conditions = json.loads(self._call("status", "--output=json").output)["conditions"]
            error = {"kind": "undo-unfinished", "subject": self._database, "severity": "error"}
            return any(error.items() <= condition.items() for condition in conditions)

        is_marked = self.read_definition().HasField("unfinished_undo")
        until(lambda: has_error() == is_marked, 60, "the status agrees with the definition")
        return is_marked

    def preview(self, command: Command) -> Outcome:
        if isinstance(command, Recover):
            # This waits until the archive has the statement.
            self.read_times()
        return self._run_command(command, "--dry-run")

    def run(self, command: Command, disturb: Disturb) -> Outcome:
        with ThreadPoolExecutor(1) as threads:
            call = threads.submit(self._run_command, command, "--yes")
            while until(lambda: call.done() or self._pause_file.exists(), 60, "the job writes") and not call.done():
                try:
                    disturb(self._stops_before_write)
                except Killed:
                    self._kill()
                finally:
                    self._pause_file.unlink()
                if not self._cluster.coordinator.running:
                    self._start_coordinator(stops_before_write=self._random.random() < 0.3)
            return call.result()

    def _kill(self) -> None:
        [child] = self._cluster.coordinator.find_children("recovery")
        if self._random.random() < 0.5:
            self._cluster.coordinator.kill()
            self.coordinator_kills += 1
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)

    def _run_command(self, command: Command, option: str) -> Outcome:
        if isinstance(command, Recover):
            arguments = ["recover", "--before", format_statement_id(command.before.id)]
            arguments += [f"--record={part}" if isinstance(part, RID) else f"--class={part}" for part in command.parts]
            arguments += ["--force"] * command.continues
        elif isinstance(command, UndoMigration):
            arguments = ["undo", *map(format_statement_id, command.ids)]
            arguments += ["--since", command.mark] if command.mark else []
            arguments += ["--user", command.user] if command.user else []
        elif command.window:
            user, since_ms, until_ms = command.window
            arguments = ["undo", "--user", user, f"--since=@{since_ms / 1000:.3f}", f"--until=@{until_ms / 1000:.3f}"]
        else:
            arguments = ["undo", *(format_statement_id(statement.id) for statement in command.statements)]
        arguments += ["--database", self._database, "--on-conflict", command.on_conflict, "--output=json", option]
        answer = self._call(*arguments, *["--allow-steps"] * command.allow_steps)
        lines = [json.loads(line) for line in (answer.output + answer.error).splitlines() if line.startswith("{")]
        changes = [line for line in lines if "action" in line]
        if not answer.code:
            return Outcome.from_json(json.loads(answer.output.splitlines()[-1]), changes, None)
        assert answer.failure, answer
        return Outcome.from_json({}, changes, build_error_from_reason(lines[-1]["reason"], lines[-1]["fields"]))


Backend = InProcess | RealProcesses
