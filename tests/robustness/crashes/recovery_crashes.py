"""A death or a pause at one point of a recovery, and all that must hold after it."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from quiesce import RID, Client
from quiesce.client import Coordinator
from quiesce.client.blocking.coordinator import Recoveries
from quiesce.errors import CoordinatorNotLeader, QuiesceError, RecoveryUnfinished, RepeatedRecoveryUnsafe, Scope
from quiesce.limits import BATCH_OPERATIONS
from quiesce.records import create, delete
from quiesce.rpc.conversion import to_protos
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job
from tests.robustness.crashes.harness import JOB_ENDS_S, REACHED_S, CrashHarness, InvariantViolated, held_at
from tests.support.e2e.people import contents, make_database, person

DATABASE = "recovered"
# A part of this size needs several writes.
_PEOPLE = BATCH_OPERATIONS + 500
# The kind of recovery that needs continuous backup. Its statement must fit into the small change log of the harness.
UNDO = "undo"
_UPDATED_PEOPLE = 1_200
_WRITES_UNKNOWN = "their writes are unknown"
COORDINATOR_DIES = "recovery: coordinator"
# The coordinator and its child stand still. They continue after another coordinator has finished the job.
COORDINATOR_REPLACED = "recovery: replaced"
LEADER_DIES = "recovery: leading node"
CHILD_DIES = "recovery: child"
CANCELLED = "recovery: cancelled"
VICTIMS = (COORDINATOR_DIES, COORDINATOR_REPLACED, LEADER_DIES, CHILD_DIES, CANCELLED)

_COORDINATOR_POINTS = ("recovery.recorded", "recovery.settled")
_WHOLE_POINTS = ("recovery.hidden", "recovery.loading", "recovery.loaded", "recovery.publishing", "recovery.published")
_PART_POINTS = ("recovery.part.schema.after", "recovery.part.write.before", "recovery.part.write.after")


def list_recovery_cases() -> list[tuple[str, str]]:
    """Return each point with each victim that can be hit there. A point is the kind of recovery and a failpoint."""
    return [
        (f"{kind} {point}", victim)
        for kind, child_points in (("whole", _WHOLE_POINTS), ("part", _PART_POINTS), (UNDO, _PART_POINTS[1:]))
        for point in (*_COORDINATOR_POINTS, *child_points)
        for victim in VICTIMS
        if point in child_points or victim not in (CHILD_DIES, CANCELLED)
    ]


class RecoveryCrashes:
    """Damages a database, recovers it, and disturbs the recovery. The writers of the harness use another database."""

    def __init__(self, field: CrashHarness, file: Path, start_archive: Callable[[], None]) -> None:
        self._field = field
        self._file = file
        self._start_archive = start_archive
        self._snapshot_id = ""
        self._original: dict[RID, bytes] = {}
        # The id of the database in the snapshot. A part needs the same one in the cluster.
        self._database_id = 0

    def deal(self, point: str, victim: str) -> Job:
        """Run one case, and return its job. Raises InvariantViolated."""
        kind, failpoint = point.split()
        with self._field.cluster.client() as client:
            self._back_up(client, for_part=kind == "part")
            database = client.database(DATABASE)
            # Only the damaged database has this record. No later record may get its id.
            newest = database.write([create(person(-1), class_name="Person")])[0].rid
            deal_kind = {"whole": self._deal_whole, "part": self._deal_part, UNDO: self._deal_undo}[kind]
            job = deal_kind(client, failpoint, victim)
            database.command("DELETE FROM Person WHERE number = -1")
            following = database.write([create(person(-1), class_name="Person")])[0].rid
            if following <= newest:
                raise InvariantViolated(f"an id up to {newest} was given out again")
            database.write([delete(following)])
        self._field.check_writers()
        return job

    def _deal_whole(self, client: Client, failpoint: str, victim: str) -> Job:
        damaged = contents(client, DATABASE)
        names = _list_names(client)
        job = self._run_disturbed(client, failpoint, victim, {"replace": True})
        succeeded = job.state == JOB_STATE_SUCCEEDED
        if succeeded != (victim not in (CHILD_DIES, CANCELLED) or failpoint == "recovery.published"):
            raise InvariantViolated(f"the job has ended wrongly: {job}")
        if not succeeded:
            if (contents(client, DATABASE), _list_names(client)) != (damaged, names):
                raise InvariantViolated(f"a recovery that did not succeed has changed something: {job}")
            return job
        replaced = job.recovery.report.whole_database.replaced_database
        self._check_recovered(client)
        if _list_names(client) != {*names, replaced} or contents(client, replaced) != damaged:
            raise InvariantViolated(f"the damaged database was not replaced exactly once: {_list_names(client)}")
        client.drop_database(replaced)
        return job

    def _deal_part(self, client: Client, failpoint: str, victim: str) -> Job:
        client.database(DATABASE).drop_class("Person")
        job = self._finish_part(client, failpoint, victim, {"classes": ["Person"]})
        self._check_recovered(client)
        return job

    def _deal_undo(self, client: Client, failpoint: str, victim: str) -> Job:
        self._start_archive()
        database = client.database(DATABASE)
        database.command("UPDATE Person SET name = 'wrong' WHERE number < ?", [_UPDATED_PEOPLE])
        with Coordinator(self._field.cluster.coordinator_address) as coordinator:
            statement_id = coordinator.snapshot_records.get_history(DATABASE).proto.statements[0].id
        database.command("UPDATE Person SET later = true WHERE number = 7")
        job = self._finish_part(client, failpoint, victim, {"statement": statement_id})
        if database.command("UPDATE Person REMOVE later WHERE later = true").count != 1:
            raise InvariantViolated("a later write is lost")
        database.command("DELETE FROM Person WHERE number = -1")
        self._check_recovered(client)
        return job

    def _finish_part(self, client: Client, failpoint: str, victim: str, options: Mapping[str, Any]) -> Job:
        job = self._run_disturbed(client, failpoint, victim, options)
        if job.state == JOB_STATE_SUCCEEDED:
            if victim in (CHILD_DIES, CANCELLED):
                raise InvariantViolated(f"an interrupted recovery looks finished: {job}")
        elif job.error.reason != RecoveryUnfinished.reason or (
            # Without continuous backup, a takeover stops, because it cannot tell what clients have deleted.
            victim in (COORDINATOR_DIES, COORDINATOR_REPLACED) and _WRITES_UNKNOWN not in job.error.message
        ):
            raise InvariantViolated(f"the job has ended wrongly: {job}")
        else:
            self._field.restart(self._field.cluster.coordinator)
            self._field.expect(self._field.answers, 60, "the coordinator leads")
            error = self._recover(options)
            if isinstance(error, RepeatedRecoveryUnsafe) and _WRITES_UNKNOWN in str(error):
                error = self._recover({**options, "force": True})
            if isinstance(error, QuiesceError):
                raise InvariantViolated(f"the same request does not finish the part: {error}")
        return job

    def _run_disturbed(self, client: Client, failpoint: str, victim: str, options: Mapping[str, Any]) -> Job:
        field = self._field
        with ThreadPoolExecutor(1) as threads, self._connect() as recoveries:
            with held_at(field, field.cluster.coordinator, failpoint, self._file) as is_held:
                field.expect(field.answers, 60, "the coordinator leads")
                known_ids = {job.id for job in recoveries.list()}
                watcher = threads.submit(self._recover, options)
                field.expect(lambda: is_held() or watcher.done(), JOB_ENDS_S, f"the recovery reaches {failpoint}")
                if watcher.done():
                    raise InvariantViolated(f"the recovery has ended before {failpoint}: {watcher.result()}")
                self._disturb(victim, known_ids, lambda: contents(client, DATABASE))
            job = self._wait_for_end(known_ids)
            self._check_watcher(watcher, job, victim)
        field.expect(lambda: not _has_hidden_database(client), JOB_ENDS_S, "no hidden database is left")
        return job

    @contextlib.contextmanager
    def _connect(self) -> Iterator[Recoveries]:
        with Coordinator(self._field.cluster.coordinator_address) as coordinator:
            yield coordinator.recoveries

    def _back_up(self, client: Client, *, for_part: bool) -> None:
        if not self._snapshot_id:
            make_database(client, _PEOPLE, database=DATABASE)
            self._original = _read_bodies(client)
        if not self._snapshot_id or (for_part and client.raw.get_definition(DATABASE).id != self._database_id):
            self._snapshot_id, self._database_id = (
                self._field.back_up().snapshot_id,
                client.raw.get_definition(DATABASE).id,
            )

    def _check_recovered(self, client: Client) -> None:
        if _read_bodies(client) != self._original:
            raise InvariantViolated("the recovered database differs from the snapshot")

    def _recover(self, options: Mapping[str, Any]) -> Job | QuiesceError:
        """Return what a client that waits for the recovery gets."""
        with self._connect() as recoveries:
            try:
                if "statement" in options:
                    return recoveries.undo(options["statement"]).wait().proto
                return recoveries.run(self._snapshot_id, DATABASE, **options).wait().proto
            except QuiesceError as error:
                return error

    def _disturb(self, victim: str, known_ids: set[str], read: Callable[[], object]) -> None:
        field = self._field
        coordinator, standby = field.cluster.coordinators
        if victim == COORDINATOR_DIES:
            field.send_signal(coordinator)
            self._file.unlink()
            field.expect(lambda: not coordinator.running, REACHED_S, "the coordinator ends")
            field.start(coordinator)
        elif victim == COORDINATOR_REPLACED:
            coordinator.pause()
            field.start(standby)
            self._wait_for_end(known_ids)
            finished = read()
            children = coordinator.find_children("recovery")
            self._file.unlink()
            field.expect(lambda: not any(map(_is_alive, children)), REACHED_S, "the old child ends")
            coordinator.resume()
            standby.stop()
            field.expect(field.answers, 60, "the old coordinator leads again")
            if read() != finished:
                raise InvariantViolated("the old attempt has changed the database after the end of the job")
        elif victim == LEADER_DIES:
            leader = field.cluster.nodes[field.leader()]
            leader.kill()
            self._file.unlink()
            field.start(leader)
        elif victim == CHILD_DIES:
            [child] = coordinator.find_children("recovery")
            os.kill(child, signal.SIGKILL)
        else:
            with self._connect() as recoveries:
                recoveries.cancel(recoveries.list(limit=1)[0].id)

    def _wait_for_end(self, known_ids: set[str]) -> Job:
        jobs: list[Job] = []

        def has_ended() -> bool:
            # A later attempt stops at the same point.
            if not self._field.cluster.coordinators[1].running:
                self._file.unlink(missing_ok=True)
            with contextlib.suppress(QuiesceError):
                jobs[:] = [job for job in to_protos(recoveries.list()) if job.id not in known_ids]
            return bool(jobs) and jobs[0].state != JOB_STATE_RUNNING

        with self._connect() as recoveries:
            self._field.expect(has_ended, JOB_ENDS_S, "the recovery ends by itself")
        if len(jobs) > 1:
            raise InvariantViolated(f"one request has started several jobs: {jobs}")
        return jobs[0]

    @staticmethod
    def _check_watcher(watcher: Future[Job | QuiesceError], job: Job, victim: str) -> None:
        seen = watcher.result(JOB_ENDS_S)
        if isinstance(seen, Job):
            is_right = seen.state == job.state == JOB_STATE_SUCCEEDED
        else:
            # On a slow machine, a client may give up before the next coordinator leads.
            lost_coordinator = victim in (COORDINATOR_DIES, COORDINATOR_REPLACED) and seen.scope is Scope.CLUSTER
            is_right = lost_coordinator or isinstance(seen, CoordinatorNotLeader) or seen.reason == job.error.reason
        if not is_right:
            raise InvariantViolated(f"the waiting client got {seen!r}, and the job is {job}")


def _read_bodies(client: Client) -> dict[RID, bytes]:
    return {rid: body for rid, (_, body) in contents(client, DATABASE).items()}


def _list_names(client: Client) -> set[str]:
    return {database.name for database in client.raw.list_databases()}


def _has_hidden_database(client: Client) -> bool:
    return any(database.state == DATABASE_STATE_IMPORTING for database in client.raw.list_databases(all=True))


def _is_alive(pid: int) -> bool:
    """A child of a stopped process stays a zombie."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False
