"""Applies a command of the log. An error becomes a failure, which is the same on every replica.

During a rolling upgrade the log may contain commands that an older node does not know. If a node ignored a part of a
command, its state would silently differ from the other replicas. So it stops before the entry, and continues after its
upgrade. For the same reason, no request with an unknown field gets into the log. See docs/decisions/0068.
"""

from __future__ import annotations

import gc
import struct
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import structlog
from google.protobuf.message import EncodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from quiesce import reasons
from quiesce.errors import FINAL_OUTCOME_FIELD, InvalidRequest, LeaseInUse, QuiesceError, Scope
from quiesce.internal.v1.peer_pb2 import (
    Account,
    BuildIndex,
    ChangeAccount,
    Command,
    Done,
    Failure,
    LogEntry,
    Membership,
    Outcome,
)
from quiesce.limits import USERS
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import CheckpointPosition, ClusterLevel
from quiesce.v1.records_pb2 import WriteRequest
from quiesce_core.schema.write_budget import WriteBudget, price_repeated_outcome
from quiesce_node import levels
from quiesce_node.state import audit, change_log, databases, divergence, leases, membership, recovery, roles, standby
from quiesce_node.state.sessions import SESSION_NUMBER_BITS, check_same_request, encode_canonical
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.state.writes.applier import apply_write_request
from quiesce_node.store.engine import INDEXES

_MAX_LOG_TIME_MS = (1 << 63) - 1
# Longer fields of an error are cut: requests may contain names of any length, and sessions store the outcomes.
_MAX_ERROR_FIELD_LENGTH = 2_000
# Exceptions that a bug in this program raises for some input, on every replica alike (docs/decisions/0005).
# MemoryError, OSError and the errors of RocksDB are missing on purpose. They affect a single node. If it continued, its
# state would differ from the other replicas.
_DETERMINISTIC_EXCEPTIONS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NotImplementedError,
    RecursionError,
    TypeError,
    ValueError,
    struct.error,
    msgspec.MsgspecError,
    EncodeError,
)
# Commands that read and change the store directly. All earlier changes must be in the store before them, and none of
# their own, not even the log time: after a crash, the store must have the state of exactly the earlier commands.
_DIRECT_STORE_COMMANDS = frozenset(
    {
        "alter_schema", "build_index", "drop_database", "publish_database", "publish_recovered",
        "set_change_log", "set_key_owners", "trim_changes", "apply_changes", "change_role",
    }
)  # fmt: skip
_log = structlog.get_logger(__name__)
# The search for the name of a field stops after this many messages. A hostile request may have millions of them.
_MAX_SEARCHED_MESSAGES = 10_000


# Each command gets one, and a frozen class takes four times as long to create.
@dataclass(slots=True)
class CommandPosition:
    """The place of a command in the log."""

    index: int
    term: int
    # The number of the command in its entry, from 0.
    number: int
    # Whether an earlier command of the same entry requests a lease.
    after_drain: bool = False

    def to_change_position(self) -> ChangePosition:
        """Return the same place as the change log names it."""
        return ChangePosition(self.index, self.number)


def apply_command(working: WorkingState, command: Command, position: CommandPosition) -> Outcome:
    """Apply a command.

    A command that fails changes nothing. If it triggers a bug in this program, only this command fails.

    Raises:
        DamagedStore, DiskFailed: this node cannot continue. The same is true for any other exception.
    """
    kind = command.WhichOneof("command")
    if kind == "compare_replicas":
        # If the time advanced, an idle change log would record a clock event at each comparison.
        return Outcome(done=Done())
    if kind in _DIRECT_STORE_COMMANDS:
        working.flush(commands_done=position.number)
    _advance_log_time(working, command.time_ms)
    change_log.advance_time(working, command, position.index, position.number)
    try:
        if kind == "write":
            return _apply_write_command(working, command, position)
        if kind == "open_session":
            # Commands of one entry share its index, so the number is part of the id.
            session_id = (position.index << SESSION_NUMBER_BITS) + position.number
            return Outcome(
                open_session=working.sessions.open(session_id, command.session_owner, working.state.log_time_ms)
            )
        roles.check_role_allows(working.state.replication, command)
        return _apply_atomically(working, command, kind, position)
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            raise
        return to_failure_outcome(error)


def to_failure_outcome(error: QuiesceError) -> Outcome:
    """Return the message that represents an error in an outcome."""
    return Outcome(failure=_shorten_failure(error))


