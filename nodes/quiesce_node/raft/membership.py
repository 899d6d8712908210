"""How a change of the members takes effect.

`CoreMembership` applies the replicated membership to the Raft core, on the Raft thread. The membership in the store is
the authority. `RemovalWatcher` decides when a removed node may stop, on the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple

import structlog

from quiesce.internal.v1.peer_pb2 import Membership, MembershipChange
from quiesce_core._native import RaftCore
from quiesce_node.raft.log import DurableLog, HardState

_log = structlog.get_logger(__name__)


class RaftConfiguration(NamedTuple):
    """The ids of the voters, and of the learners, which receive the log but have no vote."""

    voters: list[int]
    learners: list[int]


def to_raft_configuration(membership: Membership) -> RaftConfiguration:
    """Return the core's configuration for a membership."""
    nodes = membership.nodes
    return RaftConfiguration(
        [node.node_id for node in nodes if not node.learner], [node.node_id for node in nodes if node.learner]
    )


def record_membership(log: DurableLog, membership: Membership, hard_state: HardState) -> None:
    """Keep a copy of an applied membership in the log, where it survives the loss of the store."""
    encoded = membership.SerializeToString(deterministic=True)
    if encoded != log.state.membership:
        log.record_membership(hard_state, encoded)


def read_logged_membership(log: DurableLog) -> Membership | None:
    """Return the copy that `record_membership` has written, or None."""
    return Membership.FromString(log.state.membership) if log.state.membership else None


def parse_membership_change(change: MembershipChange) -> tuple[str, int]:
    """Return the kind of a change, as the core names it, and the node that it affects.

    Raises:
        ValueError: the change is empty.
    """
    match change.WhichOneof("change"):
        case "add":
            return "add_learner", change.add.node_id
        case "promote":
            return "promote", change.promote
        case "remove":
            return "remove", change.remove
        case _:
            raise ValueError("a change of the membership that changes nothing")


class CoreMembership:
    """Updates the core's configuration after the state has applied a membership change, never before."""

    def __init__(self, core: RaftCore, log: DurableLog) -> None:
        self._core = core
        self._log = log
        # Indexes of membership changes that were handed to the applier and are not reported as applied yet.
        self._pending_indexes: deque[int] = deque()
        # The last reported membership, and the index as of which it was reported.
        self._reported_index = 0
        self._reported_configuration: RaftConfiguration | None = None

    def record_pending_change(self, index: int) -> None:
        """Record that a membership change was handed to the applier.

        If an installed checkpoint covers it, it is skipped, because the applier does not report it.
        """
        if index > self._reported_index:
            self._pending_indexes.append(index)

    def limit_applied_index(self, applied_index: int) -> int:
        """Return the index up to which the core may count entries as applied.

        It stays below the first membership change that the core does not know yet.
        """
        return min(applied_index, self._pending_indexes[0] - 1) if self._pending_indexes else applied_index

    def apply_membership(self, index: int, membership: Membership | None, hard_state: HardState) -> None:
        """Set the core's configuration to the membership as of `index`.

        The commit index that covers the change is written to disk first. After the change this node refuses a removed
        member, and that member stops forever. If this node forgot the change in a crash, it would need the vote of that
        member again.
        """
        while self._pending_indexes and self._pending_indexes[0] <= index:
            self._pending_indexes.popleft()
        self._reported_index = max(self._reported_index, index)
        if membership is not None:
            self._reported_configuration = to_raft_configuration(membership)
            record_membership(self._log, membership, hard_state)
            self._reconfigure_core(hard_state)

    def reconfigure_after_state_transfer(self, index: int, hard_state: HardState) -> None:
        """Correct the core's configuration after a state transfer: the state may be newer than its message."""
        if index < self._reported_index:
            self._reconfigure_core(hard_state)

    def get_checkpoint_configuration(self, membership: Membership | None) -> RaftConfiguration:
        """Return the configuration at a checkpoint. Without a replicated membership, nothing has changed yet."""
        return self._get_core_configuration() if membership is None else to_raft_configuration(membership)

    def _reconfigure_core(self, hard_state: HardState) -> None:
        if self._reported_configuration is not None and self._reported_configuration != self._get_core_configuration():
            self._log.append(hard_state, [])
            self._core.configure(*self._reported_configuration)

    def _get_core_configuration(self) -> RaftConfiguration:
        status = self._core.status()
        return RaftConfiguration(status.voters, status.learners)


class RemovalWatcher:
    """Waits until a majority of the other voters refuses this node, which shows that they know of its removal.

    Until then its vote may be needed. A node that does not know that the removal is committed still counts this node as
    a voter. If there were two or four voters, the others could not elect a leader without it. `timeout_s` limits the
    wait, because the other nodes may be gone too.
    """

    def __init__(
        self,
        *,
        get_other_voters: Callable[[], Collection[int]],
        probe: Callable[[], None],
        on_removed: Callable[[], None],
        timeout_s: float,
        interval_s: float = 0.5,
    ) -> None:
        self._get_other_voters = get_other_voters
        self._probe = probe
        self._on_removed = on_removed
        self._timeout_s = timeout_s
        self._interval_s = interval_s
        self._refused_by: set[int] = set()
        self._task: asyncio.Task[None] | None = None

    @property
    def started(self) -> bool:
        """Whether this node knows that it was removed."""
        return self._task is not None

    def start(self) -> None:
        """Start to wait, because this node was removed."""
        if self._task is None:
            _log.warning("this node was removed from the cluster")
            self._task = asyncio.create_task(self._await_removal_confirmation(), name="departure")

    def record_refusal(self, node: int) -> None:
        """Record that a peer refuses this node because it was removed."""
        self._refused_by.add(node)
        self.start()

    async def stop(self) -> None:
        """Cancel the wait."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _await_removal_confirmation(self) -> None:
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        while not self._has_majority_refused():
            remaining_s = deadline - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                _log.warning(
                    "stopping, but some nodes did not confirm the removal", refused_by=sorted(self._refused_by)
                )
                break
            self._probe()
            await asyncio.sleep(min(self._interval_s, remaining_s))
        self._on_removed()

    def _has_majority_refused(self) -> bool:
        other_voters = self._get_other_voters()
        return 2 * len(self._refused_by.intersection(other_voters)) > len(other_voters)
