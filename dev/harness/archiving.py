"""Turns continuous backup on in a test cluster, and waits for its archive."""

import asyncio
from collections.abc import Callable
from datetime import timedelta

from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import AsyncClient
from quiesce.client import Coordinator
from quiesce.client.admin import to_status_protos
from quiesce.records.changes import ChangePosition
from quiesce.v1.conditions_pb2 import ArchiveStatus, HealthReport
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_coordinator.health.report import fetch_health
from quiesce_core.server.daemon_certificate import get_daemon_credentials

CONTINUOUS_POLICY = "continuous"
_WAIT_S = 120


def turn_on(cluster: Cluster) -> ArchiveStatus:
    """Create a policy with continuous backup, and wait until the recovery window has begun."""
    with Coordinator(cluster.coordinator_address, timeout=60, **get_daemon_credentials()) as coordinator:
        coordinator.policies.create(CONTINUOUS_POLICY, cron="0 0 1 1 *", continuous=timedelta(days=7))
    return wait_until_restorable(cluster)


def read_report(cluster: Cluster) -> HealthReport:
    """Return what `quiesce status` shows."""

    async def fetch_report() -> HealthReport:
        credentials = get_daemon_credentials()
        async with AsyncClient(cluster.addresses, **credentials) as client:
            answer = await fetch_health(
                client, cluster.addresses, cluster.coordinator_address, credentials, refresh=True
            )
        return answer[0]

    return asyncio.run(fetch_report())


def wait_for_report(cluster: Cluster, is_expected: Callable[[HealthReport], object], description: str) -> HealthReport:
    """Return the first report that is as expected. A timeout shows the last one."""
    reports = [HealthReport()]

    def check_report() -> object:
        reports[0] = read_report(cluster)
        return is_expected(reports[0])

    try:
        until(check_report, _WAIT_S, description, every_s=1)
    except TimeoutError as error:
        reports[0].archive.ClearField("histograms")
        raise TimeoutError(f"{error}\n{reports[0]}\n{cluster.coordinator.tail()}") from None
    return reports[0]


def wait_until_restorable(cluster: Cluster) -> ArchiveStatus:
    """Wait until all writes that were confirmed so far are in the recovery window."""
    with cluster.client() as client:
        statuses = [status for _, status in to_status_protos(client.admin.statuses()) if isinstance(status, NodeStatus)]
    last_change = max(ChangePosition.from_message(status.change_log.last) for status in statuses)

    def is_restorable(report: HealthReport) -> bool:
        # The window of a replaced cluster ends at the takeover.
        reached = report.archive.archived if report.archive.successor_id else report.archive.restorable
        return ChangePosition.from_message(reached) >= last_change

    return wait_for_report(cluster, is_restorable, f"position {last_change} can be restored").archive


def find_archiver(coordinator: Daemon) -> int | None:
    """Return the process id of a coordinator's archiver, or of the archive follower on a standby."""
    pids = coordinator.find_children("archiver") or coordinator.find_children("archive follower")
    return pids[0] if pids else None
