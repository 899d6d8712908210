"""The state machine of the log: applies the commands of each committed entry to the store exactly once.

It also takes the checkpoints of this node. Each has a directory named after the epoch of the lease under which it was
taken.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce.errors import DamagedStore
from quiesce.internal.v1.peer_pb2 import DivergedNodes, Membership, Outcome
from quiesce.v1.node_pb2 import CheckpointPosition, ClusterLevel, ReplicaLease
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.schema.system import SYSTEM
from quiesce_node.raft.applier import CheckpointMetadata, CommittedEntry
from quiesce_node.state import change_log, membership
from quiesce_node.state.commands import CommandPosition, apply_command, decode_commands
from quiesce_node.state.divergence import compute_replica_digest
from quiesce_node.state.sessions import SESSION_NUMBER_BITS
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import close_on_error
from quiesce_node.store.store import Store, StoreFileSystem

# After this many bytes of entries, the changes are written to the store. rocksdict holds the interpreter lock during a
# write, about 10 ms for each MiB.
FLUSH_BYTES = 1 << 20
# After this many bytes of index keys they are written too, even in the middle of an entry.
FLUSH_INDEX_BYTES = 1 << 20
# The same for rewritten records. It exceeds the largest record, so that the edges at one vertex share a write.
FLUSH_REWRITTEN_BYTES = 16 << 20
# After this many entries or bytes, the store is synced. After a power failure, a node applies about that much again.
SYNC_ENTRIES = 65_536
SYNC_BYTES = 16 << 20
# A replica can be compared with another one that lags by fewer comparisons than this.
_KEPT_DIGESTS = 8


class ReplicatedState:
    """The state machine in `<directory>/store`, with its checkpoints in `<directory>/checkpoints`.

    Only the applier's thread may call `apply`, `install_checkpoint` and `sync_applied_entries`. Any thread may call
    `create_checkpoint` and use the views of the store. The callbacks run on the applier's thread, after the store has
    the change that they report.

    Raises:
        DirectoryInUse, DamagedStore, DiskFailed: the store cannot be opened.
        NodeBelowLevel: the cluster needs a newer version of this program.
    """

    def __init__(self, directory: Path, node_id: int, files: StoreFileSystem | None = None) -> None:
        files = files or StoreFileSystem()
        self.node_id = node_id
        self.on_lease_changed: Callable[[ReplicaLease | None], None] = lambda _: None
        self.on_checkpoint: Callable[[int, CheckpointPosition], None] = lambda _, __: None
        self.stopwatch = UserStopwatch()
        # When the last write of a client was applied, on the monotonic clock. No replicated state depends on it.
        self.last_client_write_s = -math.inf
        # Whether there is enough free space for a checkpoint that verifies another node's snapshot. A checkpoint for
        # the node's own lease is always taken.
        self.may_verify: Callable[[], bool] = lambda: True
        # Called before applied entries are written to the store. It may block.
        self.before_write: Callable[[], None] = lambda: None
        # The digests at the latest comparisons, by log index. It is replaced as a whole, so any thread may read it.
        self.digests: Mapping[int, bytes] = {}
        # The log index of the last checkpoint that was installed since the start.
        self.installed_index = 0
        self.store = Store(directory / "store", files)
        self.checkpoints = Checkpoints(directory / "checkpoints", files)
        # Held while entries are applied, so that a checkpoint for another node is taken between two calls.
        self._lock = threading.Lock()
        with close_on_error(self.store.close):
            self._working = WorkingState(self.store)
        # The log position of a checkpoint that must be taken as soon as its entry is applied.
        self._log_position: CheckpointPosition | None = None
        # Entries and bytes that were applied since the last sync of the store.
        self._unsynced_entries = 0
        self._unsynced_bytes = 0
        self._notified_lease = self.store.state.lease
        with close_on_error(self.store.close):
            self.checkpoints.remove_all_except(self._get_lease_epoch())

    @property
    def applied(self) -> tuple[int, int]:
        """Index and term of the last entry whose effects are all in the store."""
        return self.store.state.applied

    @property
    def membership(self) -> Membership | None:
        """The membership as of the last applied entry, or None if none is replicated yet. Must not be changed."""
        return self.store.state.membership

    @property
    def level(self) -> ClusterLevel:
        """The level of the cluster as of the last applied entry. Must not be changed."""
        return self.store.state.level

    def get_session_owner(self, session_id: int) -> str:
        """Return the user that has opened a session; empty if this is not known."""
        return self._working.sessions.get_owner(session_id)

    def read_outcome(self, session_id: int, sequence: int) -> Outcome | None:
        """Return the stored outcome of a write with the digest of its request, or None. Any thread may call this.

        Raises:
            StoreClosed, DamagedStore, DiskFailed: the store cannot be read.
        """
        # Nearly all writes are new, and need no view.
        if not self._working.sessions.has_outcome(session_id, sequence):
            return None
        key = keys.outcome_key(session_id, sequence)
        with self.store.open_view() as view:
            rows = dict(view.scan_meta(key, keys.get_prefix_end(key)))
        return Outcome.FromString(rows[key]) if key in rows else None

    def is_future_session(self, session_id: int) -> bool:
        """Return whether the id of a session belongs to an entry that is not applied yet."""
        return session_id >> SESSION_NUMBER_BITS > self.applied[0]

    def compute_work_limit(self, user: str) -> int:
        """Return the `work_limit` for a write of a user that is proposed now."""
        return self._working.user_work.compute_limit(user)

    def apply(
        self, entries: Sequence[CommittedEntry], awaited_ids: Container[int] | None = None
    ) -> list[tuple[int, Outcome]]:
        """Apply entries in order. Return (proposal_id, outcome) of each command, or of those in `awaited_ids`.

        Entries that were applied already are skipped. After any of these errors the state must be opened again.

        Raises:
            DamagedStore: the store is damaged, or an entry is missing or cannot be decoded.
            UpgradeRequired: an entry needs a newer version. Nothing of that entry is applied.
            DiskFailed: a disk operation failed, or the disk is full.
        """
        outcomes: list[tuple[int, Outcome]] = []
        with self._lock:
            unflushed_bytes = 0
            for entry in entries:
                if entry.index <= self._working.state.applied[0]:
                    continue
                self._apply_entry(entry, awaited_ids, outcomes)
                unflushed_bytes += len(entry.data)
                self._unsynced_entries += 1
                self._unsynced_bytes += len(entry.data)
                if self._log_position is not None:
                    self._create_checkpoint()
                    unflushed_bytes = 0
                elif unflushed_bytes >= FLUSH_BYTES:
                    self.before_write()
                    self._working.flush()
                    unflushed_bytes = 0
            if self._working.state is not self.store.state:
                self.before_write()
                self._working.flush()
            self.stopwatch.switch_user(None)
        if self._unsynced_entries >= SYNC_ENTRIES or self._unsynced_bytes >= SYNC_BYTES:
            self.sync_applied_entries()
        self._notify_lease_change()
        return outcomes

    def create_checkpoint(self, directory: Path, *, durable: bool = True) -> CheckpointMetadata:
        """Write a copy of the store to `directory`, which must not exist. For `durable`, see `Store.create_checkpoint`.

        Raises:
            DiskFailed: a disk operation failed, or the disk is full.
        """
        with self._lock:
            self.store.create_checkpoint(directory, durable=durable)
            return CheckpointMetadata(*self.store.state.applied, self.membership)

    def install_checkpoint(self, directory: Path) -> None:
        """Replace the state with such a copy. Its directory is moved. Open views keep the old state.

        Raises:
            DamagedStore: it is not a valid copy. The old state stays.
            NodeBelowLevel: it needs a newer version of this program. The old state stays.
            DiskFailed: a disk operation failed, or the disk is full.
        """
        with self._lock:
            self.store.replace_with_checkpoint(directory)
            self._working = WorkingState(self.store)
            self._log_position = None
            self.digests = {}
            self.installed_index = self.applied[0]
        self._notify_lease_change()
        self.checkpoints.remove_all_except(self._get_lease_epoch())

    def start_new_cluster(self, index: int, term: int, members: Membership) -> None:
        """Make the current state the first state of a new cluster, at (`index`, `term`), without lease and changes.

        Raises:
            DiskFailed: a disk operation failed, or the disk is full.
        """
        with self._lock:
            self._working.set_lease(None)
            self._working.set_membership(members)
            # The new cluster uses the node ids again.
            self._working.set_diverged(DivergedNodes())
            # Its positions belong to the old cluster's history.
            change_log.delete_change_log(self._working)
            self._working.set_applied(index, term)
            self._working.flush()
        self._notify_lease_change()

    def sync_applied_entries(self) -> int:
        """Make all applied entries durable, and return the last index. Only later entries are still needed in the log.

        Raises:
            DiskFailed: a disk operation failed.
        """
        index = self.store.state.applied[0]
        self.store.engine.sync()
        self._unsynced_entries = self._unsynced_bytes = 0
        return index

    def close(self) -> None:
        """Make everything durable and close the store."""
        with self._lock:
            self.store.close()

    def _apply_entry(
        self, entry: CommittedEntry, awaited_ids: Container[int] | None, outcomes: list[tuple[int, Outcome]]
    ) -> None:
        working = self._working
        commands_done = working.state.commands_applied
        last_index = working.state.applied[0]
        if last_index and entry.index != last_index + 1:
            raise DamagedStore(
                path=self.store.directory, detail=f"entry {last_index + 1} is missing before {entry.index}"
            )
        try:
            commands = decode_commands(entry.data, entry.index, self.node_id) if entry.data else ()
        except DecodeError as error:
            raise DamagedStore(path=self.store.directory, detail=f"entry {entry.index}: {error}") from error
        if any(command.write.database not in ("", SYSTEM) for command in commands):
            self.last_client_write_s = time.monotonic()
        after_drain = False
        has_comparison = False
        for number, command in enumerate(commands):
            position = CommandPosition(entry.index, entry.term, number, after_drain)
            after_drain = after_drain or command.HasField("acquire_lease")
            has_comparison = has_comparison or command.HasField("compare_replicas")
            # If a crash interrupted the entry, the store has the effects of its first commands already.
            if number < commands_done:
                continue
            if command.user != self.stopwatch.user:
                self.stopwatch.switch_user(command.user)
            outcome = apply_command(working, command, position)
            # A node that catches up applies thousands of commands at once, and each outcome may have megabytes.
            if awaited_ids is None or command.proposal_id in awaited_ids:
                outcomes.append((command.proposal_id, outcome))
            if outcome.HasField("log_position") and (
                self._has_lease() or (command.checkpoint.verify and self._should_checkpoint_for_verification())
            ):
                self._log_position = outcome.log_position
            pending = working.pending
            if pending.index_bytes >= FLUSH_INDEX_BYTES or pending.rewritten_bytes >= FLUSH_REWRITTEN_BYTES:
                working.flush(commands_done=number + 1)
        working.set_applied(entry.index, entry.term)
        if self._log_position is not None and self._get_lease_epoch() != self._log_position.epoch:
            self._log_position = None
        if has_comparison:
            self._record_digest(entry.index)

    def _record_digest(self, index: int) -> None:
        self._working.flush()
        digests = [*self.digests.items(), (index, compute_replica_digest(self.store.engine))]
        self.digests = dict(digests[-_KEPT_DIGESTS:])

    def _create_checkpoint(self) -> None:
        """Write the state as of the checkpoint's entry, and keep a checkpoint of it under its epoch."""
        log_position = self._log_position
        self._log_position = None
        self._working.flush()
        if log_position is not None:
            hit_failpoint("node.checkpoint.applied")
            self.checkpoints.create(self.store, log_position.epoch)
            hit_failpoint("node.checkpoint.taken")
            self.on_checkpoint(log_position.epoch, log_position)
            hit_failpoint("node.checkpoint.noted")

    def _get_lease_epoch(self) -> int | None:
        """Return the epoch of the current lease, even if it is for another node. Checkpoints belong to an epoch."""
        lease = self._working.state.lease
        return lease.epoch if lease is not None else None

    def _has_lease(self) -> bool:
        lease = self._working.state.lease
        return lease is not None and lease.node_id == self.node_id

    def _should_checkpoint_for_verification(self) -> bool:
        """Return whether this node keeps a checkpoint to verify the snapshot of another node."""
        members = self._working.state.membership
        return (members is None or self.node_id in membership.list_voter_ids(members)) and self.may_verify()

    def _notify_lease_change(self) -> None:
        lease = self.store.state.lease
        if lease is self._notified_lease:
            return
        self._notified_lease = lease
        self.checkpoints.remove_all_except(self._get_lease_epoch())
        self.on_lease_changed(lease)


