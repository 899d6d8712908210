import asyncio
import threading
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce.addresses import to_client_address
from quiesce.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    DiskFailed,
    NodeOverloaded,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Unavailable,
    UnknownNode,
    UserThrottled,
    WrongCluster,
)
from quiesce.internal.v1.peer_pb2 import Command, LogEntry
from quiesce.v1.node_pb2 import NODE_ROLE_FOLLOWER, NODE_ROLE_LEADER
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL, CallerClass, Principal
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.node import AppendedProposals, Proposal, RaftNode, pack_proposals
from tests.support.nodes.raft_group import CLUSTER_ID, RaftGroup, command, send

pytestmark = pytest.mark.extended

SMALL = {"segment_bytes": 4096, "compact_bytes": 16384, "keep_bytes": 4096, "is_space_low": lambda: True}


async def test_proposal_is_applied_and_readable_on_every_node(tmp_path):
    async with RaftGroup(tmp_path) as group:
        leader = await group.leader()
        outcomes = await asyncio.gather(
            *(leader.consensus.propose(command(f"k{number % 10}"), timeout_s=5) for number in range(200))
        )
        newest = max(outcome.log_position.index for outcome in outcomes)
        assert newest < 200  # many shared an entry
        for node in group.nodes.values():
            reads = await asyncio.gather(*(node.consensus.await_read_barrier(timeout_s=5) for _ in range(50)))
            assert min(reads) >= newest
            assert node.state.values == {f"k{number}": 20 for number in range(10)}
        await group.wait_until_settled()
        status = leader.consensus.get_status()
        assert status.role == NODE_ROLE_LEADER
        assert set(status.peers) == {1, 2, 3}


async def test_proposals_of_one_loop_iteration_share_an_entry(tmp_path):
    async with RaftGroup(tmp_path, size=1) as group:
        consensus = (await group.leader()).consensus

        async def propose_slowly() -> int:
            # The event loop is busy with a request. Meanwhile, the last proposal could get an entry of its own.
            time.sleep(0.005)  # noqa: ASYNC251
            return (await consensus.propose(command("k"), timeout_s=30)).log_position.index

        indexes = await asyncio.gather(*(propose_slowly() for _ in range(60)))
        assert len(set(indexes)) < 20
        assert await propose_slowly() > max(indexes), "a single proposal after the load needs no second one"


async def test_a_follower_names_the_leader_and_a_transfer_changes_it(tmp_path):
    async with RaftGroup(tmp_path) as group:
        leader = await group.leader()
        follower = next(node for node in group.nodes.values() if node is not leader)
        assert follower.consensus.get_status().role == NODE_ROLE_FOLLOWER
        with pytest.raises(NotLeader) as caught:
            await follower.consensus.propose(command("a"), timeout_s=1)
        assert caught.value.fields["leader_address"] == to_client_address(group.members[leader.id])
        with pytest.raises(UnknownNode):
            await leader.consensus.transfer_leadership(9, timeout_s=1)

        done = asyncio.create_task(leader.consensus.transfer_leadership(follower.id, timeout_s=5))
        await asyncio.sleep(0)
        # A proposal that arrives during the transfer is either appended or redirected, but never dropped.
        try:
            await leader.consensus.propose(command("b"), timeout_s=5)
        except NotLeader, NoLeader:
            await group.write("b")
        assert await done == follower.id
        assert await group.leader() is follower
        await group.write("c")
        await group.wait_until_settled()
        assert leader.state.values == {"b": 1, "c": 1}


async def test_a_node_knows_the_levels_of_the_connected_nodes(tmp_path):
    async with RaftGroup(tmp_path, level=7) as group:
        leader = await group.leader()

        async def until_known(nodes):
            await async_until(lambda: leader.consensus.peers.get_supported_levels() == dict.fromkeys(nodes, 7))

        await until_known([1, 2, 3])
        # A stopped node's level is forgotten, because it may restart with a different version.
        await group.stop(next(node for node in group.members if node != leader.id))
        await until_known(group.nodes)


