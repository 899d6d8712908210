"""The state machine that Raft's applier drives: applies each committed log entry to the store exactly once.

Changes are buffered, and are flushed together with the applied index, so that a restart resumes at the right command.
"""

import math
import threading
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce.errors import DamagedStore, StoreClosed
from quiesce.internal.v1.peer_pb2 import DivergedNodes, Membership, Outcome, TermHistory
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.v1.node_pb2 import CheckpointPosition, ClusterLevel
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import Notifier
from quiesce_core.schema.system import SYSTEM
from quiesce_node.raft.applier import CheckpointMetadata, CommittedEntry
from quiesce_node.state import change_log, membership
from quiesce_node.state.checkpoints import Checkpoints, RunInBackground
from quiesce_node.state.commands import CommandPosition, apply_command, decode_commands
from quiesce_node.state.divergence import compute_replica_digest
from quiesce_node.state.sessions import SESSION_NUMBER_BITS
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import close_on_error
from quiesce_node.store.metadata import NO_LEASES
from quiesce_node.store.provenance import ProvenanceFile
from quiesce_node.store.store import Store, StoreFileSystem

# Flush to the store after this many bytes of log entries. Batches must stay small, because rocksdict holds the GIL
# during a write, for about 10 ms per MiB.
FLUSH_BYTES = 1 << 20
# Also flush after this many bytes of index keys, even in the middle of an entry.
FLUSH_INDEX_BYTES = 1 << 20
# Likewise for rewritten records. This exceeds the record size limit, so that many edges at one vertex share a flush.
FLUSH_REWRITTEN_BYTES = 16 << 20
# The number of recent digests to keep. A replica that lags by this many comparisons can no longer be compared.
_KEPT_DIGESTS = 8


@dataclass(frozen=True, slots=True)
class StateHooks:
    """What the state machine needs from the node around it. All hooks are called on the applier's thread."""

    # Called before applied entries are written to the store. It blocks while the data directory is frozen.
    before_write: Callable[[], None]
    # Whether there is enough free space for a checkpoint that verifies another node's snapshot. A checkpoint for the
    # node's own lease is always taken.
    may_verify: Callable[[], bool]
    # Called with the lease epoch and the log position after a checkpoint is taken.
    on_checkpoint: Callable[[int, CheckpointPosition], None]
    # Takes over the linking and the removal of a checkpoint's tables. The work must have ended before `close`.
    run_in_background: RunInBackground


# For replaying a log outside a running node, where no client waits and no backup reads the checkpoints.
OFFLINE_HOOKS = StateHooks(
    before_write=lambda: None,
    may_verify=lambda: True,
    on_checkpoint=lambda _, __: None,
    run_in_background=lambda work: work(),
)