def _shorten_failure(error: QuiesceError | Failure) -> Failure:
    fields = {name: text[:_MAX_ERROR_FIELD_LENGTH] for name, text in error.fields.items()}
    return Failure(reason=error.reason, fields=fields)


def _log_unexpected_fault(position: CommandPosition, error: Exception) -> QuiesceError:
    """Return the error of a command that has triggered a bug in this program."""
    _log.error("command failed unexpectedly", index=position.index, number=position.number, exc_info=error)
    # Only the type: the text may contain a memory address, or differ between versions of a library.
    return reasons.unexpected_fault(detail=type(error).__name__)


def _apply_atomically(working: WorkingState, command: Command, kind: str | None, position: CommandPosition) -> Outcome:
    working.begin_command()
    databases_before = working.state.databases
    try:
        outcome = _dispatch_command(working, command, kind, position)
        # What a promotion changes in the definitions is no statement, and is before the cluster's first snapshot.
        if working.state.change_log is not None and kind != "change_role":
            # Only these commands change index entries. No earlier change is pending then.
            entries = working.pending.families[INDEXES] if kind in _DIRECT_STORE_COMMANDS else {}
            change_log.record_command(working, command, position.to_change_position(), databases_before, entries)
        if working.pending.needs_flush:
            # This must be last: a write to the store cannot be rolled back.
            working.flush(commands_done=position.number + 1)
        working.commit_command()
    except Exception as error:
        if working.can_roll_back:
            working.roll_back()
            if isinstance(error, _DETERMINISTIC_EXCEPTIONS):
                raise _log_unexpected_fault(position, error) from error
        raise
    return outcome


def _apply_write_command(working: WorkingState, command: Command, position: CommandPosition) -> Outcome:
    request = command.write
    # The session does not keep this refusal, so the client can send the same write again.
    working.user_work.check_limit(command)
    if request.session_id and (earlier_outcome := working.sessions.find_earlier_outcome(request)) is not None:
        working.user_work.add_work(command, price_repeated_outcome(len(earlier_outcome.write.written)))
        check_same_request(request, earlier_outcome.request_digest)
        earlier_outcome.ClearField("request_digest")
        return _mark_settled_failure(request, earlier_outcome)
    encoded = encode_canonical(request)
    outcome = Outcome()
    budget = WriteBudget(enforced=True)
    # The garbage collector would take half the time of a large write, and find nothing.
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        # After the lookup above, so that the retry of a write from before a demotion gets its first answer.
        roles.check_role_allows(working.state.replication, command)
        schema = working.get_schema(request.database)
        write_set = WriteSet(working.pending)
        apply_write_request(write_set, schema, request, encoded, position.index, outcome.write, budget=budget)
        if working.state.change_log is not None:
            change_log.record_write(working, command, position.to_change_position(), schema, write_set, budget)
        write_set.commit()
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            raise
        outcome = to_failure_outcome(error)
    except _DETERMINISTIC_EXCEPTIONS as error:
        # The draft is discarded, so nothing has changed.
        outcome = to_failure_outcome(_log_unexpected_fault(position, error))
    finally:
        if was_collecting:
            gc.enable()
    working.user_work.add_work(command, budget.recurring_work)
    if request.session_id:
        working.sessions.store_outcome(request, encoded, outcome, working.state.log_time_ms)
        return _mark_settled_failure(request, outcome)
    return outcome


def _mark_settled_failure(request: WriteRequest, stored_outcome: Outcome) -> Outcome:
    """Return the answer to a write whose outcome the session has stored. If it settles a failed write, say so.

    A settling request can also fail for reasons of its own, such as an expired token, and then settles nothing. The
    reason alone does not tell a client which of the two has happened.
    """
    if not request.operations and stored_outcome.HasField("failure"):
        stored_outcome.failure.fields[FINAL_OUTCOME_FIELD] = "true"
    return stored_outcome