async def test_impossible_leadership_transfer_fails_fast(tmp_path):
    async with RaftGroup(tmp_path) as group:
        await group.wait_until_settled()
        leader = await group.leader()
        dead, other = (node for node in group.members if node != leader.id)
        await group.stop(dead)
        with pytest.raises(DeadlineExceeded):
            await leader.consensus.transfer_leadership(dead, timeout_s=1000)
        assert await group.leader() is leader
        await group.write("goes on")
        await group.stop(other)
        # The leader may notice the lost quorum either before or after the transfer times out.
        with pytest.raises((NoLeader, DeadlineExceeded)):
            await leader.consensus.transfer_leadership(other, timeout_s=1000)


async def test_stopping_leader_does_not_wait_for_a_successor_that_has_stopped(tmp_path, monkeypatch):
    async with RaftGroup(tmp_path) as group:
        await group.wait_until_settled()
        leader = await group.leader()
        successor = next(node for node in group.members if node != leader.id)
        await group.stop(successor)
        # Without ticks, raft-rs never gives up the transfer. So only the failed link can end it.
        monkeypatch.setattr(RaftNode, "tick", lambda _: None)
        with pytest.raises(Unavailable, match=f"node {successor}"):
            await asyncio.wait_for(leader.consensus.transfer_leadership(successor, timeout_s=1000, leaving=True), 30)


async def test_writes_survive_the_loss_of_a_leader_and_a_restart_of_all(tmp_path):
    async with RaftGroup(tmp_path) as group:
        for number in range(10):
            await group.write(f"k{number}")
        first = await group.leader()
        await group.stop(first.id)
        second = await group.leader()
        assert second.id != first.id
        assert second.consensus.get_status().term > 1
        await group.write("more")
        back = await group.start(first.id)
        await back.consensus.await_read_barrier(timeout_s=5)
        assert back.state.values["more"] == 1

        for node in list(group.nodes):
            await group.stop(node)
        for node in group.members:
            await group.start(node)
        await group.write("k0")
        await group.wait_until_settled()
        for node in group.nodes.values():
            assert node.state.values == {**{f"k{number}": 1 for number in range(1, 10)}, "k0": 2, "more": 1}


async def test_lagging_follower_gets_a_state_transfer(tmp_path):
    async with RaftGroup(tmp_path, **SMALL) as group:
        leader = await group.leader()
        behind = next(node for node in group.members if node != leader.id)
        await group.write("early")
        await group.wait_until_settled()
        end = group.nodes[behind].consensus.get_status().last_index
        await group.stop(behind)
        number = 0
        while (await group.leader()).consensus.get_status().first_index <= end + 1:
            await group.write(f"k{number % 20}", padding=200)
            number += 1
        node = await group.start(behind)
        assert node.state.position[0] <= end
        await group.wait_until_settled()
        assert node.state.values == group.nodes[leader.id].state.values
        # Its log starts after the checkpoint, and continues from there.
        assert node.consensus.get_status().first_index > end + 1
        await group.write("late")
        await node.consensus.await_read_barrier(timeout_s=5)
        assert node.state.values["late"] == 1
        await group.stop(behind)
        again = await group.start(behind)
        await again.consensus.await_read_barrier(timeout_s=5)
        assert again.state.values["late"] == 1
        for one in group.members:
            assert not list((tmp_path / str(one) / "raft" / "incoming").glob("*"))


@pytest.mark.long
async def test_the_largest_commands_reach_a_follower_that_has_to_catch_up(tmp_path):
    async with RaftGroup(tmp_path) as group:
        leader = await group.leader()
        behind = next(node for node in group.members if node != leader.id)
        await group.stop(behind)
        await asyncio.gather(*(group.write(f"k{number}", padding=3 << 20) for number in range(4)))
        # The limit for a command is 22 MiB.
        await group.write("big", padding=17 << 20)
        with pytest.raises(BatchTooLarge):
            await group.write("bigger", padding=23 << 20)
        await group.start(behind)
        await group.write("small")
        await group.wait_until_settled()
        assert len(group.nodes[behind].state.values) == 6


async def test_node_restarts_from_compacted_log(tmp_path):
    async with RaftGroup(tmp_path, size=1, **SMALL) as group:
        node = await group.leader()
        number = 0
        while node.consensus.get_status().first_index < 40:
            await group.write(f"k{number % 7}", padding=300)
            number += 1
        values = dict(node.state.values)
        assert node.consensus.get_status().log_bytes < 3 * SMALL["compact_bytes"]
        await group.stop(1)
        node = await group.start(1)
        await group.leader()
        await node.consensus.await_read_barrier(timeout_s=5)
        assert node.state.values == values


