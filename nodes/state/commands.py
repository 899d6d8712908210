"""Applies a command of the log. An error becomes a failure, which is the same on every replica.

During a rolling upgrade the log may contain commands that an older node does not know. If a node ignored a part of a
command, its state would silently differ from the other replicas. So it stops before the entry, and continues after its
upgrade. For the same reason, no request with an unknown field gets into the log. See docs/decisions/0034.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import structlog
from google.protobuf.message import EncodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from nodes import levels
from nodes.state import audit, checksums, databases, divergence, leases, membership, rebuilds
from nodes.state.sessions import canonical
from nodes.state.working import Draft, WorkingState
from nodes.state.writes import write
from quiesce.errors import (
    InvalidRequest,
    LeaseInUse,
    QuiesceError,
    Scope,
    UnexpectedFault,
    UpgradeRequired,
    UserChanged,
)
from quiesce.limits import USERS
from quiesce.v1.node_pb2 import CheckpointPosition, ClusterLevel
from quiesce.v1.peer_pb2 import (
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
from quiesce.v1.record_pb2 import WriteRequest

_LATEST_MS = (1 << 63) - 1
# Longer fields of an error are cut: requests may contain names of any length, and sessions store the outcomes.
_LONGEST_FIELD = 2_000
# Exceptions that a bug in this program raises for some input, on every replica alike (docs/decisions/0011).
# MemoryError, OSError and the errors of RocksDB are missing on purpose. They affect a single node. If it continued, its
# state would differ from the other replicas.
_FAULTS = (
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
_ON_THE_STORE = frozenset(
    {"alter_schema", "build_index", "compute_checksums", "drop_database", "publish_database", "rebuild_index"}
)
_log = structlog.get_logger(__name__)
# From this level on, new indexes are built in steps: see docs/decisions/0059.
BUILDS_LEVEL = 1
# The search for the name of a field stops after this many messages. A hostile request may have millions of them.
_MAX_SEARCHED = 10_000


@dataclass(frozen=True, slots=True)
class CommandPosition:
    """The place of a command in the log."""

    index: int
    term: int
    # The number of the command in its entry, from 0.
    number: int
    # Whether an earlier command of the same entry requests a lease.
    after_drain: bool = False


def apply_command(working: WorkingState, command: Command, place: CommandPosition) -> Outcome:
    """Apply a command.

    A command that fails changes nothing. If it triggers a bug in this program, only this command fails.

    Raises:
        DamagedStore, DiskFailed: this node cannot continue. The same is true for any other exception.
    """
    kind = command.WhichOneof("command")
    if kind in _ON_THE_STORE:
        working.flush(commands_done=place.number)
    _move_clock(working, command.time_ms)
    try:
        if kind == "write":
            return _write(working, command.write, place)
        if kind == "open_session":
            # Commands of one entry share its index, so the number is part of the id.
            session_id = (place.index << 16) + place.number
            return Outcome(
                open_session=working.sessions.open(session_id, command.open_session.client, working.state.log_time_ms)
            )
        return _whole(working, command, kind, place)
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            raise
        return failure(error)


def failure(error: QuiesceError) -> Outcome:
    """Return the message that represents an error in an outcome."""
    fields = {name: text[:_LONGEST_FIELD] for name, text in error.fields.items()}
    return Outcome(failure=Failure(reason=error.reason(), fields=fields))


def _fault(place: CommandPosition, error: Exception) -> QuiesceError:
    """Return the error of a command that has triggered a bug in this program."""
    _log.error("command failed unexpectedly", index=place.index, number=place.number, exc_info=error)
    # Only the type: the text may contain a memory address, or differ between versions of a library.
    return UnexpectedFault(detail=type(error).__name__)


def _whole(working: WorkingState, command: Command, kind: str | None, place: CommandPosition) -> Outcome:
    working.begin()
    try:
        outcome = _other(working, command, kind, place)
        working.end()
    except Exception as error:
        if working.sound:
            working.roll_back()
            if isinstance(error, _FAULTS):
                raise _fault(place, error) from error
        raise
    return outcome


def _write(working: WorkingState, request: WriteRequest, place: CommandPosition) -> Outcome:
    if request.session_id:
        earlier = working.sessions.earlier(request)
        if earlier is not None:
            return earlier
    encoded, outcome = canonical(request), Outcome()
    try:
        schema, level = working.database(request.database), working.state.level.level
        draft = Draft(working.pending, working.state.checksummed_from)
        write(draft, schema, request, encoded, place.index, outcome.write, level=level)
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            raise
        outcome = failure(error)
    except _FAULTS as error:
        # The draft is discarded, so nothing has changed.
        outcome = failure(_fault(place, error))
    if request.session_id:
        working.sessions.keep(request, encoded, outcome, working.state.log_time_ms)
    return outcome


def _other(working: WorkingState, command: Command, kind: str | None, place: CommandPosition) -> Outcome:  # noqa: C901 — one flat table reads best
    index = place.index
    if kind == "advance_clock":
        return Outcome(done=Done())
    if kind == "create_database":
        return Outcome(database=databases.create(working, command.create_database, index))
    if kind == "drop_database":
        databases.drop(working, command.drop_database, place.number)
        return Outcome(done=Done())
    if kind == "alter_schema":
        in_steps = command.level >= BUILDS_LEVEL
        return Outcome(database=databases.alter(working, command.alter_schema, index, place.number, in_steps=in_steps))
    if kind == "build_index":
        _build_index(working, command.build_index, place)
        return Outcome(done=Done())
    if kind == "compute_checksums":
        checksums.compute_step(working, command.compute_checksums)
        return Outcome(done=Done())
    if kind == "record_verification":
        working.set_diverged(divergence.apply_verification(working.state, command.record_verification, index))
        return Outcome(done=Done())
    if kind == "rebuild_index":
        rebuilds.rebuild_step(working, command.rebuild_index)
        return Outcome(done=Done())
    if kind == "publish_database":
        return Outcome(database=databases.publish(working, command.publish_database, index, place.number))
    if kind in ("drain", "renew_drain", "undrain", "checkpoint"):
        return _change_lease(working, command, kind, place)
    if kind == "change_account":
        _change_account(working, command.change_account, index)
        return Outcome(done=Done())
    if kind in ("raise_level", "hold_level"):
        _change_level(working, command)
        return Outcome(done=Done())
    if kind == "append_audit_entries":
        audit.append(working, command.append_audit_entries)
        return Outcome(done=Done())
    if kind in ("change_membership", "adopt_membership", "change_addresses"):
        return Outcome(membership=_members(working, command, kind))
    raise AssertionError(kind)


def _change_level(working: WorkingState, command: Command) -> None:
    present = working.state.level
    if command.HasField("raise_level"):
        working.set_level(levels.raised(present, command.raise_level))
        if present.level < levels.UNICODE_LEVEL <= working.state.level.level:
            rebuilds.begin_rebuilds(working)
    else:
        working.set_level(ClusterLevel(level=present.level, version=present.version, held=command.hold_level.held))


def _change_account(working: WorkingState, request: ChangeAccount, index: int) -> None:
    """Replace or delete the account of a user, if it is still the one that the proposer has read."""
    name = request.account.user.name
    held = working.state.accounts.get(name)
    if request.expected_version != (0 if held is None else held.version):
        raise UserChanged(user=name)
    if held is None and len(working.state.accounts) >= USERS:
        raise InvalidRequest(detail=f"the cluster has {USERS} users already. Delete some that are not needed")
    if request.delete:
        working.set_account(name, None)
        return
    account = Account()
    account.CopyFrom(request.account)
    # Two changes in one entry must not get the same version.
    account.version = max(index, request.expected_version + 1)
    working.set_account(name, account)


def _build_index(working: WorkingState, request: BuildIndex, place: CommandPosition) -> None:
    """Make a step of a build. Every error of a command ends the build: the next step would have the same error."""
    try:
        databases.build_index(working, request, place.index)
    except (QuiesceError, *_FAULTS) as error:
        if not working.sound or (isinstance(error, QuiesceError) and error.scope is Scope.NODE):
            raise
        # No variable may keep the error: with it, its traceback would keep the store open.
        outcome = failure(error if isinstance(error, QuiesceError) else _fault(place, error))
        databases.fail_build(working, request, outcome.failure, place.index, place.number)


def _change_lease(working: WorkingState, command: Command, kind: str, place: CommandPosition) -> Outcome:
    state, index = working.state, place.index
    now = state.log_time_ms
    if kind == "drain":
        if place.after_drain:
            # The epoch of a lease is the index of its entry. A second lease in the same entry would have the epoch of
            # the first one, which may be released already.
            drain = command.drain
            raise LeaseInUse(
                node_id=drain.node_id, owner="another request", reason="received earlier", expires="its lease ends"
            )
        _check_voter(state.membership, command.drain.node_id)
        lease = leases.granted(state.lease, command.drain, epoch=index, now_ms=now)
        working.set_lease(lease)
        return Outcome(lease=lease)
    if kind == "renew_drain":
        if command.renew_drain.move_to:
            _check_voter(state.membership, command.renew_drain.move_to)
        lease = leases.renewed(state.lease, command.renew_drain, index=index, now_ms=now)
        working.set_lease(lease)
        return Outcome(lease=lease)
    if kind == "undrain":
        if state.lease is not None and state.lease.epoch == command.undrain.epoch:
            leases.check_fence(state.lease, command.undrain.fence)
            working.set_lease(None)
        return Outcome(done=Done())
    lease = leases.of_epoch(state.lease, command.checkpoint.epoch)
    leases.check_fence(lease, command.checkpoint.fence)
    return Outcome(log_position=CheckpointPosition(term=place.term, index=index, time_ms=now, epoch=lease.epoch))


def _check_voter(held: Membership | None, node_id: int) -> None:
    # The node may have been removed after the leader checked.
    if held is not None and node_id not in membership.voters(held):
        raise membership.unknown_node(held, node_id)


def _members(working: WorkingState, command: Command, kind: str) -> Membership:
    held, lease = working.state.membership, working.state.lease
    if kind == "adopt_membership":
        after = membership.adopted(held, command.adopt_membership)
    elif kind == "change_addresses":
        after = membership.readdressed(held, command.change_addresses)
    else:
        after = membership.changed(held, command.change_membership)
    if lease is not None and lease.node_id in after.removed:
        # The node of the lease is gone, so the next lease need not wait until this one expires.
        working.set_lease(None)
    if after is not held:
        working.set_membership(after)
    return after


def _move_clock(working: WorkingState, time_ms: int) -> None:
    state = working.state
    now = min(time_ms, _LATEST_MS)
    if now <= state.log_time_ms:
        return
    working.set_clock(now)
    if state.lease is not None and leases.expired(state.lease, now):
        working.set_lease(None)
    working.sessions.expire(now)


def commands_of(data: bytes, index: int, node_id: int) -> Sequence[Command]:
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
            problem = _unknown_field(received)
    for command in entry.commands:
        if command.level > levels.LEVEL:
            problem = f"a command has level {command.level}, and this version knows levels up to {levels.LEVEL}"
        elif command.WhichOneof("command") is None:
            problem = problem or "a command is of an unknown kind"
    if problem is not None:
        raise UpgradeRequired(node_id=node_id, index=index, detail=problem)
    return entry.commands


def check_known(request: Message) -> bytes:
    """Check a request before it gets into the log, and return it encoded.

    Raises:
        InvalidRequest: the request, or a message in it, has a field that this version does not know.
    """
    # These calls run in native code. Checking each message of a batch in Python would take five times as long.
    encoded = request.SerializeToString()
    request.DiscardUnknownFields()
    if request.ByteSize() != len(encoded):
        problem = _unknown_field(type(request).FromString(encoded))
        raise InvalidRequest(detail=f"{problem}: the client is newer than this node")
    return encoded


def _unknown_field(message: Message) -> str:
    """Describe the first unknown field of a message, at any depth."""
    waiting = [(message, message.DESCRIPTOR.name)]
    for _ in range(_MAX_SEARCHED):
        if not waiting:
            break
        current, path = waiting.pop()
        if len(unknown := UnknownFieldSet(current)):
            return f"{path} has an unknown field with number {unknown[0].field_number}"
        for field, value in current.ListFields():
            if field.message_type is None or field.message_type.GetOptions().map_entry:
                continue
            inner = value if isinstance(value, Sequence) else [value]
            waiting.extend((one, f"{path}.{field.name}") for one in inner[:_MAX_SEARCHED])
    return f"{message.DESCRIPTOR.name} has an unknown field"
