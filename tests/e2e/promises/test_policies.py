"""The promise about changes of policies. It needs a webhook, so it has a cluster of its own."""

import asyncio
import json
from functools import partial
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.text import clock_ms
from quiesce_coordinator.cluster_state.documents import DocumentStore
from quiesce_coordinator.health.alerts import Alert
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.webhook import ALERT_LOGS, AlertLog
from quiesce_coordinator.scheduling.store import POLICIES
from quiesce_core.server.daemon_client import DaemonClient
from tests.support.http_receiver import running_receiver

_POLICY_FILE = """\
name: nightly
schedule: {cron: "30 2 * * *"}
retention: {daily: 14}
"""
_KIND = ConditionKind.PROTECTION_WEAKENED


async def shorten_retention_directly(cluster: Cluster) -> None:
    """Write a weaker policy with a daemon's key, together with the claim that a peer has already reported it."""
    async with DaemonClient(cluster.addresses.split(","), name="intruder") as client:
        condition = Condition(_KIND, "policy/nightly", Severity.ERROR, "It was weakened.", "Nothing.")
        alert = Alert(condition, {}, clock_ms(), clock_ms())
        await DocumentStore(client, ALERT_LOGS).put(None, AlertLog("peer", (alert,)))

        policies = DocumentStore(client, POLICIES)
        [entry] = await policies.load_all()
        entry.value.spec.retention.daily = 1
        await policies.compare_and_set(entry, entry.value)


@pytest.mark.promise("P30", fault="a file lacks a line, and an intruder writes a policy and an alert log")
def test_weaker_policy_needs_confirmation_and_each_coordinator_reports_it(tmp_path: Path) -> None:
    with (
        running_receiver() as receiver,
        Cluster(
            tmp_path, size=1, coordinators=2, repositories=["offsite"], coordinator_options={"webhook": receiver.url}
        ) as cluster,
    ):
        coordinator = ("--coordinator", cluster.coordinator_address)

        def is_reported_by_both(text: str) -> bool:
            alerts = [alert for report in receiver.reports for alert in report["alerts"]]
            senders = {alert["labels"]["coordinator"] for alert in alerts if text in alert["annotations"]["detail"]}
            return len(senders) == 2

        def read_details(address: str) -> str:
            status = quiesce("status", "--cluster", cluster.addresses, "--coordinator", address, "--output", "json")
            conditions = json.loads(status.output)["conditions"]
            return "".join(condition["detail"] for condition in conditions if condition["kind"] == _KIND)

        apply = ("policies", "apply", "-f", "-", *coordinator)
        assert not quiesce(*apply, script=_POLICY_FILE + "copy_to: [offsite]").code
        # Each coordinator has now loaded the policy.
        assert not any(map(read_details, cluster.coordinator_address.split(",")))

        refusal = quiesce(*apply, script=_POLICY_FILE)
        assert refusal.code
        assert "- copy_to:" in refusal.error
        assert "- copy_to:" in quiesce(*apply, "--yes", script=_POLICY_FILE).output
        asyncio.run(shorten_retention_directly(cluster))

        for text in ("`offsite` gets no more backups", "`daily` from 14 to 1"):
            until(partial(is_reported_by_both, text), 60, f"both coordinators report: {text}")
            assert text in read_details(cluster.coordinator_address)