class UserStopwatch:
    """Adds up the time of the apply for each user. No replicated state depends on it.

    A write to the store counts for the user of the last command. Any thread may read `seconds`.
    """

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        # None: the stopwatch stands still.
        self.user: str | None = None
        self._switched_at_s = 0.0

    def switch_user(self, user: str | None) -> None:
        """Count the time from now on for another user."""
        now_s = time.monotonic()
        if self.user is not None:
            self.seconds[self.user] = self.seconds.get(self.user, 0.0) + now_s - self._switched_at_s
        self.user = user
        self._switched_at_s = now_s


class Checkpoints:
    """The directories `<data>/checkpoints/<epoch>`. Each is complete or absent."""

    def __init__(self, directory: Path, files: StoreFileSystem) -> None:
        self.directory = directory
        self._files = files

    def create(self, store: Store, epoch: int) -> None:
        """Take a checkpoint of the store. It replaces an earlier one of the same epoch.

        Raises:
            DiskFailed: a disk operation failed, or the disk is full.
        """
        directory = self.get_path(epoch)
        self._files.remove_tree(directory)
        # The store must not stop for longer. After a power failure, `DataDirectory.find_checkpoint` ignores the
        # checkpoint.
        store.create_checkpoint(directory, durable=False)

    def list_epochs(self) -> list[int]:
        """Return the epochs that have a checkpoint, in ascending order."""
        return sorted(int(entry.name) for entry in self._files.list_directories(self.directory) if entry.name.isdigit())

    def get_path(self, epoch: int) -> Path:
        """Return the path of an epoch's checkpoint, which may not exist."""
        return self.directory / str(epoch)

    def remove_all_except(self, epoch: int | None) -> None:
        """Remove the checkpoints of all other epochs, and incomplete ones that a crash left. None: remove all."""
        for entry in self._files.list_directories(self.directory):
            if entry.name != str(epoch):
                self._files.remove_tree(entry)