def _dispatch_command(working: WorkingState, command: Command, kind: str | None, position: CommandPosition) -> Outcome:  # noqa: C901 — one flat table reads best
    index = position.index
    if kind == "advance_clock":
        return Outcome(done=Done())
    if kind == "create_database":
        return Outcome(database=databases.create_database(working, command.create_database, index))
    if kind == "drop_database":
        databases.drop_database(working, command.drop_database)
        return Outcome(done=Done())
    if kind == "alter_schema":
        in_steps = command.builds_indexes_in_steps
        return Outcome(database=databases.alter_schema(working, command.alter_schema, index, in_steps=in_steps))
    if kind == "build_index":
        _apply_index_build_step(working, command.build_index, position)
        return Outcome(done=Done())
    if kind == "record_verification":
        working.set_diverged(divergence.apply_verification(working.state, command.record_verification, index))
        return Outcome(done=Done())
    if kind == "publish_database":
        return Outcome(database=databases.publish_database(working, command.publish_database, index))
    if kind == "set_key_owners":
        recovery.set_key_owners(working, command.set_key_owners)
        return Outcome(done=Done())
    if kind == "publish_recovered":
        recovery.publish_recovered(working, command.publish_recovered, index)
        return Outcome(done=Done())
    if kind in ("acquire_lease", "renew_lease", "release_lease", "checkpoint"):
        return _apply_lease_command(working, command, kind, position)
    if kind in ("set_change_log", "record_archived", "trim_changes"):
        change_log.apply_change_log_command(working, command, position.to_change_position())
        return Outcome(done=Done())
    if kind == "apply_changes":
        standby.apply_changes(working, command.apply_changes, index)
        return Outcome(replication=working.state.replication)
    if kind == "change_role":
        roles.change_role(working, command, position.to_change_position())
        return Outcome(replication=working.state.replication)
    if kind == "change_account":
        _change_account(working, command.change_account, index)
        return Outcome(done=Done())
    if kind in ("raise_level", "hold_level"):
        _change_level(working, command)
        return Outcome(done=Done())
    if kind == "append_audit_entries":
        audit.append_entries(working, command.append_audit_entries)
        return Outcome(done=Done())
    if kind in ("change_membership", "adopt_membership", "change_addresses"):
        return Outcome(membership=_apply_membership_command(working, command, kind))
    raise AssertionError(kind)


def _change_level(working: WorkingState, command: Command) -> None:
    current_level = working.state.level
    if command.HasField("raise_level"):
        working.set_level(levels.apply_level_raise(current_level, command.raise_level))
    else:
        working.set_level(
            ClusterLevel(level=current_level.level, version=current_level.version, held=command.hold_level.held)
        )


def _change_account(working: WorkingState, request: ChangeAccount, log_index: int) -> None:
    """Replace or delete the account of a user, if it is still the one that the proposer has read."""
    name = request.account.user.name
    current_account = working.state.accounts.get(name)
    if request.expected_version != (0 if current_account is None else current_account.version):
        raise reasons.user_changed(user=name)
    if current_account is None and len(working.state.accounts) >= USERS:
        raise InvalidRequest(detail=f"the cluster has {USERS} users already. Delete some that are not needed")
    if request.delete:
        working.set_account(name, None)
        working.user_work.remove_user(name)
        return
    account = Account()
    account.CopyFrom(request.account)
    # Two changes in one entry must not get the same version.
    account.version = max(log_index, request.expected_version + 1)
    working.set_account(name, account)


def _apply_index_build_step(working: WorkingState, request: BuildIndex, position: CommandPosition) -> None:
    """Make a step of a build. Every error of a command ends the build: the index would lack the step's entries."""
    if request.failure.reason:
        databases.fail_index_build(working, request, _shorten_failure(request.failure), position.index)
        return
    try:
        databases.build_index_step(working, request, position.index)
    except (QuiesceError, *_DETERMINISTIC_EXCEPTIONS) as error:
        if not working.can_roll_back or (isinstance(error, QuiesceError) and error.scope is Scope.NODE):
            raise
        # No variable may keep the error: with it, its traceback would keep the store open.
        outcome = to_failure_outcome(
            error if isinstance(error, QuiesceError) else _log_unexpected_fault(position, error)
        )
        databases.fail_index_build(working, request, outcome.failure, position.index)