class ReplicatedState:
    """The state machine in `<directory>/store`, with its checkpoints in `<directory>/checkpoints`.

    Only the applier's thread may call `apply` and `install_checkpoint`. Any thread may create a checkpoint, sync the
    store, or use store views. Callbacks run on the applier's thread, after the change that they report has been written
    to the store.

    `apply` syncs only to create a column family, because its entries are durable in the Raft log. RocksDB syncs its
    write-ahead log whenever it flushes a memtable, which bounds how much is applied again after a power failure.

    Raises:
        DirectoryInUse, DamagedStore, DiskFailed: the store cannot be opened.
        NodeBelowLevel: the cluster needs a newer version of this program.
    """

    def __init__(
        self, directory: Path, node_id: int, files: StoreFileSystem | None = None, *, hooks: StateHooks
    ) -> None:
        """Open the Raft state machine's store, and delete stale checkpoints.

        A backup's checkpoint lives only as long as the backup lease under which it was taken. A lease is identified
        by its epoch.
        """
        files = files or StoreFileSystem()
        self.node_id = node_id
        self.hooks = hooks

        # Notified when the metadata has changed (see `_get_metadata`), but not for writes of records.
        self.changed = Notifier()
        # Measures the time spent applying each user's commands.
        self.stopwatch = UserStopwatch()
        # When the last client write was applied, on the monotonic clock. No replicated state depends on it.
        self.last_client_write_s = -math.inf
        # The digests from recent replica comparisons, by log index. Never modified in place, so any thread may read it.
        self.digests: Mapping[int, bytes] = {}
        # The log index of the last checkpoint that this process installed, or 0.
        self.installed_index = 0

        self.store = Store(directory / "store", files)
        # Held during `apply`, so that other threads can only complete checkpoints between calls. Clients wait for this
        # lock, so another thread must not sync while it holds it.
        self._lock = threading.Lock()
        # Keeps the store from being replaced or closed while another thread syncs or links it. Take it before `_lock`.
        self._replacement_lock = threading.Lock()
        with close_on_error(self.store.close):
            self._working = WorkingState(self.store)
            self.provenance = ProvenanceFile(self.store, node_id, files)
            self.checkpoints = Checkpoints(
                directory / "checkpoints",
                files,
                lambda work: self.hooks.run_in_background(work),  # noqa: PLW0108 - the hooks can be replaced
                self._get_lease_epoch(),
            )
        # The log position of a checkpoint that must be taken as soon as its entry is applied.
        self._pending_checkpoint: CheckpointPosition | None = None
        self._notified_metadata = self._get_metadata()
        # The leases when checkpoints were last removed.
        self._previous_leases = self.store.state.leases
        # Whether a checkpoint was begun since then. Its lease may begin and end within one batch of entries.
        self._has_new_checkpoint = False

    @property
    def applied(self) -> tuple[int, int]:
        """The index and term of the last entry that has been fully written to the store."""
        return self.store.state.applied

    @property
    def membership(self) -> Membership | None:
        """The membership as of the last applied entry, or None if none has been replicated yet. Do not modify it."""
        return self.store.state.membership

    @property
    def term_history(self) -> TermHistory:
        """The terms of the applied entries."""
        state = self.store.state
        applied_index, _ = state.applied
        return TermHistory(starts=state.terms.starts, last_index=applied_index)

    @property
    def level(self) -> ClusterLevel:
        """The cluster level as of the last applied entry. Do not modify it."""
        return self.store.state.level

    def get_digests_with_provenance(self) -> tuple[Mapping[int, bytes], Provenance]:
        """Return the digests, and a provenance that describes the same store. Any thread may call this."""
        while True:
            provenance = self.provenance.current
            digests = self.digests
            if provenance is self.provenance.current:
                return digests, provenance

    def get_session_owner(self, session_id: int) -> str:
        """Return the user who opened a session, or an empty string if unknown."""
        return self._working.sessions.get_owner(session_id)

    def read_outcome(self, session_id: int, sequence: int) -> Outcome | None:
        """Return a write's stored outcome, including the request digest, or None. Any thread may call this.

        Raises:
            StoreClosed, DamagedStore, DiskFailed: the store cannot be read.
        """
        # Check in memory before opening a view, because almost all writes are not retries.
        if not self._working.sessions.has_outcome(session_id, sequence):
            return None
        key = keys.outcome_key(session_id, sequence)
        with self.store.open_view() as view:
            rows = dict(view.scan_meta(key, keys.get_prefix_end(key)))
        return Outcome.FromString(rows[key]) if key in rows else None

    def is_future_session(self, session_id: int) -> bool:
        """Return whether a session id refers to a log entry that this node has not applied yet."""
        opening_index = session_id >> SESSION_NUMBER_BITS
        applied_index, _ = self.applied
        return opening_index > applied_index

    def compute_work_limit(self, user: str) -> int:
        """Return the `work_limit` for a write that this user proposes now."""
        return self._working.user_work.compute_limit(user)

    def apply(
        self, entries: Sequence[CommittedEntry], awaited_ids: Container[int] | None = None
    ) -> list[tuple[int, Outcome]]:
        """Apply committed log entries in order, and write their effects to the store in batches.

        Entries that were already applied are skipped. If an entry requests a checkpoint, it is taken immediately after
        that entry. Returns (proposal id, outcome) for the commands in `awaited_ids`, or for all commands if it is None.

        After any of the following errors, the state must be reopened.

        Raises:
            DamagedStore: the store is damaged, or an entry is missing or cannot be decoded.
            UpgradeRequired: an entry needs a newer version. Nothing of that entry is applied.
            DiskFailed: a disk operation failed, or the disk is full.
        """
        outcomes: list[tuple[int, Outcome]] = []
        with self._lock:
            unflushed_bytes = 0
            for entry in entries:
                applied_index, _ = self._working.state.applied
                if entry.index <= applied_index:
                    continue
                self._apply_entry(entry, awaited_ids, outcomes)
                unflushed_bytes += len(entry.data)
                if self._pending_checkpoint is not None:
                    # This also flushes.
                    self._create_checkpoint()
                    unflushed_bytes = 0
                elif unflushed_bytes >= FLUSH_BYTES:
                    self.hooks.before_write()
                    self._working.flush()
                    unflushed_bytes = 0

            has_unflushed_changes = self._working.state is not self.store.state
            if has_unflushed_changes:
                self.hooks.before_write()
                self._working.flush()
            # Stop charging apply time to the user of the last command.
            self.stopwatch.switch_user(None)

        self._handle_metadata_changes()
        return outcomes

    def create_local_checkpoint(self, directory: Path) -> None:
        """Write a copy of the store to `directory`, which must not exist, for a worker process on this node.

        Raises:
            DamagedStore, DiskFailed: a file of the store is missing, a disk operation failed, or the disk is full.
            StoreClosed: the store is closed.
        """
        with self._hold_store():
            self.store.create_checkpoint(directory, self._lock)

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        """Write a copy of the store that can become the store of another node. See `create_local_checkpoint`.

        Both stores durably record their common origin. The copy itself is not synced, because its receiver does that.
        """
        with self._hold_store():
            # Otherwise the copy would include up to 64 MiB of uncompressed write-ahead logs.
            self.store.engine.flush()
            state = self.store.create_checkpoint(directory, self._lock)
            index, term = state.applied
            # The origin describes this store at `index`, so a power failure must not roll the store back before it.
            self.store.engine.sync()
            self.provenance.record_copy(directory, index)
        return CheckpointMetadata(index, term, state.membership)

    @contextmanager
    def _hold_store(self) -> Iterator[None]:
        """Keep the current store open during the block, while entries are applied to it. Raises StoreClosed."""
        with self._replacement_lock:
            if self.store.engine.closed:
                raise StoreClosed
            yield

    def install_checkpoint(self, directory: Path) -> None:
        """Replace the state with the checkpoint in `directory`, which is moved. Open views keep seeing the old state.

        Raises:
            DamagedStore: the checkpoint is invalid. The old state is kept.
            NodeBelowLevel: the checkpoint needs a newer version of this program. The old state is kept.
            DiskFailed: a disk operation failed, or the disk is full.
        """
        self.checkpoints.cancel_preparation()
        with self._replacement_lock, self._lock, self.provenance.replace_store():
            self.store.replace_with_checkpoint(directory)
            self._working = WorkingState(self.store)
            self._pending_checkpoint = None
            self.digests = {}
            self.installed_index = self.applied[0]
        self._handle_metadata_changes()
        self.checkpoints.remove_all_except(self._get_lease_epoch())

    def start_new_cluster(self, index: int, term: int, members: Membership) -> None:
        """Turn the current state into the initial state of a new cluster, at log position (`index`, `term`).

        The leases, the list of diverged nodes, the provenance and the change log are discarded.

        Raises:
            DiskFailed: a disk operation failed, or the disk is full.
        """
        with self._lock:
            self._working.set_leases(NO_LEASES)
            self._working.set_membership(members)
            # The new cluster reuses the node ids.
            self._working.set_diverged(DivergedNodes())
            self.provenance.update(lambda provenance: provenance.CopyFrom(Provenance(store_id=provenance.store_id)))
            # The positions in the change log refer to the old cluster's history.
            change_log.delete_change_log(self._working)
            self._working.set_applied(index, term)
            self._working.flush()
        self._handle_metadata_changes()

    def sync_applied_entries(self) -> int:
        """Make all applied entries durable, and return the last index. The Raft log is not needed up to that index.

        Entries may be applied meanwhile. If the store is closed, this returns 0.

        Raises:
            DiskFailed: a disk operation failed.
        """
        with suppress(StoreClosed), self._hold_store():
            # Read the index first, because the sync may miss the writes that begin after it.
            index, _ = self.applied
            self.store.engine.sync()
            return index
        return 0

    def close(self) -> None:
        """Make everything durable and close the store."""
        with self._replacement_lock, self._lock:
            self.store.close()

    def _apply_entry(
        self, entry: CommittedEntry, awaited_ids: Container[int] | None, outcomes: list[tuple[int, Outcome]]
    ) -> None:
        """Apply the commands of the next log entry to the working state, and append awaited outcomes to `outcomes`.

        An entry batches several commands. To bound memory use, their effects may be flushed partway through, together
        with the number of commands done, so that a restart resumes at the next command.

        Two commands need the state as of the end of the entry. For `compare_replicas`, the store's digest is recorded
        here. For `checkpoint`, the position is left in `_pending_checkpoint`, and the caller takes the checkpoint.
        """
        working = self._working
        commands_done = working.state.commands_applied
        last_index, _ = working.state.applied
        # An empty store (index 0) has no previous entry to compare with.
        if last_index and entry.index != last_index + 1:
            raise DamagedStore(
                path=self.store.directory, detail=f"log entry {last_index + 1} is missing before entry {entry.index}"
            )
        try:
            commands = decode_commands(entry.data, entry.index, self.node_id) if entry.data else ()
        except DecodeError as error:
            raise DamagedStore(path=self.store.directory, detail=f"entry {entry.index}: {error}") from error
        if any(command.write.database not in ("", SYSTEM) for command in commands):
            self.last_client_write_s = time.monotonic()

        seen_kinds: set[str | None] = set()
        for number, command in enumerate(commands):
            kind = command.WhichOneof("command")
            position = CommandPosition(entry.index, entry.term, number, kind in seen_kinds)
            seen_kinds.add(kind)
            # If a crash interrupted this entry, its first commands are already in the store.
            if number < commands_done:
                continue

            if command.user != self.stopwatch.user:
                self.stopwatch.switch_user(command.user)
            outcome = apply_command(working, command, position)
            # Drop outcomes that are not awaited. A node that is catching up applies thousands of commands in one
            # call, and each outcome can be megabytes in size.
            if awaited_ids is None or command.proposal_id in awaited_ids:
                outcomes.append((command.proposal_id, outcome))
            # Only a successful `checkpoint` command returns a log position. The leased node takes the checkpoint for
            # its backup. With `verify`, other voters take one too, to compare their data with that backup.
            if outcome.HasField("log_position") and (
                self._is_leased_node() or (command.checkpoint.verify and self._should_checkpoint_for_verification())
            ):
                self._pending_checkpoint = outcome.log_position
            pending = working.pending
            if pending.index_bytes >= FLUSH_INDEX_BYTES or pending.rewritten_bytes >= FLUSH_REWRITTEN_BYTES:
                working.flush(commands_done=number + 1)

        working.set_applied(entry.index, entry.term)
        self._plan_checkpoint(entry.index, seen_kinds)
        if "compare_replicas" in seen_kinds:
            self._record_digest(entry.index)

    def _plan_checkpoint(self, index: int, kinds: Container[str | None]) -> None:
        """After an entry with these kinds of commands, prepare a backup's checkpoint, or give up a needless one."""
        if self._pending_checkpoint is not None and self._get_lease_epoch() != self._pending_checkpoint.epoch:
            # A later command in this entry ended the lease, so the checkpoint is no longer needed.
            self._pending_checkpoint = None
        if "checkpoint" in kinds and self._pending_checkpoint is None:
            self.checkpoints.cancel_preparation()
            return
        # A lease's epoch is the index of the entry that granted it. Its holder requests the checkpoint next.
        has_new_lease = "acquire_backup_lease" in kinds and self._get_lease_epoch() == index
        if has_new_lease and (self._is_leased_node() or self._should_checkpoint_for_verification()):
            self.checkpoints.prepare(self.store, index)
            self._has_new_checkpoint = True

    def _record_digest(self, index: int) -> None:
        self._working.flush()
        digests = [*self.digests.items(), (index, compute_replica_digest(self.store.engine))]
        self.digests = dict(digests[-_KEPT_DIGESTS:])

    def _create_checkpoint(self) -> None:
        """Flush the state as of the entry that requested a checkpoint, and take the checkpoint for its lease epoch."""
        log_position = self._pending_checkpoint
        self._pending_checkpoint = None
        self._working.flush()
        if log_position is not None:
            hit_failpoint("node.checkpoint.applied")
            self.checkpoints.create(self.store, log_position.epoch)
            self._has_new_checkpoint = True
            hit_failpoint("node.checkpoint.taken")
            self.hooks.on_checkpoint(log_position.epoch, log_position)
            hit_failpoint("node.checkpoint.noted")

    def _get_lease_epoch(self) -> int | None:
        """Return the epoch of the backup lease, even if it is for another node. Checkpoints belong to an epoch."""
        lease = self._working.state.leases.backup
        return lease.epoch if lease is not None else None

    def _is_leased_node(self) -> bool:
        lease = self._working.state.leases.backup
        return lease is not None and lease.node_id == self.node_id

    def _should_checkpoint_for_verification(self) -> bool:
        """Return whether this node keeps a checkpoint to verify the snapshot of another node."""
        members = self._working.state.membership
        return (members is None or self.node_id in membership.list_voter_ids(members)) and self.hooks.may_verify()

    def _handle_metadata_changes(self) -> None:
        """Remove the checkpoints of a lease that has ended, and wake the tasks that depend on the metadata."""
        leases = self.store.state.leases
        if leases is not self._previous_leases or self._has_new_checkpoint:
            self._previous_leases = leases
            self._has_new_checkpoint = False
            self.checkpoints.remove_all_except(self._get_lease_epoch())
        if (metadata := self._get_metadata()) != self._notified_metadata:
            self._notified_metadata = metadata
            self.changed.notify()

    def _get_metadata(self) -> tuple[object, ...]:
        """Return the values whose changes `changed` announces."""
        state = self.store.state
        return (
            state.leases,
            state.membership,
            state.level,
            state.databases,
            state.dropped_databases,
            state.diverged,
            state.change_log is None,
            state.is_first_admin_closed,
            self.digests,
            self.installed_index,
        )


class UserStopwatch:
    """Measures the time spent applying each user's commands. No replicated state depends on it.

    The time for a flush is charged to the user of the last command. Any thread may read `seconds`.
    """

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        # The user who is currently being charged, or None while the stopwatch is stopped.
        self.user: str | None = None
        self._switched_at_s = 0.0

    def switch_user(self, user: str | None) -> None:
        """Charge the elapsed time to the current user, and start timing `user`. None stops the stopwatch."""
        now_s = time.monotonic()
        if self.user is not None:
            self.seconds[self.user] = self.seconds.get(self.user, 0.0) + now_s - self._switched_at_s
        self.user = user
        self._switched_at_s = now_s
