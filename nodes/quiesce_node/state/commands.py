"""Decodes the commands in a Raft log entry, and dispatches each command to the module that implements it.

Applying a command produces an `Outcome`: either a result or a failure, and identical on every replica.

During a rolling upgrade, the log may contain commands or fields that an older node does not recognize. Ignoring them
would make the node silently diverge, so it stops before that entry and resumes once it is upgraded. For the same
reason, requests with unknown fields are rejected before they reach the log. See docs/decisions/0068.
"""

import gc
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
import structlog
from google.protobuf.message import EncodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from quiesce.date_keys import unpack_zone_offsets
from quiesce.errors import (
    FINAL_OUTCOME_FIELD,
    ClassClosedForUndo,
    DuplicateKey,
    InvalidRequest,
    LastAdministrator,
    LeaseInUse,
    QuiesceError,
    Scope,
    UnexpectedFault,
    UpgradeRequired,
    UserChanged,
)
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
from quiesce_core.base.log_time import MAX_LOG_TIME_MS
from quiesce_core.schema.accounts import is_administrator
from quiesce_core.schema.write_budget import WriteBudget, price_repeated_outcome
from quiesce_node import levels
from quiesce_node.state import audit, change_log, databases, divergence, leases, membership, recovery, roles, standby
from quiesce_node.state.sessions import SESSION_NUMBER_BITS, check_same_request, encode_canonical
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.state.writes.applier import apply_write_request
from quiesce_node.state.writes.closed_classes import is_write_of_undo
from quiesce_node.store.engine import INDEXES

# Error fields are truncated, because requests can contain arbitrarily long names and sessions store the outcomes.
_MAX_ERROR_FIELD_LENGTH = 2_000
# Exceptions that indicate a bug, and that a given input triggers on every replica alike (docs/decisions/0005).
# MemoryError, OSError and RocksDB errors are deliberately excluded. They affect a single node, which would diverge from
# the other replicas if it continued.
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
# Commands that access the store directly, and therefore need a flush first. That flush must not include any of their
# own changes, not even the log time, because after a crash the store must reflect exactly the preceding commands.
_DIRECT_STORE_COMMANDS = frozenset(
    {
        "alter_schema", "build_index", "drop_database", "publish_database", "publish_recovered",
        "set_change_log", "set_key_owners", "trim_changes", "apply_changes", "change_role", "replace_definition",
    }
)  # fmt: skip
_log = structlog.get_logger(__name__)
# Limits the search for an unknown field, because a malicious request can contain millions of nested messages.
_MAX_SEARCHED_MESSAGES = 10_000


# Not frozen, because one is created for every command, and a frozen dataclass takes four times as long to construct.
@dataclass(slots=True)
class CommandPosition:
    """The position of a command in the Raft log."""

    index: int
    term: int
    # The command's zero-based number within its entry.
    number: int
    # Whether the entry contains an earlier command of the same kind.
    follows_same_kind: bool = False

    def to_change_position(self) -> ChangePosition:
        """Convert to the position type that the change log uses."""
        return ChangePosition(self.index, self.number)


def apply_command(working: WorkingState, command: Command, position: CommandPosition) -> Outcome:
    """Apply one committed command to the working state, and return its result or failure.

    A failed command has no effect. If a command triggers a bug, only that command fails and the node keeps running.

    Raises:
        DamagedStore, DiskFailed: a local fault. The node must stop after these or any other exceptions.
    """
    kind = command.WhichOneof("command")
    if kind == "compare_replicas":
        # This command only marks the entry after which the caller computes a digest of the store. Do not advance the
        # time, or an idle change log would record a clock event for every comparison.
        return Outcome(done=Done())
    if kind in _DIRECT_STORE_COMMANDS:
        # These commands read the store directly, so it must contain the effects of all earlier commands.
        working.flush(commands_done=position.number)
    _advance_log_time(working, command.time_ms)
    change_log.advance_time(working, command, position.index, position.number)

    try:
        if kind == "write":
            return _apply_write_command(working, command, position)
        if kind == "open_session":
            # All commands in an entry share its index, so the id must also include the command number.
            session_id = (position.index << SESSION_NUMBER_BITS) + position.number
            return Outcome(
                open_session=working.sessions.open(session_id, command.session_owner, working.state.log_time_ms)
            )
        # A standby or demoted cluster rejects some commands. Writes make this check themselves.
        roles.check_role_allows(working.state.replication, command)
        for name in _list_changed_databases(command):
            databases.check_grant(working.state, command.user, name)
        return _apply_atomically(working, command, kind, position)
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            raise
        return _build_refusal(working, command, error)


