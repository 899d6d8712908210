"""The cluster level, a feature version that determines which commands may appear in the Raft log.

During a rolling upgrade, nodes run different versions, and all of them must be able to apply every command. The level
is therefore raised only when all members support the new level.

To add a command type, increase `LEVEL` and add the type to `_COMMAND_LEVELS`. Only this module compares levels, so
add a function here for each new field or rule that depends on the level. See docs/decisions/0068.
"""

from collections.abc import Collection, Iterable, Mapping

from quiesce.errors import LevelTooLow, NodeBelowLevel
from quiesce.internal.v1.peer_pb2 import Account, Command
from quiesce.records.expectations import clear_expectations, has_expectations
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import WriteRequest
from quiesce_core.base.leases import LEARNER_BACKUP_LEVEL
from quiesce_core.recovery.undo_ids import UNDO_LEVEL, UNDO_MARKER_LEVEL
from quiesce_core.schema.grants import GRANT_LEVEL
from quiesce_core.schema.updates import CHANGED_FIELDS_LEVEL

# The highest level that this version supports. Raise it together with the first command, field or rule that needs it.
LEVEL = 6
# The level of a new store. It does not follow `LEVEL`, because initial members may run different versions.
FIRST_LEVEL = 4
# The command types that require a level above `FIRST_LEVEL`.
_COMMAND_LEVELS = {"replace_definition": UNDO_LEVEL, "set_backup_replica": LEARNER_BACKUP_LEVEL}
# The level that `ChangeAccount.keeps_administrator` requires.
_KEEPS_ADMINISTRATOR_LEVEL = 5
# The level from which writes check unsupported regexps, and carry `Command.zone_offsets`.
_STRICT_VALUES_LEVEL = 6
# The level that `Command.closes_security` and `Change.security_clusters` require.
_SECURITY_CLASSES_LEVEL = 6
# The level that `ChangeAccount.fails_if_demoted` and `ReplaceDefinitionRequest.statement_continues` require.
_SWITCHOVER_LEVEL = 6
# The level that the expectations of a schema change require.
_SCHEMA_EXPECTATIONS_LEVEL = 6
# The level from which the change log has `DefinitionChange.dropped_records`.
_DROPPED_RECORDS_LEVEL = 6
# The level from which an index that keeps its id in `replace_definition` takes its new name.
_INDEX_RENAME_LEVEL = 6
# The first release that supports `GRANT_LEVEL`. Restored nodes must all store the same version, so not their own.
_FIRST_VERSION_WITH_GRANTS = "0.8.0"


def compute_next_level(
    current: ClusterLevel, member_ids: Collection[int], supported_levels: Mapping[int, int]
) -> int | None:
    """Return the level that the cluster should be raised to, or None if it must stay at its current level.

    Args:
        current: the current level, which an operator may have put on hold.
        member_ids: the ids of all members, including learners.
        supported_levels: the highest level that each connected member supports. A disconnected member blocks the
            upgrade, because it might come back with an older version.
    """
    if current.held or not member_ids or not supported_levels.keys() >= set(member_ids):
        return None
    common_level = min(supported_levels[node] for node in member_ids)
    return common_level if common_level > current.level else None


def choose_restored_level(
    snapshot_level: int, accounts: Iterable[Account], definitions: Iterable[Database]
) -> ClusterLevel | None:
    """Return the level at which a restored store starts, or None for `FIRST_LEVEL`.

    The level only rises once all members are connected. Until then, a cluster whose source has protected its grants and
    security classes must not stop doing so. An archived grant or unfinished undo shows that the level has risen after
    the snapshot.
    """
    has_grants = any(account.user.grants for account in accounts)
    has_marker = any(definition.HasField("unfinished_undo") for definition in definitions)
    if snapshot_level < GRANT_LEVEL and not has_grants and not has_marker:
        return None
    return ClusterLevel(level=GRANT_LEVEL, version=_FIRST_VERSION_WITH_GRANTS)


def get_required_level(command: Command) -> int:
    """Return the level that a node needs to apply a command."""
    type_level = _COMMAND_LEVELS.get(command.WhichOneof("command") or "", 0)
    field_level = _KEEPS_ADMINISTRATOR_LEVEL if command.change_account.keeps_administrator else 0
    security_level = _SECURITY_CLASSES_LEVEL if command.closes_security else 0
    identity_level = GRANT_LEVEL if command.publish_recovered.source_former_ids else 0
    values_level = _STRICT_VALUES_LEVEL if command.zone_offsets else 0
    is_for_switchover = command.change_account.fails_if_demoted or command.replace_definition.statement_continues
    switchover_level = _SWITCHOVER_LEVEL if is_for_switchover else 0
    schema_level = _SCHEMA_EXPECTATIONS_LEVEL if has_expectations(command.alter_schema) else 0
    field_levels = (field_level, security_level, identity_level, values_level, switchover_level, schema_level)
    marker_level = UNDO_MARKER_LEVEL if command.HasField("replace_definition") and uses_undo_marker(command) else 0
    rename_level = _INDEX_RENAME_LEVEL if command.HasField("replace_definition") and _renames_index(command) else 0
    return max(command.level, command.raise_level.level, type_level, marker_level, rename_level, *field_levels)


def _renames_index(command: Command) -> bool:
    step = command.replace_definition
    old_names = {index.id: index.name for index in step.expected_definition.indexes}
    return any(index.id and index.name != old_names.get(index.id, index.name) for index in step.definition.indexes)


