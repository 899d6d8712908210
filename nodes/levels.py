"""The level of the cluster, which says what may be in its log. It rises when all members support the next level.

To add a kind of command, raise `LEVEL` and add the kind to `_LEVELS`. See docs/decisions/0068.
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
# The minimum levels of the kinds of commands. Version 0.1.0 has all others.
_LEVELS = {
    "hold_level": 2,
    "append_audit_entries": 2,
    "compute_checksums": CHECKSUMS_LEVEL,
    "record_verification": CHECKSUMS_LEVEL,
    "rebuild_index": UNICODE_LEVEL,
}


def next_level(present: ClusterLevel, members: Collection[int], supported: Mapping[int, int]) -> int:
    """Return the level that the cluster should have.

    Args:
        present: the level that it has.
        members: the ids of all members, including learners.
        supported: the highest level that each connected member supports. A member that is missing may come back with
            the previous version.
    """
    if present.held or not members or not supported.keys() >= set(members):
        return present.level
    return max(present.level, min(supported[node] for node in members))


def needed_level(command: Command) -> int:
    """Return the level that a node needs to apply a command."""
    return max(command.level, command.raise_level.level, _LEVELS.get(command.WhichOneof("command") or "", 0))


def check_level(command: Command, present: ClusterLevel) -> None:
    """Set the level of a command, and check that the cluster has it. `raise_level` needs the level that it sets.

    Raises:
        LevelTooLow: an older member may be unable to apply the command.
    """
    command.level = needed_level(command)
    if command.level > present.level and not command.HasField("raise_level"):
        raise LevelTooLow(level=present.level, needed=command.level)


def check_supported(present: ClusterLevel) -> None:
    """Check that this version can be a member of a cluster.

    Raises:
        NodeBelowLevel: the level of the cluster is higher than this version supports.
    """
    if present.level > LEVEL:
        raise NodeBelowLevel(supported=LEVEL, level=present.level, version=present.version)


def raised(present: ClusterLevel, to: ClusterLevel) -> ClusterLevel:
    """Return the level after the command `raise_level`. It changes nothing if an operator was faster."""
    if present.held or to.level <= present.level:
        return present
    return ClusterLevel(level=to.level, version=to.version)