def _list_changed_databases(command: Command) -> list[str]:
    """Return the names of the databases that a command other than a write changes."""
    names = (
        command.create_database.name,
        command.drop_database.name,
        command.alter_schema.database,
        command.replace_definition.database,
        command.publish_database.name,
        command.publish_database.replaces,
        command.publish_recovered.new_name,
    )
    return [name for name in names if name]


def _build_refusal(working: WorkingState, command: Command, error: QuiesceError) -> Outcome:
    """Convert a command's error to a failed `Outcome`, without what its user must not see."""
    schema = working.state.databases.get(command.write.database or command.alter_schema.database)
    if command.closes_security and schema is not None and isinstance(error, DuplicateKey):
        return to_failure_outcome(schema.security.hide_key_holder(error))
    return to_failure_outcome(error)


def to_failure_outcome(error: QuiesceError) -> Outcome:
    """Convert an error to a failed `Outcome`."""
    return Outcome(failure=_shorten_failure(error))


def _shorten_failure(error: QuiesceError | Failure) -> Failure:
    fields = {name: text[:_MAX_ERROR_FIELD_LENGTH] for name, text in error.fields.items()}
    return Failure(reason=error.reason, fields=fields)


def _log_unexpected_fault(position: CommandPosition, error: Exception) -> QuiesceError:
    """Log a bug that a command triggered, and return the error to report for that command."""
    _log.error("command failed unexpectedly", index=position.index, number=position.number, exc_info=error)
    # Report only the type. The message may contain a memory address, or differ between library versions.
    return UnexpectedFault(detail=type(error).__name__)


def _apply_atomically(working: WorkingState, command: Command, kind: str | None, position: CommandPosition) -> Outcome:
    """Apply a command other than a write, and record it in the change log. Roll back its changes if it fails."""
    working.set_savepoint()
    state_before = working.state
    try:
        outcome = _dispatch_command(working, command, kind, position)
        # Promoting a standby (`change_role`) modifies database definitions. That is not recorded, because it is not a
        # user statement, and it precedes the cluster's first snapshot.
        if working.state.change_log is not None and kind != "change_role":
            # Only these commands modify index entries. They start with a flush, so all pending entries are their own.
            entries = working.pending.families[INDEXES] if kind in _DIRECT_STORE_COMMANDS else {}
            change_log.record_command(working, command, position.to_change_position(), state_before, entries)
        if working.pending.needs_flush:
            # This must be last: a write to the store cannot be rolled back.
            working.flush(commands_done=position.number + 1)
        working.release_savepoint()
    except Exception as error:
        if working.can_roll_back:
            working.roll_back()
            if isinstance(error, _DETERMINISTIC_EXCEPTIONS):
                # A bug that every replica hits alike. Convert it, so that only the command fails, not every node.
                raise _log_unexpected_fault(position, error) from error
        raise
    return outcome


