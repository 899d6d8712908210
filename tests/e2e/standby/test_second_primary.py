"""Neither a forgotten option nor a restart gives a cluster two primaries."""

from pathlib import Path

import pytest

from dev.harness.archiving import read_report, turn_on, wait_for_report
from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.standby import seed_standby
from quiesce.errors import PromotionCheckPending, ReadOnlyCluster, SiteIsStandby
from quiesce.records import create
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_coordinator.health.conditions import ConditionKind
from tests.support.e2e.people import DATABASE, make_database, person
from tests.support.e2e.shop import Shop

pytestmark = pytest.mark.promise("P21")
_PROMOTE = ("standby", "promote", "--force", "--yes")


def add_person(cluster: Cluster, number: int, timeout_s: float = 60) -> None:
    with cluster.client(timeout_s=timeout_s) as client:
        client.database(DATABASE).write([create(person(number), class_name="Person")])


def restart_nodes(cluster: Cluster, *node_ids: int) -> None:
    for node_id in node_ids:
        cluster.nodes[node_id].kill()
    for node_id in node_ids:
        cluster.nodes[node_id].start()
    cluster.wait_until_serving()


def is_unchecked(report: HealthReport) -> bool:
    return any(condition.kind == ConditionKind.PROMOTION_UNCHECKED for condition in report.conditions)


def test_neither_a_plain_restore_nor_the_old_primary_accepts_writes(primary: Cluster, tmp_path: Path) -> None:
    Shop(primary).run("standby", "expect")
    options = {"repository": str(primary.repository)}
    with Cluster(
        tmp_path / "standby", size=1, await_restore=True, node_options={"standby": ""}, coordinator_options=options
    ) as standby:
        standby.wait_until_awaiting_restore()
        for more_options in (["--dry-run"], []):
            words = ("restore", "--at", "end", f"--member=1={standby.addresses}", *more_options)
            refused(Shop(standby).try_run(*words), SiteIsStandby)
        seed_standby(standby)
        primary.kill()
        Shop(standby).run(*_PROMOTE)

    restart_nodes(primary, 1)
    with pytest.raises(PromotionCheckPending):
        add_person(primary, 100, timeout_s=1)
    with primary.client(timeout_s=1) as client, pytest.raises(PromotionCheckPending):
        client.list_databases()
    primary.coordinator.start()
    with pytest.raises(ReadOnlyCluster):
        add_person(primary, 101)


@pytest.mark.long
def test_writes_wait_only_after_all_voters_have_restarted(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster:
        with cluster.client() as client:
            make_database(client, 20)
        turn_on(cluster)
        Shop(cluster).run("standby", "expect")
        restart_nodes(cluster, 1, 2, 3)
        add_person(cluster, 100, timeout_s=20)

        # Without a coordinator, a write that was held back would fail.
        cluster.coordinator.kill()
        for node_id in (1, 2, 3):
            restart_nodes(cluster, node_id)
            add_person(cluster, 100 + node_id, timeout_s=10)
        assert not is_unchecked(read_report(cluster))

        restart_nodes(cluster, 1, 2, 3)
        with cluster.client(timeout_s=2) as client, pytest.raises(PromotionCheckPending):
            client.create_database("held")
        with cluster.client(timeout_s=2) as client, pytest.raises(PromotionCheckPending):
            client.list_databases()
        add_person(cluster, 110)
        restart_nodes(cluster, 1)
        add_person(cluster, 111, timeout_s=10)
        assert is_unchecked(read_report(cluster))
        cluster.coordinator.start()
        wait_for_report(cluster, lambda report: not is_unchecked(report), "the coordinator has checked")
