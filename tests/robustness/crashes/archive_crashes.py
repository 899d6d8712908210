"""A death or a pause at one point of continuous backup, and all that must hold after it."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

from dev.harness.archives import read_timeline
from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, read_report, wait_until_restorable
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from quiesce import RID, Client
from quiesce.client import Coordinator
from quiesce.client.admin import to_status_protos
from quiesce.client.blocking.coordinator import Policies
from quiesce.errors import QuiesceError
from quiesce.records import create, delete
from quiesce.records.changes import ChangePosition
from quiesce.rpc.conversion import to_protos
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.repository.archive.archive import Archive
from tests.robustness.crashes.harness import (
    CHANGE_LOG_BYTES,
    JOB_ENDS_S,
    REACHED_S,
    CrashHarness,
    InvariantViolated,
    held_at,
)
from tests.support.e2e.people import DATABASE, person

COORDINATOR_DIES = "archive: coordinator"
# The coordinator and its archiver stand still. They continue after another archiver has written files.
COORDINATOR_REPLACED = "archive: replaced"
ARCHIVER_DIES = "archive: archiver"
LEADER_DIES = "archive: leading node"
VICTIMS = (COORDINATOR_DIES, COORDINATOR_REPLACED, ARCHIVER_DIES, LEADER_DIES)

_FILE_POINTS = (
    "archive.append.before",
    "repository.changes.written",
    "repository.changes.named",
    "archive.append.after",
)
_GAP_POINTS = ("archive.gap.before", "archive.gap.after")
_TURN_ON_POINTS = ("archive.enabled", "archive.backup")
_TURN_OFF_POINT = "archive.disabled"
_TRIM_POINTS = ("node.changes.trim.before", "node.changes.trim.after")


def list_archive_cases() -> list[tuple[str, str]]:
    """Return each point with each victim that can be hit there."""
    return [
        *((point, victim) for point in (*_FILE_POINTS, *_GAP_POINTS) for victim in VICTIMS),
        *((point, COORDINATOR_DIES) for point in (*_TURN_ON_POINTS, _TURN_OFF_POINT, "archive.reported")),
        *((point, LEADER_DIES) for point in ("archive.reported", *_TRIM_POINTS)),
    ]


def check_archive(cluster: Cluster) -> None:
    """Check that the newest part of the recovery window ends with the versions that the cluster had at that position.

    Clients may write meanwhile. Raises InvariantViolated.
    """
    with cluster.client() as client:
        scan = client.database(DATABASE).scan()
        expected = {record.rid: record.version for record in scan}
        token = scan.watch_token
    if token is None:
        raise InvariantViolated("the change log is off")
    wait_until_restorable(cluster)
    archive = Archive(open_repository(cluster.repository), token.cluster_id)
    timeline = read_timeline(archive)
    bases = timeline.list_joined_bases([base for base in timeline.bases if base.span][-1])
    newest = bases[0]._replace(end=bases[-1].end)
    database = RecoveryPoint(archive.repository, newest.snapshot).open_database(DATABASE)
    records = (record for page in database.read_pages(database.list_pages()) for record in page)
    versions = {RID(record.cluster, record.position): record.version for record in records}
    for change in archive.read_changes(newest.start, min(token.position, newest.end)):
        for columns in change.clusters if change.database == DATABASE else ():
            rows = zip(columns.positions, columns.versions, columns.kinds, strict=True)
            for position, version, kind in rows:
                rid = RID(columns.cluster, position)
                if versions.pop(rid, 0) != version - bool(kind):
                    raise InvariantViolated(f"a change of {rid} before {change.position} is missing or repeated")
                versions |= {rid: version} if kind else {}
    if versions != expected:
        raise InvariantViolated(
            f"the archive differs from the cluster: {sorted(versions.items() ^ expected.items())[:5]}"
        )


class ArchiveCrashes:
    """Runs continuous backup, and disturbs it. It stays on until `turn_off`."""

    def __init__(self, field: CrashHarness, file: Path) -> None:
        self._field = field
        self._cluster = field.cluster
        self._file = file
        self._is_on = False

    def deal(self, point: str, victim: str) -> None:
        """Run one case. Raises InvariantViolated."""
        field = self._field
        cluster = self._cluster
        field.expect(field.answers, 60, "a coordinator leads")
        if point in _TURN_ON_POINTS or point == _TURN_OFF_POINT:
            self._die_switching(point)
        else:
            self.turn_on()
            gaps_before = self._count_gaps()
            if point in _TRIM_POINTS:
                self._die_trimming(point)
            else:
                self._disturb_archiver(point, victim)
            wait_until_restorable(cluster)
            if (new_gaps := self._count_gaps() - gaps_before) != (point in _GAP_POINTS):
                raise InvariantViolated(f"the archive has {new_gaps} new gaps")
        field.expect(field.all_serve, 60, "every node serves again")
        check_archive(cluster)
        field.check_writers()

    def turn_off(self) -> None:
        """Delete the policy, and wait until the change log is off."""
        if self._is_on:
            self._delete_policy()
        self._field.expect(lambda: not self._is_change_log_on(), 60, "the change log is off")

    def _disturb_archiver(self, point: str, victim: str) -> None:
        field, (coordinator, standby) = self._field, self._cluster.coordinators
        if point in _GAP_POINTS:
            coordinator.stop()
            self._overflow_change_log()
        with held_at(field, coordinator, point, self._file) as is_held:
            field.expect(is_held, JOB_ENDS_S, f"the archive reaches {point}")
            self._check_reported_position()
            if victim == COORDINATOR_DIES:
                self._kill_and_restart(coordinator)
            elif victim == LEADER_DIES:
                self._kill_and_restart(self._cluster.nodes[field.leader()])
            elif victim == ARCHIVER_DIES:
                if (archiver := find_archiver(coordinator)) is None:
                    raise InvariantViolated(f"no archiver stands at {point}")
                os.kill(archiver, signal.SIGKILL)
                # The next archiver stops at the same point, if it gets there.
                with ThreadPoolExecutor(1) as threads:
                    waiting = threads.submit(wait_until_restorable, self._cluster)
                    field.expect(lambda: self._release() and waiting.done(), 2 * JOB_ENDS_S, "it continues")
            else:
                coordinator.pause()
                field.start(standby)
                wait_until_restorable(self._cluster)
                self._release()
                coordinator.resume()
                field.expect(lambda: not find_archiver(coordinator), REACHED_S, "the old archiver ends")
                coordinator.stop()
                standby.stop()
                field.start(coordinator)
        if victim in (LEADER_DIES, ARCHIVER_DIES):
            # Otherwise each later archiver of this coordinator would stop at the point.
            field.restart(coordinator)

    def _die_switching(self, point: str) -> None:
        """The coordinator dies while it turns continuous backup on or off. The next one must finish or revert that."""
        field = self._field
        coordinator = self._cluster.coordinator
        is_turning_off = point == _TURN_OFF_POINT
        if is_turning_off:
            self.turn_on()
        else:
            self.turn_off()
        with held_at(field, coordinator, point, self._file) as is_held, ThreadPoolExecutor(1) as threads:
            field.expect(field.answers, 60, "the coordinator leads")
            request = threads.submit(self._delete_policy if is_turning_off else self._create_policy)
            field.expect(is_held, JOB_ENDS_S, f"the coordinator reaches {point}")
            self._kill_and_restart(coordinator)
            with contextlib.suppress(QuiesceError):
                request.result()
        field.expect(field.answers, 60, "the coordinator leads")
        with self._connect() as policies:
            self._is_on = any(policy.spec.continuous_ms for policy in to_protos(policies.list()))
        if not self._is_on:
            self.turn_off()
        self.turn_on()

    def _die_trimming(self, point: str) -> None:
        """The leader dies while it trims archived changes. No change that is not archived may be lost."""
        field = self._field
        cluster = self._cluster
        node_id = cluster.followers()[0]
        with held_at(field, cluster.nodes[node_id], point, self._file) as is_held, cluster.client() as client:
            field.expect(field.all_serve, 60, "every node serves")
            client.admin.transfer_leadership(node_id)
            # The node stands still at the point, so nothing may wait for it before it is killed.
            with ThreadPoolExecutor(1) as threads:
                filling = threads.submit(self._fill_slowly, client, is_held)
                field.expect(lambda: is_held() or filling.done(), 2 * JOB_ENDS_S, f"the leader reaches {point}")
                self._kill_and_restart(cluster.nodes[node_id])
                filling.result()

    def _fill_slowly(self, client: Client, is_held: Callable[[], bool]) -> None:
        trimmed = self._read_trimmed_position()
        while not is_held() and self._read_trimmed_position() == trimmed:
            _write_filler(client, CHANGE_LOG_BYTES // 4)
            wait_until_restorable(self._cluster)

    def _overflow_change_log(self) -> None:
        with self._cluster.client() as client:
            position = ChangePosition(_write_filler(client, 1))
            for _ in range(6):
                _write_filler(client, CHANGE_LOG_BYTES // 4)
        self._field.expect(lambda: self._read_trimmed_position() > position, 60, "the change log is trimmed")

    def _check_reported_position(self) -> None:
        status = max(self._list_statuses(), key=lambda status: status.applied_index)
        end = Archive(open_repository(self._cluster.repository), status.cluster_id).read_end()
        if end is None or end.position < ChangePosition.from_message(status.change_log.archived):
            raise InvariantViolated(f"{status.change_log.archived} is reported, but the archive ends at {end}")

    def _kill_and_restart(self, daemon: Daemon) -> None:
        self._field.send_signal(daemon)
        self._release()
        self._field.expect(lambda: not daemon.running, REACHED_S, "the daemon ends")
        self._field.start(daemon)

    def _release(self) -> bool:
        self._file.unlink(missing_ok=True)
        return True

    @contextlib.contextmanager
    def _connect(self) -> Iterator[Policies]:
        with Coordinator(self._cluster.coordinator_address, timeout=60) as coordinator:
            yield coordinator.policies

    def _create_policy(self) -> None:
        with self._connect() as policies:
            policies.create(CONTINUOUS_POLICY, cron="0 0 1 1 *", continuous=timedelta(days=1))

    def _delete_policy(self) -> None:
        with self._connect() as policies:
            policies.delete(CONTINUOUS_POLICY, confirm=True)
        self._is_on = False

    def turn_on(self) -> None:
        """Create the policy, unless it exists, and wait until the recovery window has all changes."""
        if not self._is_on:
            self._create_policy()
            self._is_on = True
        wait_until_restorable(self._cluster)

    def _count_gaps(self) -> int:
        archive = Archive(open_repository(self._cluster.repository), read_report(self._cluster).cluster_id)
        return len(read_timeline(archive).coverage.gaps)

    def _list_statuses(self) -> list[NodeStatus]:
        with self._cluster.client() as client:
            return [status for _, status in to_status_protos(client.admin.statuses()) if isinstance(status, NodeStatus)]

    def _is_change_log_on(self) -> bool:
        return any(status.change_log.enabled for status in self._list_statuses())

    def _read_trimmed_position(self) -> ChangePosition:
        return max(ChangePosition.from_message(status.change_log.complete_after) for status in self._list_statuses())


def _write_filler(client: Client, size_bytes: int) -> int:
    """Add about so many bytes to the change log, and none to the database. Return the log index."""
    rid = client.database(DATABASE).write([create(person(-1, filler="x" * size_bytes), class_name="Person")])[0].rid
    return client.database(DATABASE).write([delete(rid)]).log_index
