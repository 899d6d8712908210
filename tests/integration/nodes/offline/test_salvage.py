"""Salvage: the new cluster has everything in the log of the survivor, whose own directory does not change."""

import sys
from pathlib import Path

import pytest

from quiesce.errors import DamagedLog, DamagedStore, DirectoryNotEmpty, DiskFailed, FileUnusable
from quiesce.internal.v1 import peer_pb2
from quiesce.v1 import records_pb2
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor
from quiesce_node.data_directory import DataDirectory, NodeIdentity, read_identity
from quiesce_node.offline.salvage import read_survivor, salvage_node
from quiesce_node.offline.salvage import salvage_node as salvage_function
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.raft.startup import recover_log
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from tests.support.nodes.directories import MEMBERS, make_survivor_node, read_tree
from tests.support.nodes.entries import (
    acquire_lease,
    alter,
    command,
    create,
    entry,
    extract_field,
    new_class,
    new_database,
    scan_cluster,
    write,
)

ADDRESS = "127.0.0.1:9"
SETUP = [[new_database()], [alter(new_class("Person"))]]


def create_people(*names: str) -> peer_pb2.Command:
    return write(*(create("Person", name=name) for name in names))


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """Six entries: four applied, five known to be committed, the sixth with two commands that no other node has."""
    entries = [
        *SETUP,
        [create_people("a")],
        [acquire_lease(2, time_ms=7)],
        [create_people("b")],
        [create_people("c"), create_people("d")],
    ]
    return make_survivor_node(tmp_path / "old", *entries, committed=5, applied=4)


def salvage_and_open(old: Path, new: Path) -> ReplicatedState:
    salvage_node(read_survivor(old), new, cluster_name="new", node_id=7, address=ADDRESS)
    return ReplicatedState(new, 7, hooks=OFFLINE_HOOKS)


def list_names(state: ReplicatedState) -> list[str]:
    with state.store.open_view() as view:
        (cluster,) = view.list_class_clusters("people", "Person")
        bodies = [record.body for batch in scan_cluster(view, "people", cluster) for record in batch]
    return extract_field(bodies, "name")


def test_survivor_reports_its_log_positions(old: Path) -> None:
    before = read_tree(old)
    found = read_survivor(old)
    # A new log starts after index 5, so the six entries have indexes 6 to 11.
    assert (found.last.term, found.last.index) == (3, 11)
    assert (found.committed, found.applied, found.uncertain_commands) == (10, 9, 2)
    assert dict(found.peer_addresses) == {2: "127.0.0.1:2", 3: "127.0.0.1:3"}
    assert read_tree(old) == before


def test_all_of_the_log_is_kept_and_counters_are_past_the_old_ones(old: Path, tmp_path: Path) -> None:
    before = read_tree(old)
    state = salvage_and_open(old, tmp_path / "new")
    assert list_names(state) == ["a", "b", "c", "d"]
    # The survivor's last index (11) plus INDEX_STEP, and the next term.
    assert state.applied == (1_000_000_011, 4)
    assert state.membership == peer_pb2.Membership(nodes=[peer_pb2.Membership.Node(node_id=7, address=ADDRESS)])
    state.close()
    log = recover_log(tmp_path / "new" / "raft")
    assert (log.last_position.index, log.last_position.term) == (1_000_000_011, 4)
    assert (log.log.state.voters, log.log.state.learners) == ((7,), ())
    identity = read_identity(tmp_path / "new")
    lineage = Lineage(identity.cluster_id, "new", (Ancestor("old", read_survivor(tmp_path / "old").last.index),))
    assert identity == NodeIdentity.from_lineage(7, lineage, {7: ADDRESS})
    assert identity.cluster_id not in ("old", "new")
    assert read_tree(old) == before


def test_no_node_is_drained_in_new_cluster(old: Path, tmp_path: Path) -> None:
    state = ReplicatedState(old, 1, hooks=OFFLINE_HOOKS)
    assert state.store.state.leases.maintenance is not None
    state.close()
    assert salvage_and_open(old, tmp_path / "new").store.state.leases.maintenance is None


def test_a_write_that_is_sent_again_is_applied_once(tmp_path: Path) -> None:
    opened = command(open_session=records_pb2.OpenSessionRequest(client="c"))
    # The session is opened at log index 8. Its id is that index, followed by 16 bits for the command number.
    in_session = write(create("Person", name="once"), session_id=8 << 16, sequence=1)
    old = make_survivor_node(tmp_path / "old", *SETUP, [opened], [in_session], committed=2, applied=2)
    state = salvage_and_open(old, tmp_path / "new")
    again = state.apply([make_next_entry(state, in_session)])
    assert list_names(state) == ["once"]
    assert again[0][1].write.written


def make_next_entry(state: ReplicatedState, *commands: peer_pb2.Command) -> CommittedEntry:
    return entry(state.applied[0] + 1, *commands, term=4)


def test_pending_membership_change_does_not_affect_new_cluster(tmp_path: Path) -> None:
    initial_members = peer_pb2.Membership(
        nodes=[peer_pb2.Membership.Node(node_id=n, address=a) for n, a in MEMBERS.items()]
    )
    adopt = command(adopt_membership=initial_members)
    entries = [*SETUP, [adopt], [command(change_membership=peer_pb2.MembershipChange(remove=1))], [create_people("a")]]
    old = make_survivor_node(tmp_path / "old", *entries, committed=3, applied=3)
    state = salvage_and_open(old, tmp_path / "new")
    assert list_names(state) == ["a"]
    assert state.membership == peer_pb2.Membership(nodes=[peer_pb2.Membership.Node(node_id=7, address=ADDRESS)])


