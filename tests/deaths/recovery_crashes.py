"""A death or a pause at one point of a recovery, and all that must hold after it."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from quiesce import Client, Recoveries
from quiesce.errors import QuiesceError
from quiesce.records import create
from quiesce.v1.database_pb2 import DATABASE_STATE_IMPORTING
from quiesce.v1.recovery_pb2 import RECOVERY_STATE_RUNNING, RECOVERY_STATE_SUCCEEDED, Recovery
from tests.deaths.harness import JOB_ENDS_S, REACHED_S, CrashHarness, InvariantViolated, held_at
from tests.scenarios.people import contents, make_database, person

DATABASE = "recovered"
_PEOPLE = 3_000
COORDINATOR_DIES = "recovery: coordinator"
# The coordinator and its child stand still. They continue after another coordinator has finished the job.
COORDINATOR_REPLACED = "recovery: replaced"
LEADER_DIES = "recovery: leading node"
CHILD_DIES = "recovery: child"
CANCELLED = "recovery: cancelled"
VICTIMS = (COORDINATOR_DIES, COORDINATOR_REPLACED, LEADER_DIES, CHILD_DIES, CANCELLED)

_COORDINATOR_POINTS = ("recovery.recorded", "recovery.settled")
_WHOLE_POINTS = ("recovery.hidden", "recovery.loading", "recovery.loaded", "recovery.publishing", "recovery.published")


def list_recovery_cases() -> list[tuple[str, str]]:
    """Return each point with each victim that can be hit there. A point is the kind of recovery and a failpoint."""
    return [
        (f"{kind} {point}", victim)
        for kind, child_points in (("whole", _WHOLE_POINTS),)
        for point in (*_COORDINATOR_POINTS, *child_points)
        for victim in VICTIMS
        if point in child_points or victim not in (CHILD_DIES, CANCELLED)
    ]


class RecoveryCrashes:
    """Damages a database, recovers it, and disturbs the recovery. The writers of the harness use another database."""

    def __init__(self, field: CrashHarness, file: Path) -> None:
        self._field = field
        self._file = file
        self._snapshot_id = ""
        self._original: dict[object, bytes] = {}

    def deal(self, point: str, victim: str) -> Recovery:
        """Run one case, and return its job. Raises InvariantViolated."""
        field, (_, failpoint) = self._field, point.split()
        with field.cluster.client() as client, self._connect() as recoveries, ThreadPoolExecutor(1) as threads:
            self._back_up_once(client)
            # Only the damaged database has this record. No later record may get its id.
            [(newest, _)] = client.write(DATABASE, [create(person(-1), class_name="Person")])
            damaged, names = contents(client, DATABASE), _list_names(client)
            with held_at(field, field.cluster.coordinator, failpoint, self._file) as is_held:
                field.expect(field.answers, 60, "the coordinator leads")
                known_ids = {job.id for job in recoveries.list()}
                watcher = threads.submit(self._recover)
                field.expect(lambda: is_held() or watcher.done(), REACHED_S, f"the recovery reaches {point}")
                if watcher.done():
                    raise InvariantViolated(f"the recovery has ended before {point}: {watcher.result()}")
                self._disturb(victim, known_ids, lambda: contents(client, DATABASE))
            job = self._wait_for_end(known_ids)
            self._check_watcher(watcher, job, victim)
            field.expect(lambda: not _has_hidden_database(client), JOB_ENDS_S, "no hidden database is left")
            succeeded = job.state == RECOVERY_STATE_SUCCEEDED
            if succeeded != (victim not in (CHILD_DIES, CANCELLED) or failpoint == "recovery.published"):
                raise InvariantViolated(f"the job has ended wrongly: {job}")
            if succeeded:
                self._check_replaced(client, job, damaged, names)
                if client.write(DATABASE, [create(person(-1), class_name="Person")])[0].rid <= newest:
                    raise InvariantViolated(f"an id up to {newest} was given out again")
            elif (contents(client, DATABASE), _list_names(client)) != (damaged, names):
                raise InvariantViolated(f"a recovery that did not succeed has changed something: {job}")
            client.command(DATABASE, "DELETE FROM Person WHERE number = -1")
        field.check_writers()
        return job

    def _connect(self) -> Recoveries:
        return Recoveries(self._field.cluster.coordinator_address)

    def _back_up_once(self, client: Client) -> None:
        if not self._snapshot_id:
            make_database(client, _PEOPLE, database=DATABASE)
            self._original = {rid: body for rid, (_, body) in contents(client, DATABASE).items()}
            self._snapshot_id = self._field.back_up().snapshot_id

    def _recover(self) -> Recovery | QuiesceError:
        """Return what a client that waits for the recovery gets."""
        with self._connect() as recoveries:
            try:
                return list(recoveries.run(self._snapshot_id, DATABASE, replace=True))[-1].recovery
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
            finished, children = read(), _list_children(coordinator.pid)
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
            [child] = _list_children(coordinator.pid)
            os.kill(child, signal.SIGKILL)
        else:
            with self._connect() as recoveries:
                recoveries.cancel(recoveries.list(limit=1)[0].id)

    def _wait_for_end(self, known_ids: set[str]) -> Recovery:
        jobs: list[Recovery] = []

        def has_ended() -> bool:
            # A later attempt stops at the same point.
            if not self._field.cluster.coordinators[1].running:
                self._file.unlink(missing_ok=True)
            with contextlib.suppress(QuiesceError):
                jobs[:] = [job for job in recoveries.list() if job.id not in known_ids]
            return bool(jobs) and jobs[0].state != RECOVERY_STATE_RUNNING

        with self._connect() as recoveries:
            self._field.expect(has_ended, JOB_ENDS_S, "the recovery ends by itself")
        if len(jobs) > 1:
            raise InvariantViolated(f"one request has started several jobs: {jobs}")
        return jobs[0]

    @staticmethod
    def _check_watcher(watcher: Future[Recovery | QuiesceError], job: Recovery, victim: str) -> None:
        seen = watcher.result(JOB_ENDS_S)
        if isinstance(seen, Recovery):
            is_right = seen.state == job.state == RECOVERY_STATE_SUCCEEDED
        else:
            # On a slow machine, a client may give up before the next coordinator leads.
            is_right = seen.reason() == job.error.reason or (victim == COORDINATOR_REPLACED and seen.retryable)
        if not is_right:
            raise InvariantViolated(f"the waiting client got {seen!r}, and the job is {job}")

    def _check_replaced(self, client: Client, job: Recovery, damaged: object, names: set[str]) -> None:
        replaced = job.report.whole.replaced_database
        if {rid: body for rid, (_, body) in contents(client, DATABASE).items()} != self._original:
            raise InvariantViolated("the recovered database differs from the snapshot")
        if _list_names(client) != {*names, replaced} or contents(client, replaced) != damaged:
            raise InvariantViolated(f"the damaged database was not replaced exactly once: {_list_names(client)}")
        client.drop_database(replaced)


def _list_names(client: Client) -> set[str]:
    return {database.name for database in client.list_databases()}


def _has_hidden_database(client: Client) -> bool:
    return any(database.state == DATABASE_STATE_IMPORTING for database in client.list_databases(all=True))


def _list_children(pid: int) -> list[int]:
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]


def _is_alive(pid: int) -> bool:
    """A child of a stopped process stays a zombie."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False
