"""What is on the disk of a replica before it sends a message. All other tests of replicas are in the simulation."""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from quiesce.errors import LogRolledBack
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedResponse, TermHistory
from quiesce_node.raft.log import HardState, StoredEntry, initialise_log
from quiesce_node.raft.node import PeerMessages, Proposal, RaftNode, pack_proposals
from quiesce_node.raft.startup import recover_log, recover_raft_state
from tests.robustness.simulation.disk import SimulatedDisk
from tests.robustness.simulation.durable import DurableState
from tests.robustness.simulation.messages import (
    APPEND,
    APPEND_RESPONSE,
    HEARTBEAT,
    PRE_VOTE,
    PRE_VOTE_RESPONSE,
    TIMEOUT_NOW,
    VOTE_RESPONSE,
    read_message,
)
from tests.support.nodes.unguarded import build_consensus_options

RAFT = Path("/data/raft")


class RecordingEffects:
    """Records the state of the node's disk at the time of each sent message."""

    applied = 5

    def __init__(self, durable: DurableState) -> None:
        self.durable = durable
        self.messages = []
        self.encoded = []
        self.discarded = []

    def send(self, messages):
        self.durable.refresh()
        self.encoded += messages
        self.messages += [(read_message(message), self.durable.hard_state) for _, message in messages]

    def discard_checkpoint(self, directory):
        self.discarded.append(directory)

    def install_checkpoint(self, directory, done):
        raise AssertionError("it was to be refused")

    def query_acknowledged_index(self, leader):
        pass

    def on_leader_changed(self):
        pass

    def run_in_background(self, work):
        pass

    def can_accept_entries(self):
        return False

    def start_transfer(self, order):
        pass


class EmptyState:
    applied = (0, 0)
    membership = None
    term_history = TermHistory()


def replica(node_id: int, voters: list[int], learners: list[int], entries: Sequence[StoredEntry] = (), **bounds: int):
    disk = SimulatedDisk(RAFT.parent, random.Random(1))
    initialise_log(RAFT, voters=voters, learners=learners, disk=disk)
    if entries:
        recover_log(RAFT, disk=disk).log.append(HardState(1, 1, 5), entries)
    options = build_consensus_options(disk=disk, **bounds)
    core, log, _ = recover_raft_state(node_id, RAFT, EmptyState(), options, priority=0)
    sent = RecordingEffects(DurableState(disk, RAFT, RAFT.parent / "store"))
    made = RaftNode(
        node_id=node_id,
        core=core,
        log=log,
        applier=sent,
        effects=sent,
        post=None,
        options=options,
        new_read_context=lambda: b"",
    )
    return made, sent


def test_single_voter_persists_term_before_sending_to_learner():
    # An eraftpb.Entry of index 6 and term 1 that is not known to be committed.
    made, sent = replica(1, [1], [2], [StoredEntry(6, 1, b"\x10\x01\x18\x06")])
    for _ in range(40):
        made.tick()
    appends = [(message.term, on_disk.term) for message, on_disk in sent.messages if message.type == APPEND]
    assert appends
    assert all(on_disk == term for term, on_disk in appends)


def test_the_first_member_of_a_new_cluster_starts_the_first_election_at_once():
    def asks(made: RaftNode, sent: RecordingEffects, ticks: int) -> bool:
        sent.messages.clear()
        for _ in range(ticks):
            made.tick()
        return any(message.type == PRE_VOTE for message, _ in sent.messages)

    assert not asks(*replica(2, [1, 2, 3], []), ticks=4)
    # A log with an entry belongs to a cluster that had a leader.
    assert not asks(*replica(1, [1, 2, 3], [], [StoredEntry(6, 1, b"\x10\x01\x18\x06")]), ticks=4)
    made, sent = replica(1, [1, 2, 3], [])
    assert asks(made, sent, ticks=4)
    # The other members may start later.
    assert asks(made, sent, ticks=4)
    made.process_events([build_response(HEARTBEAT, 2)])
    assert not asks(made, sent, ticks=4)


def test_membership_commit_is_persisted_before_it_is_sent():
    made, sent = replica(1, [1], [2])
    for _ in range(40):
        made.tick()
    # All that was committed before counts as applied.
    made.core.advance_apply_to(made.status.commit)
    made.process_events([PeerMessages(2, [acknowledged(2, made.status.term, 6)], 0)])
    made.process_events([lambda: made.change_membership(1, "remove", 2, b"")])
    change = made.core.status().last_index
    assert made.core.status().commit == change
    told = [on_disk.commit for message, on_disk in sent.messages if message.commit >= change]
    assert told
    assert min(told) >= change


