"""P30: a change that lets a later restore reach less needs a confirmation, and is reported however it was made."""

import copy
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from quiesce import errors, records
from quiesce.client import AsyncCoordinator
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import PolicySpec, RetentionRules, Schedule
from quiesce_coordinator.cluster_state.documents import DocumentStore
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.retention import RetentionCandidate, keeps_all, plan_retention
from quiesce_coordinator.scheduling.spec import build_schedule, normalize_spec
from quiesce_coordinator.scheduling.store import POLICIES
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_coordinator.scheduling.weakening import (
    COMPARED_FIELDS,
    HARMLESS_FIELDS,
    describe_ineffective_rules,
    describe_weakening,
)
from quiesce_core.schema.system import POLICY, POLICY_KEY, SYSTEM
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.policies import HOUR, MINUTE, START, Coordinator, serving
from tests.support.coordinator.specs import make_spec
from tests.support.sampling import choose_seeds

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True
_NAME = "nightly"
_DATABASES = ("orders", "people")
_REPOSITORY_LISTS = (["default"], ["offsite"], ["default", "offsite"], ["offsite", "default"])
_CRONS = ("30 2 * * *", "0 14 * * *", "0 */6 * * *", "0 0,1,2,3 * * *", "0 9,17 * * 1-5", "0 3 * * 1-5", "0 3 * * 1,4")
# The rules below keep a snapshot for at most five weeks. The last two weeks of a simulation are measured.
_SIMULATED_MS = 56 * DAY_MS
_MEASURED_MS = 14 * DAY_MS
# What restores can reach, by name. A larger number is better, and a missing one means nothing.
Reach = dict[str, float]


class WatchedPolicies:
    """A coordinator, its client, and an intruder who writes policies directly into the cluster."""

    def __init__(self, coordinator: Coordinator, client: AsyncCoordinator) -> None:
        self.coordinator = coordinator
        self.client = client
        self.intruder = DocumentStore(coordinator.cluster.async_client, POLICIES)
        self._reported_ids: set[str] = set()

    async def forge(self, **changes: Any) -> None:
        [entry] = await self.intruder.load_all()
        await self.intruder.compare_and_set(entry, replace(entry.value, **changes))

    async def read_new_reports(self) -> list[str]:
        """Let the coordinator load the policies, and return the details of the incidents since the last call."""
        await self.client.policies.list()
        shown = self.coordinator.incidents.list_shown()
        details = [incident.detail for incident in shown if incident.id not in self._reported_ids]
        self._reported_ids = {incident.id for incident in shown}
        return details


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[WatchedPolicies]:
    cluster = BackupCluster(tmp_path)
    for name in _DATABASES:
        await cluster.async_client.create_database(name, exist_ok=True)
    coordinator = Coordinator(cluster, new_repository(tmp_path))
    async with serving(coordinator) as client:
        await client.policies.create(_NAME, cron="30 2 * * *", keep_last=7, copy_to=["offsite"])
        site = WatchedPolicies(coordinator, client)
        assert await site.read_new_reports() == []
        yield site


def list_field_paths(message: Any) -> Iterator[str]:
    for field in message.fields:
        if field.message_type is None or field.is_repeated:
            yield field.name
        else:
            yield from (f"{field.name}.{path}" for path in list_field_paths(field.message_type))


def test_every_field_of_a_policy_is_classified_once() -> None:
    compared = [path for paths in COMPARED_FIELDS.values() for path in paths]
    assert sorted([*compared, *HARMLESS_FIELDS]) == sorted(list_field_paths(PolicySpec.DESCRIPTOR))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"cron": "@daily"}, {"every_ms": DAY_MS}),
        ({"cron": "0 5 * * 0"}, {"every_ms": 7 * DAY_MS}),
        ({"cron": "*/15 * * * *"}, {"every_ms": 15 * MINUTE}),
        ({"cron": "@monthly"}, {"cron": "0 3 15 * *"}),
        ({"cron": "0 3 * * 1-5"}, {"cron": "0 4 * * 2-6"}),
    ],
)
def test_equivalent_schedules_are_not_weaker(first: dict[str, Any], second: dict[str, Any]) -> None:
    rules = {"keep_last": 3, "hourly": 24, "daily": 7, "monthly": 12}
    old, new = (make_spec(retention=rules, drill=schedule, **schedule) for schedule in (first, second))
    assert describe_weakening(old, new) == describe_weakening(new, old) == []


