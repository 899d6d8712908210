"""The `Changes` gRPC service, and the task with which the leader trims the change log.

The change log stores the committed changes on each replica. A watch streams them: a client watches one database, and
the coordinator's archiver watches all databases for continuous backup.

A watch has no queue. It reads the change log from its own position, as fast as its client receives the changes. It
holds no view between two reads, so it survives both a drain and a state transfer.
"""
# ruff: noqa: N802

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import NamedTuple

import structlog

from quiesce.durations import ELECTION_WAIT_S, FAST_POLL_S, SLOW_POLL_S
from quiesce.errors import (
    ClusterReplaced,
    DamagedStore,
    DiskFailed,
    InvalidRequest,
    NodeAbstains,
    QuiesceError,
    Unavailable,
    UnknownDatabase,
    WrongCluster,
)
from quiesce.internal.v1 import change_log_pb2, change_log_pb2_grpc
from quiesce.internal.v1.peer_pb2 import AdvanceClock, SetChangeLog, TrimChanges
from quiesce.limits import (
    CHANGE_LOG_FULL_DISK_BYTES,
    CHANGE_LOG_KEPT_S,
    LARGE_RESPONSES,
    MEBIBYTE,
    WATCHES,
)
from quiesce.records.changes import ChangePosition, WatchToken, remove_secret
from quiesce.v1 import changes_pb2, changes_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_SECURITY
from quiesce.v1.changes_pb2 import Change, ChangeLogStatus, Replication, WatchRequest, WatchResponse
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import Notifier, Subscription, subscribe
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, has_right
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_core.server.majority import compute_changes_digest
from quiesce_core.server.role_guard import check_token_is_current
from quiesce_core.server.shares import PRINCIPAL, EvictableBlock
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, sum_checksums
from quiesce_node.api.validation import validate_database_name
from quiesce_node.api.views import ReadScheduler, send_stream_message
from quiesce_node.api.visible_changes import select_visible_changes
from quiesce_node.raft import Consensus
from quiesce_node.raft.consensus import encode_protobuf_field
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.state.databases import find_granted_ids
from quiesce_node.store.change_log import ChangeLogView, build_change_log_status
from quiesce_node.store.checkpoint_reader import read_cluster_tallies
from quiesce_node.store.store import Store

# Watches poll for new changes, so that one message carries many small writes.
# The archiver buffers changes for seconds anyway, and each message takes CPU time away from writes. If it is
# in a hurry, it calls `FlushWatches`.
ARCHIVER_POLL_INTERVAL_S = 0.2
# How often an idle watch confirms that its node still has a leader, and reports its progress.
PROGRESS_INTERVAL_S = 1.0
# A read of the change log stops after the change that reaches this size.
_READ_BYTES = MEBIBYTE // 2
# Only a few watches at a time may hold a larger response in memory.
_LARGE_RESPONSE_BYTES = MEBIBYTE
# The protobuf tags and length around a fragment.
_FRAGMENT_OVERHEAD_BYTES = 8
_MIN_RESPONSE_BYTES = 1 << 10
# Each trim causes a compaction, so trims should be rare. A trim by age waits until the oldest change is this overdue.
_TRIM_DELAY_MS = 300_000
# For the same reason, a trim by size shrinks the change log to this fraction of its limit.
_TRIM_TARGET_SHARE = 7 / 8
# After a full disk has blocked writes for this long, the change log is shrunk. The delay lets the archiver catch up.
_FULL_DISK_GRACE_S = 30.0
_log = structlog.get_logger("changes")


@dataclass(slots=True)
class _Watch:
    """One open stream of changes, and how far it has come."""

    request: WatchRequest
    context: Context
    # Whether the call is `WatchAll`. The limits for clients do not apply to it, so that they cannot delay the archive.
    is_archiver: bool
    # The caller's name, or empty without authentication.
    user: str
    # Whether the caller lacks the `security` right.
    closes_security: bool
    # The next read of the change log starts after this position.
    position: ChangePosition
    # When a response is due even without changes, on the monotonic clock. The first one is due immediately.
    progress_due_s: float = 0.0
    # The position in the last response. It stays behind `position` while the log advances without changes.
    sent_position: ChangePosition = ChangePosition(0)  # noqa: RUF009 - immutable


class _ChangeBatch(NamedTuple):
    """The result of one read of the change log."""

    encoded_response: bytes
    # Where the read stopped. It also advances over changes that the watch may not see.
    position: ChangePosition
    has_changes: bool
    is_at_end: bool
    is_database_gone: bool


