"""Decides which snapshots to keep, and explains why. This module only plans; `upkeep/pruner.py` deletes.

Every rule, pin and guarantee that applies to a snapshot adds a reason to keep it. A snapshot is removed only if it has
no such reason, and it is kept whenever there is doubt.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple
from zoneinfo import ZoneInfo

from quiesce.limits import CLOCK_SKEW_S, COPY_WAIT_DAYS
from quiesce.text import DAY_MS, format_time
from quiesce.v1.policies_pb2 import PolicySpec, RetentionRules
from quiesce.v1.retention_pb2 import RetentionDecision

if TYPE_CHECKING:
    # `quiesce status` imports this module, and should not load the compression libraries.
    from quiesce_core.snapshot.manifest import Manifest


class PeriodRule(NamedTuple):
    """A retention rule that keeps the newest snapshot of each calendar period, such as `--keep-daily`."""

    # The field of `RetentionRules` that holds the number of periods to keep.
    name: str
    # Maps a local time to a value that identifies its period.
    get_period: Callable[[datetime], object]


PERIOD_RULES = (
    # When daylight saving time ends, the repeated hour counts as two periods.
    PeriodRule("hourly", lambda local_time: int(local_time.timestamp()) // 3600),
    PeriodRule("daily", datetime.date),
    PeriodRule("weekly", lambda local_time: local_time.isocalendar()[:2]),
    PeriodRule("monthly", lambda local_time: (local_time.year, local_time.month)),
    PeriodRule("yearly", lambda local_time: local_time.year),
)


@dataclass(frozen=True, slots=True)
class RetentionCandidate:
    """The facts about a snapshot that retention needs. Times are Unix milliseconds."""

    snapshot_id: str
    # The time of the snapshot's log position.
    at_ms: int
    # When a restore drill verified the snapshot, or 0 if none has.
    verified_ms: int = 0
    # Whether all its objects exist. An incomplete snapshot does not count towards any rule.
    intact: bool = True
    # None if the snapshot contains all databases.
    databases: frozenset[str] | None = None
    # The index of its log position, or 0 if it comes from another cluster's log.
    log_index: int = 0
    # Whether a caller or the coordinator requested it, rather than the schedule.
    manual: bool = False
    # The repositories to which it has not been copied yet.
    pending_copies: tuple[str, ...] = ()
    # Why the recovery window needs the snapshot, or empty if it does not.
    window_reason: str = ""
    # Until when its label or its `keep_for` keeps it, or 0.
    keep_until_ms: int = 0

    @classmethod
    def from_manifest(cls, manifest: Manifest) -> RetentionCandidate:
        """Return the facts that a manifest states. The other fields have their defaults."""
        return cls(
            manifest.snapshot_id,
            manifest.log_position.time_ms,
            databases=None if manifest.complete else frozenset(database.name for database in manifest.databases),
            log_index=manifest.log_position.index,
            manual=manifest.manual_run,
            keep_until_ms=manifest.keep_until_ms,
        )

    def contains_databases(self, databases: frozenset[str] | None) -> bool:
        """Return whether the snapshot contains these databases. None stands for all databases."""
        return self.databases is None or (databases is not None and databases <= self.databases)


def keeps_all(rules: RetentionRules) -> bool:
    """Return whether no rule is set, so that all snapshots are kept."""
    return not (rules.keep_last or rules.within_ms or _has_period_rule(rules))


def _has_period_rule(rules: RetentionRules) -> bool:
    return any(getattr(rules, rule.name) for rule in PERIOD_RULES)


def plan_retention(
    snapshots: Sequence[RetentionCandidate], spec: PolicySpec, pins: Mapping[str, str], now_ms: int
) -> list[RetentionDecision]:
    """Decide whether to keep each snapshot of one policy in one repository. Return the decisions newest first.

    A snapshot is kept if there is any reason to keep it. The reasons are collected in four steps:

    1. Pins, labels, damage and timestamps in the future. Damaged and future-dated snapshots skip the remaining steps,
       so that they cannot displace a good snapshot.
    2. The retention rules (such as "7 daily") and the guaranteed minimum, with the snapshots ordered by time.
    3. The same rules in Raft log order, so that a wrong clock cannot cause the most recent data to be deleted.
    4. The recovery window, which needs snapshots as starting points for point-in-time restores.

    A snapshot with none of these reasons is still kept for a limited time if it is waiting to be copied.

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
        if now_ms < snapshot.keep_until_ms:
            snapshot_reasons.append(f"its label or --keep-for keeps it until {format_time(snapshot.keep_until_ms)}")
        if keeps_all(spec.retention):
            snapshot_reasons.append("the policy has no retention rules")
        if not snapshot.intact:
            snapshot_reasons.append("it is damaged, so retention rules do not apply. Check it, then delete it manually")
        elif snapshot.at_ms > now_ms + CLOCK_SKEW_S * 1000:
            # As in restic: we cannot tell which clock is wrong, so the snapshot is kept and displaces no other.
            snapshot_reasons.append(
                "its time is in the future, so retention rules do not apply. Check the clocks, then delete it manually"
            )
        else:
            usable.append(snapshot)

    for snapshot_id, matched_rules in _apply_rules(usable, spec, now_ms).items():
        reasons[snapshot_id] += matched_rules
    _keep_minimum(usable, spec.retention, reasons)

    in_log_order = sorted(usable, key=lambda snapshot: snapshot.log_index, reverse=True)
    for snapshot_id, matched_rules in _apply_rules(in_log_order, spec, now_ms).items():
        if not reasons[snapshot_id]:
            reasons[snapshot_id] += matched_rules
    _keep_minimum(in_log_order, spec.retention, reasons)

    for snapshot in usable:
        if snapshot.window_reason:
            reasons[snapshot.snapshot_id].append(snapshot.window_reason)
    return [_decide_snapshot(snapshot, reasons[snapshot.snapshot_id], now_ms) for snapshot in newest_first]


