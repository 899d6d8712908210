"""Turns a request into a command in the log, and returns its result.

The time in a command comes from a clock that follows the clocks of a majority, and never stops or goes back. A lease
ends in log time. If all clocks are set back by an hour, log time must still advance. Otherwise the lease of a dead
owner would last an hour longer. So this clock continues from the latest time it has seen, at the pace of the monotonic
clock. See docs/decisions/0013-log-time.md.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import MappingProxyType
from typing import Any, NamedTuple

from quiesce import reasons
from quiesce.errors import NotApplied, QuiesceError, is_error
from quiesce.internal.v1 import peer_pb2
from quiesce.text import clock_ms
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER
from quiesce_node.levels import set_and_check_level
from quiesce_node.raft import Consensus
from quiesce_node.serving.pacing import MAX_OUTCOME_WAIT_S, ProposalPacer, wait_for_proposal

# The clocks of the majority are asked this often. In between, the log clock continues by itself.
_CLOCK_SYNC_INTERVAL_S = 0.05
# If log time is less far ahead of the clocks, it counts as calendar time.
_MIN_CLOCK_LEAD_MS = 250
# Commands that make the store grow. Those that are in neither set work on any disk: leases end, nodes are replaced, and
# dropping a database frees space.
_SPACE_CONSUMING_COMMANDS = frozenset(
    {"create_database", "alter_schema", "build_index", "publish_database", "set_key_owners", "apply_changes"}
)
# The commands of users that can keep the apply busy, besides writes. All others control the cluster, and never wait.
_PACED_COMMANDS = frozenset(
    {
        "create_database", "alter_schema", "drop_database", "publish_database", "set_key_owners", "publish_recovered",
        "apply_changes",
    }
)  # fmt: skip
# About what the log needs for a write, beside the request. For a small write, this is most of it.
_COMMAND_HEADER_BYTES = 64
# What a backup needs. These commands may use the reserve.
_BACKUP_COMMANDS = frozenset({"open_session", "acquire_lease", "checkpoint"})


class WriteId(NamedTuple):
    """Identifies a write in all its attempts."""

    session_id: int
    sequence: int


class LogClock:
    """Unix milliseconds for commands.

    Args:
        agreed_ms: returns the Unix milliseconds that the clocks of a majority have reached; 0: unknown.
        monotonic: returns seconds.
    """

    def __init__(self, agreed_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        self._agreed_ms = agreed_ms
        self._monotonic = monotonic
        self._observed_ms = 0
        self._observed_at_s = self._synced_at_s = monotonic()
        self._synced_at_s -= _CLOCK_SYNC_INTERVAL_S

    def observe(self, log_time_ms: int) -> None:
        """Record a time that the log has reached, whichever node proposed it."""
        now = self._monotonic()
        if log_time_ms > self._observed_ms + int((now - self._observed_at_s) * 1000):
            self._observed_ms = log_time_ms
            self._observed_at_s = now

    def now_ms(self) -> int:
        """Return the time for a command that is proposed now."""
        now = self._monotonic()
        if now - self._synced_at_s >= _CLOCK_SYNC_INTERVAL_S:
            self._synced_at_s = now
            self.observe(self._agreed_ms())
        return self._observed_ms + int((now - self._observed_at_s) * 1000)


class Proposer:
    """Proposes commands with the time of the log clock. Writes and changes of databases wait for their user's turn.

    The daemon sets `admit_command` to the method of `FreeSpaceMonitor`, and `compute_work_limit` to that of the state.

    Args:
        consensus: the log.
        clock: the log clock.
        level: returns the level of the cluster.
        apply_seconds: the time that the apply has needed for each user so far.
    """

    def __init__(
        self,
        consensus: Consensus,
        clock: LogClock,
        level: Callable[[], ClusterLevel],
        apply_seconds: Mapping[str, float] = MappingProxyType({}),
    ) -> None:
        self.admit_command: Callable[[int, bool], AbstractContextManager[None]] = lambda _, __: nullcontext()
        self.compute_work_limit: Callable[[str], int] = lambda _: 0
        self.pacer = ProposalPacer(apply_seconds, consensus.get_write_limit)
        self._consensus = consensus
        self.clock = clock
        self._level = level
        # Calendar time minus monotonic time, at the last command.
        self._clock_offset_ms: float | None = None
        # The proposals with a `write_id` that have no outcome yet. The limits of the log bound their number and size.
        self._pending_writes: dict[WriteId, asyncio.Task[Sequence[peer_pb2.Outcome]]] = {}

    def calendar_ms(self) -> int:
        """Return the Unix milliseconds that the clocks of a majority have reached. Unlike log time, it can go back."""
        return self._consensus.peers.get_quorum_time_ms() or clock_ms()

    def check_accepts_writes(self) -> None:
        """Check that this node leads and is not overloaded. What a full disk refuses depends on the command.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: a write would be refused.
        """
        self._consensus.check_can_propose()

    def _check_level(self, command: peer_pb2.Command) -> None:
        """Set the level of a command, and check that the cluster has it.

        Raises:
            LevelTooLow: a member may be unable to apply the command.
            NotLeader, NoLeader, NodeOverloaded: the level is too low here, but this node cannot propose anyway.
        """
        try:
            set_and_check_level(command, self._level())
        except NotApplied as error:
            if not is_error(error, reasons.level_too_low):
                raise
            # Only the leader's level counts. A node that joins has the first level until it has received the state.
            self._consensus.check_can_propose()
            raise

    async def propose(self, *, timeout_s: float, frees_space: bool = False, **command: Any) -> peer_pb2.Outcome:
        """Propose one command, named as in `Command`, and return its outcome. `frees_space`: it may use the reserve.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull: the command was not proposed.
            LevelTooLow: it was not proposed, because a member may be unable to apply it.
            DeadlineExceeded, OutcomeUnknown: the command may take effect.
            QuiesceError: the state machine refused the command for this reason.
        """
        proposed = self._build_command(**command)
        self._check_level(proposed)
        is_for_system = SYSTEM in (proposed.create_database.name, proposed.alter_schema.database)
        may_use_reserve = frees_space or is_for_system or not _BACKUP_COMMANDS.isdisjoint(command)
        needs_space = (
            may_use_reserve or not _SPACE_CONSUMING_COMMANDS.isdisjoint(command) or proposed.set_change_log.enabled
        )
        size = proposed.ByteSize()

        async def propose_now(remaining_s: float) -> peer_pb2.Outcome:
            proposed.time_ms = self.clock.now_ms()
            with self.admit_command(size, may_use_reserve) if needs_space else nullcontext():
                return await self._consensus.propose(proposed, timeout_s=remaining_s)

        if is_for_system or _PACED_COMMANDS.isdisjoint(command):
            return raise_on_failure(await propose_now(timeout_s))
        # The state counts no work of a user for these. Even the repetition of one copies a whole definition.
        return raise_on_failure(
            await self.pacer.propose(proposed.user, propose_now, size=size, timeout_s=timeout_s, alone=True)
        )

    async def propose_writes(
        self,
        writes: Sequence[bytes],
        *,
        timeout_s: float,
        may_use_reserve: bool = False,
        is_control: bool = False,
        write_id: WriteId | None = None,
    ) -> Sequence[peer_pb2.Outcome]:
        """Propose independent writes, given as encoded WriteRequests. Return the outcome of each.

        `may_use_reserve`: a full disk accepts them. `is_control`: the cluster needs them, so they count for no user.
        With a `write_id`, `wait_for_write` finds the proposal, even after this call has timed out.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull: nothing was proposed.
            DeadlineExceeded, OutcomeUnknown: the writes may take effect.
        """
        header = self._build_command()
        size = sum(map(len, writes))

        async def append_to_log(remaining_s: float) -> Sequence[peer_pb2.Outcome]:
            header.time_ms = self.clock.now_ms()
            if not is_control:
                header.work_limit = self.compute_work_limit(header.user)
            with self.admit_command(size, may_use_reserve):
                return await self._consensus.propose_writes(writes, header, timeout_s=remaining_s)

        async def propose_now(remaining_s: float) -> Sequence[peer_pb2.Outcome]:
            if write_id is None:
                return await append_to_log(remaining_s)
            proposal = asyncio.create_task(append_to_log(MAX_OUTCOME_WAIT_S))
            self._pending_writes[write_id] = proposal
            proposal.add_done_callback(lambda _: self._pending_writes.pop(write_id, None))
            await wait_for_proposal(proposal, remaining_s)
            return proposal.result()

        if is_control:
            return await propose_now(timeout_s)
        log_bytes = size + len(writes) * _COMMAND_HEADER_BYTES
        return await self.pacer.propose(header.user, propose_now, size=log_bytes, timeout_s=timeout_s, alone=False)

    async def wait_for_write(self, write_id: WriteId, timeout_s: float) -> None:
        """Wait until an earlier attempt of a write is applied or has failed, if this node has proposed one.

        Raises:
            DeadlineExceeded: it is still pending.
        """
        if (proposal := self._pending_writes.get(write_id)) is not None:
            await wait_for_proposal(proposal, timeout_s)

    def _build_command(self, **fields: Any) -> peer_pb2.Command:
        """Return a command with the time, and with what the change log needs: the user, and the calendar time."""
        command = peer_pb2.Command(time_ms=self.clock.now_ms(), **fields)
        # Also while the change log is off: a command that is on its way may turn it on.
        if (caller := CALLER.get()) is not None:
            command.user = caller.on_behalf_of or caller.name
        # Delayed messages make the other clocks look late. So this node's clock must agree that log time is ahead.
        if command.time_ms - clock_ms() > _MIN_CLOCK_LEAD_MS:
            lead_ms = command.time_ms - self.calendar_ms()
            command.clock_lead_ms = lead_ms if lead_ms > _MIN_CLOCK_LEAD_MS else 0
        offset_ms = command.time_ms - command.clock_lead_ms - 1000 * time.monotonic()
        if abs(offset_ms - (self._clock_offset_ms or offset_ms)) > CLOCK_TOLERANCE_MS:
            command.clock_jumped = True
        self._clock_offset_ms = offset_ms
        return command


def raise_on_failure(outcome: peer_pb2.Outcome) -> peer_pb2.Outcome:
    """Return an outcome that is no failure.

    Raises:
        QuiesceError: the state machine refused the command for this reason.
    """
    if outcome.HasField("failure"):
        raise build_outcome_error(outcome)
    return outcome


def build_outcome_error(outcome: peer_pb2.Outcome) -> QuiesceError:
    """Return the error of an outcome that is a failure."""
    return reasons.build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))