class ChangesService(changes_pb2_grpc.ChangesServicer, change_log_pb2_grpc.ChangeLogServicer):
    """Implements `Changes`, and the internal service `ChangeLog`.

    Args:
        get_limit_bytes: returns the cluster-wide size limit of the change log.
        stall_s: a watch is cancelled if its client reads nothing for this many seconds.
    """

    def __init__(
        self,
        calls: ClientCalls,
        consensus: Consensus,
        state: ReplicatedState,
        proposals: Proposer,
        scheduler: ReadScheduler,
        *,
        get_limit_bytes: Callable[[], int],
        stall_s: float,
    ) -> None:
        self._calls = calls
        self._consensus = consensus
        self._state = state
        self._proposals = proposals
        self._scheduler = scheduler
        self._get_limit_bytes = get_limit_bytes
        self._stall_s = stall_s
        self._watches = calls.create_pool("watches", WATCHES)
        self._large_response_slots = calls.create_pool("large_changes", LARGE_RESPONSES)
        # The archiver's watches must send everything up to this position without delay.
        self._flush_position = ChangePosition(0)
        self._flush_requested = Notifier()

    async def Watch(self, request: WatchRequest, context: Context) -> None:  # type: ignore[override]
        """Stream the changes of one database."""
        validate_database_name(request.database)
        with self._watches.acquire(PRINCIPAL.get()) as slot, EvictableBlock(slot):
            await self._stream_changes(request, context, is_archiver=False)

    async def WatchAll(self, request: WatchRequest, context: Context) -> None:  # type: ignore[override]
        """Stream all changes. The limits of `Watch` do not apply, so that clients cannot delay the archive."""
        if request.database:
            raise InvalidRequest(detail="WatchAll does not accept a database; use Watch instead")
        self._check_not_awaiting_store()
        await self._stream_changes(request, context, is_archiver=True)

    async def FlushWatches(
        self, _request: change_log_pb2.FlushWatchesRequest, context: Context
    ) -> change_log_pb2.FlushWatchesResponse:
        """Make the archiver's watches send all committed changes now."""
        await self._await_read_barrier(context)
        self._flush_position = self._state.store.state.position
        self._flush_requested.notify()
        return change_log_pb2.FlushWatchesResponse()

    async def ConfirmChanges(
        self, request: change_log_pb2.ConfirmChangesRequest, context: Context
    ) -> change_log_pb2.ConfirmChangesResponse:
        """Check that this replica's change log matches the changes that another replica sent to the caller."""
        self._check_token(request.after)
        self._abstain_if_diverged()
        state = self._state.store.state
        time_ms = state.change_log.time_ms if state.change_log else 0
        is_behind = state.position < ChangePosition.from_message(request.until) or time_ms < request.time_ms
        if is_behind:
            await self._await_read_barrier(context)
        confirmed = await self._read_store(lambda: _has_same_changes(self._state.store, request))
        return change_log_pb2.ConfirmChangesResponse(confirmed=confirmed, provenance=self._state.provenance.current)

    async def GetChangeLog(
        self, _request: change_log_pb2.GetChangeLogRequest, context: Context
    ) -> change_log_pb2.GetChangeLogResponse:
        """Return the state of the change log."""
        await self._await_read_barrier(context)
        state = self._state.store.state
        log_end = WatchToken(self._calls.cluster_id, state.position).to_message()
        return change_log_pb2.GetChangeLogResponse(
            status=build_change_log_status(state.change_log), log_end=log_end, provenance=self._state.provenance.current
        )

    async def GetSystemState(
        self, request: change_log_pb2.GetSystemStateRequest, context: Context
    ) -> change_log_pb2.SystemState:
        """Return the checksums of classes in the `system` database, where coordinators keep their documents."""
        await self._await_read_barrier(context)
        state = self._state.store.state
        checksums = await self._read_store(lambda: _read_class_checksums(self._state.store, request.class_names))
        return change_log_pb2.SystemState(
            checksums=checksums,
            role=state.replication.role,
            applied_index=state.position.log_index,
            was_standby=state.replication.HasField("source"),
            provenance=self._state.provenance.current,
        )

    async def SetChangeLog(self, request: change_log_pb2.SetChangeLogRequest, context: Context) -> ChangeLogStatus:
        """Turn the change log on or off."""
        timeout_s = self._calls.admit_change(context, request)
        command = SetChangeLog(enabled=request.enabled, limit_bytes=self._get_limit_bytes())
        await self._proposals.propose(timeout_s=timeout_s, set_change_log=command)
        return build_change_log_status(self._state.store.state.change_log)

    async def ReportArchived(self, request: change_log_pb2.ReportArchivedRequest, context: Context) -> ChangeLogStatus:
        """Record the position up to which changes are archived."""
        timeout_s = self._calls.admit_change(context, request)
        archived = self._check_token(request.archived)
        await self._proposals.propose(timeout_s=timeout_s, record_archived=archived.to_message())
        return build_change_log_status(self._state.store.state.change_log)

    async def GetReplication(
        self, _request: change_log_pb2.GetReplicationRequest, context: Context
    ) -> change_log_pb2.GetReplicationResponse:
        """Return the role of the cluster."""
        await self._await_read_barrier(context)
        return change_log_pb2.GetReplicationResponse(
            replication=self._state.store.state.replication, provenance=self._state.provenance.current
        )

    async def ApplyChanges(self, request: change_log_pb2.ApplyChangesRequest, context: Context) -> Replication:
        """Apply changes from the primary's archive to this standby cluster."""
        timeout_s = self._calls.admit_change(context, request)
        return (await self._proposals.propose(timeout_s=timeout_s, apply_changes=request)).replication

    async def ChangeRole(self, request: change_log_pb2.ChangeRoleRequest, context: Context) -> Replication:
        """Change the replication role of the cluster."""
        timeout_s = self._calls.admit_change(context, request)
        return (await self._proposals.propose(timeout_s=timeout_s, change_role=request)).replication

    async def ConfirmPromotionCheck(
        self, request: change_log_pb2.ConfirmPromotionCheckRequest, context: Context
    ) -> change_log_pb2.ConfirmPromotionCheckResponse:
        """Record that a coordinator has looked for promotion markers, and tell it whether it still has to."""
        self._calls.check_cluster_id(context)
        due_check_id = self._proposals.promotion_check.confirm(request.check_id)
        return change_log_pb2.ConfirmPromotionCheckResponse(due_check_id=due_check_id)

    async def _await_read_barrier(self, context: Context) -> None:
        self._calls.check_cluster_id(context)
        if self._calls.gate.stopping:
            raise self._calls.build_not_serving_error()
        self._check_not_awaiting_store()
        await self._consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))
        self._abstain_if_diverged()

    def _check_not_awaiting_store(self) -> None:
        """Raise Unavailable during a state transfer to this node, because no read barrier completes until it ends.

        The caller then treats this node as unreachable, without waiting for a timeout. The node must not abstain,
        because that would lower the number of confirmations that the archiver requires. See docs/decisions/0191.
        """
        node_id = self._state.node_id
        if any(transfer.node_id == node_id for transfer in self._consensus.list_state_transfers()):
            raise Unavailable(addresses=f"node {node_id}", seconds=0, detail="it is waiting for a state transfer")

    def _abstain_if_diverged(self) -> None:
        if self._state.node_id in self._state.store.state.diverged.named_at:
            raise NodeAbstains(node_id=self._state.node_id)

    async def _read_store[Result](self, read: Callable[[], Result]) -> Result:
        """Run `read` in a thread. Raise OutOfService if the store turns out to be damaged."""
        try:
            return await asyncio.wrap_future(await self._scheduler.submit(read))
        except (DamagedStore, DiskFailed) as error:
            raise self._calls.report_damage(error) from error

    def _check_token(self, token: changes_pb2.WatchToken) -> ChangePosition:
        """Check that a token was issued by this cluster, and return its position.

        A restored or salvaged cluster reuses the same positions for different changes.
        """
        if token.cluster_id != self._calls.cluster_id:
            raise WrongCluster(actual=self._calls.cluster_id, expected=token.cluster_id)
        return ChangePosition.from_message(token.position)

    async def _stream_changes(self, request: WatchRequest, context: Context, *, is_archiver: bool) -> None:
        """Stream changes to the client until the call is cancelled or fails.

        The stream starts after `request.after`, a token from an earlier response, or by default at the end of the log.
        Each iteration sends the next batch of changes, and waits if it has reached the end. While there are no
        changes, it periodically sends a progress message with the current position.

        A read barrier waits until this node has applied everything that the cluster has committed.
        """
        self._calls.check_cluster_id(context)
        if get_max_response_bytes(request) < _MIN_RESPONSE_BYTES:
            raise InvalidRequest(detail=f"`max_response_bytes` of a watch must be at least {_MIN_RESPONSE_BYTES}")
        after = self._check_token(request.after) if request.HasField("after") else None
        self._check_may_serve()

        # The token may come from another node. After the barrier, this node has reached that position too.
        await self._consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))
        end = self._state.store.state.position
        if after is not None and after.log_index > end.log_index:
            raise InvalidRequest(detail=f"a watch cannot begin after position {after}, because the log ends at {end}")

        user = "" if (caller := CALLER.get()) is None else caller.name
        watch = _Watch(
            request, context, is_archiver, user, closes_security=not has_right(RIGHT_SECURITY), position=after or end
        )
        # The first response contains no changes. It only reports the starting position.
        max_bytes = 0
        barrier_due_s = time.monotonic() + PROGRESS_INTERVAL_S
        with subscribe(self._flush_requested) as flush_requests:
            while True:
                self._check_cluster_not_replaced(watch)
                is_at_end = await self._advance_watch(watch, max_bytes)
                max_bytes = _READ_BYTES

                if is_at_end:
                    await self._wait_for_change(watch, flush_requests)
                if time.monotonic() >= barrier_due_s:
                    # Without this check, a partitioned node would keep reporting that there are no changes.
                    await self._consensus.await_read_barrier(timeout_s=ELECTION_WAIT_S)
                    barrier_due_s = time.monotonic() + PROGRESS_INTERVAL_S

    def _check_cluster_not_replaced(self, watch: _Watch) -> None:
        """Raise ClusterReplaced at once for a user, and after the last write for others. The archiver is exempt."""
        replication = self._state.store.state.replication
        if watch.is_archiver or not replication.successor_id:
            return
        check_token_is_current(replication)
        if watch.position >= ChangePosition.from_message(replication.demoted_at):
            raise ClusterReplaced(successor_id=replication.successor_id)

    def _check_may_serve(self) -> None:
        """Raise OutOfService if this node is stopping, is a backup replica, or has diverged."""
        gate = self._calls.gate
        if gate.stopping or gate.is_backup_replica or self._state.node_id in self._state.store.state.diverged.named_at:
            raise self._calls.build_not_serving_error()

    async def _wait_for_change(self, watch: _Watch, flush_requests: Subscription) -> None:
        """Wait until there is a change after the position of a watch, or until its next progress message is due."""
        while True:
            await flush_requests.wait(ARCHIVER_POLL_INTERVAL_S if watch.is_archiver else FAST_POLL_S)
            self._check_may_serve()
            change_log = self._state.store.state.change_log
            if change_log is None or change_log.last > watch.position or self._is_progress_due(watch):
                return

    def _is_progress_due(self, watch: _Watch) -> bool:
        """Return whether a watch must send a response now, even if it has no changes."""
        needs_flush = watch.is_archiver and watch.sent_position < self._flush_position
        return needs_flush or time.monotonic() >= watch.progress_due_s

    async def _advance_watch(self, watch: _Watch, max_bytes: int) -> bool:
        """Read about `max_bytes` of changes, and send them. Return whether the watch has reached the end of the log.

        A response without changes is sent only if a progress message is due.

        Raises:
            UnknownDatabase: the watched database no longer exists, and all its changes have been sent.
        """
        is_progress_due = self._is_progress_due(watch)
        self._check_may_serve()
        token = WatchToken(self._calls.cluster_id, watch.position)
        batch = await self._read_store(lambda: _read_batch(self._state.store, watch, token, max_bytes))

        if batch.has_changes or is_progress_due:
            reservation = self._try_reserve_memory(watch, len(batch.encoded_response))
            if reservation is None:
                # Free the batch before waiting. The position stays the same, so the next call reads it again.
                del batch
                await asyncio.sleep(PROGRESS_INTERVAL_S)
                await self._send_response(watch, WatchResponse(token=token.to_message()).SerializeToString())
                return False
            with reservation:
                await self._send_response(watch, batch.encoded_response)
            watch.sent_position = batch.position

        if batch.is_database_gone:
            raise UnknownDatabase(database=watch.request.database)
        watch.position = batch.position
        return batch.is_at_end

    def _try_reserve_memory(self, watch: _Watch, response_bytes: int) -> AbstractContextManager[object] | None:
        """Return a reservation to hold while a response is sent, or None if too many large responses are in memory.

        A response stays in memory until the client reads it, so slow clients could otherwise exhaust the memory.
        """
        if watch.is_archiver or response_bytes <= _LARGE_RESPONSE_BYTES:
            return contextlib.nullcontext()
        return self._large_response_slots.try_acquire(PRINCIPAL.get())

    async def _send_response(self, watch: _Watch, encoded_response: bytes) -> None:
        """Send a response, in fragments if it is large. Every response also counts as a progress message."""
        for message in split_into_fragments(encoded_response, get_max_response_bytes(watch.request)):
            await send_stream_message(watch.context, message, self._stall_s)
        watch.progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S


