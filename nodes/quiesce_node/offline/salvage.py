"""Implements `quiesce nodes salvage`, which creates a new cluster from one surviving node after the quorum is lost.

`read_survivor` reads the stopped node's directory, `require_leaderless_peers` confirms that the old cluster has no
leader, and `salvage_node` builds the new cluster's first node in another directory. The survivor's directory is never
modified. See docs/runbooks/majority-lost.md.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce.addresses import to_client_address
from quiesce.client.connections import ConnectionPool
from quiesce.durations import QUICK_TIMEOUT_S
from quiesce.errors import ClusterAlive, DamagedLog, QuiesceError, WritesLost, build_disk_error
from quiesce.internal.v1.peer_pb2 import LogEntry, Membership
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.base import durable_files
from quiesce_core.server.daemon_certificate import (
    find_command_credentials,
    get_daemon_credentials,
    get_process_certificate,
)
from quiesce_core.snapshot.lineage import generate_cluster_id
from quiesce_node.data_directory import DataDirectory, NodeIdentity, require_identity, write_identity
from quiesce_node.offline.check_files import ReadOnlyDisk, read_entries_after
from quiesce_node.raft import INDEX_STEP, CommittedEntry, initialise_log
from quiesce_node.raft.disk import read_rollback_marker
from quiesce_node.raft.log import LogPosition
from quiesce_node.raft.startup import RecoveredLog, align_log_with_store, recover_log
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store import CheckpointReader
from quiesce_node.store.engine import FAMILIES
from quiesce_node.store.keys import get_prefix_end
from quiesce_node.store.store import Store, find_current_directory

_TABLE_SUFFIX = ".sst"
# RocksDB's lock and its text log.
_SKIPPED_FILES = ("LOCK", "LOG")
_BATCH_ENTRIES = 1_000
_REPORT_EVERY = 10_000
# The log is replayed under an id that no node uses, so that leases in the log do not cause checkpoints to be created.
_UNUSED_NODE_ID = 0


@dataclass(frozen=True, slots=True)
class SalvageReport:
    """The identity of the new node, and the position at which its Raft log starts."""

    identity: NodeIdentity
    index: int
    term: int


def salvage_node(
    survivor: Survivor,
    target: Path,
    *,
    cluster_name: str = "",
    node_id: int,
    address: str,
    progress: Callable[[int], None] = lambda _: None,
) -> SalvageReport:
    """Create a new single-node cluster in `target`, by cloning the survivor's store and replaying the rest of its log.

    Entries that are not known to be committed are applied too, because they may contain acknowledged writes. Leases
    are dropped. Sessions are kept, so a retried write is still applied only once. The new cluster gets a new id and,
    by default, the old name. `progress` receives the number of keys verified so far.

    The caller must hold the locks on both directories. The survivor's directory is not modified. After an error,
    `target` is empty. After a crash, no daemon accepts `target` as a node, and the next run cleans it up.

    Raises:
        DirectoryNotEmpty: `target` contains other files.
        DamagedStore: the survivor's store cannot be read completely.
        DiskFailed: the disk reported an error.
    """
    lineage = survivor.identity.lineage.derive_descendant(generate_cluster_id(), survivor.last.index, cluster_name)
    identity = NodeIdentity.from_lineage(node_id, lineage, {node_id: address})
    # Start the new Raft log far beyond the old one, so that old and new log indexes cannot be confused.
    index = survivor.last.index + INDEX_STEP
    term = survivor.term + 1
    data = DataDirectory(target)
    try:
        durable_files.make_directories(target)
        data.begin_initialization()
    except OSError as error:
        raise build_disk_error("salvage", target, error) from error

    try:
        if survivor.store is not None:
            clone_store_directory(survivor.store, data.store / "store-1")
        members = Membership(nodes=[Membership.Node(node_id=node_id, address=address)])
        _replay_log(data, survivor, index, term, members)
        _verify_store_readable(data, progress)
        initialise_log(data.raft, index=index, term=term, voters=[node_id])
        write_identity(data.path, identity)
        data.finish_initialization()
    except BaseException as error:
        # Empty the target: the first call deletes the partial node, and the second removes the "unfinished" marker.
        data.begin_initialization()
        data.finish_initialization()
        if isinstance(error, OSError):
            raise build_disk_error("salvage", target, error) from error
        raise
    return SalvageReport(identity, index, term)


def _replay_log(data: DataDirectory, survivor: Survivor, index: int, term: int, members: Membership) -> None:
    state = ReplicatedState(data.path, _UNUSED_NODE_ID, hooks=OFFLINE_HOOKS)
    try:
        for first in range(0, len(survivor.entries), _BATCH_ENTRIES):
            state.apply(survivor.entries[first : first + _BATCH_ENTRIES], awaited_ids=())
        state.start_new_cluster(index, term, members)
    finally:
        state.close()


def _verify_store_readable(data: DataDirectory, progress: Callable[[int], None]) -> None:
    """Read every block once, to find damage now, while another survivor or a backup may still be available."""
    store = Store(data.store)
    key_count = 0
    try:
        for family in FAMILIES:
            for _ in store.engine.scan(family, b"", get_prefix_end(b"")):
                key_count += 1
                if key_count % _REPORT_EVERY == 0:
                    progress(key_count)
    finally:
        store.close()
    progress(key_count)


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state of a stopped node, as read from its data directory.

    `last` is the end of its log: the highest term and index that it acknowledged. Entries up to `committed` are known
    to be committed, while later entries may or may not be. `term` is the highest term that the node has seen.
    """

    identity: NodeIdentity
    # The addresses of the members according to its store, including this node but not removed nodes.
    members: Mapping[int, str]
    # The RocksDB directory, or None if no entry was ever applied.
    store: Path | None
    last: LogPosition
    committed: int
    applied: int
    term: int
    # The entries after `applied`, in order.
    entries: Sequence[CommittedEntry]
    # Its records were found to differ from the majority, or its store is marked as damaged.
    diverged: bool
    # It stopped with WritesLost, so it has writes that its cluster, which is still running, has lost.
    has_lost_writes: bool

    @property
    def peer_addresses(self) -> Mapping[int, str]:
        """The addresses of the other members."""
        return {node: address for node, address in self.members.items() if node != self.identity.node_id}

    @property
    def address(self) -> str:
        """The node's last address; empty if its own store no longer lists it as a member."""
        return self.members.get(self.identity.node_id, "")

    @property
    def uncertain_commands(self) -> int:
        """The number of commands in entries that are not known to be committed."""
        tail = [entry for entry in self.entries if entry.index > self.committed and entry.data]
        return sum(len(LogEntry.FromString(entry.data).commands) for entry in tail)