def _apply_write_command(working: WorkingState, command: Command, position: CommandPosition) -> Outcome:
    """Apply a client's write atomically, and return its result or failure.

    Effects are collected in a write set, which is committed only if every operation succeeds. The work is charged to
    the user either way.

    A write that belongs to a session is applied at most once: its outcome is stored, and a retry receives the stored
    outcome. A client can also ask for that outcome with an empty request (an outcome query). A stored failure is then
    marked as final, to distinguish it from a failure of the query itself.
    """
    request = command.write
    # A throttling error is not stored in the session, so the client can resend the same write.
    working.user_work.check_limit(command)

    has_session = bool(request.session_id)
    earlier_outcome = working.sessions.find_earlier_outcome(request) if has_session else None
    if earlier_outcome is not None:
        working.user_work.add_work(command, price_repeated_outcome(len(earlier_outcome.write.written)))
        check_same_request(request, earlier_outcome.request_digest)
        earlier_outcome.ClearField("request_digest")
        return _mark_final_if_outcome_query(request, earlier_outcome)

    encoded = encode_canonical(request)
    outcome = Outcome()
    budget = WriteBudget(enforced=True)
    # Python's garbage collector would account for half the time of a large write, without finding any garbage.
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        # Checked after the session lookup, so that retrying a write from before a demotion returns its first outcome.
        roles.check_role_allows(working.state.replication, command)
        schema = working.get_schema(request.database)
        databases.check_grant(working.state, command.user, schema.name)
        write_set = WriteSet(working.pending)
        strict_values = levels.has_strict_values(working.state.level)
        marker = schema.definition.unfinished_undo
        is_undo = bool(marker.job_id) and is_write_of_undo(marker, request.statement_id, command.user)
        apply_write_request(
            write_set,
            schema,
            request,
            encoded,
            position.index,
            outcome.write,
            budget=budget,
            strict_values=strict_values,
            checks_only_changes=levels.checks_only_changes(working.state.level),
            zone=unpack_zone_offsets(command.zone_offsets.get(schema.time_zone_name)) if command.zone_offsets else None,
            closes_security=command.closes_security,
            is_undo=is_undo,
        )
        if working.state.change_log is not None:
            change_log.record_write(working, command, position.to_change_position(), schema, write_set, budget)
        write_set.commit()
    except ClassClosedForUndo:
        # Like a throttling error, this one is not stored in the session.
        working.user_work.add_work(command, budget.recurring_work)
        raise
    except QuiesceError as error:
        if error.scope is Scope.NODE:
            # A local fault, such as a disk error, must stop this node: the other replicas will apply the write.
            raise
        outcome = _build_refusal(working, command, error)
    except _DETERMINISTIC_EXCEPTIONS as error:
        # The write set was not committed, so there is nothing to roll back.
        outcome = to_failure_outcome(_log_unexpected_fault(position, error))
    finally:
        if was_collecting:
            gc.enable()

    working.user_work.add_work(command, budget.recurring_work)
    if has_session:
        working.sessions.store_outcome(request, encoded, outcome, working.state.log_time_ms)
        return _mark_final_if_outcome_query(request, outcome)
    return outcome


def _mark_final_if_outcome_query(request: WriteRequest, stored_outcome: Outcome) -> Outcome:
    """Return a write's stored outcome. If a settling request finds a failure, mark that failure as final.

    A settling request has no operations, and asks for the outcome of an earlier write. It can also fail for its own
    reasons, such as an expired token. Without the mark, the client could not tell which of the two requests failed.
    """
    if stored_outcome.HasField("failure") and not request.operations:
        stored_outcome.failure.fields[FINAL_OUTCOME_FIELD] = "true"
    return stored_outcome


def _dispatch_command(working: WorkingState, command: Command, kind: str | None, position: CommandPosition) -> Outcome:  # noqa: C901 — one flat table reads best
    """Call the handler for a command of type `kind`, and wrap the result in an `Outcome`."""
    index = position.index
    if kind == "advance_clock":
        # The caller has already advanced the log time, which is this command's only purpose.
        return Outcome(done=Done())
    if kind == "create_database":
        return Outcome(database=databases.create_database(working, command.create_database, command.user, index))
    if kind == "drop_database":
        databases.drop_database(working, command.drop_database, command.user, index)
        return Outcome(done=Done())
    if kind == "alter_schema":
        database = databases.alter_schema(
            working,
            command.alter_schema,
            index,
            in_steps=command.builds_indexes_in_steps,
            closes_security=command.closes_security,
            zone_offsets=command.zone_offsets,
        )
        # The constructor would encode and parse the definition, which takes three times as long as copying it.
        outcome = Outcome()
        outcome.database.CopyFrom(database)
        return outcome
    if kind == "replace_definition":
        databases.replace_database_definition(working, command.replace_definition, command.user, index)
        return Outcome(done=Done())
    if kind == "build_index":
        _apply_index_build_step(working, command.build_index, position)
        return Outcome(done=Done())
    if kind == "record_verification":
        working.set_diverged(divergence.apply_verification(working.state, command.record_verification, index))
        return Outcome(done=Done())
    if kind == "publish_database":
        return Outcome(database=databases.publish_database(working, command.publish_database, command.user, index))
    if kind == "set_key_owners":
        recovery.set_key_owners(working, command.set_key_owners)
        return Outcome(done=Done())
    if kind == "publish_recovered":
        recovery.publish_recovered(working, command.publish_recovered, command.user, index)
        return Outcome(done=Done())
    if kind in ("acquire_lease", "renew_lease", "release_lease"):
        return _apply_maintenance_lease_command(working, command, kind, position)
    if kind in ("acquire_backup_lease", "renew_backup_lease", "release_backup_lease", "checkpoint"):
        return _apply_backup_lease_command(working, command, kind, position)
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
    if kind in ("change_membership", "adopt_membership", "change_addresses", "set_backup_replica"):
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
    """Create, replace or delete a user account, unless it was modified after the proposer read it."""
    name = request.account.user.name
    current_account = working.state.accounts.get(name)
    current_version = 0 if current_account is None else current_account.version
    if request.expected_version != current_version:
        raise UserChanged(user=name)
    if request.keeps_administrator:
        check_administrator_remains(working.state.accounts, request)
    if request.is_first_admin:
        # The proposer checks this too, but a new leader may not have applied the earlier creation yet.
        if working.state.is_first_admin_closed:
            raise UserChanged(user=name)
        working.close_first_admin()
    if current_account is None and len(working.state.accounts) >= USERS:
        raise InvalidRequest(detail=f"the cluster has reached the limit of {USERS} users. Delete unused users first")
    if request.delete:
        working.set_account(name, None)
        working.user_work.remove_user(name)
        return
    account = Account()
    account.CopyFrom(request.account)
    # Two changes in one entry must not get the same version.
    account.version = max(log_index, request.expected_version + 1)
    working.set_account(name, account)