def _read_batch(store: Store, watch: _Watch, after: WatchToken, max_bytes: int) -> _ChangeBatch:
    """Read the next changes of a watch, and encode them as a WatchResponse. An empty `database` means all databases."""
    request = watch.request
    with store.open_change_log() as log:
        values, position, time_ms = log.read_changes(after.position, max_bytes)
    if database := request.database:
        schema = log.databases.get(database)
        # Look at the grant after the changes, because they may include a recovery that has added an id to it.
        granted_ids = find_granted_ids(store.state, watch.user, database)
        values = list(
            select_visible_changes(
                values, database, schema, granted_ids=granted_ids, closes_security=watch.closes_security
            )
        )
    elif not request.with_secrets:
        values = list(map(remove_secret, values))

    # Concatenating protobuf messages merges them, so the stored changes do not have to be encoded again.
    parts = [encode_protobuf_field(WatchResponse.CHANGES_FIELD_NUMBER, value) for value in values]
    token = WatchToken(after.cluster_id, position).to_message()
    parts.append(WatchResponse(token=token, time_ms=time_ms).SerializeToString())
    is_at_end = position >= log.position
    is_database_gone = is_at_end and bool(database) and database not in log.databases
    return _ChangeBatch(
        b"".join(parts), position, has_changes=bool(values), is_at_end=is_at_end, is_database_gone=is_database_gone
    )


