"""Decides which snapshots to keep, and explains why. Pure: it does not remove anything.

In doubt a snapshot is kept. It is removed only if every rule, pin and guarantee allows it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from zoneinfo import ZoneInfo

from quiesce.limits import COPY_WAIT_DAYS
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import PolicySpec, RetentionRules
from quiesce.v1.retention_pb2 import RetentionDecision

# The clocks of a cluster and its coordinator may differ by this much. A later time of a snapshot is in the future.
_CLOCK_SKEW_MS = 300_000
# For each periodic rule: its field, the length of its longest period, and the period of a local time.
PERIOD_RULES: Sequence[tuple[str, int, Callable[[datetime], object]]] = (
    # When the clock is set back, the repeated hour counts as two periods.
    ("hourly", 3_600_000, lambda local_time: int(local_time.timestamp()) // 3600),
    ("daily", DAY_MS, datetime.date),
    ("weekly", 7 * DAY_MS, lambda local_time: local_time.isocalendar()[:2]),
    ("monthly", 31 * DAY_MS, lambda local_time: (local_time.year, local_time.month)),
    ("yearly", 366 * DAY_MS, lambda local_time: local_time.year),
)


@dataclass(frozen=True, slots=True)
class RetentionCandidate:
    """A snapshot, as retention sees it.

    Times are Unix milliseconds: of the log position, and of its verification; 0: never.
    """

    snapshot_id: str
    at_ms: int
    verified_ms: int = 0
    # Whether all its objects exist. An incomplete snapshot counts for no rule.
    intact: bool = True
    # None: all databases of the cluster.
    databases: frozenset[str] | None = None
    # The index of its log position; 0: it is from the log of another cluster.
    log_index: int = 0
    # Whether `quiesce policies run` made it, and not the schedule.
    manual: bool = False
    # The repositories that still wait for a copy of it.
    pending_copies: tuple[str, ...] = ()
    # Why the recovery window needs it. Empty: it does not.
    window_reason: str = ""

    def contains_databases(self, databases: frozenset[str] | None) -> bool:
        """Return whether the snapshot contains these databases."""
        return self.databases is None or (databases is not None and databases <= self.databases)


def keeps_all(rules: RetentionRules) -> bool:
    """Return whether no rule is set, so that all snapshots are kept."""
    return not (rules.keep_last or rules.within_ms or _has_period_rule(rules))


def _has_period_rule(rules: RetentionRules) -> bool:
    return any(getattr(rules, name) for name, _, _ in PERIOD_RULES)


def plan_retention(
    snapshots: Sequence[RetentionCandidate], spec: PolicySpec, pins: Mapping[str, str], now_ms: int
) -> list[RetentionDecision]:
    """Return a decision for each snapshot of one policy in one repository, newest first.

    Args:
        snapshots: all snapshots, in any order.
        spec: the normalized settings, with the rules and their time zone.
        pins: reasons by snapshot id, for snapshots that are pinned or being read by a restore.
        now_ms: Unix milliseconds.
    """
    newest_first = sorted(snapshots, key=lambda snapshot: (snapshot.at_ms, snapshot.snapshot_id), reverse=True)
    reasons: dict[str, list[str]] = defaultdict(list)
    usable = []
    for snapshot in newest_first:
        snapshot_reasons = reasons[snapshot.snapshot_id]
        if (pin := pins.get(snapshot.snapshot_id)) is not None:
            snapshot_reasons.append(f"pinned: {pin}")
        if keeps_all(spec.retention):
            snapshot_reasons.append("the policy has no retention rules")
        if not snapshot.intact:
            snapshot_reasons.append("it is damaged, and no rule applies to it. Check it, then delete it by hand")
        elif snapshot.at_ms > now_ms + _CLOCK_SKEW_MS:
            # As in restic. It is unknown which clock is wrong, so the snapshot neither goes nor replaces another one.
            snapshot_reasons.append(
                "its time is in the future, and no rule applies to it. Check the clocks, then delete it by hand"
            )
        else:
            usable.append(snapshot)
    # If a clock was wrong, the order of the log differs from that of the times. A snapshot stays if either keeps it.
    for ordered in (usable, sorted(usable, key=lambda snapshot: snapshot.log_index, reverse=True)):
        for snapshot_id, snapshot_reasons in _apply_rules(ordered, spec, now_ms).items():
            if ordered is usable or not reasons[snapshot_id]:
                reasons[snapshot_id] += snapshot_reasons
        _keep_minimum(ordered, spec.retention, reasons)
    for snapshot in usable:
        if snapshot.window_reason:
            reasons[snapshot.snapshot_id].append(snapshot.window_reason)
    return [_decide_snapshot(snapshot, reasons[snapshot.snapshot_id], now_ms) for snapshot in newest_first]


def _decide_snapshot(snapshot: RetentionCandidate, reasons: list[str], now_ms: int) -> RetentionDecision:
    """Return the decision for a snapshot. One that has no reasons to stay still waits for its copies."""
    keep = bool(reasons)
    targets = ", ".join(snapshot.pending_copies)
    if not keep:
        keep = bool(targets) and now_ms - snapshot.at_ms < COPY_WAIT_DAYS * DAY_MS
        if keep:
            reasons = [f"it waits for its copy to {targets}, for {COPY_WAIT_DAYS} days at most"]
        else:
            reasons = ["no rule of the policy keeps it"]
            reasons += [f"the copy to {targets} was not complete after {COPY_WAIT_DAYS} days"] if targets else []
    return RetentionDecision(snapshot_id=snapshot.snapshot_id, at_ms=snapshot.at_ms, keep=keep, reasons=reasons)


def _apply_rules(newest_first: Sequence[RetentionCandidate], spec: PolicySpec, now_ms: int) -> dict[str, list[str]]:
    """Return the rules that keep each snapshot, by id.

    An operator often starts a run after a mistake. So scheduled snapshots are judged as if there were no manual ones.
    """
    reasons: dict[str, list[str]] = defaultdict(list)
    for snapshot, rule in _match_rules([snapshot for snapshot in newest_first if not snapshot.manual], spec, now_ms):
        reasons[snapshot.snapshot_id].append(rule)
    for snapshot, rule in _match_rules(newest_first, spec, now_ms):
        if snapshot.manual:
            reasons[snapshot.snapshot_id].append(rule)
    if _has_period_rule(spec.retention):
        # A period keeps only its last snapshot. Without this, a manual run would replace an earlier one of the day.
        for snapshot in takewhile(lambda snapshot: snapshot.manual, newest_first):
            if not reasons[snapshot.snapshot_id]:
                reasons[snapshot.snapshot_id].append("a manual run, kept until the next scheduled backup")
    return reasons


def _match_rules(
    newest_first: Sequence[RetentionCandidate], spec: PolicySpec, now_ms: int
) -> Iterator[tuple[RetentionCandidate, str]]:
    """Yield a snapshot and the name of a rule for each rule that keeps the snapshot."""
    rules = spec.retention
    zone = ZoneInfo(spec.schedule.zone)
    for number, snapshot in enumerate(newest_first[: rules.keep_last], 1):
        yield snapshot, f"last {number} of {rules.keep_last}"
    for snapshot in newest_first:
        if rules.within_ms and snapshot.at_ms > now_ms - rules.within_ms:
            yield snapshot, "younger than --keep-within"
    for name, _, get_period in PERIOD_RULES:
        count = getattr(rules, name)
        counted_periods = set[object]()
        for snapshot in newest_first:
            period = get_period(datetime.fromtimestamp(snapshot.at_ms / 1000, zone))
            if period in counted_periods:
                continue
            if len(counted_periods) == count:
                break
            counted_periods.add(period)
            yield snapshot, f"{name} {len(counted_periods)} of {count}"


def _keep_minimum(
    newest_first: Sequence[RetentionCandidate], rules: RetentionRules, reasons: dict[str, list[str]]
) -> None:
    """Add a reason to the snapshots that stay whatever the rules say: of all snapshots, and of the scheduled ones."""
    for group in (newest_first, [snapshot for snapshot in newest_first if not snapshot.manual]):
        # A policy may have changed from all databases to one. Its newer snapshots then do not replace the older ones.
        for databases in dict.fromkeys(snapshot.databases for snapshot in group):
            covering = [snapshot for snapshot in group if snapshot.contains_databases(databases)]
            for snapshot in covering[: rules.minimum]:
                if not reasons[snapshot.snapshot_id]:
                    reasons[snapshot.snapshot_id].append(f"one of the newest {rules.minimum}, which are always kept")
            # A verified snapshot is worth more than newer ones that are not verified.
            newest_verified = next((snapshot for snapshot in covering if snapshot.verified_ms), None)
            if newest_verified is not None and not reasons[newest_verified.snapshot_id]:
                reasons[newest_verified.snapshot_id].append("the newest one that a restore drill has verified")