def check_administrator_remains(accounts: Mapping[str, Account], request: ChangeAccount) -> None:
    """Raise LastAdministrator if a change would delete, demote, restrict or lock the last administrator."""
    name = request.account.user.name
    account = accounts.get(name)
    stays_administrator = not request.delete and is_administrator(request.account.user)
    if account is None or not is_administrator(account.user) or stays_administrator:
        return
    successors = [other for other in accounts.values() if other.user.name != name and is_administrator(other.user)]
    if account.password_hash or account.user.tokens:
        successors = list(filter(_has_permanent_credentials, successors))
    if not successors:
        raise LastAdministrator(user=name)


def _has_permanent_credentials(account: Account) -> bool:
    # A token with an expiry does not count even while it is valid, because it would only postpone the lockout.
    return bool(account.password_hash) or any(not token.expires_ms for token in account.user.tokens)


def _apply_index_build_step(working: WorkingState, request: BuildIndex, position: CommandPosition) -> None:
    """Apply one step of an index build. If the step fails, so does the build, because the index would be incomplete."""
    if request.failure.reason:
        databases.fail_index_build(working, request, _shorten_failure(request.failure), position.index)
        return
    try:
        databases.build_index_step(working, request, position.index)
    except (QuiesceError, *_DETERMINISTIC_EXCEPTIONS) as error:
        is_node_fault = isinstance(error, QuiesceError) and error.scope is Scope.NODE
        if is_node_fault or not working.can_roll_back:
            raise
        # Do not assign the error to another variable, because its traceback would keep the store open.
        outcome = to_failure_outcome(
            error if isinstance(error, QuiesceError) else _log_unexpected_fault(position, error)
        )
        databases.fail_index_build(working, request, outcome.failure, position.index)


def _apply_maintenance_lease_command(
    working: WorkingState, command: Command, kind: str, position: CommandPosition
) -> Outcome:
    """Apply an operator's command to acquire, renew or release the maintenance lease."""
    state = working.state
    now_ms = state.log_time_ms
    if kind == "release_lease":
        working.set_leases(leases.end_drain(state.leases, command.release_lease.epoch))
        return Outcome(done=Done())
    if kind == "acquire_lease":
        request = command.acquire_lease
        _check_lease_request(request.node_id, state.membership, position, allows_learner=False)
        working.set_leases(leases.grant_maintenance_lease(state.leases, request, epoch=position.index, now_ms=now_ms))
    else:
        working.set_leases(leases.renew_maintenance_lease(state.leases, command.renew_lease, now_ms=now_ms))
    return Outcome(lease=working.state.leases.maintenance)