def _decide_snapshot(snapshot: RetentionCandidate, reasons: list[str], now_ms: int) -> RetentionDecision:
    """Return the decision for a snapshot. Even without other reasons, it is kept for a while if a copy is pending."""
    keep = bool(reasons)
    targets = ", ".join(snapshot.pending_copies)
    if not keep:
        keep = bool(targets) and now_ms - snapshot.at_ms < COPY_WAIT_DAYS * DAY_MS
        if keep:
            reasons = [f"it is kept for up to {COPY_WAIT_DAYS} days until it is copied to {targets}"]
        else:
            reasons = ["no retention rule keeps it"]
            if targets:
                reasons.append(f"the copy to {targets} was not complete after {COPY_WAIT_DAYS} days")
    return RetentionDecision(snapshot_id=snapshot.snapshot_id, at_ms=snapshot.at_ms, keep=keep, reasons=reasons)


def _apply_rules(newest_first: Sequence[RetentionCandidate], spec: PolicySpec, now_ms: int) -> dict[str, list[str]]:
    """Return the rules that keep each snapshot, keyed by snapshot id.

    Operators often start a manual backup after a mistake, and it must not displace the good snapshots from before.
    Scheduled snapshots are therefore evaluated as if there were no manual ones.
    """
    reasons: dict[str, list[str]] = defaultdict(list)
    scheduled = [snapshot for snapshot in newest_first if not snapshot.manual]
    for snapshot, rule in _match_rules(scheduled, spec, now_ms):
        reasons[snapshot.snapshot_id].append(rule)
    for snapshot, rule in _match_rules(newest_first, spec, now_ms):
        if snapshot.manual:
            reasons[snapshot.snapshot_id].append(rule)

    if _has_period_rule(spec.retention):
        # A period keeps only its newest snapshot, so a manual backup would otherwise displace an earlier manual backup
        # from the same day.
        for snapshot in takewhile(lambda snapshot: snapshot.manual, newest_first):
            if not reasons[snapshot.snapshot_id]:
                reasons[snapshot.snapshot_id].append("a manual run, kept until the next scheduled backup")
    return reasons


def _match_rules(
    newest_first: Sequence[RetentionCandidate], spec: PolicySpec, now_ms: int
) -> Iterator[tuple[RetentionCandidate, str]]:
    """Yield a (snapshot, rule description) pair for each retention rule that keeps a snapshot."""
    rules = spec.retention
    zone = ZoneInfo(spec.schedule.zone)
    for number, snapshot in enumerate(newest_first[: rules.keep_last], 1):
        yield snapshot, f"last {number} of {rules.keep_last}"

    for snapshot in newest_first:
        if rules.within_ms and snapshot.at_ms > now_ms - rules.within_ms:
            yield snapshot, "younger than --keep-within"

    # Each period rule keeps the newest snapshot in each of the last `count` periods that contain a snapshot.
    for rule in PERIOD_RULES:
        count = getattr(rules, rule.name)
        counted_periods = set[object]()
        for snapshot in newest_first:
            period = rule.get_period(datetime.fromtimestamp(snapshot.at_ms / 1000, zone))
            if period in counted_periods:
                continue
            if len(counted_periods) == count:
                break
            counted_periods.add(period)
            yield snapshot, f"{rule.name} {len(counted_periods)} of {count}"


def _keep_minimum(
    newest_first: Sequence[RetentionCandidate], rules: RetentionRules, reasons: dict[str, list[str]]
) -> None:
    """Add to `reasons` the snapshots that are always kept: the newest `rules.minimum`, and the newest verified one.

    The guarantee applies once to all snapshots, and once to the scheduled snapshots alone.
    """
    scheduled = [snapshot for snapshot in newest_first if not snapshot.manual]
    for group in (newest_first, scheduled):
        # Treat each set of databases separately. If a policy was narrowed from all databases to one, its newer
        # snapshots cannot replace the older ones.
        for databases in dict.fromkeys(snapshot.databases for snapshot in group):
            covering = [snapshot for snapshot in group if snapshot.contains_databases(databases)]
            for snapshot in covering[: rules.minimum]:
                if not reasons[snapshot.snapshot_id]:
                    reasons[snapshot.snapshot_id].append(f"one of the newest {rules.minimum}, which are always kept")
            # A verified snapshot is worth more than newer ones that are not verified.
            newest_verified = next((snapshot for snapshot in covering if snapshot.verified_ms), None)
            if newest_verified is not None and not reasons[newest_verified.snapshot_id]:
                reasons[newest_verified.snapshot_id].append("the newest snapshot verified by a restore drill")