async def test_writes_and_reads_fail_without_majority(tmp_path):
    async with RaftGroup(tmp_path) as group:
        leader = await group.leader()
        for node in list(group.nodes):
            if node != leader.id:
                await group.stop(node)
        with pytest.raises(OutcomeUnknown):
            await leader.consensus.propose(command("a"), timeout_s=30)
        with pytest.raises(NoLeader):
            await leader.consensus.propose(command("b"), timeout_s=1)
        with pytest.raises((NoLeader, DeadlineExceeded)):
            await leader.consensus.await_read_barrier(timeout_s=0.1)
        assert leader.state.values == {}
        for node in group.members:
            if node != leader.id:
                await group.start(node)
        await group.write("c")
        assert (await group.leader()).state.values["c"] == 1


async def test_a_node_whose_state_machine_hangs_makes_no_progress(tmp_path):
    async with RaftGroup(tmp_path, size=1) as group:
        node = await group.leader()
        await asyncio.wait_for(node.consensus.await_progress(), 10)
        entered = threading.Event()
        released = threading.Event()
        node.state.gate = lambda: (entered.set(), released.wait())
        write = asyncio.create_task(node.consensus.propose(command("a"), timeout_s=20))
        assert await asyncio.to_thread(entered.wait, 10)
        progress = asyncio.create_task(node.consensus.await_progress())
        await asyncio.wait((progress,), timeout=0.3)
        assert not progress.done()
        released.set()
        await asyncio.wait_for(progress, 10)
        await write


async def test_user_who_floods_the_proposals_leaves_capacity_for_others(tmp_path):
    async with RaftGroup(tmp_path, size=1, waiting_proposals=64, waiting_bytes=64_000) as group:
        consensus = (await group.leader()).consensus

        async def propose_as(principal: Principal, key: str, padding: int) -> None:
            PRINCIPAL.set(principal)
            await consensus.propose(command(key, padding), timeout_s=30)

        async def check_as(principal: Principal) -> None:
            PRINCIPAL.set(principal)
            consensus.check_can_propose()

        flooder, other = (Principal(CallerClass.USER, name) for name in ("flooder", "other"))
        # 1/8 of each pool is reserved, and one user may take 7/8 of the rest: 49 proposals or 49,000 bytes.
        for padding, accepted in ((0, 49), (9_000, 5)):
            # All tasks run before the first outcome can arrive.
            *flood, refused_early, other_check, other_answer, daemon_answer = await asyncio.gather(
                *(propose_as(flooder, "a", padding) for _ in range(70)),
                check_as(flooder),
                check_as(other),
                propose_as(other, "b", 16_000),
                propose_as(OWN_WORK, "c", 0),
                return_exceptions=True,
            )
            assert [answer and type(answer) for answer in flood] == [None] * accepted + [NodeOverloaded] * (
                70 - accepted
            )
            assert isinstance(refused_early, NodeOverloaded | UserThrottled) == (not padding)
            assert (other_check, other_answer, daemon_answer, consensus.proposal_bytes.used) == (None, None, None, 0)


async def test_node_of_another_cluster_is_refused(tmp_path):
    async with RaftGroup(tmp_path, size=1) as group:
        with pytest.raises(WrongCluster) as caught:
            await send(group.nodes[1], 2, cluster_id="another")
        assert caught.value.fields["actual"] == CLUSTER_ID


class FailingSyncDisk(Disk):
    dead = False

    def sync(self, descriptor: int, path: Path) -> None:
        if self.dead:
            raise DiskFailed(operation="fdatasync", path=path, detail="Input/output error")
        super().sync(descriptor, path)


async def test_a_failed_fsync_is_fatal_and_acknowledges_nothing(tmp_path):
    disk = FailingSyncDisk()
    async with RaftGroup(tmp_path, size=1, disk=disk) as group:
        node = await group.leader()
        disk.dead = True
        with pytest.raises(DeadlineExceeded):
            await node.consensus.propose(command("a"), timeout_s=0.3)
        await async_until(lambda: group.failures)
        assert [type(error) for error in group.failures] == [DiskFailed]
        assert node.state.values == {}
        group.failures.clear()


