"""The level of the cluster, which says what may be in its log. It rises when all members support the next level.

To add a kind of command, raise `LEVEL` and add the kind to `_COMMAND_LEVELS`. See docs/decisions/0068.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from quiesce.errors import LevelTooLow, NodeBelowLevel
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import Command

# The highest level that this version supports. Raise it together with the first command, field or rule that needs it.
LEVEL = 3
# The level of version 0.1.0, which does not report it. A cluster has this level until it rises for the first time.
FIRST_LEVEL = 1
# From this level on, stores get rolling checksums, and the log records diverged replicas.
CHECKSUMS_LEVEL = 3
# From this level on, all members fold case with the same tables, and `ci` indexes are rebuilt.
UNICODE_LEVEL = 3
# From this level on, the regular expressions of a database share a limit of work.
PATTERN_STEPS_LEVEL = 3
# From this level on, the new records of a write may have temporary ids.
TEMPORARY_IDS_LEVEL = 3
# From this level on, a write can put a record back under its old id, and stores keep the highest versions.
PUT_LEVEL = 3
# From this level on, a drop keeps the next ids of its database, and a database can be recovered.
RECOVERY_LEVEL = 3
# From this level on, the log may contain the id of the database that a write expects.
DATABASE_ID_LEVEL = 3
# From this level on, the change log can be turned on, and the log may contain users and statement ids.
CHANGE_LOG_LEVEL = 3
# From this level on, each write has a budget of work, and may have a limit for the work of its user. At a limit
# of sessions, the user who holds most loses one.
BUDGET_LEVEL = 3
# From this level on, each user has a share of the audit log.
AUDIT_SHARES_LEVEL = 3
# The minimum levels of the kinds of commands. Version 0.1.0 has all others.
_COMMAND_LEVELS = {
    "hold_level": 2,
    "append_audit_entries": 2,
    "compute_checksums": CHECKSUMS_LEVEL,
    "record_verification": CHECKSUMS_LEVEL,
    "rebuild_index": UNICODE_LEVEL,
    "set_key_owners": RECOVERY_LEVEL,
    "publish_recovered": RECOVERY_LEVEL,
    "set_change_log": CHANGE_LOG_LEVEL,
    "record_archived": CHANGE_LOG_LEVEL,
    "trim_changes": CHANGE_LOG_LEVEL,
}


def compute_next_level(current: ClusterLevel, member_ids: Collection[int], supported_levels: Mapping[int, int]) -> int:
    """Return the level that the cluster should have.

    Args:
        current: the level that it has.
        member_ids: the ids of all members, including learners.
        supported_levels: the highest level that each connected member supports. A member that is missing may come back
            with the previous version.
    """
    if current.held or not member_ids or not supported_levels.keys() >= set(member_ids):
        return current.level
    return max(current.level, min(supported_levels[node] for node in member_ids))


def get_required_level(command: Command) -> int:
    """Return the level that a node needs to apply a command."""
    return max(command.level, command.raise_level.level, _COMMAND_LEVELS.get(command.WhichOneof("command") or "", 0))


def set_and_check_level(command: Command, cluster_level: ClusterLevel) -> None:
    """Set the level of a command, and check that the cluster has it. `raise_level` needs the level that it sets.

    Raises:
        LevelTooLow: an older member may be unable to apply the command.
    """
    command.level = get_required_level(command)
    if command.level > cluster_level.level and not command.HasField("raise_level"):
        raise LevelTooLow(level=cluster_level.level, needed=command.level)


def check_level_supported(cluster_level: ClusterLevel) -> None:
    """Check that this version can be a member of a cluster.

    Raises:
        NodeBelowLevel: the level of the cluster is higher than this version supports.
    """
    if cluster_level.level > LEVEL:
        raise NodeBelowLevel(supported=LEVEL, level=cluster_level.level, version=cluster_level.version)


def apply_level_raise(current: ClusterLevel, target: ClusterLevel) -> ClusterLevel:
    """Return the level after the command `raise_level`. It changes nothing if an operator was faster."""
    if current.held or target.level <= current.level:
        return current
    return ClusterLevel(level=target.level, version=target.version)
