"""Enforces and changes the cluster's replication role: primary, standby, or demoted (a primary that is handing over).

Only a primary accepts changes to user data. The role is checked in the state machine rather than in the leader's
request handlers, so no write can take effect after a demotion, even if it was proposed earlier. A cluster can only
become a standby through a restore. See docs/decisions/0180.
"""

from quiesce.errors import InvalidRequest, RoleChangeRefused
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import (
    CLUSTER_ROLE_DEMOTED,
    CLUSTER_ROLE_PRIMARY,
    CLUSTER_ROLE_STANDBY,
    LogEvent,
    Replication,
)
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.schema.system import SYSTEM
from quiesce_node.state import change_log, used_ids
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import META

_DATA_COMMANDS = frozenset(
    {
        "write", "create_database", "alter_schema", "drop_database", "publish_database", "set_key_owners",
        "publish_recovered", "replace_definition",
    }
)  # fmt: skip


def changes_user_data(command: Command) -> bool:
    """Return whether a command changes the records or the definition of a database other than `system`."""
    return command.WhichOneof("command") in _DATA_COMMANDS and not _is_for_system(command)


def _is_for_system(command: Command) -> bool:
    return SYSTEM in (command.write.database, command.create_database.name, command.alter_schema.database)


def check_role_allows(replication: Replication, command: Command) -> None:
    """Raise ReadOnlyCluster if the cluster's role forbids a command."""
    if replication.role == CLUSTER_ROLE_PRIMARY:
        return
    # The system database is always writable, because the coordinators keep their state in it.
    if _is_for_system(command):
        return
    changes_data = changes_user_data(command)
    if replication.role == CLUSTER_ROLE_STANDBY:
        # A standby cannot enable its change log, which would be missing the changes replayed from the archive.
        if changes_data or command.set_change_log.enabled:
            raise build_read_only_error(replication)
    elif changes_data or command.HasField("build_index") or command.change_account.fails_if_demoted:
        raise build_read_only_error(replication)


def change_role(working: WorkingState, command: Command, position: ChangePosition) -> None:
    """Demote the cluster, promote it, or cancel its demotion. Repeating a request has no further effect.

    Raises:
        RoleChangeRefused: the request is not valid for the cluster's current role.
    """
    request = command.change_role
    replication = Replication()
    replication.CopyFrom(working.state.replication)
    if request.HasField("demote"):
        _demote(working, replication, request.demote.successor_id, position)
    elif request.HasField("promote"):
        # Promoting a staging standby is only a rehearsal, which does not continue the primary's history.
        takes_over = replication.role == CLUSTER_ROLE_STANDBY and not replication.source.staging
        _promote(working, replication, forced=request.promote.forced)
        if takes_over:
            change_log.begin_at_promotion(working, command, position)
    elif request.HasField("cancel_demotion"):
        _cancel_demotion(replication, request.cancel_demotion)
    else:
        raise InvalidRequest(detail="the role change is empty")
    working.set_replication(replication)


def _demote(working: WorkingState, replication: Replication, successor_id: str, position: ChangePosition) -> None:
    if replication.role == CLUSTER_ROLE_STANDBY:
        raise RoleChangeRefused(detail="this cluster is a standby. Demote its primary")
    replication.successor_id = replication.successor_id or successor_id
    if replication.role == CLUSTER_ROLE_PRIMARY:
        replication.role = CLUSTER_ROLE_DEMOTED
        replication.demoted_at.CopyFrom(position.to_message())
        if working.state.change_log is not None:
            # The standby verifies the promotion token against this event. The event also makes the archiver write its
            # next file immediately.
            change_log.append_event(working, position, LogEvent(demoted=True))


def _cancel_demotion(replication: Replication, expected: Replication) -> None:
    if replication.role == CLUSTER_ROLE_STANDBY:
        raise RoleChangeRefused(detail="this cluster is a standby. Cancel the demotion on its primary")
    if replication.role == CLUSTER_ROLE_DEMOTED and replication != expected:
        raise RoleChangeRefused(detail="the demotion was modified concurrently")
    replication.role = CLUSTER_ROLE_PRIMARY
    replication.successor_id = ""
    replication.ClearField("demoted_at")


def _promote(working: WorkingState, replication: Replication, *, forced: bool) -> None:
    """Make a standby the primary. A forced promotion skips the ids and versions that lost writes may have used."""
    if replication.role == CLUSTER_ROLE_DEMOTED:
        raise RoleChangeRefused(detail="this cluster is demoted. Promote its standby")
    if replication.role == CLUSTER_ROLE_STANDBY:
        replication.role = CLUSTER_ROLE_PRIMARY
        working.pending.deleted_ranges.append((META, *keys.get_change_parts_range()))
        for schema in working.state.databases.values():
            if forced and schema.name != SYSTEM:
                used_ids.skip_lost_versions(working, schema)
                used_ids.skip_lost_ids(working, schema)
