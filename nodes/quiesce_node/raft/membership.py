"""Makes membership changes take effect in Raft.

The membership in the store is authoritative. On the Raft thread, `CoreMembership` copies it into the configuration of
the Raft core (raft-rs). On the event loop, `RemovalWatcher` decides when a removed node may shut down.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple

import structlog

from quiesce.internal.v1.peer_pb2 import Membership, MembershipChange
from quiesce.tasks import cancel_tasks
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
        voters=[node.node_id for node in nodes if not node.learner],
        learners=[node.node_id for node in nodes if node.learner],
    )


def record_membership(log: DurableLog, membership: Membership, hard_state: HardState) -> None:
    """Keep a copy of an applied membership in the log, where it survives the loss of the store."""
    encoded = membership.SerializeToString(deterministic=True)
    if encoded != log.state.membership:
        log.record_membership(hard_state, encoded)


def read_logged_membership(log: DurableLog) -> Membership | None:
    """Return the membership that `record_membership` last wrote to the log, or None."""
    return Membership.FromString(log.state.membership) if log.state.membership else None


def parse_membership_change(change: MembershipChange) -> tuple[str, int]:
    """Return the Raft core's name for this kind of change, and the id of the affected node.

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
            raise ValueError("the membership change is empty")


class CoreMembership:
    """Updates the core's configuration after the state has applied a membership change, never before."""

    def __init__(self, core: RaftCore, log: DurableLog) -> None:
        self._core = core
        self._log = log
        # Indexes of membership changes that were handed to the applier and are not reported as applied yet.
        self._pending_indexes: deque[int] = deque()
        # The log index and the configuration in the applier's last report.
        self._reported_index = 0
        self._reported_configuration: RaftConfiguration | None = None

    def record_pending_change(self, index: int) -> None:
        """Record that a membership change was handed to the applier.

        If an installed checkpoint covers it, it is skipped, because the applier does not report it.
        """
        if index > self._reported_index:
            self._pending_indexes.append(index)

    def limit_applied_index(self, applied_index: int) -> int:
        """Return the applied index to report to the core.

        It is capped just below the first membership change that is not yet in the core's configuration.
        """
        return min(applied_index, self._pending_indexes[0] - 1) if self._pending_indexes else applied_index

    def apply_membership(self, index: int, membership: Membership | None, hard_state: HardState) -> None:
        """Set the core's configuration to the membership as of `index`.

        The commit index that covers the change is persisted first. After the change, this node rejects a removed
        member, which then shuts down for good. If a crash made this node forget the change, it would need that
        member's vote again.
        """
        while self._pending_indexes and self._pending_indexes[0] <= index:
            self._pending_indexes.popleft()
        self._reported_index = max(self._reported_index, index)
        if membership is not None:
            self._reported_configuration = to_raft_configuration(membership)
            record_membership(self._log, membership, hard_state)
            self._reconfigure_core(hard_state)

    def reconfigure_after_state_transfer(self, index: int, hard_state: HardState) -> None:
        """Correct the core's configuration if the state is newer than the snapshot message at `index`."""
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
    """Keeps a removed node running until a majority of the other voters confirm the removal by rejecting its calls.

    Until then its vote may be needed, because a peer that has not seen the removal committed still considers this node
    a voter. With two or four voters, the others could not elect a leader without it. `timeout_s` limits the wait,
    because the other nodes may be gone too.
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
        """Start waiting for the peers to confirm this node's removal."""
        if self._task is None:
            _log.warning("this node was removed from the cluster")
            self._task = asyncio.create_task(self._await_removal_confirmation(), name="departure")

    def record_refusal(self, node: int) -> None:
        """Record that a peer rejected a call because this node was removed."""
        self._refused_by.add(node)
        self.start()

    async def stop(self) -> None:
        """Cancel the wait."""
        if self._task is not None:
            await cancel_tasks(self._task)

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
            # There is no backoff, because the probes follow the timing of Raft.
            await asyncio.sleep(min(self._interval_s, remaining_s))
        self._on_removed()

    def _has_majority_refused(self) -> bool:
        other_voters = self._get_other_voters()
        return 2 * len(self._refused_by.intersection(other_voters)) > len(other_voters)
