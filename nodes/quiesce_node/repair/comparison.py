"""Determines from the replicas' reports which stores agree, and which can serve as the source of a repair.

A comparison is a command in the log. When a replica applies it, the replica records a digest of its rolling checksums,
and reports the digest to its peers. Two replicas agree if their digests match at the latest comparison that both have
reported. This module does no I/O.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from quiesce.internal.v1.peer_pb2 import ReplicaReport

_HEALTHY = (ReplicaReport.HEALTH_SOUND, ReplicaReport.HEALTH_VERIFIED)


@dataclass(frozen=True, slots=True)
class ReplicaReports:
    """The latest report of each member that has sent one, and the ids of all voters."""

    reports: Mapping[int, ReplicaReport]
    voters: Collection[int]

    def has_fault(self) -> bool:
        """Return whether any replica is faulty or differs from another one. All replicas then verify their stores."""
        if any(report.health not in _HEALTHY for report in self.reports.values()):
            return True
        return any(self._compare(*pair) is False for pair in itertools.combinations(self.reports, 2))

    def agrees_with_majority(self, node_id: int) -> bool:
        """Return whether a majority of the voters, including the node itself, has the same checksums as the node."""
        # A voter that has been down since before the latest comparison cannot decide it.
        index = max((self._find_common_index(node_id, voter) for voter in self.voters if voter != node_id), default=0)
        return self._is_majority([voter for voter in self.voters if self._compare(node_id, voter, index)])

    def is_outvoted(self, node_id: int) -> bool:
        """Return whether a majority of the voters agree with each other, but not with this node."""
        return bool(self._find_agreeing_majority(self._list_differing_voters(node_id), min_index=0))

    def is_in_doubt(self, node_id: int) -> bool:
        """Return whether a node reports a fault of its own, or is outvoted."""
        return self.reports[node_id].health not in _HEALTHY or self.is_outvoted(node_id)

    def list_tied_voters(self, node_id: int) -> list[int]:
        """Return the voters that differ from a node, or an empty list if a majority settles which side is correct."""
        if self.agrees_with_majority(node_id) or self.is_outvoted(node_id):
            return []
        return self._list_differing_voters(node_id)

    def find_repair_sources(self, min_index: int) -> list[int]:
        """Return a majority of voters whose stores are verified and agreed at `min_index` or later, or else []."""
        return self._find_agreeing_majority(self._list_voters(ReplicaReport.HEALTH_VERIFIED), min_index)

    def explain_missing_sources(self) -> str:
        """Return why `find_repair_sources` finds none."""
        healthy_voters = self._list_voters(*_HEALTHY)
        if not self._is_majority(healthy_voters):
            return f"too few voters reported a healthy store ({len(healthy_voters)} of {len(self.voters)})"
        if not self._find_agreeing_majority(healthy_voters, min_index=0):
            return "a majority of the voters has not reported matching checksums yet"
        return "the other nodes are still verifying their stores"

    def _compare(self, node_id: int, other_id: int, min_index: int = 0) -> bool | None:
        """Return whether two replicas agree, or None if they share no comparison at or after `min_index`."""
        index = self._find_common_index(node_id, other_id)
        if not index or index < min_index:
            return None
        return self.reports[node_id].digests[index] == self.reports[other_id].digests[index]

    def _find_common_index(self, node_id: int, other_id: int) -> int:
        """Return the index of the latest comparison for which two replicas have reported a digest, or 0."""
        if node_id not in self.reports or other_id not in self.reports:
            return 0
        return max(set(self.reports[node_id].digests).intersection(self.reports[other_id].digests), default=0)

    def _find_agreeing_majority(self, candidates: Collection[int], min_index: int) -> list[int]:
        """Return a majority of the voters, drawn from `candidates`, that all agree with each other, or else []."""
        for node_id in candidates:
            group = [other_id for other_id in candidates if self._compare(node_id, other_id, min_index)]
            # Two replicas can both agree with a lagging one, yet differ from each other at a later comparison.
            is_unanimous = all(self._compare(*pair) for pair in itertools.combinations(group, 2))
            if is_unanimous and self._is_majority(group):
                return group
        return []

    def _list_differing_voters(self, node_id: int) -> list[int]:
        return [voter for voter in sorted(self.voters) if self._compare(node_id, voter) is False]

    def _list_voters(self, *healths: ReplicaReport.Health.ValueType) -> list[int]:
        return sorted(node for node, report in self.reports.items() if node in self.voters and report.health in healths)

    def _is_majority(self, node_ids: Collection[int]) -> bool:
        return 2 * len(node_ids) > len(self.voters)
