"""Turns a surviving node of a lost majority into the first node of a new cluster. See docs/guide/disaster.md.

The survivor's directory is only read. The other members are asked first whether the cluster has really lost its
majority.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from nodes.data_directory import DataDirectory, Identity, identity_of, write_identity
from nodes.offline.check_files import UntouchedDisk, entries_after
from nodes.raft import INDEX_STEP, CommittedEntry, initialise_log
from nodes.raft.log import LogPosition
from nodes.raft.recovery import RecoveredLog, fit_to_store, recover_log
from nodes.state import ReplicatedState
from nodes.store import CheckpointReader
from nodes.store.engine import FAMILIES
from nodes.store.keys import after
from nodes.store.store import Store, directory_in_use
from quiesce import durable_files
from quiesce.addresses import client_address
from quiesce.client.calls import CLUSTER_KEY
from quiesce.client.connections import call
from quiesce.errors import ClusterAlive, DamagedLog, QuiesceError, disk_failed
from quiesce.rpc import open_channel
from quiesce.snapshot.history import new_cluster_id
from quiesce.v1.node_pb2 import GetStatusRequest, NodeStatus
from quiesce.v1.node_pb2_grpc import NodeStub
from quiesce.v1.peer_pb2 import LogEntry, Membership

_TABLE = ".sst"
# RocksDB's lock and its text log.
_LEFT_OUT = ("LOCK", "LOG")
_BATCH = 1_000
_REPORT_EVERY = 10_000
# The state is applied under an id that no node has. So a lease in the log is never on this node, and creates no
# checkpoint.
_NOBODY = 0
_ASK_S = 2.0


@dataclass(frozen=True, slots=True)
class SalvageReport:
    """The new cluster, and the log position at which its log begins."""

    identity: Identity
    index: int
    term: int


def salvage(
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
    lineage = survivor.identity.lineage.successor(new_cluster_id(), survivor.last.index, cluster_name)
    identity = Identity.of(node_id, lineage, {node_id: address})
    index, term = survivor.last.index + INDEX_STEP, survivor.term + 1
    data = DataDirectory(target)
    try:
        target.mkdir(parents=True, exist_ok=True)
        data.begin()
    except OSError as error:
        raise disk_failed("salvage", target, error) from error
    try:
        if survivor.store is not None:
            take_over(survivor.store, data.store / "store-1")
        sole = Membership(nodes=[Membership.Node(node_id=node_id, address=address)])
        _bring_forward(data, survivor, index, term, sole)
        _read_back(data, progress)
        initialise_log(data.raft, index=index, term=term, voters=[node_id])
        write_identity(data.path, identity)
        data.finished()
    except BaseException as error:
        # RocksDB releases its files only after the last reference to an iterator. The frames of the traceback hold such
        # references.
        traceback.clear_frames(error.__traceback__)
        data.begin()
        data.finished()
        if isinstance(error, OSError):
            raise disk_failed("salvage", target, error) from error
        raise
    return SalvageReport(identity, index, term)


def _bring_forward(data: DataDirectory, survivor: Survivor, index: int, term: int, members: Membership) -> None:
    state = ReplicatedState(data.path, _NOBODY)
    try:
        for first in range(0, len(survivor.entries), _BATCH):
            state.apply(survivor.entries[first : first + _BATCH])
        state.start_new_cluster(index, term, members)
    finally:
        state.close()


def _read_back(data: DataDirectory, progress: Callable[[int], None]) -> None:
    """Read every block once. Damage must be found now, while another survivor or a backup may still exist."""
    store = Store(data.store)
    seen = 0
    try:
        for family in FAMILIES:
            for _ in store.engine.scan(family, b"", after(b"")):
                seen += 1
                if seen % _REPORT_EVERY == 0:
                    progress(seen)
    finally:
        store.close()
    progress(seen)


@dataclass(frozen=True, slots=True)
class Survivor:
    """A stopped node, according to its directory.

    `last` is the end of its log: the highest term and index that it acknowledged. A majority is known to have the
    entries up to `committed`. For later entries this is unknown. `term` is the highest term that the node took part in.
    """

    identity: Identity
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
    def others(self) -> Mapping[int, str]:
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
    identity = identity_of(directory)
    data = DataDirectory(directory)
    store = directory_in_use(data.store)
    stored, members, diverged = (0, 0), dict(identity.members), False
    if store is not None and store.exists():
        # If a crash has cut off the end of the store's write-ahead log, the Raft log still has those entries.
        with CheckpointReader(store, whole=False) as reader:
            stored, diverged = reader.applied, reader.has_diverged(identity.node_id)
            if reader.membership is not None:
                members = {node.node_id: node.address for node in reader.membership.nodes}
    else:
        store = None
    recovered = recover_log(data.raft, disk=UntouchedDisk())
    try:
        applied = fit_to_store(recovered, stored, str(data.store))
        hard = recovered.log.state.hard_state
        entries = _entries(recovered, applied, data.raft)
    finally:
        recovered.log.close()
    return Survivor(
        identity=identity,
        members=members,
        store=store,
        last=recovered.last,
        committed=max(hard.commit, applied),
        applied=applied,
        term=max(hard.term, recovered.last.term),
        entries=entries,
        diverged=diverged,
    )


def _entries(recovered: RecoveredLog, applied: int, raft: Path) -> list[CommittedEntry]:
    """Return the entries that the state machine has not applied, committed or not."""
    found = entries_after(recovered, applied)
    for entry in found:
        try:
            LogEntry.FromString(entry.data)
        except DecodeError as error:
            raise DamagedLog(file=raft, byte=0, detail=f"entry {entry.index}: {error}") from error
    return found


def take_over(source: Path, target: Path) -> None:
    """Create `target` as a RocksDB directory with the same contents as `source`, and write it to the disk.

    Tables are hard links if the file system supports them. RocksDB never changes a table, so neither directory can
    damage the other, and little free space is needed. All other files are copied.

    Raises:
        DiskFailed: the disk reported an error.
    """
    try:
        target.mkdir(parents=True)
        for path in sorted(source.iterdir()):
            if not path.name.startswith(_LEFT_OUT):
                _take(path, target / path.name)
    except OSError as error:
        raise disk_failed("copy", source, error) from error
    durable_files.sync_tree(target)
    durable_files.sync_directory(target.parent)


def _take(path: Path, target: Path) -> None:
    if path.suffix == _TABLE:
        try:
            os.link(path, target)
            return
        except OSError:
            # The target is on another file system, or the file system has no hard links.
            target.unlink(missing_ok=True)
    shutil.copyfile(path, target)


def ask_peers(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    """Return the status of each member, or the error that it failed with.

    Raises:
        ClusterAlive: a member has a leader.
    """
    answers = asyncio.run(_ask_all(cluster_id, members))
    for node_id, answer in answers.items():
        if isinstance(answer, NodeStatus) and answer.cluster_id == cluster_id and answer.leader_id:
            address, leader = client_address(members[node_id]), answer.leader_id
            raise ClusterAlive(cluster_id=cluster_id, node_id=node_id, address=address, leader_id=leader)
    return answers


async def _ask_all(cluster_id: str, members: Mapping[int, str]) -> dict[int, NodeStatus | QuiesceError]:
    answers = await asyncio.gather(*(_ask(cluster_id, client_address(address)) for address in members.values()))
    return dict(zip(members, answers, strict=True))


async def _ask(cluster_id: str, address: str) -> NodeStatus | QuiesceError:
    async with open_channel(address) as channel:
        try:
            return await call(
                NodeStub(channel).GetStatus,
                GetStatusRequest(),
                address=address,
                operation="asking whether it runs",
                timeout_s=_ASK_S,
                metadata=((CLUSTER_KEY, cluster_id),),
            )
        except QuiesceError as error:
            return error