def _has_same_changes(store: Store, request: change_log_pb2.ConfirmChangesRequest) -> bool:
    """Return whether the local changes in the requested range match the request's digest and log time."""
    after = ChangePosition.from_message(request.after.position)
    until = ChangePosition.from_message(request.until)
    with store.open_change_log() as log:
        # The sender used the same size limit. If this read does not reach `until`, the sender omitted changes.
        changes = log.read_changes(after, _READ_BYTES, until)
        next_key = log.find_key_after(changes.position)
    is_complete = after <= until <= log.position and (next_key is None or next_key.position > until)
    if not is_complete or request.time_ms > changes.time_ms:
        return False
    values = changes.values if request.with_secrets else map(remove_secret, changes.values)
    return compute_changes_digest(map(Change.FromString, values)) == request.digest


def _read_class_checksums(store: Store, class_names: Iterable[str]) -> dict[str, bytes]:
    checksums = dict.fromkeys(class_names, EMPTY_CHECKSUM)
    with store.open_view() as view, contextlib.suppress(UnknownDatabase):
        schema = view.get_schema(SYSTEM)
        tallies = read_cluster_tallies(schema.definition, view.scan_meta)
        for name in checksums.keys() & {definition.name for definition in schema.definition.classes}:
            checksums[name] = sum_checksums([tallies[cluster].checksum for cluster in schema.list_cluster_ids(name)])
    return checksums


