"""Determines from the replicas' reports which stores agree, and which can serve as the source of a repair.

A comparison is a command in the log. When a replica applies it, the replica records a digest of its rolling checksums,
and reports the digest to its peers. Two replicas agree if their digests match at the latest comparison that both have
reported.

Agreement alone overrules nobody, because a state transfer can copy a wrong store. A replica is overruled only by a
majority of independent witnesses, or by an operator. Any other difference is a tie. This module does no I/O.
"""

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce_core.snapshot.witnesses import can_overrule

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
        """Return whether a node must replace its store, because a majority or an operator has decided against it."""
        for named_id in self._list_named_voters():
            decision_index = self._get_decision_index(named_id, node_id)
            # The named node must prove that it can still follow the log. Otherwise its store could replace no other.
            if 0 < decision_index <= max(self.reports[named_id].digests, default=0):
                return True
        opponents = [voter for voter in sorted(self.voters) if self._compare(node_id, voter) is False]
        return self._can_overrule(self._find_agreeing_majority(opponents, min_index=0), node_id)

    def is_overruled(self, node_id: int) -> bool:
        """Return whether an operator has decided a tie against a node's present store."""
        return any(self._get_decision_index(named_id, node_id) for named_id in self._list_named_voters())

    def is_known_wrong(self, node_id: int) -> bool:
        """Return whether a node is outvoted, or will be as soon as an operator's decision takes effect."""
        return self.is_overruled(node_id) or self.is_outvoted(node_id)

    def is_in_doubt(self, node_id: int) -> bool:
        """Return whether a node reports a fault of its own, has lost against other replicas, or is in a tie."""
        is_faulty = self.reports[node_id].health not in _HEALTHY
        return is_faulty or self.is_known_wrong(node_id) or bool(self.list_tied_voters(node_id))

    def list_tied_voters(self, node_id: int) -> list[int]:
        """Return the voters that are tied with a node. A learner that differs does not put a voter in a tie."""
        return [voter for voter in sorted(self.voters) if self.is_tied(node_id, voter)]

    def is_tied(self, node_id: int, other_id: int) -> bool:
        """Return whether two replicas differ, and neither a majority nor an operator has settled which is correct."""
        if not self.find_difference(node_id, other_id):
            return False
        if self.is_known_wrong(node_id) or self.is_known_wrong(other_id):
            return False
        return not (self.has_majority_against(node_id, other_id) or self.has_majority_against(other_id, node_id))

    def has_majority_against(self, node_id: int, other_id: int) -> bool:
        """Return whether a majority of independent witnesses sides with a node against a replica that differs."""
        # A voter that has been down since before the difference appeared cannot decide it.
        index = self.find_difference(node_id, other_id)
        supporters = [voter for voter in self.voters if self._compare(node_id, voter, index)]
        return self._can_overrule(supporters, other_id)

    def find_difference(self, node_id: int, other_id: int) -> int:
        """Return the index of a comparison at which two stores differed and have not agreed since, or else 0.

        Digests do not survive a restart, so this also consults the ties that either node has recorded.
        """
        common_index = self._find_common_index(node_id, other_id)
        if self._compare(node_id, other_id) is False:
            return common_index
        tie_index = max(self._get_tie(node_id, other_id).index, self._get_tie(other_id, node_id).index)
        return tie_index if tie_index > common_index else 0

    def find_store_id(self, node_id: int) -> str:
        """Return the id of a node's store. For a node that is down or under repair, only a recorded tie can tell."""
        if store_id := self._get_provenance(node_id).store_id:
            return store_id
        ties = [
            report.provenance.ties[node_id] for report in self.reports.values() if node_id in report.provenance.ties
        ]
        return max(ties, key=lambda tie: tie.index, default=Provenance.Tie()).store_id

    def find_repair_sources(self, min_index: int) -> list[int]:
        """Return the voters that may send their store for a repair, or an empty list.

        Their stores are verified, and agreed at `min_index` or later. They form a majority, or include the node that an
        operator has named. They need not be independent, because they overrule nobody: none of them is in a tie.
        """
        verified_voters = self._list_voters(ReplicaReport.HEALTH_VERIFIED)
        candidates = [voter for voter in verified_voters if not self.is_in_doubt(voter)]
        for named_id in self._list_named_voters():
            if named_id in candidates:
                return [voter for voter in candidates if self._compare(named_id, voter, min_index)]
        return self._find_agreeing_majority(candidates, min_index)

    def explain_missing_sources(self) -> str:
        """Return why `find_repair_sources` finds none."""
        healthy_voters = self._list_voters(*_HEALTHY)
        if any(self.list_tied_voters(voter) for voter in healthy_voters):
            return "the replicas are in a tie, and no operator has named the correct node"
        if self._list_named_voters():
            return "the node that was named as correct is still verifying its store"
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

    def _can_overrule(self, voters: Collection[int], node_id: int) -> bool:
        """Return whether voters that agree with each other are a majority of independent witnesses against a node."""
        witnesses = [self._get_provenance(voter) for voter in voters if not self.is_overruled(voter)]
        opponent = Provenance(store_id=self.find_store_id(node_id))
        return can_overrule(witnesses, [opponent], len(self.voters))

    def _list_named_voters(self) -> list[int]:
        """Return the voters that an operator has named as correct, unless a later decision went against them."""
        named_voters = []
        for voter in sorted(self.voters):
            ties = self._get_provenance(voter).ties
            decision_index = max((self._get_decision_index(voter, other_id) for other_id in ties), default=0)
            if decision_index and all(
                self._get_decision_index(other_id, voter) < decision_index for other_id in self.voters
            ):
                named_voters.append(voter)
        return named_voters

    def _get_decision_index(self, named_id: int, other_id: int) -> int:
        """Return the index of an operator's decision for one store and against another, or 0 if there is none."""
        decision_index = self._get_tie(named_id, other_id).decision_index
        return decision_index if decision_index and self.find_difference(named_id, other_id) else 0

    def _get_tie(self, node_id: int, other_id: int) -> Provenance.Tie:
        """Return the tie that a node has recorded with the present store of another node, or an empty message."""
        tie = self._get_provenance(node_id).ties.get(other_id)
        return tie if tie is not None and tie.store_id == self.find_store_id(other_id) else Provenance.Tie()

    def _get_provenance(self, node_id: int) -> Provenance:
        return self.reports[node_id].provenance if node_id in self.reports else Provenance()

    def _list_voters(self, *healths: ReplicaReport.Health.ValueType) -> list[int]:
        return sorted(node for node, report in self.reports.items() if node in self.voters and report.health in healths)

    def _is_majority(self, node_ids: Collection[int]) -> bool:
        return 2 * len(node_ids) > len(self.voters)