def test_a_survivor_that_never_applied_anything(tmp_path: Path) -> None:
    old = make_survivor_node(tmp_path / "old", *SETUP, [create_people("a")])
    # 5 is INITIAL_INDEX, so no entry is known to be committed.
    assert read_survivor(old).committed == 5
    assert list_names(salvage_and_open(old, tmp_path / "new")) == ["a"]


def test_store_ahead_of_its_log_takes_precedence(tmp_path: Path) -> None:
    """The node installed a checkpoint, and died before it reset its log to the checkpoint's position."""
    old = make_survivor_node(tmp_path / "old", *SETUP, [create_people("a")], committed=3, applied=3)
    other = make_survivor_node(tmp_path / "log", term=2)
    for segment in (old / "raft").iterdir():
        segment.unlink()
    segment = next((other / "raft").iterdir())
    segment.rename(old / "raft" / segment.name)
    assert read_survivor(old).last.index == 8
    assert list_names(salvage_and_open(old, tmp_path / "new")) == ["a"]


class PowerLoss(BaseException):
    """Not derived from Exception, so that no error handler catches it."""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("step", "after"),
    [
        ("clone_store_directory", False),
        ("clone_store_directory", True),
        ("initialise_log", False),
        ("write_identity", False),
        ("write_identity", True),
    ],
)
def test_crash_leaves_no_node_and_salvage_can_be_repeated(
    old: Path, tmp_path: Path, step: str, after: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = sys.modules["quiesce_node.offline.salvage"]
    real = getattr(module, step)

    def dies(*arguments, **named):
        if after:
            real(*arguments, **named)
        raise PowerLoss

    before = read_tree(old)
    with monkeypatch.context() as patched:
        patched.setattr(module, step, dies)
        # A killed process cannot clean up.
        patched.setattr(DataDirectory, "finish_initialization", lambda _: None)
        begun = DataDirectory.begin_initialization
        patched.setattr(DataDirectory, "begin_initialization", _first_only(begun))
        with pytest.raises(PowerLoss):
            salvage_function(read_survivor(old), tmp_path / "new", cluster_name="x", node_id=1, address=ADDRESS)
    if not (step == "write_identity" and after):
        assert read_identity(tmp_path / "new") is None
    assert read_tree(old) == before
    state = salvage_and_open(old, tmp_path / "new")
    assert list_names(state) == ["a", "b", "c", "d"]
    assert read_identity(tmp_path / "new").cluster_name == "new"


def _first_only(begin):
    done: list[bool] = []

    def once(data: DataDirectory) -> None:
        if not done:
            done.append(True)
            begin(data)

    return once


def test_a_failure_leaves_an_empty_directory(old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("quiesce_node.offline.salvage.shutil.copyfile", full)
    with pytest.raises(DiskFailed, match="No space left"):
        salvage_and_open(old, tmp_path / "new")
    assert list((tmp_path / "new").iterdir()) == []


def test_tables_are_copied_where_they_cannot_be_linked(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = ReplicatedState(old, 1, hooks=OFFLINE_HOOKS)
    state.store.engine.flush()
    state.close()

    def refuses(*_):
        raise OSError(18, "Invalid cross-device link")

    monkeypatch.setattr("quiesce_node.offline.salvage.os.link", refuses)
    assert list_names(salvage_and_open(old, tmp_path / "new")) == ["a", "b", "c", "d"]


def test_non_empty_directory_is_refused(old: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "thesis.odt").touch()
    with pytest.raises(DirectoryNotEmpty):
        salvage_and_open(old, tmp_path / "new")
    with pytest.raises(DirectoryNotEmpty):
        salvage_and_open(old, old)
    assert [entry.name for entry in (tmp_path / "new").iterdir()] == ["thesis.odt"]


def test_directory_without_node_cannot_be_salvaged(tmp_path: Path) -> None:
    with pytest.raises(FileUnusable, match="not the data directory of a node"):
        read_survivor(tmp_path)


def test_torn_tail_is_ignored_and_left_unchanged(old: Path) -> None:
    log = next((old / "raft").glob("*.log"))
    with log.open("ab") as file:
        file.write(b"\xf5rec")
    (old / "raft" / "00000000000000000002.new").touch()
    before = read_tree(old)
    assert read_survivor(old).last.index == 11
    assert read_tree(old) == before


def test_damaged_log_is_reported(old: Path) -> None:
    log = next((old / "raft").glob("*.log"))
    content = bytearray(log.read_bytes())
    content[-1] ^= 1
    log.write_bytes(content)
    with pytest.raises(DamagedLog, match=log.name):
        read_survivor(old)
    assert log.read_bytes() == content


def test_a_damaged_table_is_found_before_there_is_a_new_cluster(tmp_path: Path) -> None:
    old = make_survivor_node(tmp_path / "old", *SETUP, [create_people("x" * 5_000)] * 20, committed=3, applied=3)
    state = ReplicatedState(old, 1, hooks=OFFLINE_HOOKS)
    state.store.engine.flush()
    state.close()
    table = max((old / "store").rglob("*.sst"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    content[100] ^= 1
    table.write_bytes(content)
    with pytest.raises(DamagedStore):
        salvage_and_open(old, tmp_path / "new")
    assert list((tmp_path / "new").iterdir()) == []