def acknowledged(sender: int, term: int, index: int) -> bytes:
    """Return a hand-encoded eraftpb.Message that acknowledges the entries up to `index` to node 1."""
    return bytes([0x08, APPEND_RESPONSE, 0x10, 1, 0x18, sender, 0x20, term, 0x28, term, 0x30, index])


def build_response(kind: int, term: int) -> PeerMessages:
    """Return an answer of node 2 without further fields, such as a vote."""
    return PeerMessages(2, [bytes([0x08, kind, 0x10, 1, 0x18, 2, 0x20, term])], 0)


def test_proposals_are_batched_while_an_entry_is_replicated():
    made, sent = replica(1, [1, 2, 3], [])
    elect(made, sent)

    last = []
    for number, committed in enumerate([0, 0, 0, 7, 0, 8, 0]):
        if committed:
            made.process_events([PeerMessages(2, [acknowledged(2, 2, committed)], 0)])
        else:
            made.process_events([Proposal(number, b"data")])
        last.append(made.core.status().last_index)
    # The first proposal is appended immediately, as entry 7. Later ones wait until the previous entry is committed.
    assert last == [7, 7, 7, 8, 8, 9, 9]
    made.process_events([PeerMessages(2, [acknowledged(2, 2, 9)], 0)])
    assert made.core.status().last_index == 10
    packed = [bytes(entry[2]).count(b"data") for entry in made.core.entries(7, 10, 1 << 20)]
    assert packed == [1, 2, 1]


def test_entries_are_limited_by_command_count_and_size():
    """Session ids contain the number of a command in its entry, so that number has a limit."""
    proposals = [
        Proposal(1, b"a", 2),
        Proposal(2, b"b", 2),
        Proposal(3, b"c"),
        Proposal(4, b"d" * 9),
        Proposal(5, b"e", 9),
    ]
    packed = pack_proposals(proposals, max_commands=4, max_bytes=5)
    assert packed == [(b"ab", [1, 2]), (b"c", [3]), (b"d" * 9, [4]), (b"e", [5])]


def elect(made: RaftNode, sent: RecordingEffects) -> None:
    """Make the node the leader of term 2."""
    while not any(message.type == PRE_VOTE for message, _ in sent.messages):
        made.tick()
    made.process_events([build_response(PRE_VOTE_RESPONSE, 2)])
    elected(made, term=2, first=6)


def elected(made: RaftNode, term: int, first: int) -> None:
    """Give the node the vote of node 2, and commit the first entry of its term."""
    made.process_events([build_response(VOTE_RESPONSE, term)])
    made.process_events([PeerMessages(2, [acknowledged(2, term, first)], 0)])
    assert made.core.status().commit == first


def test_no_proposal_waits_for_an_entry_that_another_leader_has_replaced():
    made, sent = replica(1, [1, 2, 3], [], entry_commands=2)
    elect(made, sent)
    made.process_events([Proposal(number, b"data") for number in range(8)])
    # Eight proposals, two per entry, fill entries 7 to 10.
    assert made.core.status().last_index == 10
    # Node 2 leads, replaces the entries by one, and transfers the leadership back.
    made.process_events([PeerMessages(2, [append(2, 3, after=(6, 2), commit=7)], 0)])
    assert made.core.status().last_index == 7
    made.process_events([build_response(TIMEOUT_NOW, 3)])
    elected(made, term=4, first=8)
    made.process_events([Proposal(8, b"data")])
    assert made.core.status().last_index == 9


def append(sender: int, term: int, *, after: tuple[int, int], commit: int) -> bytes:
    """Return an eraftpb.Message with one empty entry of its term."""
    index, log_term = after
    entry = [0x10, term, 0x18, index + 1]
    head = [0x08, APPEND, 0x10, 1, 0x18, sender, 0x20, term, 0x28, log_term, 0x30, index]
    return bytes([*head, 0x3A, len(entry), *entry, 0x40, commit])


def test_full_log_accepts_append_that_truncates_uncommitted_entries():
    made, sent = replica(1, [1, 2, 3], [], never_committed(), memory_bytes=4096, segment_bytes=4096)
    long = made.log.size
    made.process_events([PeerMessages(2, [append(2, 2, after=(5, 1), commit=5)], 0)])
    assert [answer.index for answer, _ in sent.messages if answer.type == APPEND_RESPONSE and not answer.reject] == [6]
    assert made.log.size < long / 2