@pytest.mark.parametrize("rule", ["monthly", "yearly"])
def test_rule_that_outlasts_the_simulation_is_compared(rule: str) -> None:
    longer, shorter = (make_spec(cron="@daily", retention={rule: count}) for count in (3, 2))
    assert describe_weakening(shorter, longer) == []
    assert describe_weakening(longer, shorter) == [
        f"The retention of policy `nightly` is reduced: `{rule}` from 3 to 2."
    ]


async def test_new_time_zone_is_reported_if_a_rule_counts_days(site: WatchedPolicies) -> None:
    spec = make_spec(cron="30 2 * * *", retention={"keep_last": 7, "daily": 7}, copy_to=["offsite"])
    await site.forge(spec=spec)
    assert await site.read_new_reports() == []
    spec.schedule.zone = "Asia/Tokyo"
    await site.forge(spec=spec)
    [report] = await site.read_new_reports()
    assert "changes from UTC to Asia/Tokyo" in report


async def test_weakening_is_reported_even_if_it_was_undone(site: WatchedPolicies) -> None:
    [original] = await site.coordinator.policies.load_policies()
    await site.forge(spec=make_spec(cron="30 2 * * *", retention={"keep_last": 7}))
    await site.coordinator.policies.find_policy(_NAME)
    await site.forge(spec=original.spec)
    assert await site.read_new_reports() == ["Repository `offsite` gets no more backups of policy `nightly`."]


async def test_unreadable_policy_is_reported(site: WatchedPolicies) -> None:
    await site.forge(spec=PolicySpec(name=_NAME, schedule={"cron": "never"}))
    assert await site.read_new_reports() == ["Policy `nightly` was deleted, or can no longer be read."]


async def test_second_document_with_the_same_name_is_reported(site: WatchedPolicies) -> None:
    weaker = BackupPolicy.from_spec(make_spec(cron="30 2 * * *", retention={"keep_last": 1}), START)
    document = POLICIES.encode(weaker) | {"@class": POLICY, POLICY_KEY: "another-key"}
    await site.coordinator.cluster.async_client.database(SYSTEM).write([records.create(document, class_name=POLICY)])
    [report] = await site.read_new_reports()
    assert "more than once" in report


