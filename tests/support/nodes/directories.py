"""Directories of nodes that stopped, with a log that goes further than what is committed or applied."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from dev.harness.descriptors import read_descriptors
from quiesce.internal.v1 import checkpoints_pb2, peer_pb2
from quiesce.internal.v1.peer_pb2 import Command, LogEntry
from quiesce.v1 import records_pb2
from quiesce_node.data_directory import DataDirectory, NodeIdentity, write_identity
from quiesce_node.offline.check_files import read_entries_after
from quiesce_node.raft import CommittedEntry, initialise_log
from quiesce_node.raft.log import INITIAL_INDEX, HardState, StoredEntry
from quiesce_node.raft.startup import align_log_with_store, recover_log
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from tests.support.nodes.entries import (
    alter,
    command,
    copy_open_store,
    create,
    delete,
    entry,
    new_class,
    new_database,
    new_index,
    update,
    write,
)

MEMBERS = {1: "127.0.0.1:1", 2: "127.0.0.1:2", 3: "127.0.0.1:3"}


def _varint(number: int) -> bytes:
    out = b""
    while number > 0x7F:
        out += bytes((number & 0x7F | 0x80,))
        number >>= 7
    return out + bytes((number,))


def to_stored_entry(log_entry: CommittedEntry) -> StoredEntry:
    """Return an entry as raft-rs encodes it (eraftpb.Entry); a change of the members is a ConfChangeV2's context."""
    head = b"\x10" + _varint(log_entry.term) + b"\x18" + _varint(log_entry.index)
    field = b"\x22"
    if any(command.HasField("change_membership") for command in LogEntry.FromString(log_entry.data).commands):
        head = b"\x08\x02" + head
        field = b"\x32"
    return StoredEntry(log_entry.index, log_entry.term, head + field + _varint(len(log_entry.data)) + log_entry.data)


def make_survivor_node(
    directory: Path,
    *entries: Sequence[Command],
    term: int = 3,
    committed: int = 0,
    applied: int = 0,
    node_id: int = 1,
    cluster_id: str = "old",
) -> Path:
    """Make the directory of a node whose log has these entries, so many of them known to be committed, and applied."""
    data = DataDirectory(directory)
    directory.mkdir(parents=True)
    initialise_log(data.raft, voters=sorted(MEMBERS))
    log = [entry(INITIAL_INDEX + 1 + at, *commands, term=term) for at, commands in enumerate(entries)]
    opened = recover_log(data.raft).log
    opened.append(HardState(term, 0, INITIAL_INDEX + committed), [to_stored_entry(one) for one in log])
    opened.close()
    if applied:
        state = ReplicatedState(directory, node_id, hooks=OFFLINE_HOOKS)
        state.apply(log[:applied])
        state.close()
    write_identity(directory, NodeIdentity(node_id, cluster_id, MEMBERS, cluster_name=cluster_id))
    return directory


def read_tree(directory: Path) -> dict[str, bytes]:
    """Return every file of a directory; without its lock, and what RocksDB writes for people."""
    return {
        path.relative_to(directory).as_posix(): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and not path.name.startswith(("LOG", "lock"))
    }


_SEGMENT_BYTES = 4096


@dataclass(frozen=True)
class KilledNode:
    """A directory, and all that was acknowledged there."""

    path: Path
    entries: list[CommittedEntry]
    epoch: int


def commands() -> list[list[peer_pb2.Command]]:
    """Return what the entries of the log hold."""
    initial_members = peer_pb2.Membership(
        nodes=[peer_pb2.Membership.Node(node_id=node, address=address) for node, address in MEMBERS.items()]
    )
    found: list[list[peer_pb2.Command]] = [
        [command(1, adopt_membership=initial_members)],
        [new_database(), new_database("other")],
        [
            alter(
                new_class("Person"),
                new_class("Note"),
                new_index("Person", "name"),
                new_index("Person", "town", kind="NOTUNIQUE"),
                new_index("Note", "topic", kind="DICTIONARY"),
            )
        ],
        [command(10, open_session=records_pb2.OpenSessionRequest(client="test"))],
    ]
    session = (INITIAL_INDEX + 4) << 16
    for number in range(60):
        person = create("Person", name=f"Person {number}", town=f"Town {number % 7}", text="x" * (number * 13 % 300))
        note = create("Note", topic=f"Topic {number % 9}")
        found.append([write(person, note, session_id=session, sequence=number + 1, time_ms=100 + number)])
    found.append([write(update(6, 3, b'{"@class":"Person","name":"changed"}'), delete(7, 0))])
    return found


def make_killed_node(directory: Path) -> KilledNode:
    """Create the directory of a node that was killed while it had a lease and a checkpoint."""
    live = directory / "live"
    data = DataDirectory(live)
    live.mkdir(parents=True)
    initialise_log(data.raft, voters=sorted(MEMBERS))
    log = recover_log(data.raft, segment_bytes=_SEGMENT_BYTES).log
    state = ReplicatedState(live, 1, hooks=OFFLINE_HOOKS)
    state.hooks = replace(state.hooks, on_checkpoint=lambda _, log_position: data.record_log_position(log_position))
    write_identity(live, NodeIdentity(1, "shop", MEMBERS, cluster_name="shop"))
    entries: list[CommittedEntry] = []
    epoch = 0

    def put(*these: peer_pb2.Command) -> list[tuple[int, peer_pb2.Outcome]]:
        one = entry(INITIAL_INDEX + 1 + len(entries), *these, term=2)
        entries.append(one)
        log.append(HardState(2, 1, one.index), [to_stored_entry(one)])
        return state.apply([CommittedEntry(one.index, one.term, one.data)])

    for number, these in enumerate(commands()):
        put(*these)
        if number in (20, 40):
            state.store.engine.flush()
        if number == 30:
            drain = checkpoints_pb2.AcquireBackupLeaseRequest(node_id=1, owner="o", reason="r", ttl_ms=10_000_000)
            epoch = put(command(200, acquire_backup_lease=drain))[0][1].lease.epoch
            put(command(200, checkpoint=checkpoints_pb2.CheckpointRequest(epoch=epoch)))
    state.sync_applied_entries()
    # As after a SIGKILL: the data was written, and no file was closed.
    killed = directory / "killed"
    copy_open_store(live, killed)
    state.close()
    log.close()
    return KilledNode(killed, entries, epoch)


def start_state(directory: Path) -> ReplicatedState:
    """Start a state as a node does, and bring it to the end of the log.

    Raises:
        QuiesceError: it refuses.
    """
    state = ReplicatedState(directory, 1, hooks=OFFLINE_HOOKS)
    try:
        recovered = recover_log(directory / "raft", segment_bytes=_SEGMENT_BYTES)
        try:
            applied = align_log_with_store(recovered, state.applied, str(directory / "store"))
            state.apply(list(read_entries_after(recovered, applied)))
        finally:
            recovered.log.close()
    except BaseException:
        state.close()
        raise
    return state


def list_open_files(directory: Path) -> list[Path]:
    """Return the files below a directory that this process has open, even if they are deleted."""
    return [target for target in read_descriptors(os.getpid()).values() if target.is_relative_to(directory)]
