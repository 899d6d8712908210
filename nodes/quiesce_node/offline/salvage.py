"""Turns a surviving node of a lost majority into the first node of a new cluster.

See docs/runbooks/majority-lost.md.

The survivor's directory is only read. The other members are asked first whether the cluster has really lost its
majority.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce import reasons
from quiesce.addresses import to_client_address
from quiesce.client.connections import ConnectionPool
from quiesce.errors import QuiesceError
from quiesce.internal.v1.peer_pb2 import LogEntry, Membership
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.base import durable_files
from quiesce_core.server.daemon_certificate import find_command_credentials
from quiesce_core.snapshot.lineage import generate_cluster_id
from quiesce_node.data_directory import DataDirectory, NodeIdentity, require_identity, write_identity
from quiesce_node.offline.check_files import ReadOnlyDisk, read_entries_after
from quiesce_node.raft import INDEX_STEP, CommittedEntry, initialise_log
from quiesce_node.raft.log import LogPosition
from quiesce_node.raft.startup import RecoveredLog, align_log_with_store, recover_log
from quiesce_node.state import ReplicatedState
from quiesce_node.store import CheckpointReader
from quiesce_node.store.engine import FAMILIES
from quiesce_node.store.keys import get_prefix_end
from quiesce_node.store.store import Store, find_current_directory

_TABLE_SUFFIX = ".sst"
# RocksDB's lock and its text log.
_SKIPPED_FILES = ("LOCK", "LOG")
_BATCH_ENTRIES = 1_000
_REPORT_EVERY = 10_000
# The state is applied under an id that no node has. So a lease in the log is never on this node, and creates no
# checkpoint.
_UNUSED_NODE_ID = 0
_STATUS_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class SalvageReport:
    """The new cluster, and the log position at which its log begins."""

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
    """Create a new cluster whose only node, in `target`, has everything that the survivor's log contains.

    Entries that may never have reached a majority are applied too, because they may contain acknowledged writes. Leases
    end. Sessions stay, so a repeated write is still applied once. The survivor's directory does not change. The caller
    holds the locks of both directories. `progress` is called with the number of keys that were read back. The new
    cluster has a new id, and by default the old name.

    After a crash no daemon accepts the unfinished directory as a node, and another run removes it. After an error the
    directory is empty.

    Raises:
        DirectoryNotEmpty: `target` has other files.
        DamagedStore: the survivor's store cannot be read completely.
        DiskFailed: the disk reported an error.
    """
    lineage = survivor.identity.lineage.derive_successor(generate_cluster_id(), survivor.last.index, cluster_name)
    identity = NodeIdentity.from_lineage(node_id, lineage, {node_id: address})
    index = survivor.last.index + INDEX_STEP
    term = survivor.term + 1
    data = DataDirectory(target)
    try:
        durable_files.make_directories(target)
        data.begin_initialization()
    except OSError as error:
        raise reasons.build_disk_error("salvage", target, error) from error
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
        data.begin_initialization()
        data.finish_initialization()
        if isinstance(error, OSError):
            raise reasons.build_disk_error("salvage", target, error) from error
        raise
    return SalvageReport(identity, index, term)


def _replay_log(data: DataDirectory, survivor: Survivor, index: int, term: int, members: Membership) -> None:
    state = ReplicatedState(data.path, _UNUSED_NODE_ID)
    try:
        for first in range(0, len(survivor.entries), _BATCH_ENTRIES):
            state.apply(survivor.entries[first : first + _BATCH_ENTRIES], awaited_ids=())
        state.start_new_cluster(index, term, members)
    finally:
        state.close()


def _verify_store_readable(data: DataDirectory, progress: Callable[[int], None]) -> None:
    """Read every block once. Damage must be found now, while another survivor or a backup may still exist."""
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
    """A stopped node, according to its directory.

    `last` is the end of its log: the highest term and index that it acknowledged. A majority is known to have the
    entries up to `committed`. For later entries this is unknown. `term` is the highest term that the node took part in.
    """

    identity: NodeIdentity
    # Addresses by node id, including this node, as its store knows them. Removed nodes are not included.
    members: Mapping[int, str]
    # The directory with RocksDB's files. None: no entry was ever applied.
    store: Path | None
    last: LogPosition
    committed: int
    applied: int
    term: int
    # The entries after `applied`, in order.
    entries: Sequence[CommittedEntry]
    # A backup has found that its records differ from those of the majority.
    diverged: bool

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
    """Read the directory of a stopped node. The caller holds its lock.

    Raises:
        FileUnusable: the directory holds no node.
        DamagedLog, DamagedStore: it is damaged. A start of the node would fail with the same error.
        DiskFailed: it cannot be read.
    """
    identity = require_identity(directory)
    data = DataDirectory(directory)
    store = find_current_directory(data.store)
    stored_position = (0, 0)
    members = dict(identity.members)
    diverged = False
    if store is not None and store.exists():
        # If a crash has cut off the end of the store's write-ahead log, the Raft log still has those entries.
        with CheckpointReader(store, strict_wal=False) as reader:
            stored_position = reader.applied
            diverged = reader.has_diverged(identity.node_id)
            if reader.membership is not None:
                members = {node.node_id: node.address for node in reader.membership.nodes}
    else:
        store = None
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
    )


def _read_unapplied_entries(recovered: RecoveredLog, applied_index: int, raft_directory: Path) -> list[CommittedEntry]:
    """Return the entries that the state machine has not applied, committed or not."""
    entries = read_entries_after(recovered, applied_index)
    for entry in entries:
        try:
            LogEntry.FromString(entry.data)
        except DecodeError as error:
            raise reasons.damaged_log(file=raft_directory, byte=0, detail=f"entry {entry.index}: {error}") from error
    return entries


def clone_store_directory(source: Path, target: Path) -> None:
    """Create `target` as a RocksDB directory with the same contents as `source`, and write it to the disk.

    Tables are hard links if the file system supports them. RocksDB never changes a table, so neither directory can
    damage the other, and little free space is needed. All other files are copied.

    Raises:
        DiskFailed: the disk reported an error.
    """
    try:
        target.mkdir(parents=True)
        for path in sorted(source.iterdir()):
            if not path.name.startswith(_SKIPPED_FILES):
                _link_or_copy_file(path, target / path.name)
    except OSError as error:
        raise reasons.build_disk_error("copy", source, error) from error
    durable_files.sync_tree(target)
    durable_files.sync_directory(target.parent)


def _link_or_copy_file(path: Path, target: Path) -> None:
    if path.suffix == _TABLE_SUFFIX:
        try:
            os.link(path, target)
            return
        except OSError:
            # The target is on another file system, or the file system has no hard links.
            target.unlink(missing_ok=True)
    shutil.copyfile(path, target)


def probe_peers(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    """Return the status of each member, or the error that it failed with.

    Raises:
        ClusterAlive: a member has a leader.
    """
    statuses = asyncio.run(_fetch_all_statuses(cluster_id, members))
    for node_id, status in statuses.items():
        if isinstance(status, NodeStatus) and status.cluster_id == cluster_id and status.leader_id:
            address = to_client_address(members[node_id])
            leader = status.leader_id
            raise reasons.cluster_alive(cluster_id=cluster_id, node_id=node_id, address=address, leader_id=leader)
    return statuses


async def _fetch_all_statuses(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    statuses = await asyncio.gather(
        *(_fetch_status(cluster_id, to_client_address(address)) for address in members.values())
    )
    return dict(zip(members, statuses, strict=True))


async def _fetch_status(cluster_id: str, address: str) -> NodeStatus | QuiesceError:
    async with ConnectionPool(find_command_credentials(address), cluster_id=cluster_id) as connections:
        # Outside of `try`: PlainTextRefused must end the salvage, because it does not say that the node is down.
        connections.get_connection(address)
        try:
            return await connections.call(address, rpc.Node.GetStatus(), _STATUS_TIMEOUT_S)
        except QuiesceError as error:
            return error
