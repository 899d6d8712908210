"""Two coordinators report conditions to a real HTTP server, by a clock that the test moves."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from dev.harness.waiting import async_until
from quiesce.durations import choose_pause_s
from quiesce.errors import NoLeader
from quiesce_coordinator.cluster_state.documents import DocumentStore
from quiesce_coordinator.health import receiver as receiver_module
from quiesce_coordinator.health import webhook as webhook_module
from quiesce_coordinator.health.alerts import HOLD_MS, MAX_PEER_TRUST_MS, REPEAT_MS, Alert, AlertTracker, ClockReading
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.health.webhook import ALERT_LOGS, FOLLOWER_DELAY_MS, AlertLog, Webhook
from quiesce_coordinator.incidents import MAX_INCIDENTS, SHOWN_MS, Incident, IncidentLog
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.upkeep.repository_monitor import RepositoryInventory
from tests.support.cluster import InProcessCluster
from tests.support.cluster.faults import hang
from tests.support.coordinator.specs import make_spec
from tests.support.http_receiver import HttpReceiver, running_receiver

pytestmark = pytest.mark.extended

STEP_MS = 5_000
TOO_OLD = Condition(ConditionKind.SNAPSHOT_TOO_OLD, "nightly", Severity.ERROR, "It is old.", "Run it.", "quiesce x")
DISK_LOW = Condition(ConditionKind.DISK_LOW, "2", Severity.WARNING, "The disk is low.", "Enlarge it.")
UNREACHABLE = Condition(ConditionKind.CLUSTER_UNREACHABLE, "", Severity.ERROR, "No node answers.", "Start them.")


class CoordinatorPair:
    """The coordinators `a` and `b`. The first one that runs is the leader."""

    def __init__(self, receiver: HttpReceiver) -> None:
        self.receiver = receiver
        self.time_ms = 1_795_046_400_000
        self.cluster = InProcessCluster()
        self.webhooks: dict[str, Webhook] = {}
        self.incidents: dict[str, IncidentLog] = {}
        self.restart("a")
        self.restart("b")

    def restart(self, name: str, url: str = "") -> None:
        self.incidents[name] = IncidentLog(has_webhook=True, clock_s=lambda: self.time_ms / 1000)
        self.webhooks[name] = Webhook(
            url or f"{self.receiver.url}/T0/secret",
            self.incidents[name],
            coordinator=name,
            clock=lambda: ClockReading(self.time_ms, self.time_ms),
        )

    async def run(self, duration_ms: int = 120_000, **conditions: list[Condition]) -> list[str]:
        """Let the named coordinators see their conditions for a time. Return what they have reported."""
        known_count = len(self.receiver.reports)
        for _ in range(duration_ms // STEP_MS):
            self.time_ms += STEP_MS
            for index, name in enumerate(conditions):
                await self.webhooks[name].report_conditions(
                    conditions[name], self.cluster.async_client, is_leader=index == 0
                )
        return [
            f"{body['commonAnnotations']['coordinator']} {alert['status']} {alert['labels']['kind']}"
            for body in self.receiver.reports[known_count:]
            for alert in body["alerts"]
        ]


@pytest.fixture
async def site() -> AsyncIterator[CoordinatorPair]:
    with running_receiver() as receiver:
        site = CoordinatorPair(receiver)
        # The client learns the id of the cluster.
        await site.cluster.async_client.admin.members()
        yield site


async def test_condition_is_reported_once_and_then_its_end(site: CoordinatorPair) -> None:
    assert await site.run(a=[], b=[]) == []
    assert await site.run(STEP_MS, a=[TOO_OLD], b=[TOO_OLD]) == ["a firing snapshot-too-old"]
    assert await site.run(a=[replace(TOO_OLD, summary="It is older.")], b=[TOO_OLD]) == []
    assert await site.run(a=[], b=[]) == ["a resolved snapshot-too-old"]
    first, last = site.receiver.reports
    assert (first["status"], last["status"]) == ("firing", "resolved")
    assert first["text"] == "Quiesce coordinator a:\nError: It is old. Run it. `quiesce x`"
    for field in ("labels", "fingerprint", "startsAt"):
        assert first["alerts"][0][field] == last["alerts"][0][field]
    assert first["alerts"][0]["labels"]["alertname"] == "QuiesceSnapshotTooOld"


async def test_alert_that_is_sent_during_a_stop_ends_after_the_restart(site: CoordinatorPair) -> None:
    def stop_coordinator() -> bool:
        asyncio.get_running_loop().call_soon(task.cancel)
        return True

    monitor: Any = SimpleNamespace(refreshed=asyncio.Event(), conditions=[TOO_OLD], state=HealthState(now_ms=0))
    monitor.refreshed.set()
    task = asyncio.create_task(site.webhooks["a"].run(monitor, site.cluster.async_client, is_leader=stop_coordinator))
    await asyncio.wait([task])
    assert task.cancelled()
    site.restart("a")
    await site.run(a=[])
    assert [report["status"] for report in site.receiver.reports] == ["firing", "resolved"]


async def test_loss_of_records_is_not_resolved_before_a_new_repository_is_checked(site: CoordinatorPair) -> None:
    loss = Condition(ConditionKind.RECORDS_LOST, "nightly/shop", Severity.ERROR, "It has shrunk.", "Recover it.")
    assert await site.run(a=[loss]) == ["a firing records-lost"]
    site.restart("a")
    policy = BackupPolicy.from_spec(make_spec("nightly", every_ms=REPEAT_MS), site.time_ms)
    for repository_id, status in (("", "firing"), ("checked", "resolved")):
        inventory = RepositoryInventory("/new", repository_id, present=[], missing={})
        state = HealthState(now_ms=0, policies=[policy], inventories={"default": inventory})
        await site.webhooks["a"].report_conditions(
            [], site.cluster.async_client, is_leader=True, unchecked_policies=state.unchecked_policies
        )
        assert site.receiver.reports[-1]["status"] == status


async def test_lasting_condition_is_repeated_daily(site: CoordinatorPair) -> None:
    for _ in range(2):
        assert await site.run(a=[TOO_OLD], b=[]) == ["a firing snapshot-too-old"]
        site.time_ms += REPEAT_MS


@pytest.mark.parametrize("is_rewritten", [True, False], ids=["live log", "orphaned log"])
async def test_forged_alert_log_only_delays_an_alert(site: CoordinatorPair, is_rewritten: bool) -> None:
    store = DocumentStore(site.cluster.async_client, ALERT_LOGS)
    await store.ensure_class()
    forged_log = AlertLog("intruder", (Alert(TOO_OLD, {}, started_ms=site.time_ms, sent_ms=site.time_ms),))
    entry = await store.create(forged_log)

    async def run_for_a_minute() -> list[str]:
        reports = []
        for _ in range(60_000 // STEP_MS):
            if is_rewritten:
                await store.compare_and_set(entry, forged_log)
            reports += await site.run(STEP_MS, a=[TOO_OLD])
        return reports

    assert await run_for_a_minute() == []
    site.time_ms += MAX_PEER_TRUST_MS
    assert await run_for_a_minute() == ["a firing snapshot-too-old"]


async def test_short_condition_is_not_reported_and_flapping_one_once(site: CoordinatorPair) -> None:
    assert await site.run(HOLD_MS, a=[DISK_LOW]) + await site.run(a=[]) == []
    reports = []
    for conditions in [[DISK_LOW], []] * 20:
        reports += await site.run(STEP_MS, a=conditions)
    assert reports == ["a firing disk-low"]


async def test_change_of_severity_is_reported_without_flapping(site: CoordinatorPair) -> None:
    disk_full = replace(DISK_LOW, severity=Severity.ERROR)
    await site.run(a=[DISK_LOW], b=[DISK_LOW])
    for condition in [disk_full, DISK_LOW] * 20:
        await site.run(STEP_MS, a=[condition], b=[condition])
    await site.run(a=[DISK_LOW], b=[DISK_LOW])
    alerts = [alert for body in site.receiver.reports for alert in body["alerts"]]
    assert [alert["labels"]["severity"] for alert in alerts] == ["warning", "error", "warning"]
    assert len({alert["fingerprint"] for alert in alerts}) == 1


async def test_follower_reports_what_the_leader_does_not(site: CoordinatorPair) -> None:
    assert await site.run(FOLLOWER_DELAY_MS, a=[], b=[TOO_OLD]) == []
    assert await site.run(a=[], b=[TOO_OLD]) == ["b firing snapshot-too-old"]
    assert await site.run(a=[TOO_OLD], b=[TOO_OLD]) == []
    # The leader sees the end a little later.
    assert await site.run(2 * STEP_MS, a=[TOO_OLD], b=[]) + await site.run(a=[], b=[]) == [
        "b resolved snapshot-too-old"
    ]


@pytest.mark.parametrize("successor", ["a", "b"])
async def test_successor_repeats_nothing_and_reports_the_end(site: CoordinatorPair, successor: str) -> None:
    await site.run(a=[TOO_OLD, DISK_LOW], b=[TOO_OLD, DISK_LOW])
    site.restart("a")
    assert await site.run(120_000, **{successor: [TOO_OLD]}) == [f"{successor} resolved disk-low"]
    assert await site.run(a=[], b=[]) == [f"{successor} resolved snapshot-too-old"]


async def test_death_after_reporting_an_end_hides_no_later_alert(
    site: CoordinatorPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*_: object) -> None:
        raise SystemError

    await site.run(a=[TOO_OLD])
    with monkeypatch.context() as patch:
        patch.setattr(AlertTracker, "mark_sent", die)
        with pytest.raises(SystemError):
            await site.run(a=[])
    assert site.receiver.reports[-1]["status"] == "resolved"
    site.restart("a")
    assert await site.run(a=[TOO_OLD]) == ["a firing snapshot-too-old"]


async def test_unknown_condition_is_not_resolved(site: CoordinatorPair) -> None:
    await site.run(a=[DISK_LOW])
    assert await site.run(a=[replace(UNREACHABLE, kind=ConditionKind.STATE_UNKNOWN)]) == ["a firing state-unknown"]


async def test_condition_of_a_node_stays_while_it_is_down(site: CoordinatorPair) -> None:
    await site.run(a=[DISK_LOW])
    assert await site.run(a=[replace(DISK_LOW, kind=ConditionKind.NODE_DOWN)]) == ["a firing node-down"]
    assert await site.run(a=[]) == ["a resolved disk-low", "a resolved node-down"]


@pytest.mark.parametrize("fault", ["write", "scan_packed", "hang"])
async def test_each_coordinator_reports_once_without_the_cluster(
    site: CoordinatorPair, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise NoLeader

    await site.run(a=[DISK_LOW], b=[DISK_LOW])
    with monkeypatch.context() as patch:
        patch.setattr(webhook_module, "SYNC_TIMEOUT_S", 0.001 if fault == "hang" else 3)
        patch.setitem(site.cluster.hooks, *(("scan_packed", hang) if fault == "hang" else (fault, refuse)))
        reports = await site.run(a=[UNREACHABLE], b=[UNREACHABLE])
    # The low disk is unknown now, not resolved.
    assert reports == ["a firing cluster-unreachable", "b firing cluster-unreachable"]
    assert len({body["alerts"][0]["fingerprint"] for body in site.receiver.reports[1:]}) == 2
    reports = await site.run(a=[DISK_LOW], b=[DISK_LOW])
    assert reports == ["a resolved cluster-unreachable", "b resolved cluster-unreachable"]


@pytest.mark.parametrize("status", [500, 302, 0])
async def test_a_report_is_repeated_until_it_is_accepted(
    site: CoordinatorPair, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    site.receiver.status = status
    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(receiver_module, "RESPONSE_TIMEOUT_S", 10 if status else 0.05)
        patch.setattr(webhook_module, "choose_pause_s", partial(choose_pause_s, uniform=max))
        assert await site.run(30_000, a=[TOO_OLD]) == []
    assert len(logs) == 5, "after 0, 5, 10, 15 and 25 s, because the fourth pause is longer than a step"
    assert "secret" not in str(logs)
    await async_until(lambda: site.receiver.refused_count == 5)
    site.receiver.status = 200
    assert await site.run(a=[TOO_OLD]) == ["a firing snapshot-too-old"]


async def test_stop_resolves_all_alerts_only_of_a_coordinator_with_the_wrong_cluster(site: CoordinatorPair) -> None:
    wrong_cluster = replace(UNREACHABLE, kind=ConditionKind.WRONG_CLUSTER)
    node_down = replace(UNREACHABLE, kind=ConditionKind.NODE_DOWN, subject="2")
    no_coordinator = replace(UNREACHABLE, kind=ConditionKind.NO_COORDINATOR)
    await site.run(a=[TOO_OLD, node_down, no_coordinator, wrong_cluster], b=[UNREACHABLE])
    site.receiver.reports.clear()
    for webhook in site.webhooks.values():
        await webhook.report_stop()
    [report] = site.receiver.reports
    assert [(alert["status"], alert["labels"]["kind"]) for alert in report["alerts"]] == [
        ("resolved", "snapshot-too-old"),
        ("resolved", "node-down"),
        ("resolved", "no-coordinator"),
        ("resolved", "wrong-cluster"),
    ]


def make_incident(summary: str = "It was weakened.") -> Incident:
    return Incident("policy/nightly", summary, "Check it.")


async def test_each_incident_is_sent_at_once_and_ends_after_a_day(site: CoordinatorPair) -> None:
    for _ in range(2):
        site.incidents["b"].report(make_incident())
        shown = [Condition.from_incident(make_incident())]
        assert await site.run(STEP_MS, a=[], b=shown) == ["b firing protection-weakened"]
        assert await site.run(a=[], b=shown) == []
    site.time_ms += SHOWN_MS
    assert site.incidents["b"].list_shown() == []
    assert await site.run(a=[], b=[]) == 2 * ["b resolved protection-weakened"]
    first, second, *resolved = (alert["fingerprint"] for body in site.receiver.reports for alert in body["alerts"])
    assert first != second
    assert resolved == [first, second]


@pytest.mark.parametrize("owner", ["a", "b"])
async def test_forged_alert_log_neither_suppresses_nor_resolves_an_incident(site: CoordinatorPair, owner: str) -> None:
    incident = make_incident()
    alert = AlertTracker("a").build_incident_alert(incident, site.time_ms, is_resolved=False)
    disguised = Alert(DISK_LOW, alert.labels, site.time_ms, site.time_ms)
    store = DocumentStore(site.cluster.async_client, ALERT_LOGS)
    await store.put(None, AlertLog(owner, (alert, disguised)))
    assert await site.run(STEP_MS, a=[]) == []
    site.incidents["a"].report(incident)
    assert await site.run(a=[alert.condition]) == ["a firing protection-weakened"]


async def test_incident_outlasts_an_outage_of_the_receiver_and_a_flood(site: CoordinatorPair) -> None:
    site.receiver.status = 500
    site.incidents["a"].report(make_incident("The first."))
    for _ in range(2 * MAX_INCIDENTS):
        site.incidents["a"].report(make_incident())
    await site.run(STEP_MS, a=[])
    site.time_ms += 2 * SHOWN_MS
    assert len(site.incidents["a"].list_shown()) == MAX_INCIDENTS + 1

    site.receiver.status = 200
    await site.run(a=[])
    alerts = [alert for body in site.receiver.reports for alert in body["alerts"] if alert["status"] == "firing"]
    assert alerts[0]["annotations"]["summary"] == "The first."
    assert "more often" in alerts[-1]["annotations"]["summary"]


async def test_stop_sends_new_incidents_and_ends_the_others(site: CoordinatorPair) -> None:
    site.incidents["a"].report(make_incident("The first."))
    await site.run(STEP_MS, a=[])
    site.incidents["a"].report(make_incident("The second."))
    await site.webhooks["a"].report_stop()
    assert site.receiver.reports[-1]["text"].splitlines()[1:] == [
        "Warning: The second. Check it.",
        "No longer shown: The first.",
    ]