def _apply_lease_command(working: WorkingState, command: Command, kind: str, position: CommandPosition) -> Outcome:
    state = working.state
    index = position.index
    now_ms = state.log_time_ms
    if kind == "acquire_lease":
        if position.after_drain:
            # The epoch of a lease is the index of its entry. A second lease in the same entry would have the epoch of
            # the first one, which may be released already.
            drain = command.acquire_lease
            raise LeaseInUse(
                node_id=drain.node_id, owner="another request", reason="received earlier", expires="its lease ends"
            )
        _check_is_voter(state.membership, command.acquire_lease.node_id)
        lease = leases.grant_lease(state.lease, command.acquire_lease, epoch=index, now_ms=now_ms)
        working.set_lease(lease)
        return Outcome(lease=lease)
    if kind == "renew_lease":
        lease = leases.renew_lease(state.lease, command.renew_lease, now_ms=now_ms)
        working.set_lease(lease)
        return Outcome(lease=lease)
    if kind == "release_lease":
        if state.lease is not None and state.lease.epoch == command.release_lease.epoch:
            working.set_lease(None)
        return Outcome(done=Done())
    lease = leases.require_lease_epoch(state.lease, command.checkpoint.epoch)
    return Outcome(log_position=CheckpointPosition(term=position.term, index=index, time_ms=now_ms, epoch=lease.epoch))


def _check_is_voter(current_membership: Membership | None, node_id: int) -> None:
    # The node may have been removed after the leader checked.
    if current_membership is not None and node_id not in membership.list_voter_ids(current_membership):
        raise membership.build_unknown_node_error(current_membership, node_id)


def _apply_membership_command(working: WorkingState, command: Command, kind: str) -> Membership:
    old_membership = working.state.membership
    lease = working.state.lease
    if kind == "adopt_membership":
        new_membership = membership.adopt_initial_members(old_membership, command.adopt_membership)
    elif kind == "change_addresses":
        new_membership = membership.change_addresses(old_membership, command.change_addresses)
    else:
        new_membership = membership.apply_change(old_membership, command.change_membership)
    if lease is not None and lease.node_id in new_membership.removed:
        # The node of the lease is gone, so the next lease need not wait until this one expires.
        working.set_lease(None)
    if new_membership is not old_membership:
        working.set_membership(new_membership)
    return new_membership


def _advance_log_time(working: WorkingState, time_ms: int) -> None:
    state = working.state
    now_ms = min(time_ms, _MAX_LOG_TIME_MS)
    if now_ms <= state.log_time_ms:
        return
    working.set_log_time(now_ms)
    if state.lease is not None and leases.is_expired(state.lease, now_ms):
        working.set_lease(None)
    working.sessions.expire_idle(now_ms)


def decode_commands(data: bytes, log_index: int, node_id: int) -> Sequence[Command]:
    """Return the commands of a log entry, all of which this version can apply.

    Raises:
        UpgradeRequired: one of them needs a newer version.
        DecodeError: the entry is damaged.
    """
    entry = LogEntry.FromString(data)
    entry.DiscardUnknownFields()
    problem = None
    if entry.ByteSize() != len(data):
        # Another library may also encode known fields in more bytes.
        received = LogEntry.FromString(data)
        if received.ByteSize() != entry.ByteSize():
            problem = _describe_unknown_field(received)
    for command in entry.commands:
        problem = levels.describe_unsupported_level(command) or problem
        if command.WhichOneof("command") is None:
            problem = problem or "a command is of an unknown kind"
    if problem is not None:
        raise reasons.upgrade_required(node_id=node_id, index=log_index, detail=problem)
    return entry.commands


def encode_rejecting_unknown_fields(request: Message) -> bytes:
    """Check a request before it gets into the log, and return it encoded.

    Raises:
        InvalidRequest: the request, or a message in it, has a field that this version does not know.
    """
    # These calls run in native code. Checking each message of a batch in Python would take five times as long.
    encoded = request.SerializeToString()
    request.DiscardUnknownFields()
    if request.ByteSize() != len(encoded):
        problem = _describe_unknown_field(type(request).FromString(encoded))
        raise InvalidRequest(detail=f"{problem}: the client is newer than this node")
    return encoded


def _describe_unknown_field(message: Message) -> str:
    """Describe the first unknown field of a message, at any depth."""
    stack = [(message, message.DESCRIPTOR.name)]
    for _ in range(_MAX_SEARCHED_MESSAGES):
        if not stack:
            break
        current, path = stack.pop()
        if len(unknown := UnknownFieldSet(current)):
            return f"{path} has an unknown field with number {unknown[0].field_number}"
        for field, value in current.ListFields():
            if field.message_type is None or field.message_type.GetOptions().map_entry:
                continue
            children = value if isinstance(value, Sequence) else [value]
            stack.extend((child, f"{path}.{field.name}") for child in children[:_MAX_SEARCHED_MESSAGES])
    return f"{message.DESCRIPTOR.name} has an unknown field"
