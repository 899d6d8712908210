"""Limits the harm after a disk has lost log entries that a node had acknowledged. Used on the Raft thread.

* A node whose own log may have lost its end delays its vote, so that it does not elect a leader without those entries.
* A node whose leader remembers acknowledgements that are missing from its log stops with LogRolledBack.
* If a leader without the entries was elected anyway, a node that has committed them stops with WritesLost.

The core notices the last two cases, and drops the message. Stopping is permanent, and the message may have been forged,
damaged or sent by a deposed leader, so the node asks the leader first. See section 5 of decision 0204.
"""

import bisect
from collections.abc import Callable

import structlog

from quiesce.errors import LogRolledBack, WritesLost
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedResponse, TermHistory
from quiesce.v1.node_pb2 import VoteDelay
from quiesce_core._native import RaftCore, Status
from quiesce_node.raft.log import DurableLog
from quiesce_node.raft.options import ConsensusOptions

_log = structlog.get_logger(__name__)
# A voter without a leader reports the end of its log at least once in two election timeouts. One report may be lost.
_MIN_DELAY_ELECTION_TIMEOUTS = 4


class LostEntryGuard:
    """Delays this node's vote if its log was cut, and verifies the leader's claims about its log.

    Args:
        query_leader: asks a leader what this node has acknowledged. `check_leader_response` must get the answer.
    """

    def __init__(
        self,
        node_id: int,
        core: RaftCore,
        log: DurableLog,
        options: ConsensusOptions,
        query_leader: Callable[[int], None],
    ) -> None:
        """Start the vote delay, if the log may have lost its end."""
        self._node_id = node_id
        self._core = core
        self._log = log
        self._query_leader = query_leader
        # An index beyond the end of this log that a leader claims this node acknowledged, or 0.
        self._claimed_index = 0
        # The last index of this log when that claim arrived.
        self._last_index_at_claim = 0
        # The voters that the delayed vote no longer waits for, as last logged.
        self._ignored_voters: list[int] = []
        self._is_vote_delayed = log.is_tail_lost()
        if self._is_vote_delayed:
            _log.warning("this node delays its vote, because its log may lack entries", wait_s=options.vote_delay_s)
            delay_ticks = int(options.vote_delay_s * 1000 / options.tick_ms)
            core.delay_vote(max(delay_ticks, _MIN_DELAY_ELECTION_TIMEOUTS * options.election_ticks))

    def track_vote_delay(self) -> None:
        """Log which voters the delayed vote ignores, and record the end of the delay. The log must be on disk."""
        if not self._is_vote_delayed:
            return
        delay = self._core.status().vote_delay
        if delay is None:
            _log.info("this node votes normally again, because its log contains all committed entries")
            self._is_vote_delayed = False
            self._log.clear_tail_lost()
            return
        ignored_voters = delay.silent_voters if delay.is_overdue else []
        if ignored_voters and ignored_voters != self._ignored_voters:
            _log.warning(
                "no longer waiting for unreachable voters; writes that are stored only on them may be lost",
                voters=ignored_voters,
            )
        self._ignored_voters = ignored_voters

    def query_claim(self) -> None:
        """If the core has dropped a leader's message because it contradicts this log, ask that leader to confirm."""
        if (claim := self._core.claim()) is not None:
            leader, self._claimed_index, self._last_index_at_claim = claim
            self._query_leader(leader)

    def check_leader_response(self, leader: int, response: GetAcknowledgedResponse) -> None:
        """Check this log against what `leader` has committed, and what it says this node has acknowledged.

        Raises:
            LogRolledBack: acknowledged entries are missing from this log.
            WritesLost: the cluster has replaced entries that this node has committed.
        """
        status = self._core.status()
        if self._last_index_at_claim < self._claimed_index <= response.index:
            # The leader confirmed its claim. It may have resent the missing entries since, so use the old end.
            last_index = self._last_index_at_claim
        else:
            last_index = status.last_index
        self._claimed_index = 0
        self._last_index_at_claim = 0
        # An acknowledgement from an older term proves nothing, because a later leader may have truncated the log.
        # Committed entries never change, so the history counts in any term.
        if response.term >= status.term and response.index > last_index:
            raise LogRolledBack(node_id=self._node_id, last=last_index, acknowledged=response.index, leader_id=leader)
        self.check_history(response.history)

    def check_history(self, history: TermHistory) -> bool:
        """Return whether the entries that another node has applied are compatible with those committed here.

        Only committed entries are compared, and these never differ unless a disk has lost acknowledged entries. The
        cluster has then continued with the history that reaches the later term. False means that this is the history
        of this node.

        Raises:
            WritesLost: the cluster has continued with the other history.
        """
        status = self._core.status()
        first_lost_index = self._find_first_conflict(history, status.first_index - 1, status.commit)
        if first_lost_index is None:
            return True
        if history.starts[-1].term > (self._core.term_at(status.commit) or 0):
            # The commit index may be stale after a restart, so later entries may have been acknowledged too.
            raise WritesLost(node_id=self._node_id, first=first_lost_index, last=status.last_index)
        return False

    def _find_first_conflict(self, history: TermHistory, base_index: int, commit_index: int) -> int | None:
        """Return the first committed index at which `history` is known to have a different term, or None."""
        if not history.starts:
            return None
        start_indexes = [start.index for start in history.starts]
        base_term = self._core.term_at(base_index) or 0

        def is_conflict(index: int) -> bool:
            other_term = history.starts[bisect.bisect_right(start_indexes, index) - 1].term
            if index < base_index:
                # The entry is compacted, but terms never decrease along a log.
                return other_term > base_term
            return other_term != self._core.term_at(index)

        # Two logs that differ at one index also differ at all later ones (Log Matching, section 5.3 of the paper).
        indexes = range(start_indexes[0], min(commit_index, history.last_index) + 1)
        offset = bisect.bisect_left(indexes, True, key=is_conflict)
        return indexes[offset] if offset < len(indexes) else None


def describe_vote_delay(status: Status) -> VoteDelay | None:
    """Return what the node's vote is waiting for, or None if it votes normally."""
    delay = status.vote_delay
    if delay is None:
        return None
    awaited_voters = [] if delay.is_overdue else delay.silent_voters
    return VoteDelay(awaited_node_ids=awaited_voters, longest_log_node_id=delay.longest_log_node)
