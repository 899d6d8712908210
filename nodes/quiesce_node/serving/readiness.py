"""Decides whether this node is ready, which means that it can answer a linearizable read now.

Such a read waits for a read barrier, and a barrier needs everything else to work: a leader, a quorum, the network in
both directions, and the applier. So readiness depends only on how long barriers take. Heartbeats prove nothing, because
they can arrive while entries do not. If clients start no barriers, the node starts its own.

The leader also times how long each member takes to store its entries, because a member may be unable to report.
`ServingControl` calls `ReadinessMonitor.check` from its loop. See docs/decisions/0205.
"""

import time
from collections import deque
from dataclasses import dataclass

from quiesce.limits import LATE_READ_S, NOT_READY_AFTER_S, READY_AFTER_S
from quiesce.v1.node_pb2 import Readiness
from quiesce_node.raft import Consensus, ConsensusStatus

# An election begins within two election timeouts, and a split vote costs up to two more.
LEADERLESS_ELECTION_TIMEOUTS = 5
# The longest pause between two barriers. It must stay well below the time for which a barrier confirms users' tokens.
IDLE_BARRIER_INTERVAL_S = 2.0
# The pause while reads are delayed or the node is not ready, so that a recovery is noticed soon.
_RECOVERY_BARRIER_INTERVAL_S = 0.2
# The pause between two checks while reads are delayed or the node is not ready.
_MIN_CHECK_INTERVAL_S = 0.1
_RATE_SAMPLE_INTERVAL_S = 1.0
_RATE_SAMPLES = 10


@dataclass(slots=True)
class _MemberLag:
    """Times how long a member takes to store the entries that the leader had at `started_s`, over and over."""

    target_index: int
    started_s: float
    previous_duration_s: float = 0.0

    def update(self, match_index: int, last_index: int, previous_check_s: float, now_s: float) -> None:
        if match_index >= self.target_index:
            self.previous_duration_s = now_s - self.started_s if match_index < last_index else 0.0
            self.target_index = last_index
            # The missing entries may have been appended right after the previous check.
            self.started_s = previous_check_s if match_index < last_index else now_s

    def compute_lag_s(self, now_s: float) -> float:
        return max(self.previous_duration_s, now_s - self.started_s)


