"""The primary notices a dead standby, and stops its writes only for a standby that can take over."""

import json
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, wait_for_report
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.standby import read_newest_status, seed_standby
from dev.harness.waiting import until
from quiesce.errors import ExitCode
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from tests.support.e2e.metrics import scrape
from tests.support.e2e.shop import Shop, open_shop
from tests.support.http_receiver import HttpReceiver, running_receiver

# Python runs this at the start of the coordinators. With the real waits, the test would take three minutes.
_SHORT_WAITS = """
from quiesce_coordinator.cluster_state import standbys

standbys.REPORT_INTERVAL_MS = 1_000
standbys.MAX_SILENCE_MS = 6_000

from quiesce_coordinator.health import alerts

alerts.HOLD_MS = 1_000
"""


def shorten_waits(cluster: Cluster) -> None:
    (cluster.directory / "sitecustomize.py").write_text(_SHORT_WAITS)
    cluster.coordinator.stop()
    through = ["env", f"PYTHONPATH={cluster.directory}"]
    cluster.coordinator = Daemon(cluster.coordinator.arguments, cluster.coordinator.log, through=through)
    cluster.coordinators[0] = cluster.coordinator
    cluster.coordinator.start()
    cluster.wait_for_coordinators()


@pytest.fixture
def receiver() -> Iterator[HttpReceiver]:
    with running_receiver() as running:
        yield running


@pytest.fixture
def first_site(tmp_path: Path, receiver: HttpReceiver) -> Iterator[Shop]:
    """A primary whose failed copies of snapshots are repeated only after an hour."""
    options = {"webhook": receiver.url}
    with open_shop(tmp_path / "first", repositories=["offsite"], metrics=True, coordinator_options=options) as shop:
        shorten_waits(shop.cluster)
        shop.run("policies", "update", CONTINUOUS_POLICY, "--copy-to", "offsite", "--retry-pause", "1h")
        shop.run("backup", "--policy", CONTINUOUS_POLICY)
        wait_for_report(
            shop.cluster,
            lambda report: report.archive.copies and report.archive.copies[0].HasField("restorable"),
            "the copy is restorable",
        )
        yield shop


@pytest.fixture
def second_site(tmp_path: Path, first_site: Shop, receiver: HttpReceiver) -> Iterator[Shop]:
    """A standby that follows the copy."""
    options = {"repository": str(first_site.cluster.directory / "offsite"), "standby-heartbeat": f"{receiver.url}/ping"}
    with Cluster(tmp_path / "second", size=1, await_restore=True, coordinator_options=options) as cluster:
        shorten_waits(cluster)
        seed_standby(cluster)
        yield Shop(cluster)


def check_demotion_is_refused(shop: Shop, cause: str) -> None:
    answer = shop.try_run("standby", "demote", "--allow-undeclared", "--yes", "--wait", "5s")
    assert answer.code, answer
    assert cause in " ".join(answer.error.split())
    shop.insert(uuid.uuid4().hex, wait=False)


@pytest.mark.promise("P21", fault="the standby dies, and the copy that it follows has an outage")
@pytest.mark.long
def test_dead_standby_is_an_alarm_and_switchover_waits_for_the_copy(
    first_site: Shop, second_site: Shop, receiver: HttpReceiver
) -> None:
    primary = first_site.cluster
    standby = second_site.cluster
    standby_id = read_newest_status(standby).cluster_id
    offsite = primary.directory / "offsite"
    until(lambda: "/ping" in receiver.heartbeats, 30, "the standby sends its own heartbeat")
    assert not (offsite / "standbys").exists(), "an undeclared standby writes nothing"

    # The copy fails. It must resume without a backup, a demotion, or the policy's pause.
    away = offsite.rename(primary.directory / "away")
    check_demotion_is_refused(first_site, "Repository offsite cannot be read")
    wait_for_report(primary, lambda report: Kind.COPY_BEHIND in str(report.conditions), "the copy fails")
    away.rename(offsite)
    wait_for_report(primary, lambda report: Kind.COPY_BEHIND not in str(report.conditions), "the copy resumes")

    first_site.run("standby", "expect")
    wait_for_report(primary, lambda report: report.standbys and not report.standbys[0].lag_ms, "the standby reports")
    assert f"Standby {standby_id} in repository offsite: lag 0 s" in first_site.try_run("status").output
    metrics = scrape(primary.metrics[primary.coordinator_address])
    assert metrics["standby_reported_lag_seconds"] == {f"offsite,standby,{standby_id}": 0}

    # Its last report is recent, and has all writes.
    standby.coordinator.kill()
    check_demotion_is_refused(first_site, standby_id)
    until(lambda: f"Standby {standby_id} has not reported" in str(receiver.reports), 60, "the webhook names it")
    assert first_site.try_run("status").code == ExitCode.ATTENTION
    standby.coordinator.start()

    demotion = json.loads(first_site.run("standby", "demote", "--yes", "--output", "json"))
    assert demotion["warnings"] == []
    # The old primary refuses reads as soon as it learns of the promotion.
    final_tags = first_site.read_tags()
    second_site.run("standby", "promote", "--after", demotion["token"])
    assert second_site.read_tags() == final_tags
    wait_for_report(primary, lambda report: report.standbys[0].role == CLUSTER_ROLE_PRIMARY, "it shows the new role")
    assert not json.loads(second_site.try_run("status", "--output", "json").output)["expected_standbys"]
    first_site.run("repository", "check", str(offsite))


@pytest.mark.long
def test_old_primary_never_says_to_stop_its_successor(primary: Cluster, standby: Cluster) -> None:
    assert "no standby is declared" in Shop(primary).try_run("standby", "demote", "--yes").error
    Shop(primary).run("databases", "create", "writable")
    assert "Warning: No standby is declared" in Shop(primary).run("standby", "demote", "--allow-undeclared", "--yes")
    Shop(primary).run("standby", "cancel-demotion")
    primary.coordinator.stop()
    Shop(standby).run("standby", "promote", "--force", "--yes")
    Shop(primary).run("databases", "create", "late")
    Shop(standby).run("backup")
    primary.coordinator.start()

    def knows_successor() -> bool:
        output = Shop(primary).try_run("status").output
        assert "Stop that cluster" not in output
        return "replaced it." in output

    until(knows_successor, 60, "the old primary is fenced", every_s=0.5)