async def test_moving_the_backup_again_and_again_is_reported(site: WatchedPolicies) -> None:
    reports = []
    for _ in range(3):
        due_ms = (await site.client.policies.get(_NAME)).proto.next_ms
        site.coordinator.time_ms = due_ms - HOUR
        later_hour = (due_ms // HOUR + 10) % 24
        await site.client.policies.update(_NAME, cron=f"30 {later_hour} * * *")
        reports.append(await site.read_new_reports())
    assert reports[:2] == [[], []]
    assert "was postponed" in reports[2][0]


def test_load_that_was_overtaken_by_a_newer_one_reports_nothing() -> None:
    incidents = IncidentLog()
    watch = PolicyWatch(incidents)
    old, new = (BackupPolicy.from_spec(make_spec(cron=cron), START) for cron in ("@daily", "@hourly"))
    watch.compare([old], watch.seen)
    seen_before_slow_load = watch.seen
    watch.compare([new], watch.seen)
    watch.compare([old], seen_before_slow_load)
    assert incidents.list_shown() == []
    watch.compare([old], watch.seen)
    assert len(incidents.list_shown()) == 1


# --- Random changes, judged by a simulation that knows nothing about the rule


def list_run_times(schedule: Schedule) -> list[int]:
    timing = build_schedule(schedule, _NAME)
    times_ms = [timing.find_next_ms(START)]
    while times_ms[-1] < START + _SIMULATED_MS:
        times_ms.append(timing.find_next_ms(times_ms[-1]))
    return times_ms


def find_longest_gap_ms(times_ms: list[int]) -> int:
    return max(later - earlier for earlier, later in pairwise(times_ms))


def simulate_reach(spec: PolicySpec) -> Reach:
    """Run a policy's backups, retention and drills for some weeks, and measure what could be restored."""
    backup_times_ms = list_run_times(spec.schedule)
    kept: list[RetentionCandidate] = []
    # Any snapshot of this period would be kept, even if none happens to be taken at its start.
    oldest_age_ms = spec.retention.within_ms
    for index, now_ms in enumerate(backup_times_ms):
        kept.append(RetentionCandidate(str(index), now_ms, log_index=index))
        # A plan is costly, and an early one changes little.
        if now_ms < START + _SIMULATED_MS - _MEASURED_MS:
            continue
        kept_ids = {decision.snapshot_id for decision in plan_retention(kept, spec, {}, now_ms) if decision.keep}
        if len(kept_ids) > index:
            oldest_age_ms = _SIMULATED_MS
            break
        kept = [snapshot for snapshot in kept if snapshot.snapshot_id in kept_ids]
        oldest_age_ms = max(oldest_age_ms, now_ms - kept[0].at_ms)

    reach: Reach = {}
    for repository in (spec.repository or "default", *spec.copy_to):
        for database in spec.databases or (*_DATABASES, "a future database"):
            source = f"{database} from {repository}"
            reach[f"oldest snapshot of {source}"] = oldest_age_ms
            reach[f"freshness of {source}"] = 1 / find_longest_gap_ms(backup_times_ms)
            reach[f"recovery window of {source}"] = spec.continuous_ms
    if spec.HasField("drill"):
        reach["freshness of the proof"] = 1 / find_longest_gap_ms(list_run_times(spec.drill.schedule))
        reach |= {f"proof of {assertion.query}": 1 for assertion in spec.assertions}
    return reach


def list_losses(old: PolicySpec, new: PolicySpec) -> list[str]:
    """Return what restores reach with the old settings, but not with the new ones."""
    old_reach = simulate_reach(old)
    new_reach = simulate_reach(new)
    # Another schedule takes its snapshots at other times, which moves the oldest one by up to one gap either way.
    shift_ms = find_longest_gap_ms(list_run_times(old.schedule)) if old.schedule != new.schedule else 0
    return [
        name
        for name, old_value in old_reach.items()
        if new_reach.get(name, 0) < old_value - (shift_ms if name.startswith("oldest snapshot") else 0)
    ]


def change_schedule(schedule: Schedule, generator: random.Random) -> None:
    if schedule.every_ms and generator.random() < 0.6:
        small_step = generator.choice((0.97, 1.03))
        schedule.every_ms = min(int(schedule.every_ms * small_step), 2 * DAY_MS)
    elif generator.random() < 0.5:
        schedule.every_ms = generator.choice((6, 12, 24, 48)) * HOUR
    else:
        schedule.cron = generator.choice(_CRONS)


def change_settings(old: PolicySpec, generator: random.Random) -> PolicySpec:
    """Return a copy of the settings with one to three random changes."""
    spec = copy.deepcopy(old)
    for _ in range(generator.choice((1, 1, 2, 3))):
        match generator.randrange(12):
            case 0 | 1 | 2:
                change_schedule(spec.schedule, generator)
            case 3 | 4:
                rule = generator.choice(("keep_last", "minimum", "hourly", "daily", "weekly"))
                setattr(spec.retention, rule, generator.choice((0, 0, 2, 4) if rule == "weekly" else (0, 2, 5, 8)))
            case 5:
                spec.retention.within_ms = generator.choice((0, 0, 2, 5)) * DAY_MS
            case 6:
                spec.repository, *copy_to = generator.choice(_REPOSITORY_LISTS)
                spec.copy_to[:] = copy_to
            case 7:
                spec.databases[:] = generator.sample(_DATABASES, generator.randrange(3))
                spec.continuous_ms = 0
                del spec.assertions[:]
            case 8:
                spec.continuous_ms = generator.choice((0, 1, 7)) * DAY_MS
                del spec.databases[:]
            case 9:
                change_schedule(spec.drill.schedule, generator)
            case 10:
                spec.ClearField(generator.choice(("drill", "assertions", "retention")))
            case _:
                spec.assertions.add(
                    database=(spec.databases or _DATABASES)[0], query=f"SELECT {generator.random()} > 0"
                )
                spec.schedule.jitter_ms = generator.randrange(HOUR)
    if keeps_all(spec.retention):
        # A minimum is refused without another rule.
        spec.retention.minimum = 0
    return normalize_spec(spec)


async def request_settings(site: WatchedPolicies, spec: PolicySpec) -> bool:
    """Apply the settings as an operator does, and return whether a confirmation was needed."""
    try:
        await site.client.policies.apply([spec])
    except errors.RetentionNotConfirmed:
        await site.client.policies.apply([spec], confirm=True)
        return True
    return False


@pytest.mark.promise("P30", fault="random changes of a policy, requested or written directly")
@pytest.mark.parametrize("seed", choose_seeds(2))
async def test_change_that_reaches_less_is_confirmed_and_reported(site: WatchedPolicies, seed: int) -> None:
    generator = random.Random(seed)
    spec = (await site.client.policies.get(_NAME)).proto.spec
    outcomes = Counter[str]()
    for _ in range(100):
        old_spec = spec
        spec = change_settings(old_spec, generator)
        losses = list_losses(old_spec, spec)
        change = f"{losses} were lost from\n{old_spec}\nto\n{spec}"

        if generator.random() < 0.5:
            await site.forge(spec=spec)
        else:
            assert await request_settings(site, spec) or not losses, change
        reports = await site.read_new_reports()
        assert reports or not losses, change
        outcomes["lost"] += bool(losses)
        outcomes["silent"] += spec != old_spec and not reports

        # A policy that is paused or deleted takes no backups at all.
        if generator.random() < 0.05:
            await site.client.policies.update(_NAME, paused=True)
            await site.client.policies.update(_NAME, paused=False)
            assert await site.read_new_reports() == ["Policy `nightly` was paused."]
        elif generator.random() < 0.05:
            await site.intruder.remove(*await site.intruder.load_all())
            assert await site.read_new_reports()
            await site.client.policies.apply([spec])
    # A rule that reports every change would pass the checks above.
    assert min(outcomes["lost"], outcomes["silent"]) > 10, outcomes


@pytest.mark.parametrize(
    ("retention", "continuous_days", "rule"),
    [
        (RetentionRules(keep_last=10), 7, "keep_last"),
        (RetentionRules(hourly=24, daily=14), 7, "hourly"),
        (RetentionRules(daily=7), 7, ""),
        (RetentionRules(keep_last=10), 0, ""),
    ],
)
def test_rule_that_the_recovery_window_overrides_is_named(
    retention: RetentionRules, continuous_days: int, rule: str
) -> None:
    spec = PolicySpec(schedule=Schedule(every_ms=60_000), retention=retention, continuous_ms=continuous_days * DAY_MS)
    warnings = list(describe_ineffective_rules(spec))
    assert len(warnings) == bool(rule)
    assert all(f"`{rule}` has no effect" in warning and "10,080 snapshots" in warning for warning in warnings)
