"""Turns a request into a command in the Raft log, and returns its outcome. Runs on the event loop.

`Proposer` stamps each command with the user and the log time, waits if that user is being throttled (pacing.py), checks
for disk space (disk/free_space.py), and passes the command to `Consensus`, which hands it to the Raft thread.

Log time follows the clocks of a majority of the voters, but never stops or goes backwards. Leases expire in log time,
so it must keep advancing even if all clocks jump back an hour. Otherwise, a dead owner's lease would last an hour
longer. `LogClock` therefore continues from the latest time it has seen, at the pace of the monotonic clock.
See docs/decisions/0013-log-time.md.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from quiesce.date_keys import measure_zone_offsets
from quiesce.errors import LevelTooLow, NotApplied, QuiesceError, build_error_from_reason
from quiesce.internal.v1 import peer_pb2
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import RIGHT_SECURITY
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, USER_CALLS, check_not_revoked
from quiesce_node.levels import (
    clear_optional_fields,
    get_required_level,
    guards_security_classes,
    has_strict_values,
    set_and_check_level,
)
from quiesce_node.raft import Consensus
from quiesce_node.serving.pacing import MAX_OUTCOME_WAIT_S, ProposalPacer, wait_for_proposal
from quiesce_node.serving.promotion_check import PromotionCheck
from quiesce_node.state.roles import changes_user_data

# How often the log clock is synchronized with the majority's clocks. In between, it advances on its own.
_CLOCK_SYNC_INTERVAL_S = 0.05
# If log time is ahead of the wall clocks by less than this, the two are treated as equal.
_MIN_CLOCK_LEAD_MS = 250
# Commands that make the store grow. Commands that are neither here nor in _BACKUP_COMMANDS skip the free space check,
# so that even on a full disk, leases can expire, nodes can be replaced and databases can be dropped.
_SPACE_CONSUMING_COMMANDS = frozenset(
    {
        "create_database", "alter_schema", "build_index", "publish_database", "set_key_owners", "apply_changes",
        "replace_definition",
    }
)  # fmt: skip
# User commands, other than writes, that can keep the applier busy. All others control the cluster and are not paced.
_PACED_COMMANDS = frozenset(
    {
        "create_database", "alter_schema", "drop_database", "publish_database", "set_key_owners", "publish_recovered",
        "apply_changes", "replace_definition",
    }
)  # fmt: skip
# The approximate log overhead per write. For a small write, it is larger than the request itself.
_COMMAND_HEADER_BYTES = 64
# The commands that a backup needs. They may use the disk's reserve.
_BACKUP_COMMANDS = frozenset({"open_session", "acquire_backup_lease", "checkpoint"})


class WriteId(NamedTuple):
    """Identifies a write across retries."""

    session_id: int
    sequence: int


class LogClock:
    """Provides the log time for new commands, in Unix milliseconds. It never goes backwards.

    Args:
        agreed_ms: returns the Unix milliseconds that a majority's clocks have reached, or 0 if unknown.
        monotonic: the local monotonic clock, in seconds.
    """

    def __init__(self, agreed_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        self._agreed_ms = agreed_ms
        self._monotonic = monotonic
        self._observed_ms = 0
        self._observed_at_s = monotonic()
        # Backdated, so that the first call to `now_ms` synchronizes.
        self._synced_at_s = self._observed_at_s - _CLOCK_SYNC_INTERVAL_S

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
    """Timestamps and proposes commands. Writes and database changes are paced per user.

    Args:
        level: returns the cluster level.
        apply_seconds: the total time spent applying each user's commands.
        admit_command: rejects a command that does not fit on the disk, and otherwise sets its space aside. It takes
            the size in bytes, and whether the command may use the disk's reserve.
        compute_work_limit: returns the bound on the apply work of a user's writes.
        promotion_check: holds back changes to user data after a restart of the whole cluster.
    """

    def __init__(
        self,
        consensus: Consensus,
        clock: LogClock,
        level: Callable[[], ClusterLevel],
        *,
        apply_seconds: Mapping[str, float],
        admit_command: Callable[[int, bool], AbstractContextManager[None]],
        compute_work_limit: Callable[[str], int],
        promotion_check: PromotionCheck,
    ) -> None:
        self.promotion_check = promotion_check
        self._admit_command = admit_command
        self._compute_work_limit = compute_work_limit
        self.pacer = ProposalPacer(apply_seconds)
        self._consensus = consensus
        self.clock = clock
        self._level = level
        # Wall-clock time minus monotonic time, as of the last command. A change reveals a clock jump.
        self._clock_offset_ms: float | None = None
        # The pending proposals that have a `write_id`. The limits in `Consensus` bound their number and size.
        self._pending_writes: dict[WriteId, asyncio.Task[Sequence[peer_pb2.Outcome]]] = {}

    def calendar_ms(self) -> int:
        """Return the majority's wall-clock time in Unix milliseconds. Unlike log time, it can go backwards."""
        return self._consensus.peers.get_quorum_time_ms() or clock_ms()

    def check_accepts_writes(self) -> None:
        """Check that this node is the leader and is not overloaded. Disk space is checked later, for each command.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: a write would be refused.
        """
        self._consensus.check_can_propose()

    def _check_level(self, command: peer_pb2.Command) -> None:
        """Set the cluster level that a command requires, and check that the cluster has reached it.

        Raises:
            LevelTooLow: a member may be unable to apply the command.
            NotLeader, NoLeader, NodeOverloaded: the level is too low here, but this node cannot propose anyway.
        """
        try:
            set_and_check_level(command, self._level())
        except NotApplied as error:
            if not isinstance(error, LevelTooLow):
                raise
            # Only the leader's level is reliable. A joining node is at the first level until it receives the state.
            self._consensus.check_can_propose()
            raise

    async def wait_for_earlier_leaders(self, timeout_s: float) -> None:
        """On a new leader, wait until it has applied everything that earlier leaders have acknowledged.

        Raises:
            NoLeader, DeadlineExceeded, NodeOverloaded: this node could not catch up.
        """
        if self._consensus.is_new_leader():
            await self._consensus.await_read_barrier(timeout_s=timeout_s)

    async def _check_caller(self, timeout_s: float) -> None:
        """Raise NotAuthenticated or NotAllowed if the calling user has lost access while its request was waiting."""
        if USER_CALLS.get():
            await self.wait_for_earlier_leaders(timeout_s)
            check_not_revoked()

    async def propose(
        self, *, timeout_s: float, frees_space: bool = False, zone_names: Iterable[str] = (), **command: Any
    ) -> peer_pb2.Outcome:
        """Propose one command, wait until it is applied, and return its outcome.

        Commands that need disk space are checked against the free space, and expensive user commands are paced.

        Args:
            timeout_s: covers both the pacing delay and the wait for the outcome.
            frees_space: the command frees disk space, so it may use the reserve of a full disk.
            zone_names: as in `propose_writes`.
            command: the fields of the `Command` message, for example `drop_database=request`.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull, PromotionCheckPending: the command was not proposed.
            LevelTooLow: the command was not proposed, because a member may be unable to apply it.
            DeadlineExceeded, OutcomeUnknown: the command may or may not take effect.
            QuiesceError: the state machine rejected the command.
        """
        proposed = self._build_command(zone_names, **command)
        clear_optional_fields(proposed, self._level())
        self._check_level(proposed)
        if self.promotion_check.is_holding and changes_user_data(proposed):
            await self.promotion_check.wait_to_write(timeout_s)

        # Backups and the cluster's own `system` database must keep working on a full disk. The sets below contain
        # command names, which are matched against the keys of `command`.
        is_for_system = SYSTEM in (proposed.create_database.name, proposed.alter_schema.database)
        may_use_reserve = frees_space or is_for_system or not _BACKUP_COMMANDS.isdisjoint(command)
        needs_space = (
            may_use_reserve or not _SPACE_CONSUMING_COMMANDS.isdisjoint(command) or proposed.set_change_log.enabled
        )
        size = proposed.ByteSize()

        async def propose_now(remaining_s: float) -> peer_pb2.Outcome:
            await self._check_caller(remaining_s)
            # Refresh the timestamp, because the pacer may have delayed the command.
            proposed.time_ms = self.clock.now_ms()
            with self._admit_command(size, may_use_reserve) if needs_space else nullcontext():
                return await self._consensus.propose(proposed, timeout_s=remaining_s)

        if is_for_system or _PACED_COMMANDS.isdisjoint(command):
            return raise_on_failure(await propose_now(timeout_s))
        # No work limit bounds the cost of these commands, so each user may have only one in flight (`alone`). Even
        # a command that merely repeats an earlier one copies a whole database definition.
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
        level: int = 0,
        zone_names: Iterable[str] = (),
    ) -> Sequence[peer_pb2.Outcome]:
        """Propose independent writes in one log entry, wait until they are applied, and return one outcome per write.

        The pacer first delays the writes if their user is being throttled. A write that fails when it is applied is
        reported in its outcome, and does not raise.

        Args:
            writes: the encoded WriteRequests.
            timeout_s: covers both the pacing delay and the wait for the outcome.
            may_use_reserve: accept the writes even on a full disk, using its reserve.
            is_control: the cluster itself needs these writes, so they bypass pacing and the user's work limit.
            write_id: lets a retry find the pending proposal through `wait_for_write`, even after this call times out.
            level: the cluster level that the fields of the writes need.
            zone_names: the time zones of the databases. See `quiesce.date_keys`.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull, LevelTooLow, PromotionCheckPending: nothing was proposed.
            DeadlineExceeded, OutcomeUnknown: the writes may or may not take effect.
        """
        if self.promotion_check.is_holding and not is_control:
            await self.promotion_check.wait_to_write(timeout_s)
        header = self._build_command(zone_names, level=level)
        if level:
            self._check_level(header)
        elif header.closes_security or header.zone_offsets:
            # These are set only if the cluster has their level.
            header.level = get_required_level(header)
        size = sum(map(len, writes))

        async def append_to_log(remaining_s: float) -> Sequence[peer_pb2.Outcome]:
            await self._check_caller(remaining_s)
            header.time_ms = self.clock.now_ms()
            if not is_control:
                header.work_limit = self._compute_work_limit(header.user)
            with self._admit_command(size, may_use_reserve):
                return await self._consensus.propose_writes(writes, header, timeout_s=remaining_s)

        async def propose_now(remaining_s: float) -> Sequence[peer_pb2.Outcome]:
            if write_id is None:
                return await append_to_log(remaining_s)
            # Use a separate task, which outlives this call and stays registered until the outcome is known.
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
            DeadlineExceeded: the earlier attempt is still pending.
        """
        if (proposal := self._pending_writes.get(write_id)) is not None:
            await wait_for_proposal(proposal, timeout_s)

    def _build_command(self, zone_names: Iterable[str], **fields: Any) -> peer_pb2.Command:
        """Build a command with the log time, plus the user and the wall-clock details that the change log needs."""
        command = peer_pb2.Command(time_ms=self.clock.now_ms(), **fields)
        for zone_name in zone_names:
            if has_strict_values(self._level()) and (zone := measure_zone_offsets(zone_name)):
                command.zone_offsets[zone_name] = zone.packed
        # Set these even while the change log is off, because an in-flight command may turn it on.
        if (caller := CALLER.get()) is not None:
            command.user = caller.on_behalf_of or caller.name
            # Only the state machine knows the schema that the command will meet, and the vertices that it will change.
            if RIGHT_SECURITY not in caller.rights and guards_security_classes(self._level()):
                command.closes_security = True

        # Network delays make the peers' clocks appear behind, so the local clock must agree that log time is ahead.
        if command.time_ms - clock_ms() > _MIN_CLOCK_LEAD_MS:
            lead_ms = command.time_ms - self.calendar_ms()
            command.clock_lead_ms = lead_ms if lead_ms > _MIN_CLOCK_LEAD_MS else 0

        offset_ms = command.time_ms - command.clock_lead_ms - 1000 * time.monotonic()
        previous_offset_ms = self._clock_offset_ms or offset_ms
        if abs(offset_ms - previous_offset_ms) > CLOCK_TOLERANCE_MS:
            command.clock_jumped = True
        self._clock_offset_ms = offset_ms
        return command


def raise_on_failure(outcome: peer_pb2.Outcome) -> peer_pb2.Outcome:
    """Return `outcome`, or raise its error if it is a failure.

    Raises:
        QuiesceError: the state machine rejected the command.
    """
    if outcome.HasField("failure"):
        raise build_outcome_error(outcome)
    return outcome


def build_outcome_error(outcome: peer_pb2.Outcome) -> QuiesceError:
    """Convert a failed outcome into the corresponding exception."""
    return build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))
