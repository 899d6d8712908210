"""The drills of this coordinator. One drill runs at a time, and it continues if its caller disconnects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

import structlog

from coordinator.jobs.backup.model import ClockReading
from coordinator.jobs.drill.assertions import DrillAssertion
from coordinator.jobs.drill.drill import Drill, DrillOutcome, DrillTimeouts, RunningDrill
from coordinator.jobs.drill.temporary_cluster import TemporaryCluster
from coordinator.repositories.access import Repositories
from coordinator.state.documents import StoredDocument, define_json_class
from coordinator.state.runs import RunRecorder, RunStore
from coordinator.state.scratch import ScratchDirectory
from quiesce.client import AsyncClient
from quiesce.errors import DirectoryInUse, DrillRunning, QuiesceError, StaleVersion, Unavailable, UnknownRecord
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST

log = structlog.get_logger("drill")

MAX_ENDED_DRILLS = 200
RETRY_DELAY_S = 1.0
READY_TIMEOUT_S = 5.0
# A running drill updates its document every `HEARTBEAT_INTERVAL_S` seconds. If the last update is older than
# `HEARTBEAT_TIMEOUT_MS`, its coordinator is gone.
HEARTBEAT_INTERVAL_S = 20.0
HEARTBEAT_TIMEOUT_MS = 120_000
# A caller that sees the end of a drill should also find it in the list. Wait for the record, but not longer than this.
FLUSH_TIMEOUT_S = 5.0
_ORPHANED_DETAIL = "the coordinator that made it went away; it says nothing about the snapshot"


DRILLS = define_json_class("Drill", Drill, get_key=lambda drill: drill.id)


class RestoreDrills:
    """Starts and lists drills, and ends drills that a stopped coordinator has left.

    Args:
        client: the cluster.
        repositories: the repositories.
        scratch: the directory for temporary nodes.
        make_cluster: creates a temporary cluster.
        timeouts: the time limits of the steps.
        clock: returns the time.
        new_id: creates an id.
        owner: the name of this coordinator. It stays the same after a restart.
        check_is_leader: raises CoordinatorNotLeader if another coordinator runs jobs and drills.
    """

    def __init__(
        self,
        *,
        client: AsyncClient,
        repositories: Repositories,
        scratch: ScratchDirectory,
        make_cluster: Callable[[], TemporaryCluster],
        timeouts: DrillTimeouts,
        clock: Callable[[], ClockReading],
        new_id: Callable[[], str],
        owner: str,
        check_is_leader: Callable[[], None],
    ) -> None:
        self._client = client
        self._run_store = RunStore(client, DRILLS, max_ended=MAX_ENDED_DRILLS)
        self._repositories = repositories
        self._scratch = scratch
        self._make_cluster = make_cluster
        self._timeouts = timeouts
        self._clock = clock
        self._new_id = new_id
        self._owner = owner
        self._check_is_leader = check_is_leader
        # The id of a drill that is being prepared. It keeps two simultaneous requests from starting two drills.
        self._starting_id = ""
        self._running: RunningDrill | None = None
        # Drills whose end is not recorded in the cluster yet.
        self._local_runs: dict[str, RunningDrill] = {}
        self._stopping = False
        self.ready = asyncio.Event()
        # Called when drills have ended, also those of an earlier coordinator.
        self.on_ended: list[Callable[[], None]] = []

    async def make_ready(self) -> None:
        """Remove files of earlier drills, and mark drills that an earlier coordinator has left as interrupted."""
        owns_scratch = True
        try:
            await asyncio.to_thread(self._scratch.remove_leftovers)
        except QuiesceError as error:
            # Requests for a drill will report this error. If another process uses the directory, drills of this owner
            # may still run.
            owns_scratch = not isinstance(error, DirectoryInUse)
            log.warning("the directory for restore drills cannot be used", error=error.message())
        while True:
            try:
                await self._run_store.ensure_class()
                entries = await self._run_store.list_newest_first()
                await self._end_orphaned_drills(entries, include_own=owns_scratch)
                await self._run_store.prune(entries)
                break
            except QuiesceError:
                await asyncio.sleep(RETRY_DELAY_S)
        self.ready.set()
        for callback in self.on_ended:
            callback()

    async def start(
        self,
        repository: str,
        snapshot_id: str,
        *,
        drill_id: str = "",
        policy: str = "",
        assertions: Sequence[DrillAssertion] = (),
    ) -> RunningDrill:
        """Start a drill. The drills of policies have an id already, `drill_id`.

        `latest` means the lineage of this cluster, if the repository has a snapshot of it.

        Raises:
            DuplicateKey: a drill with this id exists.
            DrillRunning: another drill runs, on this or another coordinator.
            UnknownSnapshot, SeveralClusters: `latest` does not name one snapshot.
            Unavailable: the coordinator is not ready, is stopping, or cannot reach the cluster.
            CoordinatorNotLeader: another coordinator runs drills.
        """
        self._check_is_leader()
        with contextlib.suppress(TimeoutError):
            # The coordinator and the cluster may have been started together.
            async with asyncio.timeout(0 if self._stopping else READY_TIMEOUT_S):
                await self.ready.wait()
        if self._stopping or not self.ready.is_set():
            detail = "the coordinator is being stopped" if self._stopping else "the coordinator is not ready yet"
            raise Unavailable(addresses="the cluster", seconds=f"{READY_TIMEOUT_S:g}", detail=detail)
        if self._running is not None:
            raise DrillRunning(drill_id=self._running.drill.id, snapshot_id=self._running.drill.snapshot_id)
        if self._starting_id:
            raise DrillRunning(drill_id=self._starting_id, snapshot_id="(not selected yet)")
        drill_id = drill_id or self._new_id()
        self._starting_id = drill_id
        try:
            if snapshot_id == LATEST:
                # If `latest` cannot be resolved the request fails. That must not count as a failed drill.
                lineage = Lineage.from_member_list(await self._client.admin.members())
                snapshot_id = (
                    await self._repositories.get(repository).find_manifest(LATEST, lineage=lineage)
                ).snapshot_id
            self._running = await self._create_drill(drill_id, repository, snapshot_id, policy, assertions)
        finally:
            self._starting_id = ""
        self._running.task = asyncio.create_task(self._run_and_record_drill(self._running))
        return self._running

    async def _create_drill(
        self, drill_id: str, repository: str, snapshot_id: str, policy: str, assertions: Sequence[DrillAssertion]
    ) -> RunningDrill:
        entries = await self._run_store.list_newest_first()
        await self._end_orphaned_drills(entries, include_own=False)
        for entry in entries:
            if entry.value.running and entry.value.id not in self._local_runs:
                raise DrillRunning(drill_id=entry.value.id, snapshot_id=entry.value.snapshot_id)
        await self._run_store.prune(entries)
        now_ms = self._clock().unix_ms
        drill = Drill(
            id=drill_id,
            repository=repository,
            snapshot_id=snapshot_id,
            policy=policy,
            started_ms=now_ms,
            owner=self._owner,
            seen_ms=now_ms,
        )
        # If another coordinator has changed the document, it has ended this drill because the updates stopped for too
        # long.
        recorder = RunRecorder(
            self._run_store, await self._run_store.create(drill), build_conflict_error=lambda _, error: error
        )
        return RunningDrill(
            drill,
            self._timeouts,
            repositories=self._repositories,
            cluster=self._make_cluster(),
            clock=self._clock,
            recorder=recorder,
            assertions=assertions,
        )

    async def _run_and_record_drill(self, running: RunningDrill) -> None:
        self._local_runs[running.drill.id] = running
        running.recorder.start()
        running.recorder.lost.add_done_callback(
            lambda lost: None if lost.cancelled() else running.interrupt(lost.result())
        )
        heartbeat_task = asyncio.create_task(_send_heartbeats(running))
        try:
            await running.run()
            running.save_state()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_TIMEOUT_S):
                    await running.recorder.wait_final_state_written()
        finally:
            heartbeat_task.cancel()
            self._running = None
            running.publish_progress()
            running.feed.close()
            for callback in self.on_ended:
                callback()
        # The cluster may be unreachable for a long time. The recorder writes the end as soon as the cluster answers.
        await running.recorder.wait_final_state_written()
        self._local_runs.pop(running.drill.id, None)

    def get_running_drill(self, drill_id: str) -> RunningDrill | None:
        """Return a drill that was started here and whose end is not recorded yet."""
        return self._local_runs.get(drill_id)

    def interrupt(self, drill_id: str, reason: str) -> None:
        """Interrupt a drill if it runs on this coordinator."""
        if running := self.get_running_drill(drill_id):
            running.interrupt(running.drill.build_step_error(reason))

    async def find(self, drill_id: str) -> Drill | None:
        """Return the current state of a drill, or None if the id is unknown. An orphaned drill is ended first."""
        if running := self.get_running_drill(drill_id):
            return running.drill
        entries = [entry for entry in await self._run_store.load_all() if entry.value.id == drill_id]
        await self._end_orphaned_drills(entries, include_own=False)
        return entries[0].value if entries else None

    async def list(self, limit: int) -> list[Drill]:
        """Return the latest drills, newest first. Drills whose coordinator is gone are ended first."""
        entries = await self._run_store.list_newest_first()
        await self._end_orphaned_drills(entries, include_own=False)
        local_drills = {drill_id: running.drill for drill_id, running in self._local_runs.items()}
        recorded = [local_drills.pop(entry.value.id, entry.value) for entry in entries]
        return [*local_drills.values(), *recorded][: min(limit or MAX_ENDED_DRILLS, MAX_ENDED_DRILLS)]

    async def _end_orphaned_drills(self, entries: Sequence[StoredDocument[Drill]], *, include_own: bool) -> None:
        """End drills whose coordinator is gone. With `include_own`, also this coordinator's from before its restart."""
        now_ms = self._clock().unix_ms
        for entry in entries:
            drill = entry.value
            orphaned = (include_own and drill.owner == self._owner) or drill.seen_ms < now_ms - HEARTBEAT_TIMEOUT_MS
            if not drill.running or not orphaned or drill.id in self._local_runs:
                continue
            log.warning("a restore drill was interrupted because its coordinator ended", id=drill.id, step=drill.step)
            with contextlib.suppress(StaleVersion, UnknownRecord):
                await self._run_store.compare_and_set(
                    entry,
                    drill.with_outcome(DrillOutcome.INTERRUPTED, drill.build_step_error(_ORPHANED_DETAIL), now_ms),
                )

    async def stop(self, timeout_s: float) -> None:
        """Interrupt the running drill and remove its cluster, within `timeout_s` seconds."""
        self._stopping = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for running in list(self._local_runs.values()):
                    running.interrupt(running.drill.build_step_error("the coordinator was stopped"))
                    if running.task is not None:
                        await asyncio.wait([running.task])
        for running in list(self._local_runs.values()):
            running.recorder.stop()
            if running.task is not None:
                running.task.cancel()
                await asyncio.wait([running.task], timeout=timeout_s)


async def _send_heartbeats(running: RunningDrill) -> None:
    while True:
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        if running.drill.running:
            running.save_state()