async def test_a_node_of_low_priority_does_not_lead_while_another_can(tmp_path):
    async with RaftGroup(tmp_path) as group:
        await group.wait_until_settled()
        low = (await group.leader()).id
        group.nodes[low].consensus.set_priority(-1)
        await group.nodes[low].consensus.transfer_leadership(min(group.nodes.keys() - {low}), timeout_s=5)
        leader = await group.leader()
        await group.wait_until_settled()
        await group.stop(leader.id)
        assert (await group.leader()).id not in (low, leader.id)


class HangingDisk(Disk):
    def __init__(self) -> None:
        self.free = threading.Event()
        self.free.set()

    def sync(self, descriptor: int, path: Path) -> None:
        self.free.wait(30)
        super().sync(descriptor, path)


async def test_abandoned_proposals_count_against_the_limit(tmp_path: Path) -> None:
    disk = HangingDisk()
    async with RaftGroup(tmp_path, size=1, waiting_proposals=50, disk=disk) as group:
        node = await group.leader()
        await node.consensus.propose(command("a"), timeout_s=5)
        disk.free.clear()
        refused = 0
        for _ in range(200):
            with pytest.raises((DeadlineExceeded, NodeOverloaded)) as caught:
                await node.consensus.propose(command("b"), timeout_s=0.002)
            refused += type(caught.value) is NodeOverloaded
        disk.free.set()
        # The node accepts up to 50 waiting proposals, plus any that the Raft thread took before the disk hung.
        assert 100 <= refused < 200
        await async_until(lambda: node.state.values.get("b", 0) >= 200 - refused)
        # Proposals are accepted again.
        await node.consensus.propose(command("c"), timeout_s=5)
        assert node.state.values["b"] == 200 - refused


def build_committed_entries(*places: tuple[int, int]) -> list[CommittedEntry]:
    return [CommittedEntry(index, term, b"") for index, term in places]


@given(st.lists(st.integers(0, 400), max_size=40), st.integers(1, 8), st.integers(1, 300))
def test_packed_entries_are_log_entries_with_all_commands_in_order(sizes, commands, size):
    made = [Command(proposal_id=number) for number in range(len(sizes))]
    for change, length in zip(made, sizes, strict=True):
        change.drop_database.name = "x" * length
    proposals = [Proposal(change.proposal_id, LogEntry(commands=[change]).SerializeToString()) for change in made]
    packed = pack_proposals(proposals, max_commands=commands, max_bytes=size)
    read = [LogEntry.FromString(entry.data) for entry in packed]
    assert [change for entry in read for change in entry.commands] == made
    for entry, one in zip(packed, read, strict=True):
        assert entry.proposal_ids == [change.proposal_id for change in one.commands]
        assert 1 <= len(one.commands) <= commands
        assert len(one.commands) == 1 or sum(change.ByteSize() for change in one.commands) <= size


def test_proposal_is_lost_if_another_entry_commits_at_its_index():
    appended = AppendedProposals()
    appended.add(6, 1, [60])
    appended.add(7, 1, [70, 71])
    appended.add(8, 1, [80])
    assert appended.pop_lost_proposals(build_committed_entries((6, 1))) == []
    assert appended.pop_lost_proposals(build_committed_entries((7, 2))) == [70, 71, 80]
    assert not appended


def test_reelected_leader_fails_old_proposals_beyond_its_log():
    appended = AppendedProposals()
    appended.add(9, 1, [90])
    appended.add(8, 3, [80])
    assert appended.pop_lost_proposals(build_committed_entries((6, 2), (7, 3))) == [90]
    assert appended.get_last_index_in_term(3) == 8
    assert appended.pop_lost_proposals(build_committed_entries((8, 3))) == []
    assert not appended


def test_locally_overwritten_entry_may_still_commit():
    appended = AppendedProposals()
    appended.add(6, 1, [60])
    appended.add(7, 1, [70])
    # The same node leads again, its old entries gone from its own log.
    appended.add(6, 3, [61])
    assert appended.pop_lost_proposals(build_committed_entries((6, 1), (7, 1))) == [61]
    assert not appended


def test_state_transfer_makes_outcomes_unknown():
    appended = AppendedProposals()
    appended.add(6, 1, [60])
    appended.add(9, 1, [90])
    assert appended.pop_proposals_through(8) == [60]
    assert appended.clear() == [90]
    assert not appended