def test_full_log_with_unapplied_entries_drops_appends():
    made, sent = replica(1, [1, 2, 3], [], never_committed(), memory_bytes=4096)
    last = made.status.last_index
    made.process_events([PeerMessages(2, [commits(2, 1, last)], 0)])
    assert made.core.status().commit == last
    sent.messages.clear()
    made.process_events([PeerMessages(2, [append(2, 1, after=(last, 1), commit=last)], 0)])
    assert sent.messages == []
    sent.applied = last
    made.process_events([PeerMessages(2, [append(2, 1, after=(last, 1), commit=last)], 0)])
    assert [answer.index for answer, _ in sent.messages if answer.type == APPEND_RESPONSE] == [last + 1]


def never_committed() -> list[StoredEntry]:
    """Return entries 6 to 65 of term 1. Together they exceed the 4 KiB log limit of these tests."""
    data = bytes([0x10, 1, 0x18, 6, 0x22, 100, *bytes(100)])
    return [StoredEntry(index, 1, data[:3] + bytes([index]) + data[4:]) for index in range(6, 66)]


def commits(sender: int, term: int, index: int) -> bytes:
    """Return an eraftpb.Message that is a heartbeat."""
    return bytes([0x08, HEARTBEAT, 0x10, 1, 0x18, sender, 0x20, term, 0x40, index])


def test_learner_does_not_report_a_silent_leader():
    learner, _ = replica(1, [2], [1])
    learner.process_events([PeerMessages(2, [commits(2, 2, 5)], 0)])
    learner.tick()
    assert learner.build_status().leader_id == 2
    for _ in range(build_consensus_options().election_ticks):
        learner.tick()
    assert learner.build_status().leader_id == 0


def test_checkpoint_without_this_member_is_not_installed():
    made, sent = replica(3, [], [])
    message = made.core.build_snapshot_message(2, (6, 2), [1], [2])
    answers = []
    made.install_checkpoint(Path("arrived"), message, 6, answers.append)
    assert (answers, sent.discarded) == ([False], [Path("arrived")])


def test_follower_detects_that_its_log_lacks_acknowledged_entries():
    follower, _ = replica(1, [1, 2, 3], [])
    follower.process_events([PeerMessages(2, [append(2, 2, after=(5, 1), commit=5)], 0)])
    follower.lost_entries.check_leader_response(2, GetAcknowledgedResponse(term=2, index=6))
    # A later leader may have replaced the entries of an earlier term.
    follower.lost_entries.check_leader_response(2, GetAcknowledgedResponse(term=1, index=7))
    with pytest.raises(LogRolledBack):
        follower.lost_entries.check_leader_response(2, GetAcknowledgedResponse(term=2, index=7))
    # The leader sends the missing entry again before it confirms the index of its heartbeat.
    follower.process_events([PeerMessages(2, [commits(2, 2, 7)], 0)])
    follower.process_events([PeerMessages(2, [append(2, 2, after=(6, 2), commit=5)], 0)])
    assert follower.core.status().last_index == 7
    with pytest.raises(LogRolledBack):
        follower.lost_entries.check_leader_response(2, GetAcknowledgedResponse(term=2, index=7))


def test_late_heartbeat_response_confirms_no_read_after_a_repeated_request():
    nodes = {node_id: replica(node_id, [1, 2, 3], [4]) for node_id in (1, 2, 3, 4)}

    def take(sender: int, receiver: int) -> list[bytes]:
        sent = nodes[sender][1]
        messages = [message for to, message in sent.encoded if to == receiver]
        sent.encoded = [(to, message) for to, message in sent.encoded if to != receiver]
        return messages

    def deliver(sender: int, receiver: int) -> None:
        nodes[receiver][0].process_events([PeerMessages(sender, take(sender, receiver), 0)])

    def request_read(context: bytes) -> None:
        learner.core.read_index([context])
        learner.process_events([])
        deliver(4, 1)

    def list_answered_reads() -> list[bytes]:
        learner.core.step(1, take(1, 4))
        contexts = [context for _, context in learner.core.ready().read_states]
        learner.core.advance()
        return contexts

    learner = nodes[4][0]
    nodes[1][0].core.campaign()
    for _ in range(6):
        for peer in (2, 3, 4):
            deliver(1, peer)
            deliver(peer, 1)

    request_read(b"first")
    deliver(1, 2)
    deliver(1, 3)
    deliver(2, 1)
    assert list_answered_reads() == [b"first"]
    request_read(b"second")
    request_read(b"first")
    deliver(3, 1)
    assert list_answered_reads() == []
    deliver(1, 2)
    deliver(2, 1)
    assert list_answered_reads() == [b"second", b"first"]
