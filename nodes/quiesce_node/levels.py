"""The level of the cluster, which says what may be in its log. It rises when all members support the next level.

To add a kind of command, raise `LEVEL` and add the kind to `_COMMAND_LEVELS`. Only this module compares levels,
so a new field or rule gets a function here. See docs/decisions/0068.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from quiesce import reasons
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1.node_pb2 import ClusterLevel

# The highest level that this version supports. Raise it together with the first command, field or rule that needs it.
LEVEL = 4
# The level of a new or restored store. It does not follow `LEVEL`, because initial members may have different versions.
FIRST_LEVEL = 4
# The kinds of commands that need more than the first level.
_COMMAND_LEVELS: dict[str, int] = {}


def compute_next_level(
    current: ClusterLevel, member_ids: Collection[int], supported_levels: Mapping[int, int]
) -> int | None:
    """Return the level to which the cluster should rise, or None if it stays.

    Args:
        current: the level that it has.
        member_ids: the ids of all members, including learners.
        supported_levels: the highest level that each connected member supports. A member that is missing may come back
            with the previous version.
    """
    if current.held or not member_ids or not supported_levels.keys() >= set(member_ids):
        return None
    common_level = min(supported_levels[node] for node in member_ids)
    return common_level if common_level > current.level else None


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
        raise reasons.level_too_low(level=cluster_level.level, needed=command.level)


def describe_unsupported_level(command: Command) -> str | None:
    """Return why this version cannot apply a command of the log because of its level, or None."""
    if command.level <= LEVEL:
        return None
    return f"a command has level {command.level}, and this version knows levels up to {LEVEL}"


def check_level_supported(cluster_level: ClusterLevel) -> None:
    """Check that this version can be a member of a cluster.

    Raises:
        NodeBelowLevel: the level of the cluster is higher than this version supports.
    """
    if cluster_level.level > LEVEL:
        raise reasons.node_below_level(supported=LEVEL, level=cluster_level.level, version=cluster_level.version)


def apply_level_raise(current: ClusterLevel, target: ClusterLevel) -> ClusterLevel:
    """Return the level after the command `raise_level`. It changes nothing if an operator was faster."""
    if current.held or target.level <= current.level:
        return current
    return ClusterLevel(level=target.level, version=target.version)


def explain_blocked_level(level: ClusterLevel, supported_levels: Mapping[int, int], member_ids: Collection[int]) -> str:
    """Return why the level of the cluster does not rise, or an empty text if nothing prevents it."""
    if level.held:
        return f"The cluster is held at level {level.level}. To let the level rise: quiesce nodes level --rise"
    highest = max(supported_levels.values(), default=0)
    missing = [str(node) for node in member_ids if supported_levels.get(node, 0) < highest]
    if level.level >= highest or not missing:
        return ""
    return (
        f"The cluster has level {level.level}. It rises to {highest} when all nodes run a version that supports this. "
        f"Missing: {', '.join(missing)}."
    )


def describe_level(level: ClusterLevel, supported_levels: Mapping[int, int], member_ids: Collection[int]) -> str:
    """Return the level of the cluster for an operator, and whether it rises."""
    next_level = compute_next_level(level, member_ids, supported_levels)
    rises = f", and rises to {next_level} now" if next_level else ""
    return explain_blocked_level(level, supported_levels, member_ids) or f"The cluster has level {level.level}{rises}."