def split_into_fragments(answer: bytes, limit_bytes: int) -> Iterator[bytes]:
    """Split an encoded WatchResponse into encoded messages of at most `limit_bytes` each."""
    if len(answer) <= limit_bytes:
        yield answer
        return
    fragment_bytes = min(limit_bytes - _FRAGMENT_OVERHEAD_BYTES, _LARGE_RESPONSE_BYTES)
    for begin in range(0, len(answer), fragment_bytes):
        end = begin + fragment_bytes
        yield WatchResponse(fragment=answer[begin:end], last_fragment=end >= len(answer)).SerializeToString()


# --- trimming


def plan_trim(log: ChangeLogView, limit_bytes: int) -> ChangePosition:
    """Return the last position to delete from the change log, or `log.state.complete_after` to delete nothing.

    A change log that exceeds `limit_bytes` is trimmed to slightly below the limit. Otherwise, only changes older than
    CHANGE_LOG_KEPT_S are deleted. Unarchived changes are deleted only if they alone exceed the limit.
    """
    state = log.state
    if state.size_bytes > limit_bytes:
        begin_offset = state.end_offset - int(limit_bytes * _TRIM_TARGET_SHARE)
        through = log.find_last_position(lambda key: key.offset < begin_offset)
        first_unarchived = log.find_key_after(state.archived)
        can_keep_unarchived = first_unarchived is None or state.end_offset - first_unarchived.offset <= limit_bytes
        if can_keep_unarchived:
            return log.find_last_position(lambda key: key.position <= min(through, state.archived))
        return through

    cutoff_ms = state.time_ms - CHANGE_LOG_KEPT_S * 1000
    oldest = log.find_key_after(state.complete_after)
    if oldest is None or oldest.time_ms > cutoff_ms - _TRIM_DELAY_MS:
        return state.complete_after
    return log.find_last_position(lambda key: key.position <= state.archived and key.time_ms <= cutoff_ms)