def uses_undo_marker(command: Command) -> bool:
    """Return whether a command is a schema step that sets, keeps or removes `Database.unfinished_undo`."""
    step = command.replace_definition
    return any(message.HasField("unfinished_undo") for message in (step, step.expected_definition, step.definition))


def can_store_undo_marker(cluster_level: ClusterLevel) -> bool:
    """Return whether all members know `Database.unfinished_undo`."""
    return cluster_level.level >= UNDO_MARKER_LEVEL


def can_keep_administrator(cluster_level: ClusterLevel) -> bool:
    """Return whether all members can apply `ChangeAccount.keeps_administrator`."""
    return cluster_level.level >= _KEEPS_ADMINISTRATOR_LEVEL


def can_back_up_learners(cluster_level: ClusterLevel) -> bool:
    """Return whether all members accept a learner as the node of a backup lease, and as a diverged node."""
    return cluster_level.level >= LEARNER_BACKUP_LEVEL


def has_strict_values(cluster_level: ClusterLevel) -> bool:
    """Return whether all members refuse values that a regexp cannot check, and can apply `Command.zone_offsets`."""
    return cluster_level.level >= _STRICT_VALUES_LEVEL


def checks_only_changes(cluster_level: ClusterLevel) -> bool:
    """Return whether all members check an update only in the fields that it changes."""
    return cluster_level.level >= CHANGED_FIELDS_LEVEL


def guards_security_classes(cluster_level: ClusterLevel) -> bool:
    """Return whether all members can apply `Command.closes_security`, and set `Change.security_clusters`."""
    return cluster_level.level >= _SECURITY_CLASSES_LEVEL


def counts_dropped_records(cluster_level: ClusterLevel) -> bool:
    """Return whether all members set `DefinitionChange.dropped_records`."""
    return cluster_level.level >= _DROPPED_RECORDS_LEVEL


def can_fence_accounts(cluster_level: ClusterLevel) -> bool:
    """Return whether all members can apply `ChangeAccount.fails_if_demoted`."""
    return cluster_level.level >= _SWITCHOVER_LEVEL


def binds_grants(cluster_level: ClusterLevel) -> bool:
    """Return whether all members suspend grants at a drop, and keep the identity of a database in a recovery."""
    return cluster_level.level >= GRANT_LEVEL


def get_write_level(request: WriteRequest) -> int:
    """Return the level that a node needs to apply a write, or 0 if every version can."""
    return UNDO_LEVEL if request.HasField("undoes_period") else 0


def clear_optional_fields(command: Command, cluster_level: ClusterLevel) -> None:
    """Remove the fields of a request that an older member does not know, and without which the command still works."""
    if command.HasField("alter_schema") and cluster_level.level < _SCHEMA_EXPECTATIONS_LEVEL:
        clear_expectations(command.alter_schema)
    if command.HasField("replace_definition") and cluster_level.level < _SWITCHOVER_LEVEL:
        command.replace_definition.statement_continues = False


def set_and_check_level(command: Command, cluster_level: ClusterLevel) -> None:
    """Set a command's required level, and check that the cluster has reached it. `raise_level` itself is exempt.

    Raises:
        LevelTooLow: an older member may be unable to apply the command.
    """
    command.level = get_required_level(command)
    if command.level > cluster_level.level and not command.HasField("raise_level"):
        raise LevelTooLow(level=cluster_level.level, needed=command.level)


def describe_unsupported_level(command: Command) -> str | None:
    """Return an explanation if a command's level is too high for this version, or None if it is supported."""
    if command.level <= LEVEL:
        return None
    return f"a command requires level {command.level}, but this version only supports levels up to {LEVEL}"


def check_level_supported(cluster_level: ClusterLevel) -> None:
    """Check that this version can be a member of a cluster.

    Raises:
        NodeBelowLevel: the cluster level is higher than this version supports.
    """
    if cluster_level.level > LEVEL:
        raise NodeBelowLevel(supported=LEVEL, level=cluster_level.level, version=cluster_level.version)


def apply_level_raise(current: ClusterLevel, target: ClusterLevel) -> ClusterLevel:
    """Return the level after a `raise_level` command. It has no effect if the level was put on hold in the meantime."""
    if current.held or target.level <= current.level:
        return current
    return ClusterLevel(level=target.level, version=target.version)


def explain_blocked_level(level: ClusterLevel, supported_levels: Mapping[int, int], member_ids: Collection[int]) -> str:
    """Explain why the cluster level cannot be raised. Return an empty string if nothing prevents it."""
    if level.held:
        return f"The cluster is held at level {level.level}. To release the hold, run: quiesce nodes level --rise"
    highest = max(supported_levels.values(), default=0)
    missing = [str(node) for node in member_ids if supported_levels.get(node, 0) < highest]
    if level.level >= highest or not missing:
        return ""
    return (
        f"The cluster is at level {level.level}. It will be raised to {highest} once all nodes run a version that "
        f"supports that level. Waiting for nodes: {', '.join(missing)}."
    )


def describe_level(level: ClusterLevel, supported_levels: Mapping[int, int], member_ids: Collection[int]) -> str:
    """Describe the cluster level for an operator, including any pending or blocked upgrade."""
    if explanation := explain_blocked_level(level, supported_levels, member_ids):
        return explanation
    if next_level := compute_next_level(level, member_ids, supported_levels):
        return f"The cluster is at level {level.level}, and is being raised to {next_level}."
    return f"The cluster is at level {level.level}."
