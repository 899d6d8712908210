"""The replicated membership: the effect of each command, and that no event in the store loses it."""

from pathlib import Path

import pytest

from quiesce.internal.v1 import peer_pb2
from quiesce.v1.node_pb2 import ClusterLevel, SetBackupReplicaRequest
from quiesce_node.state.membership import MAX_NODES, MAX_VOTERS, is_backup_replica, plan_replacement
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes.entries import (
    Replica,
    acquire_backup_lease,
    acquire_lease,
    adopt,
    change,
    command,
    dump_store,
    readdress,
    tick,
)


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    found = Replica(tmp_path / "node")
    found(tick(1))
    return found


@pytest.fixture
def three(replica: Replica) -> Replica:
    replica.apply_ok(adopt(1, 2, 3))
    return replica


def summarize_membership(replica: Replica) -> tuple[list[tuple[int, str]], list[int]]:
    """Return the members as (id, address), a learner's with a star, and the removed ids."""
    held = replica.state.membership
    assert held is not None
    return [(node.node_id, node.address + "*" * node.learner) for node in held.nodes], list(held.removed)


def test_initial_members_are_recorded_once(replica: Replica) -> None:
    assert replica.state.membership is None
    [first] = replica.apply_ok(adopt(3, 1, 2))
    assert summarize_membership(replica) == ([(1, "n:1"), (2, "n:2"), (3, "n:3")], [])
    [second] = replica.apply_ok(adopt(7))
    assert second == first
    assert second.membership == replica.state.membership


@pytest.mark.parametrize("nodes", [(), (1, 1), range(1, MAX_NODES + 2), (0,), (1 << 63,)])
def test_invalid_initial_members_are_refused(replica: Replica, nodes: tuple[int, ...]) -> None:
    assert replica.apply_refused(adopt(*nodes))[0] == "INVALID_REQUEST"
    assert replica.state.membership is None


def test_initial_members_are_voters_and_none_is_removed(replica: Replica) -> None:
    member = peer_pb2.Membership.Node(node_id=1, address="n:1", learner=True)
    replica.apply_ok(command(adopt_membership=peer_pb2.Membership(nodes=[member], removed=[2])))
    assert summarize_membership(replica) == ([(1, "n:1")], [])


def test_no_change_before_initial_members_are_recorded(replica: Replica) -> None:
    for early in (change(add=(4, "n:4")), change(promote=1), change(remove=1), readdress({1: "n:9"})):
        assert replica.apply_refused(early)[0] == "MEMBERSHIP_CHANGE_REFUSED"


def test_node_is_added_as_learner_promoted_and_removed(three: Replica) -> None:
    three.apply_ok(change(add=(4, "n:4")))
    assert summarize_membership(three)[0][-1] == (4, "n:4*")
    three.apply_ok(change(promote=4))
    assert summarize_membership(three)[0][-1] == (4, "n:4")
    three.apply_ok(change(remove=2))
    assert summarize_membership(three) == ([(1, "n:1"), (3, "n:3"), (4, "n:4")], [2])


@pytest.mark.parametrize(
    ("node_id", "said"), [(1, "it belongs to the member at n:1"), (2, "a node with this id was removed")]
)
def test_an_id_is_never_used_again(three: Replica, node_id: int, said: str) -> None:
    three.apply_ok(change(remove=2))
    reason, fields = three.apply_refused(change(add=(node_id, "n:8")))
    assert (reason, fields["detail"]) == ("NODE_ID_TAKEN", said)


@pytest.mark.parametrize("address", ["", "n", "n:0", "n:x", "n:65536", "a b:1", "a,b:1", "n:" + "9" * 5000, "n" * 301])
def test_invalid_address_is_refused(three: Replica, address: str) -> None:
    assert three.apply_refused(change(add=(4, address)))[0] == "INVALID_REQUEST"
    assert three.apply_refused(readdress({1: address}))[0] == "INVALID_REQUEST"


def test_two_nodes_never_have_one_address(three: Replica) -> None:
    for taken in (change(add=(4, "n:1")), readdress({2: "n:1"})):
        reason, fields = three.apply_refused(taken)
        assert reason == "MEMBERSHIP_CHANGE_REFUSED"
        assert "n:1" in fields["detail"]