class ChangeLogTrimmer:
    """Trims the change log and advances its time while this node is the leader. Keep `run` running on every node.

    Args:
        limit_bytes: this node's size limit for the change log.
        refuses_writes: returns whether this node is rejecting writes because of a full disk.
    """

    def __init__(
        self,
        consensus: Consensus,
        store: Store,
        proposals: Proposer,
        *,
        limit_bytes: int,
        refuses_writes: Callable[[], bool],
    ) -> None:
        self._consensus = consensus
        self._store = store
        self._proposals = proposals
        self._limit_bytes = limit_bytes
        self._refuses_writes = refuses_writes
        self._accepted_writes_at_s = time.monotonic()
        self._last_time_ms = 0

    def get_limit_bytes(self) -> int:
        """Return the lowest size limit among this node and the voters that reported one."""
        disks = self._consensus.peers.get_voter_disk_states().values()
        return min([self._limit_bytes, *(disk.change_log_limit for disk in disks if disk.change_log_limit)])

    async def run(self, state_changed: Notifier) -> None:
        """Run until cancelled. `state_changed` is notified when the change log is enabled.

        Raises:
            DamagedStore, DiskFailed: the change log cannot be read.
        """
        with subscribe(state_changed) as changes:
            while True:
                while self._store.state.change_log is None:
                    await changes.wait()
                    self._accepted_writes_at_s = time.monotonic()
                # A notification does not end this pause, because the log is trimmed by age.
                await asyncio.sleep(SLOW_POLL_S)
                if not self._refuses_writes():
                    self._accepted_writes_at_s = time.monotonic()
                try:
                    await self._maintain_change_log()
                except DamagedStore, DiskFailed:
                    raise
                except QuiesceError as error:
                    _log.info("change log maintenance failed", error=str(error))

    async def _maintain_change_log(self) -> None:
        """Run one round of change log maintenance, if this node is the leader.

        Propose deleting the oldest changes if a trim is due or the size limit has changed. Otherwise, if the log was
        idle since the previous round, propose a command that only advances its clock.
        """
        state = self._store.state.change_log
        if state is None or not self._consensus.is_leader:
            return

        limit_bytes = self.get_limit_bytes()
        if time.monotonic() - self._accepted_writes_at_s >= _FULL_DISK_GRACE_S:
            # A full disk has blocked writes for a while, so shrink the log to free space.
            limit_bytes = min(limit_bytes, CHANGE_LOG_FULL_DISK_BYTES)

        through = await asyncio.to_thread(self._plan_trim, limit_bytes)
        already_trimmed_through = state.complete_after
        is_trim_due = through > already_trimmed_through
        if is_trim_due or limit_bytes != state.limit_bytes:
            if through > max(state.archived, already_trimmed_through):
                _log.warning("trimming changes that are not archived", through=str(through), limit=limit_bytes)
            command = TrimChanges(through=through.to_message(), limit_bytes=limit_bytes)
            hit_failpoint("node.changes.trim.before")
            await self._proposals.propose(timeout_s=ELECTION_WAIT_S, trim_changes=command)
            hit_failpoint("node.changes.trim.after")
        elif state.time_ms == self._last_time_ms:
            # The log's clock has not moved since the previous round. Advance it, because a point in time becomes
            # restorable only when the archive shows that the log has passed it.
            await self._proposals.propose(timeout_s=ELECTION_WAIT_S, advance_clock=AdvanceClock())
        self._last_time_ms = (self._store.state.change_log or state).time_ms

    def _plan_trim(self, limit_bytes: int) -> ChangePosition:
        with self._store.open_change_log() as log:
            return plan_trim(log, limit_bytes)