def _apply_backup_lease_command(
    working: WorkingState, command: Command, kind: str, position: CommandPosition
) -> Outcome:
    """Acquire, renew or release the backup lease, or apply a `checkpoint` command under that lease."""
    state = working.state
    now_ms = state.log_time_ms
    if kind == "checkpoint":
        # This only determines the log position. `ReplicatedState` takes the checkpoint after this entry.
        epoch = leases.require_lease_epoch(state.leases.backup, command.checkpoint.epoch).epoch
        log_position = CheckpointPosition(term=position.term, index=position.index, time_ms=now_ms, epoch=epoch)
        return Outcome(log_position=log_position)
    if kind == "release_backup_lease":
        working.set_leases(leases.release_backup_lease(state.leases, command.release_backup_lease.epoch))
        return Outcome(done=Done())
    if kind == "acquire_backup_lease":
        request = command.acquire_backup_lease
        allows_learner = request.keep_serving and levels.can_back_up_learners(state.level)
        _check_lease_request(request.node_id, state.membership, position, allows_learner=allows_learner)
        working.set_leases(leases.grant_backup_lease(state.leases, request, epoch=position.index, now_ms=now_ms))
    else:
        working.set_leases(leases.renew_backup_lease(state.leases, command.renew_backup_lease, now_ms=now_ms))
    return Outcome(lease=working.state.leases.backup)


def _check_lease_request(
    node_id: int, current_membership: Membership | None, position: CommandPosition, *, allows_learner: bool
) -> None:
    if position.follows_same_kind:
        # A lease's id (epoch) is the index of its entry, so two leases of one kind would share an id. Refuse the
        # second, even if the first was already released.
        raise LeaseInUse(
            node_id=node_id, owner="another request", reason="received earlier", expires="its lease expires"
        )
    if current_membership is None:
        return
    # The node may have been removed after the leader checked.
    if not any(node.node_id == node_id and (allows_learner or not node.learner) for node in current_membership.nodes):
        raise membership.build_unknown_node_error(current_membership, node_id)


def _apply_membership_command(working: WorkingState, command: Command, kind: str) -> Membership:
    old_membership = working.state.membership
    if kind == "adopt_membership":
        new_membership = membership.adopt_initial_members(old_membership, command.adopt_membership)
    elif kind == "change_addresses":
        new_membership = membership.change_addresses(old_membership, command.change_addresses)
    elif kind == "set_backup_replica":
        new_membership = membership.set_backup_replica(old_membership, command.set_backup_replica)
    else:
        new_membership = membership.apply_change(old_membership, command.change_membership)
    # There is no need to wait until the lease on a removed node expires.
    working.set_leases(
        leases.remove_leases(working.state.leases, lambda lease: lease.node_id in new_membership.removed)
    )
    if new_membership is not old_membership:
        working.set_membership(new_membership)
    return new_membership


def _advance_log_time(working: WorkingState, time_ms: int) -> None:
    """Move the log time forward to `time_ms`, and expire the leases and any idle sessions that are due."""
    state = working.state
    now_ms = min(time_ms, MAX_LOG_TIME_MS)
    if now_ms <= state.log_time_ms:
        return
    working.set_log_time(now_ms)
    if any(state.leases):
        working.set_leases(leases.remove_leases(state.leases, lambda lease: leases.is_expired(lease, now_ms)))
    working.sessions.expire_idle(now_ms)


def decode_commands(data: bytes, log_index: int, node_id: int) -> Sequence[Command]:
    """Decode a log entry, and return its commands after checking that this version can apply all of them.

    Raises:
        UpgradeRequired: a command has an unknown field or type, or needs a higher cluster level than is supported.
        DecodeError: the entry is damaged.
    """
    entry = LogEntry.FromString(data)
    entry.DiscardUnknownFields()
    problem = None
    if entry.ByteSize() != len(data):
        # The entry shrank. Either unknown fields were discarded, or another protobuf library used a longer encoding
        # for known fields. Comparing with a copy that keeps the unknown fields distinguishes the two cases.
        received = LogEntry.FromString(data)
        if received.ByteSize() != entry.ByteSize():
            problem = _describe_unknown_field(received)

    # Each pass over a repeated field would create a new Python object for each command.
    commands = entry.commands[:]
    for command in commands:
        if level_problem := levels.describe_unsupported_level(command):
            problem = level_problem
        if command.WhichOneof("command") is None and problem is None:
            problem = "a command is of an unknown kind"
    if problem is not None:
        raise UpgradeRequired(node_id=node_id, index=log_index, detail=problem)
    return commands


def encode_rejecting_unknown_fields(request: Message) -> bytes:
    """Encode a request that is about to be proposed, and check that it contains no unknown fields.

    Raises:
        InvalidRequest: the request or a nested message contains a field that this version does not recognize.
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