def read_survivor(directory: Path) -> Survivor:
    """Read a stopped node's identity, store state and unapplied log entries, without modifying its directory.

    The caller must hold the directory lock.

    Raises:
        FileUnusable: the directory does not contain a node.
        DamagedLog, DamagedStore: the data is damaged. Starting the node would fail with the same error.
        DiskFailed: the directory cannot be read.
    """
    identity = require_identity(directory)
    data = DataDirectory(directory)
    store = find_current_directory(data.store)
    # The store's last applied (index, term). The defaults are for a node that has not created its store yet.
    stored_position = (0, 0)
    members = dict(identity.members)
    diverged = False
    if store is not None and store.exists():
        # Tolerate a write-ahead log that a crash truncated, because the Raft log still contains those entries.
        with CheckpointReader(store, strict_wal=False) as reader:
            stored_position = reader.applied
            diverged = reader.has_diverged(identity.node_id)
            if reader.membership is not None:
                members = {node.node_id: node.address for node in reader.membership.nodes}
    else:
        store = None

    # Run the same recovery as at startup. `ReadOnlyDisk` keeps its repairs from reaching the files.
    recovered = recover_log(data.raft, applied=LogPosition(*stored_position), disk=ReadOnlyDisk())
    try:
        applied = align_log_with_store(recovered, stored_position, str(data.store))
        hard_state = recovered.log.state.hard_state
        entries = _read_unapplied_entries(recovered, applied, data.raft)
    finally:
        recovered.log.close()
    return Survivor(
        identity=identity,
        members=members,
        store=store,
        last=recovered.last_position,
        committed=max(hard_state.commit, applied),
        applied=applied,
        term=max(hard_state.term, recovered.last_position.term),
        entries=entries,
        diverged=diverged or data.damage_marker.exists(),
        has_lost_writes=isinstance(read_rollback_marker(directory), WritesLost),
    )


def _read_unapplied_entries(recovered: RecoveredLog, applied_index: int, raft_directory: Path) -> list[CommittedEntry]:
    """Return the entries that the state machine has not applied, committed or not."""
    entries = list(read_entries_after(recovered, applied_index))
    for entry in entries:
        try:
            LogEntry.FromString(entry.data)
        except DecodeError as error:
            raise DamagedLog(file=raft_directory, byte=0, detail=f"entry {entry.index}: {error}") from error
    return entries


def clone_store_directory(source: Path, target: Path) -> None:
    """Durably clone the RocksDB directory `source` to `target`.

    Table files are hard-linked if possible, so little free space is needed. This is safe because RocksDB never
    modifies a table file. All other files are copied.

    Raises:
        DiskFailed: the disk reported an error.
    """
    try:
        target.mkdir(parents=True)
        for path in sorted(source.iterdir()):
            if not path.name.startswith(_SKIPPED_FILES):
                _link_or_copy_file(path, target / path.name)
    except OSError as error:
        raise build_disk_error("copy", source, error) from error
    durable_files.sync_tree(target)
    durable_files.sync_directory(target.parent)


def _link_or_copy_file(path: Path, target: Path) -> None:
    if path.suffix == _TABLE_SUFFIX:
        try:
            os.link(path, target)
            return
        except OSError:
            # The target is on another file system, or the file system does not support hard links.
            target.unlink(missing_ok=True)
    shutil.copyfile(path, target)


def require_leaderless_peers(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    """Ask all members for their status, and return each member's status or error.

    Raises:
        ClusterAlive: a member still has a leader, so the cluster has not lost its quorum.
    """
    statuses = asyncio.run(_fetch_all_statuses(cluster_id, members))
    for node_id, status in statuses.items():
        if isinstance(status, NodeStatus) and status.cluster_id == cluster_id and status.leader_id:
            address = to_client_address(members[node_id])
            leader = status.leader_id
            raise ClusterAlive(cluster_id=cluster_id, node_id=node_id, address=address, leader_id=leader)
    return statuses


async def _fetch_all_statuses(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    statuses = await asyncio.gather(
        *(_fetch_status(cluster_id, to_client_address(address)) for address in members.values())
    )
    return dict(zip(members, statuses, strict=True))


async def _fetch_status(cluster_id: str, address: str) -> NodeStatus | QuiesceError:
    # A context may be meant for a proxy. With its settings, a running node could fail verification and seem to be down.
    credentials = get_daemon_credentials() if get_process_certificate() else find_command_credentials(address)
    async with ConnectionPool(credentials, cluster_id=cluster_id) as connections:
        # This is outside the `try`, because PlainTextRefused does not prove that the node is down. It must abort.
        connections.get_connection(address)
        try:
            return await connections.call(address, rpc.Node.GetStatus(), QUICK_TIMEOUT_S)
        except QuiesceError as error:
            return error