def test_addresses_change_all_or_none_and_may_be_swapped(three: Replica) -> None:
    three.apply_ok(change(add=(4, "n:4")))
    three.apply_ok(readdress({1: "n:2", 2: "n:1", 4: "m:4"}))
    assert summarize_membership(three)[0] == [(1, "n:2"), (2, "n:1"), (3, "n:3"), (4, "m:4*")]
    assert three.apply_refused(readdress({1: "n:11", 9: "n:9"})) == (
        "UNKNOWN_NODE",
        {"node_id": "9", "known": "1, 2, 3, 4"},
    )
    assert three.apply_refused(readdress({}))[0] == "INVALID_REQUEST"


def test_changes_to_unknown_nodes_are_refused(three: Replica) -> None:
    for unknown in (change(promote=9), change(remove=9), change(remove=0)):
        assert three.apply_refused(unknown)[0] == "UNKNOWN_NODE"
    three.apply_ok(change(remove=3))
    assert three.apply_refused(change(remove=3))[0] == "UNKNOWN_NODE"


def test_last_voter_cannot_be_removed(replica: Replica) -> None:
    replica.apply_ok(adopt(1))
    replica.apply_ok(change(add=(2, "n:2")))
    assert replica.apply_refused(change(remove=1)) == (
        "MEMBERSHIP_CHANGE_REFUSED",
        {"detail": "node 1 is the only voting node"},
    )
    replica.apply_ok(change(remove=2))


def test_voter_cannot_be_promoted_again(three: Replica) -> None:
    assert three.apply_refused(change(promote=1))[0] == "MEMBERSHIP_CHANGE_REFUSED"


def test_at_most_seven_voters_and_nine_members(replica: Replica) -> None:
    replica.apply_ok(adopt(*range(1, MAX_VOTERS + 1)))
    replica.apply_ok(change(add=(8, "n:8")))
    reason, fields = replica.apply_refused(change(promote=8))
    assert reason == "MEMBERSHIP_CHANGE_REFUSED"
    assert "at most 7 voting nodes" in fields["detail"]
    replica.apply_ok(change(add=(9, "n:9")))
    reason, fields = replica.apply_refused(change(add=(10, "n:10")))
    assert reason == "MEMBERSHIP_CHANGE_REFUSED"
    assert "at most 9 nodes" in fields["detail"]
    replica.apply_ok(change(remove=1))
    replica.apply_ok(change(promote=8))


def test_empty_change_is_refused(three: Replica) -> None:
    assert three.apply_refused(command(change_membership=peer_pb2.MembershipChange()))[0] == "INVALID_REQUEST"


def test_the_lease_of_a_removed_node_ends_with_it(three: Replica) -> None:
    three.apply_ok(acquire_lease(2))
    three.apply_ok(change(remove=3))
    assert three.state.store.state.leases.maintenance is not None
    three.apply_ok(change(remove=2))
    assert three.state.store.state.leases.maintenance is None
    three.reopen()
    assert three.state.store.state.leases.maintenance is None


@pytest.mark.parametrize("node_id", [3, 4, 9])
def test_only_voters_can_be_drained(three: Replica, node_id: int) -> None:
    three.apply_ok(change(remove=3))
    three.apply_ok(change(add=(4, "n:4")))
    assert three.apply_refused(acquire_lease(node_id))[0] == "UNKNOWN_NODE"


def test_membership_survives_restart_and_state_transfer(three: Replica, tmp_path: Path) -> None:
    three.apply_ok(change(add=(4, "n:4")))
    three.apply_ok(change(remove=1))
    expected = three.state.membership
    three.reopen()
    assert three.state.membership == expected
    three.state.create_checkpoint(tmp_path / "sent")
    other = Replica(tmp_path / "other", node_id=4)
    other.apply_ok(adopt(4))
    other.state.install_checkpoint(tmp_path / "sent")
    assert other.state.membership == expected
    assert other.apply_refused(change(add=(1, "n:1")))[0] == "NODE_ID_TAKEN"


