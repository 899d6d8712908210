"""When a node asks the cluster to store its members, and that a removed node stays removed after a restart."""

import asyncio

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import InvalidConfiguration, MembershipChangeRefused, NodeRemoved, NoLeader
from quiesce.internal.v1.peer_pb2 import Command
from quiesce_node.data_directory import NodeIdentity, read_identity, write_identity
from quiesce_node.membership.addresses import AddressReconciler
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from tests.support.nodes.entries import adopt, change, entry, readdress
from tests.support.virtual_time import in_virtual_time

MEMBERS = {1: "n:1", 2: "n:2", 3: "n:3"}


class FakeNode:
    """A state, and a consensus that applies at once what is proposed to it."""

    def __init__(self, directory, *commands):
        self.directory = directory
        self.state = ReplicatedState(directory, 2, hooks=OFFLINE_HOOKS)
        self.peers = self
        self.addresses = {}
        self.index = 0
        self.refusals = []
        self.proposed = []
        self.alternative_addresses = {}
        self.apply(*commands)
        if read_identity(directory) is None:
            write_identity(directory, NodeIdentity(2, "x", MEMBERS, MEMBERS, cluster_name="x"))

    def apply(self, *commands):
        for command in commands:
            self.index += 1
            [(_, outcome)] = self.state.apply([entry(self.index, command)])
            assert not outcome.HasField("failure"), outcome

    async def propose(self, *, timeout_s, **command):
        self.proposed.append(next(iter(command)))
        if self.refusals:
            raise self.refusals.pop(0)
        self.apply(Command(**command))

    is_leader = True

    def record_contact(self, node_id, address):
        self.alternative_addresses[node_id] = address

    def create_reconciler(self, configured=MEMBERS):
        return AddressReconciler(read_identity(self.directory), configured, self.directory, self.state)

    @in_virtual_time
    async def run(self, reconciler, condition):
        work = asyncio.ensure_future(reconciler.run(self, self))
        await async_until(lambda: work.done() or condition(), every_s=0.5)
        assert work.cancel(), work.result()

    def get_replicated_addresses(self):
        return {node.node_id: node.address for node in self.state.membership.nodes}


def test_first_leader_replicates_initial_members(tmp_path):
    node = FakeNode(tmp_path)
    node.refusals = [NoLeader()]
    node.run(node.create_reconciler(), lambda: node.state.membership is not None)
    assert node.get_replicated_addresses() == MEMBERS
    assert node.proposed == ["adopt_membership"] * 2


def test_initial_members_are_replicated_with_configured_addresses(tmp_path):
    node = FakeNode(tmp_path)
    moved = {**MEMBERS, 3: "m:3"}
    node.run(node.create_reconciler(moved), lambda: read_identity(tmp_path).configured == moved)
    assert node.get_replicated_addresses() == moved
    with pytest.raises(InvalidConfiguration):
        FakeNode(tmp_path / "other").create_reconciler({1: "n:1", 2: "n:2"})


def test_new_addresses_are_used_and_replicated_once(tmp_path):
    node = FakeNode(tmp_path, adopt(1, 2, 3))
    moved = {**MEMBERS, 1: "m:1"}
    first = node.create_reconciler(moved)
    assert first.new_addresses == {1: "m:1"}
    # The node dies before the addresses are replicated, and proposes them again after the restart.
    again = node.create_reconciler(moved)
    assert again.new_addresses == {1: "m:1"}
    node.refusals = [MembershipChangeRefused(detail="not now"), NoLeader()]
    node.run(again, lambda: read_identity(tmp_path).configured == moved)
    assert node.get_replicated_addresses() == moved
    assert again.new_addresses == {}
    assert node.alternative_addresses == {1: "m:1"}
    # An operator changes the address. The unchanged configuration must not revert it.
    node.apply(readdress({1: "hand:1"}))
    assert node.create_reconciler(moved).new_addresses == {}


def test_return_to_the_old_addresses_counts_after_an_interrupted_move(tmp_path):
    node = FakeNode(tmp_path, adopt(1, 2, 3))
    node.refusals = [MembershipChangeRefused(detail="not now")]
    node.run(node.create_reconciler({**MEMBERS, 1: "m:1"}), lambda: node.proposed)
    # Another node has replicated the move, and this one has stopped before it noticed that.
    node.apply(readdress({1: "m:1"}))
    assert node.create_reconciler(MEMBERS).new_addresses == {1: MEMBERS[1]}


def test_unchanged_config_changes_nothing(tmp_path):
    node = FakeNode(tmp_path, adopt(1, 2, 3), readdress({1: "m:1"}), change(remove=3))
    found = node.create_reconciler()
    assert found.new_addresses == {}
    looks = iter(range(20))
    node.run(found, lambda: next(looks) == 19)
    assert node.proposed == []


def test_choice_of_own_address(tmp_path):
    node = FakeNode(tmp_path)
    assert node.create_reconciler().choose_own_address("n:2") == "n:2"
    node.apply(adopt(1, 2, 3), readdress({2: "hand:2"}))
    # An unchanged configuration is ignored, but a changed one takes precedence.
    assert node.create_reconciler().choose_own_address("n:2") == "hand:2"
    assert node.create_reconciler({**MEMBERS, 2: "m:2"}).choose_own_address("m:2") == "m:2"
    # A node that joined has no other source for its address.
    assert node.create_reconciler({}).choose_own_address("moved:2") == "moved:2"


def test_removal_is_persisted(tmp_path):
    node = FakeNode(tmp_path, adopt(1, 2, 3))
    error = node.create_reconciler().record_removal()
    assert isinstance(error, NodeRemoved)
    assert read_identity(tmp_path).removed


def test_removed_node_participates_after_crash_before_confirmation(tmp_path):
    node = FakeNode(tmp_path, adopt(1, 2, 3), change(remove=2))
    # In a two-node cluster, the other node needs its vote. It exits once it is refused (consensus.departure).
    assert node.create_reconciler().new_addresses == {}
    assert not read_identity(tmp_path).removed