class ReadinessMonitor:
    """Judges this node by its read barriers and, on the leader, the other members by their progress.

    The node stops being ready once every barrier has been late for NOT_READY_AFTER_S, so one large write takes no node
    out of service. Without a leader, it waits only as long as an election can take. The node is ready again once no
    barrier has been late for READY_AFTER_S.

    Attributes:
        problem: why the node is not ready, or an empty string if it is.
    """

    def __init__(self, consensus: Consensus, election_timeout_s: float) -> None:
        self.problem = ""
        self._consensus = consensus
        # Short election timeouts do not shorten the limits, because they make elections more frequent.
        self._leaderless_limit_s = LEADERLESS_ELECTION_TIMEOUTS * max(election_timeout_s, LATE_READ_S)
        self._limit_s = max(NOT_READY_AFTER_S, self._leaderless_limit_s)
        # When the current series of late barriers began, or None if barriers are on time.
        self._late_since_s: float | None = None
        self._last_late_s = 0.0
        # A node that has only waited for its cluster to start cannot be flapping, so it is ready without a delay.
        self._has_been_on_time = False
        self._member_lags: dict[int, _MemberLag] = {}
        self._checked_at_s = 0.0
        # Recent pairs of a time and the total size of the entries applied by then.
        self._applied_samples: deque[tuple[float, int]] = deque(maxlen=_RATE_SAMPLES)

    def check(self) -> float:
        """Update `problem` and the measurements, and start a read barrier if none has started lately.

        Return the seconds until the next check is due. Rare checks suffice while barriers are on time, because a late
        barrier is timed from its start, and the limits are much longer than LATE_READ_S.
        """
        now_s = time.monotonic()
        status = self._consensus.get_status()
        self._judge_barriers(status, now_s)
        self._update_member_lags(status, now_s)
        self._checked_at_s = now_s
        if not self._applied_samples or now_s - self._applied_samples[-1][0] >= _RATE_SAMPLE_INTERVAL_S:
            self._applied_samples.append((now_s, self._consensus.applied_bytes))

        is_troubled = bool(self.problem) or self._late_since_s is not None
        interval_s = _RECOVERY_BARRIER_INTERVAL_S if is_troubled else IDLE_BARRIER_INTERVAL_S
        next_barrier_s = interval_s - self._consensus.barrier_timer.idle_s
        if next_barrier_s <= 0:
            self._consensus.start_read_barrier()
            next_barrier_s = interval_s
        if is_troubled:
            return _MIN_CHECK_INTERVAL_S
        return min(max(next_barrier_s, _MIN_CHECK_INTERVAL_S), LATE_READ_S)

    def _judge_barriers(self, status: ConsensusStatus, now_s: float) -> None:
        timer = self._consensus.barrier_timer
        delay_s = timer.delay_s
        if delay_s < LATE_READ_S:
            self._late_since_s = None
            if not self._has_been_on_time or now_s - self._last_late_s >= READY_AFTER_S:
                self.problem = ""
            self._has_been_on_time |= timer.has_completed_barrier
            return

        self._last_late_s = now_s
        if self._late_since_s is None:
            self._late_since_s = now_s - delay_s
        limit_s = self._limit_s if status.leader_id else self._leaderless_limit_s
        if self.problem or now_s - self._late_since_s >= limit_s:
            self.problem = self._describe_problem(status)

    def _describe_problem(self, status: ConsensusStatus) -> str:
        if not status.leader_id:
            return "it has no contact with a leader"
        if self._consensus.peers.disk_state.disk_full:
            return "its disk is full"
        if status.applied_index < status.commit_index:
            return "it is behind in applying the log"
        if status.leader_id == self._consensus.node_id:
            return "it is the leader, and is waiting for a majority of the voters to store its entries"
        return "it is waiting for log entries or responses from the leader"

    def _update_member_lags(self, status: ConsensusStatus, now_s: float) -> None:
        # Only a leader has `peers`, so the measurements start afresh after each election.
        lags = {}
        previous_check_s = max(self._checked_at_s, now_s - LATE_READ_S) if self._member_lags else now_s
        for node_id, peer in status.peers.items():
            if node_id != self._consensus.node_id:
                lags[node_id] = self._member_lags.get(node_id) or _MemberLag(status.last_index, now_s)
                lags[node_id].update(peer.match, status.last_index, previous_check_s, now_s)
        self._member_lags = lags

    def find_lagging_members(self) -> dict[int, float]:
        """As the leader, return the lag in seconds of each member that takes too long to store its entries."""
        now_s = time.monotonic()
        lags_s = {node_id: lag.compute_lag_s(now_s) for node_id, lag in self._member_lags.items()}
        return {node_id: lag_s for node_id, lag_s in lags_s.items() if lag_s >= self._limit_s}

    def find_unready_members(self) -> set[int]:
        """Return the members that lag or are not ready. Only the leader knows this about other nodes."""
        unready = set(self.find_lagging_members())
        if self._consensus.is_leader:
            unready.update(self._consensus.peers.find_unready_peers())
        if self.problem:
            unready.add(self._consensus.node_id)
        return unready

    def get_status(self) -> Readiness:
        """Return the readiness of this node, with the measurements that explain it."""
        return Readiness(
            problem=self.problem,
            read_delay_ms=round(self._consensus.barrier_timer.delay_s * 1000),
            apply_rate=self._compute_apply_rate(),
        )

    def _compute_apply_rate(self) -> int:
        if len(self._applied_samples) < 2:
            return 0
        first_s, first_bytes = self._applied_samples[0]
        last_s, last_bytes = self._applied_samples[-1]
        return round((last_bytes - first_bytes) / (last_s - first_s))