def test_membership_is_written_atomically_with_applied_index(three: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change and the index after which it holds are one batch: after a crash both are there, or neither."""
    batches: list[int] = []
    engine = three.state.store.engine
    write = engine.write
    monkeypatch.setattr(engine, "write", lambda batch: (batches.append(len(batch)), write(batch)))
    three(change(remove=1))
    assert len(batches) == 1
    three.reopen()
    assert summarize_membership(three)[1] == [1]


def test_membership_bytes_are_equal_on_all_replicas(tmp_path: Path) -> None:
    one = Replica(tmp_path / "1", node_id=1)
    two = Replica(tmp_path / "2", node_id=2)
    for replica in (one, two):
        replica(adopt(3, 2, 1))
        replica(change(remove=1), change(add=(9, "n:9")), readdress({3: "m:3", 2: "m:2"}))
    assert dump_store(one.state.store) == dump_store(two.state.store)
    assert one.state.store.engine.get(META, keys.MEMBERSHIP)


def mark(node_id: int, *, enabled: bool = True) -> peer_pb2.Command:
    return command(set_backup_replica=SetBackupReplicaRequest(node_id=node_id, enabled=enabled))


def test_only_a_learner_can_be_a_backup_replica(three: Replica) -> None:
    assert three.apply_refused(mark(3))[0] == "MEMBERSHIP_CHANGE_REFUSED"
    assert three.apply_refused(mark(4))[0] == "UNKNOWN_NODE"
    three.apply_ok(change(add=(4, "n:4")), mark(4), mark(4))
    assert three.apply_refused(change(promote=4))[0] == "MEMBERSHIP_CHANGE_REFUSED"
    three.apply_ok(mark(4, enabled=False), change(promote=4))

    for step in plan_replacement(three.state.membership, 3, ""):
        three.apply_ok(command(change_membership=step))
    assert three.apply_refused(mark(1003))[0] == "MEMBERSHIP_CHANGE_REFUSED"


def test_backup_mark_survives_a_move_a_restart_and_a_replacement(three: Replica) -> None:
    three.apply_ok(change(add=(4, "n:4")), mark(4), readdress({4: "m:4"}))
    three.reopen()
    assert is_backup_replica(three.state.membership, 4)

    # The replacement is interrupted after the removal.
    removal, _ = plan_replacement(three.state.membership, 4, "")
    three.apply_ok(command(change_membership=removal))
    [addition] = plan_replacement(three.state.membership, 4, "")
    three.apply_ok(command(change_membership=addition))
    assert is_backup_replica(three.state.membership, 1004)


def test_lease_on_a_learner_needs_level_5_and_never_drains(three: Replica) -> None:
    three.apply_ok(change(add=(4, "n:4")))
    assert three.apply_refused(acquire_backup_lease(4, keep_serving=True))[0] == "UNKNOWN_NODE"
    three.apply_ok(command(raise_level=ClusterLevel(level=5)))
    assert three.apply_refused(acquire_backup_lease(4))[0] == "UNKNOWN_NODE"
    assert three.apply_refused(acquire_lease(4))[0] == "UNKNOWN_NODE"
    three.apply_ok(acquire_backup_lease(4, keep_serving=True))


@pytest.mark.parametrize(("level", "diverged"), [(4, []), (5, [4])])
def test_learner_is_marked_as_diverged_only_from_level_5(three: Replica, level: int, diverged: list[int]) -> None:
    three.apply_ok(change(add=(4, "n:4")), command(raise_level=ClusterLevel(level=level)))
    three.apply_ok(command(record_verification={"diverged_nodes": [4]}))
    assert list(three.state.store.state.diverged.named_at) == diverged


def test_diverged_learner_does_not_keep_a_damaged_voter_in_service(three: Replica) -> None:
    three.apply_ok(change(add=(4, "n:4")), command(raise_level=ClusterLevel(level=5)))
    three.apply_ok(command(record_verification={"diverged_nodes": [4]}))
    for voter in (1, 2):
        three.apply_ok(command(record_verification={"diverged_nodes": [voter], "only_first": True}))
    assert sorted(three.state.store.state.diverged.named_at) == [1, 4]
