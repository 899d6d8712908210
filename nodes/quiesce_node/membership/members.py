"""Lists, adds, promotes and removes cluster members on behalf of the Node service. Runs on the event loop.

The leader validates each change before proposing it, because a change that leaves no reachable quorum cannot be
undone. `membership.apply_change` only computes the resulting membership, so it also serves as a dry run.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import structlog

from quiesce import __version__
from quiesce.addresses import split_address, to_client_address, to_internal_address
from quiesce.durations import FAST_POLL_S, POLL_S, PROBE_TIMEOUT_S
from quiesce.errors import ClusterDegraded, InvalidRequest, MembershipChangeRefused, QuiesceError
from quiesce.internal.v1.peer_pb2 import Command, Membership, MembershipChange
from quiesce.v1 import node_pb2
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_STANDBY
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import retry, subscribe
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor
from quiesce_node.levels import compute_next_level
from quiesce_node.membership.checks import (
    SILENCE_ADVICE,
    check_learner_caught_up,
    check_majority_reachable,
    check_voter_removal,
    is_active,
)
from quiesce_node.raft import Consensus, PeerProgress
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.proposals import Proposer, raise_on_failure
from quiesce_node.state import ReplicatedState, membership

_log = structlog.get_logger("members")


class ClusterMembers:
    """This node's view of the cluster members. Only the leader can change them."""

    def __init__(
        self,
        *,
        lineage: Lineage,
        backup_priority: int,
        nobackup: bool,
        consensus: Consensus,
        state: ReplicatedState,
        proposals: Proposer,
        leadership: NodeLeadership,
        explain_copy_refusal: Callable[[], str],
        record_growth: Callable[[str, float], Awaitable[None]],
    ) -> None:
        """`explain_copy_refusal` returns why this node's store must not be copied, or an empty string.

        `record_growth` is called with an address and a timeout before a node is added, and may refuse that.
        """
        self._record_growth = record_growth
        self._explain_copy_refusal = explain_copy_refusal
        self._node_id = consensus.node_id
        self._lineage = lineage
        self._backup_priority = backup_priority
        self._nobackup = nobackup
        self._consensus = consensus
        self._state = state
        self._proposals = proposals
        self._leadership = leadership

    def build_member_list(self) -> node_pb2.MemberList:
        """Return the members, along with the cluster's identity, lineage, level and role as primary or standby."""
        current = self._state.membership
        members = self._build_members(current)
        store_state = self._state.store.state
        replication = store_state.replication
        # The lineage lists the clusters from which this one inherited data, and up to which log index. For a standby,
        # the stored index is only where it started, so advance it to the current position.
        lineage = self._lineage.advance_ancestor(replication)
        may_replace_source = replication.role == CLUSTER_ROLE_STANDBY and not replication.source.staging
        return node_pb2.MemberList(
            members=members,
            leader_id=self._consensus.get_status().leader_id,
            cluster_id=self._lineage.cluster_id,
            cluster_name=self._lineage.name,
            ancestors=map(_build_ancestor_message, lineage.ancestors),
            standby=replication.role == CLUSTER_ROLE_STANDBY,
            primary_id=replication.source.cluster_id if may_replace_source else "",
            demoted=replication.role == CLUSTER_ROLE_DEMOTED,
            successor_id=replication.successor_id,
            removed_node_ids=current.removed if current is not None else (),
            replacements=current.replacements if current is not None else (),
            level=self._state.level,
            drained_node_id=store_state.leases.drained_node_id,
            applied_index=store_state.applied[0],
        )

    def _build_members(self, current: Membership | None) -> list[node_pb2.Member]:
        """Describe each member. Replication progress is only included on the leader.

        `current` is None until a membership has been replicated. The initial members are used in that case.
        """
        addresses = self._consensus.peers.members
        progress = self._leadership.get_member_progress()
        if current is None:
            learners = set[int]()
            node_ids = sorted(addresses)
        else:
            learners = set(membership.list_learner_ids(current))
            node_ids = [node.node_id for node in current.nodes]
            # `peers` learns of a new member slightly later than the state, but a joining node needs its address now.
            addresses = {node.node_id: node.address for node in current.nodes} | dict(addresses)

        members = []
        for node in node_ids:
            member = build_member_message(node, addresses[node])
            member.learner = node in learners
            member.backup_replica = membership.is_backup_replica(current, node)
            if node in progress:
                member.match_index = progress[node].match
                member.active = progress[node].active
            if node == self._node_id:
                member.backup_priority = self._backup_priority
                member.nobackup = self._nobackup
            members.append(member)
        return members

    async def add(self, request: node_pb2.AddNodeRequest, timeout_s: float) -> node_pb2.MemberList:
        """Add a learner. If the request has no node id, assign one, and replace any dead member at the same address.

        Raises:
            NotLeader, NoLeader, MembershipChanging: the call may succeed later or on another node.
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
        """
        self._leadership.get_voters_as_leader()
        if not request.node_id:
            return await self._add_without_id(request.address, timeout_s)
        new_node = Membership.Node(node_id=request.node_id, address=request.address, learner=True)

        def is_added(current: Membership) -> bool:
            learners = [(node.node_id, node.address) for node in current.nodes if node.learner]
            return (request.node_id, request.address) in learners

        with self._succeed_if_done(is_added):
            await self._propose_membership_change(MembershipChange(add=new_node), timeout_s)
        return self.build_member_list()

    async def _add_without_id(self, address: str, timeout_s: float) -> node_pb2.MemberList:
        """Add an empty node under an unused id, after removing any dead member at the same address.

        After a crash between the two changes, a retry only has to add the node.
        """
        current = self._state.membership
        for old_node in current.nodes if current is not None else ():
            if to_client_address(old_node.address) == to_client_address(address):
                await self._check_replacement(old_node.node_id, "Stop it, or use a different address for the new node")
                progress = self._leadership.get_member_progress().get(old_node.node_id)
                if old_node.learner and progress is not None and not progress.match:
                    # An earlier call already added this node, and it has not started yet.
                    return self.build_member_list()
                # Removing a dead voter is safe, because the remaining voters need no more votes than before.
                await self._propose_membership_change(MembershipChange(remove=old_node.node_id), timeout_s)
        new_node = Membership.Node(
            node_id=membership.find_unused_node_id(self._state.membership), address=address, learner=True
        )
        return await self._propose_membership_change(MembershipChange(add=new_node), timeout_s)

    async def replace_node(self, request: node_pb2.ReplaceNodeRequest, timeout_s: float) -> node_pb2.MemberList:
        """Remove a dead node, and add its successor as a learner. A retry completes an interrupted replacement.

        Raises:
            NotLeader, NoLeader, MembershipChanging: the call may succeed later or on another node.
            UnknownNode, InvalidRequest, MembershipChangeRefused: the node cannot be replaced.
        """
        self._leadership.get_voters_as_leader()

        def list_remaining_changes(current: Membership | None) -> list[MembershipChange]:
            return membership.plan_replacement(current, request.node_id, request.address)

        while changes := list_remaining_changes(self._state.membership):
            with self._succeed_if_done(lambda current: changes[0] not in list_remaining_changes(current)):
                if changes[0].HasField("remove"):
                    await self._check_replacement(request.node_id, "Stop it first")
                await self._propose_membership_change(changes[0], timeout_s)
            hit_failpoint("node.replace.changed_members")
        return self.build_member_list()

    async def promote(self, node_id: int, timeout_s: float) -> node_pb2.MemberList:
        """Promote a learner that has caught up to a voter. Do nothing if the node is already a voter.

        Raises:
            NotLeader, NoLeader, MembershipChanging: nothing has changed. The call may succeed later or on another node.
            UnknownNode, MembershipChangeRefused: the node cannot become a voter, or not yet.
        """
        self._leadership.get_voters_as_leader()
        change = MembershipChange(promote=node_id)

        def check_promotable(progress: Mapping[int, PeerProgress], _is_last_attempt: bool) -> None:
            check_learner_caught_up(node_id, progress.get(node_id), self._consensus.get_status().last_index)
            check_majority_reachable(self._list_voters_after(change), progress)

        with self._succeed_if_done(lambda current: node_id in membership.list_voter_ids(current)):
            # A dry run, which raises if the change is invalid.
            membership.apply_change(self._state.membership, change)
            await self._retry_check(check_promotable)
            await self._propose_membership_change(change, timeout_s)
        return self.build_member_list()

    async def remove(self, node_id: int, timeout_s: float, *, force: bool = False) -> node_pb2.MemberList:
        """Remove a node. Do nothing if it was already removed.

        The leader does not remove itself. It transfers leadership and raises NotLeader, so that the caller retries
        on the new leader. `force` allows removing a running voter even if one more failure would then stop writes.

        Raises:
            NotLeader, NoLeader, MembershipChanging: nothing has changed. The call may succeed later or on another node.
            UnknownNode, MembershipChangeRefused: the node cannot be removed, or only with `force`.
        """
        self._leadership.get_voters_as_leader()
        change = MembershipChange(remove=node_id)
        before = self._state.membership
        with self._succeed_if_done(lambda current: node_id in current.removed):
            # A dry run, which raises if the change is invalid.
            membership.apply_change(before, change)
            if before is not None and node_id in membership.list_voter_ids(before):
                await self._check_removal(change, force=force)
            if node_id == self._node_id:
                await self._transfer_leadership(timeout_s)
            await self._propose_membership_change(change, timeout_s)
        return self.build_member_list()

    async def change_address(self, request: node_pb2.ChangeNodeAddressRequest, timeout_s: float) -> node_pb2.MemberList:
        """Change the address of a node.

        Raises:
            NotLeader, NoLeader: nothing has changed. The call may succeed on another node.
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
        """
        self._leadership.get_voters_as_leader()
        new_addresses = Membership(nodes=[Membership.Node(node_id=request.node_id, address=request.address)])
        membership.change_addresses(self._state.membership, new_addresses)
        await self._proposals.propose(timeout_s=timeout_s, change_addresses=new_addresses)
        return self.build_member_list()

    async def set_backup_replica(
        self, request: node_pb2.SetBackupReplicaRequest, timeout_s: float
    ) -> node_pb2.MemberList:
        """Mark a learner as a backup replica, or remove that mark.

        Raises:
            NotLeader, NoLeader: nothing has changed. The call may succeed on another node.
            UnknownNode, MembershipChangeRefused, LevelTooLow: the mark cannot be changed.
        """
        await self._proposals.propose(timeout_s=timeout_s, set_backup_replica=request)
        return self.build_member_list()

    async def hold_level(self, request: node_pb2.HoldLevelRequest, timeout_s: float) -> node_pb2.ClusterLevel:
        """Hold the cluster level at its current value, or release the hold.

        Raises:
            NotLeader, NoLeader: nothing has changed. The call may succeed on another node.
        """
        await self._proposals.propose(timeout_s=timeout_s, hold_level=request)
        return self._state.level

    async def raise_level_when_supported(self) -> None:
        """While this node is the leader, raise the cluster level as soon as all members support a higher one."""
        consensus = self._consensus
        with subscribe(self._state.changed, consensus.leader_changed, consensus.peers.changed) as changes:
            while True:
                if (level := self._find_next_level()) is None:
                    await changes.wait()
                else:
                    await self._raise_level(node_pb2.ClusterLevel(level=level, version=__version__))
                    # Pause, because a proposal that fails at once would otherwise be repeated without end.
                    await asyncio.sleep(POLL_S)

    def _find_next_level(self) -> int | None:
        """Return the level to which this node should raise the cluster now, or None."""
        current = self._state.membership
        if current is None or not self._consensus.is_leader:
            return None
        supported = self._consensus.peers.get_supported_levels()
        return compute_next_level(self._state.level, [node.node_id for node in current.nodes], supported)

    async def _raise_level(self, level: node_pb2.ClusterLevel) -> None:
        try:
            await self._proposals.propose(timeout_s=PROBE_TIMEOUT_S, raise_level=level)
            _log.info("raised the cluster level", to=level.level)
        except QuiesceError as error:
            _log.info("could not raise the cluster level yet", error=str(error))

    @contextmanager
    def _succeed_if_done(self, is_done: Callable[[Membership], bool]) -> Iterator[None]:
        """Make a change idempotent: suppress its error if `is_done` shows that another call already made the change.

        The other call may be an earlier attempt whose response was lost, or may come from the affected node. It can
        take effect at any moment, because the log is applied on another thread. Checking beforehand would be a race.
        """
        try:
            yield
        except QuiesceError:
            current = self._state.membership
            if current is None or not is_done(current):
                raise

    async def _propose_membership_change(self, change: MembershipChange, timeout_s: float) -> node_pb2.MemberList:
        # A dry run keeps changes that the state machine would reject out of the log.
        membership.apply_change(self._state.membership, change)
        if change.HasField("add"):
            self._check_store_may_be_copied()
            await self._record_growth(change.add.address, timeout_s / 2)
        raise_on_failure(await self._consensus.propose(Command(change_membership=change), timeout_s=timeout_s))
        kind = str(change.WhichOneof("change"))
        _log.info("members changed", change=kind, of=change.add.node_id or change.promote or change.remove)
        return self.build_member_list()

    def _check_store_may_be_copied(self) -> None:
        if refusal := self._explain_copy_refusal():
            raise MembershipChangeRefused(detail=f"a new node would copy the leader's store, but {refusal}")

    def _list_voters_after(self, change: MembershipChange) -> list[int]:
        """Return the voters after `change`. Do not cache the result, because another change may complete meanwhile."""
        return membership.list_voter_ids(membership.apply_change(self._state.membership, change))

    async def _check_removal(self, change: MembershipChange, *, force: bool) -> None:
        """Check that a voter can be removed safely. Unless it is dead or `force` is set, a spare voter must remain.

        Raises:
            MembershipChangeRefused: too few of the remaining voters are reachable.
        """

        def check_removable(progress: Mapping[int, PeerProgress], is_last_attempt: bool) -> None:
            dead = is_last_attempt and self._is_dead(change.remove, progress)
            check_voter_removal(
                change.remove, self._list_voters_after(change), progress, require_spare=not (dead or force)
            )

        await self._retry_check(check_removable)

    async def _check_replacement(self, node_id: int, remedy_if_running: str) -> None:
        """Check that a member can be replaced: it must be dead, and a quorum must be reachable without it.

        Raises:
            MembershipChangeRefused: the member is still running, too few other voters are reachable, or this
                leader's store has diverged or is in a tie.
        """
        change = MembershipChange(remove=node_id)
        address = self._consensus.peers.members.get(node_id)
        if node_id != self._node_id and self._node_id in self._state.store.state.diverged.named_at:
            raise MembershipChangeRefused(
                detail=f"the new node would copy the damaged store of the leader, node {self._node_id}. First make "
                "a healthy node the leader: see `quiesce nodes transfer-leader --help`"
            )
        self._check_store_may_be_copied()

        def check_replaceable(progress: Mapping[int, PeerProgress], is_last_attempt: bool) -> None:
            if not (is_last_attempt and self._is_dead(node_id, progress)):
                if is_active(node_id, progress):
                    detail = f"node {node_id} is still running at {address}. {remedy_if_running}"
                else:
                    detail = f"node {node_id} may still be running at {address}. {remedy_if_running}. {SILENCE_ADVICE}"
                raise MembershipChangeRefused(detail=detail)
            check_voter_removal(node_id, self._list_voters_after(change), progress, require_spare=False)

        await self._retry_check(check_replaceable)
        # A tie may have appeared during the wait.
        self._check_store_may_be_copied()

    def _is_dead(self, node_id: int, progress: Mapping[int, PeerProgress]) -> bool:
        """Return whether a node has sent nothing during the whole check, and is more than briefly unreachable."""
        return not is_active(node_id, progress) and self._consensus.peers.is_down(node_id)

    async def _transfer_leadership(self, timeout_s: float) -> None:
        """Transfer leadership so that the next leader can remove this node. Always raises.

        Raises:
            NotLeader: the transfer succeeded. The error identifies the new leader.
            MembershipChangeRefused: no other node can lead.
            DeadlineExceeded: no other node took over in time. The call may be repeated.
        """
        try:
            await self._leadership.hand_over(timeout_s)
        except ClusterDegraded as error:
            detail = f"node {self._node_id} is the leader, and no other node can take over"
            raise MembershipChangeRefused(detail=detail) from error
        raise self._consensus.build_not_leader_error()

    async def _retry_check(self, check: Callable[[Mapping[int, PeerProgress], bool], None]) -> None:
        """Retry a membership check until it passes, for up to PROBE_TIMEOUT_S. If it never does, raise its last error.

        The check only sees a node as active if the node has sent a message since this call began. Normally a dead
        node appears active for up to an election timeout, which is too stale for an irreversible change. Retrying
        also gives a new leader time to hear from the other nodes. The last attempt ignores the first half of the wait,
        in which the last messages of a dead node may still have arrived.

        Args:
            check: called with each member's progress, and with whether this is the last attempt. It raises
                MembershipChangeRefused to fail.
        """
        start_tick = self._consensus.get_status().tick

        async def run_check(is_last_attempt: bool = False) -> None:
            # Raises an error if this node is no longer the leader.
            self._leadership.get_voters_as_leader()
            since_tick = (start_tick + self._consensus.get_status().tick) // 2 if is_last_attempt else start_tick
            progress = {
                node_id: replace(peer, active=node_id == self._node_id or peer.last_contact_tick > since_tick)
                for node_id, peer in self._leadership.get_member_progress().items()
            }
            check(progress, is_last_attempt)

        try:
            await retry(run_check, MembershipChangeRefused, max_pause_s=FAST_POLL_S, timeout_s=PROBE_TIMEOUT_S)
        except MembershipChangeRefused:
            await run_check(is_last_attempt=True)


def build_member_message(node_id: int, address: str) -> node_pb2.Member:
    """Build a Member message, splitting `address` into the client address and the internal port."""
    _, internal_port = split_address(to_internal_address(address))
    return node_pb2.Member(node_id=node_id, address=to_client_address(address), internal_port=internal_port)


def check_drainable(node_id: int, current_membership: Membership | None) -> None:
    """Check that a node is not a learner. Learners are never drained.

    Raises:
        InvalidRequest: the node is a learner.
    """
    if membership.is_learner(current_membership, node_id):
        raise InvalidRequest(detail=f"node {node_id} is a learner, and only voters can be drained")


def _build_ancestor_message(ancestor: Ancestor) -> node_pb2.ClusterAncestor:
    message = node_pb2.ClusterAncestor(
        cluster_id=ancestor.cluster_id, index=ancestor.index, end_index=ancestor.end_index
    )
    if (takeover := ancestor.takeover) is not None:
        message.takeover.timeline_id = takeover.timeline_id
        message.takeover.position.CopyFrom(takeover.position.to_message())
        message.takeover.time_ms = takeover.time_ms
    return message
