"""The one rule that decides whether new policy settings protect less than the old ones: `describe_weakening`.

A request needs a confirmation for such a change, and `PolicyWatch` reports it however it was made. The rule uses the
settings alone, so it does not depend on a repository being reachable. It has no tolerance, because many small steps
would add up to any reduction.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from quiesce.text import format_amount, format_duration, format_exact_duration
from quiesce.v1.policies_pb2 import PolicySpec, RetentionRules, Schedule
from quiesce_coordinator.scheduling.cadence import Cadence, measure_cadence
from quiesce_coordinator.scheduling.retention import PERIOD_RULES, keeps_all
from quiesce_coordinator.scheduling.spec import get_max_loss_percent, list_repository_names

# Receives the old and the new settings, and yields a sentence for each way in which the new ones protect less.
Comparison = Callable[[PolicySpec, PolicySpec], Iterator[str]]


def describe_weakening(old: PolicySpec, new: PolicySpec) -> list[str]:
    """Return a sentence for each way in which the new, normalized settings of a policy protect less than the old."""
    return [sentence for compare in COMPARED_FIELDS for sentence in compare(old, new)]


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _compare_repositories(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    new_names = list_repository_names(new)
    for name in list_repository_names(old):
        if name not in new_names:
            yield f"Repository `{name}` gets no more backups of policy `{new.name}`."


def _compare_databases(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    if not new.databases:
        return
    if not old.databases:
        yield f"Policy `{new.name}` backs up only {_format_names(new.databases)} instead of all databases."
    elif dropped := sorted(set(old.databases) - set(new.databases)):
        yield f"Policy `{new.name}` no longer backs up {_format_names(dropped)}."


def _compare_recovery_windows(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    if new.continuous_ms >= old.continuous_ms:
        return
    if new.continuous_ms:
        effect = f"shrinks to {format_exact_duration(new.continuous_ms)}, so earlier times can no longer be restored"
    else:
        effect = "is turned off, so new writes are not archived, and archived ones expire with their snapshots"
    old_length = format_exact_duration(old.continuous_ms)
    yield f"The recovery window of policy `{new.name}`, which is {old_length} long, {effect}."


def _describe_slowdown(old: Schedule, new: Schedule) -> str:
    """Return how the new schedule is slower than the old one, or an empty string if it is not."""
    if (old.cron, old.every_ms) == (new.cron, new.every_ms):
        return ""
    old_cadence = measure_cadence(old)
    new_cadence = measure_cadence(new)
    if new_cadence.longest_gap_ms > old_cadence.longest_gap_ms:
        new_gap = format_exact_duration(new_cadence.longest_gap_ms)
        return f"up to {new_gap} apart instead of {format_exact_duration(old_cadence.longest_gap_ms)}"
    if new_cadence.interval_ms > old_cadence.interval_ms:
        new_interval = format_duration(new_cadence.interval_ms / 1000)
        return f"on average {new_interval} apart instead of {format_duration(old_cadence.interval_ms / 1000)}"
    return ""


def _compare_schedules(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    if slowdown := _describe_slowdown(old.schedule, new.schedule):
        yield f"The backups of policy `{new.name}` are {slowdown}."


def _compare_drills(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    if not old.HasField("drill"):
        return
    if not new.HasField("drill"):
        yield f"The scheduled restore drills of policy `{new.name}` are turned off."
    elif slowdown := _describe_slowdown(old.drill.schedule, new.drill.schedule):
        yield f"The restore drills of policy `{new.name}` are {slowdown}."


def _compare_assertions(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    # The queries are left out, because they can contain record values that the reader may not see.
    if dropped := [assertion for assertion in old.assertions if assertion not in new.assertions]:
        count = format_amount(len(dropped), "assertions")
        databases = _format_names(sorted({assertion.database for assertion in dropped}))
        yield f"The restore drills of policy `{new.name}` no longer check {count} on {databases}."


def _compare_loss_thresholds(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    old_percent = get_max_loss_percent(old)
    new_percent = get_max_loss_percent(new)
    if new_percent > old_percent:
        yield (
            f"A database can lose {new_percent} % of its records instead of {old_percent} %, without policy "
            f"`{new.name}` raising an alarm or pinning the last good snapshot."
        )


def _compare_zones(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    # A monthly snapshot from 31 January, 23:00, belongs to February in the next zone, where a later one displaces it.
    rules = new.retention
    if old.schedule.zone != new.schedule.zone and (rules.daily or rules.weekly or rules.monthly or rules.yearly):
        yield (
            f"The time zone of policy `{new.name}` changes from {old.schedule.zone} to {new.schedule.zone}, so a "
            "snapshot that was the last one of its day, week, month or year may be deleted."
        )


def _compare_retention(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    policy = f"policy `{new.name}`"
    if keeps_all(new.retention):
        return
    if keeps_all(old.retention):
        yield f"So far {policy} has kept all snapshots, and now it will delete those that its rules do not keep."
        return

    reductions = []
    for field, old_value in old.retention.ListFields():
        new_value = getattr(new.retention, field.name)
        if new_value < old_value:
            format_value = format_exact_duration if field.name.endswith("_ms") else str
            name = field.name.removesuffix("_ms")
            reductions.append(f"`{name}` from {format_value(old_value)} to {format_value(new_value)}")
    if reductions:
        yield f"The retention of {policy} is reduced: {', '.join(reductions)}."
    elif old.schedule != new.schedule and not _describe_slowdown(old.schedule, new.schedule):
        yield from _describe_displaced_rules(old, new)


class _RuleSpan(NamedTuple):
    """What one retention rule keeps on average."""

    name: str
    # How long the rule keeps a snapshot, and how far apart the snapshots that it keeps are.
    length_ms: float
    spacing_ms: float
    # Whether the rule is meant for a time when backups have stopped, so that the schedule does not show its effect.
    is_safeguard: bool = False


def _list_rule_spans(rules: RetentionRules, cadence: Cadence) -> list[_RuleSpan]:
    """Return the span of each rule. A rule that is not set has the length 0."""
    interval_ms = cadence.interval_ms
    spans = [
        _RuleSpan("within", rules.within_ms, interval_ms),
        _RuleSpan("keep_last", rules.keep_last * interval_ms, interval_ms),
        # Every policy has a minimum of 1, which keeps the newest snapshot whatever the schedule is.
        _RuleSpan("minimum", rules.minimum * interval_ms if rules.minimum > 1 else 0, interval_ms, is_safeguard=True),
    ]
    for rule in PERIOD_RULES:
        spacing_ms = cadence.period_spacings_ms[rule.name]
        spans.append(_RuleSpan(rule.name, getattr(rules, rule.name) * spacing_ms, spacing_ms))
    return spans


def describe_ineffective_rules(spec: PolicySpec) -> Iterator[str]:
    """Yield a warning for each retention rule that keeps nothing beyond what continuous backup keeps anyway."""
    if not spec.continuous_ms:
        return
    cadence = measure_cadence(spec.schedule)
    window = format_exact_duration(spec.continuous_ms)
    snapshot_count_text = format_amount(round(spec.continuous_ms / cadence.interval_ms), "snapshots")
    for span in _list_rule_spans(spec.retention, cadence):
        if 0 < span.length_ms < spec.continuous_ms and not span.is_safeguard:
            yield (
                f"the rule `{span.name}` has no effect, because continuous backup keeps every snapshot of the last "
                f"{window}, which is about {snapshot_count_text}. To keep fewer, back up less often"
            )


def _describe_displaced_rules(old: PolicySpec, new: PolicySpec) -> Iterator[str]:
    """Yield a sentence for each rule that counts snapshots, and so keeps less because backups become more frequent."""
    old_spans = _list_rule_spans(old.retention, measure_cadence(old.schedule))
    new_spans = _list_rule_spans(new.retention, measure_cadence(new.schedule))
    for old_span, new_span in zip(old_spans, new_spans, strict=True):
        # Any rule will do that keeps snapshots as closely spaced, and for as long, as the old rule did.
        is_still_kept = any(
            span.spacing_ms <= old_span.spacing_ms and span.length_ms >= old_span.length_ms for span in new_spans
        )
        if is_still_kept:
            continue
        if new_span.length_ms < old_span.length_ms:
            new_length = format_duration(new_span.length_ms / 1000)
            effect = f"a snapshot for about {new_length} instead of {format_duration(old_span.length_ms / 1000)}"
        else:
            effect = "snapshots that are further apart"
        yield f"With the new schedule, the rule `{old_span.name}` of policy `{new.name}` keeps {effect}."


# Each field of PolicySpec is either listed here, with the comparison that judges it, or in HARMLESS_FIELDS. A test
# fails if a new field is in neither.
COMPARED_FIELDS: dict[Comparison, tuple[str, ...]] = {
    _compare_repositories: ("repository", "copy_to"),
    _compare_databases: ("databases",),
    _compare_recovery_windows: ("continuous_ms",),
    _compare_schedules: ("schedule.cron", "schedule.every_ms"),
    _compare_retention: (
        "retention.keep_last",
        "retention.within_ms",
        "retention.minimum",
        *(f"retention.{rule.name}" for rule in PERIOD_RULES),
    ),
    _compare_loss_thresholds: ("max_loss_percent",),
    _compare_zones: ("schedule.zone",),
    _compare_drills: ("drill.schedule.cron", "drill.schedule.every_ms"),
    _compare_assertions: ("assertions",),
}
HARMLESS_FIELDS = (
    # Settings with another name belong to another policy.
    "name",
    # These shift all runs by the same time.
    "schedule.jitter_ms",
    "drill.schedule.jitter_ms",
    "drill.schedule.zone",
    # These matter only if a run is slow, missed or fails. If that costs a backup or a drill, `snapshot-too-old`,
    # `backup-failed`, `drill-overdue` or `drill-failed` reports it.
    "rate_limit",
    "lease_ms",
    "drain",
    "schedule.overlap",
    "schedule.missed",
    "schedule.retries",
    "schedule.retry_pause_ms",
    "drill.schedule.overlap",
    "drill.schedule.missed",
    "drill.schedule.retries",
    "drill.schedule.retry_pause_ms",
)
