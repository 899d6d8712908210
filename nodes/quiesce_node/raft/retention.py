"""Decides how much of the Raft log a node keeps for other members. Does no I/O.

A member that needs a dropped entry must be sent a copy of the whole store. So the log is kept for every member that
can still resume from it, up to one limit on its size. Retention never affects safety, because a node only drops entries
that its store has durably applied, or that the store which replaces it will contain. See docs/decisions/0204.
"""

from collections.abc import Collection, Mapping

from quiesce_node.raft.options import ConsensusOptions


class LogRetention:
    """Computes which entries the other members need. Used by the Raft thread."""

    def __init__(self, options: ConsensusOptions) -> None:
        self._options = options

    def find_unneeded_index(
        self,
        *,
        base_index: int,
        is_base_in_own_term: bool,
        match_indexes: Mapping[int, int],
        pins: Mapping[int, int],
        reachable: Collection[int],
        leader_base_index: int,
    ) -> int | None:
        """Return the index up to which no other member needs this node's log, or None if none needs any of it.

        Args:
            base_index: the index before the first entry of this log.
            is_base_in_own_term: whether the entry at that index is from the current term. A member that has never
                responded to this leader cannot have that entry, so it cannot resume.
            match_indexes: on the leader, the last index that each member has acknowledged. 0 means that the member has
                not responded to this leader yet, so it may need any entry. Empty on other nodes.
            pins: for each member that is receiving a checkpoint, the index after which it will need the log.
            reachable: the members that this node has heard from recently.
            leader_base_index: on a follower, the index before the leader's first entry, or 0 if it is unknown.
        """
        # Nodes that are down are the first to lose their entries, because they may never return. A state transfer
        # may have run for hours, so its receiver keeps its entries even while it is silent.
        keeps_for_absent = not self._options.is_space_low()
        needed_after = []

        for member in match_indexes or pins:
            index = max(match_indexes.get(member, 0), pins.get(member, 0))
            if index == 0:
                if keeps_for_absent and not is_base_in_own_term:
                    needed_after.append(base_index)
            elif index >= base_index and (keeps_for_absent or member in reachable or member in pins):
                needed_after.append(index)

        if not match_indexes and keeps_for_absent:
            # Only the leader knows what the members need. A follower keeps the same entries, because it may lead next.
            needed_after.append(leader_base_index)
        return min(needed_after, default=None)

    def compute_limit_bytes(self, log_bytes: int) -> int:
        """Return the size above which a log of `log_bytes` is compacted even if other members need its entries.

        The limit shrinks as the disk fills up, but never below the size that the log reaches in a healthy cluster.
        """
        options = self._options
        affordable_bytes = max(options.compact_bytes, log_bytes + options.get_spare_bytes())
        return int(min(options.hold_bytes, affordable_bytes))
