"""Continuous backup in real coordinators: enabling and disabling it, a repository outage, and a salvage."""

import contextlib
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, turn_on, wait_for_report, wait_until_restorable
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.client.blocking.coordinator import Policies
from quiesce.errors import ChangeLogOff, ContinuousPolicyExists, InvalidRequest
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_core.daemon.children import URGENT_NICE
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.robustness.crashes.archive_crashes import check_archive
from tests.support.e2e.metrics import scrape, value
from tests.support.e2e.people import DATABASE, make_database, person

pytestmark = pytest.mark.timeout(600)
_NUMBERS = itertools.count(1_000)


@pytest.fixture(params=[1])
def archived(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """One node with a small change log, and `request.param` coordinators."""
    options = {"change-log-limit": "1MiB"}
    with Cluster(tmp_path, size=1, coordinators=request.param, metrics=True, node_options=options) as cluster:
        with cluster.client() as client:
            make_database(client, 100)
        yield cluster


@contextlib.contextmanager
def connect_policies(cluster: Cluster) -> Iterator[Policies]:
    with Coordinator(cluster.coordinator_address, timeout=60, **get_daemon_credentials()) as coordinator:
        yield coordinator.policies


def write_person(client: Client, filler: str = "") -> None:
    client.database(DATABASE).write([create(person(next(_NUMBERS), filler=filler), class_name="Person")])


def list_kinds(report: HealthReport) -> set[str]:
    return {condition.kind for condition in report.conditions}


def is_change_log_on(client: Client) -> bool:
    return client.admin.status(client.admin.members().members[0].address).proto.change_log.enabled


@pytest.mark.parametrize("archived", [2], indirect=True)
@pytest.mark.long
def test_policy_turns_the_archive_on_and_off(archived: Cluster) -> None:
    cluster = archived
    with cluster.client() as client, connect_policies(cluster) as policies:
        assert not is_change_log_on(client)
        with pytest.raises(InvalidRequest, match="all databases"):
            policies.create("other", every=60, continuous=60, databases=[DATABASE])
        assert len(turn_on(cluster).snapshots_ms) == 1
        with pytest.raises(ContinuousPolicyExists):
            policies.create("other", every=60, continuous=60)
        write_person(client)
        status = wait_until_restorable(cluster)
        assert (status.lag_ms, sum(status.histograms[0].counts)) == (0, 1)
        [archiver] = filter(None, map(find_archiver, cluster.coordinators))
        coordinator_nice = os.getpriority(os.PRIO_PROCESS, cluster.coordinator.pid)
        assert os.getpriority(os.PRIO_PROCESS, archiver) == coordinator_nice + URGENT_NICE
        for address in map(cluster.metrics.__getitem__, cluster.coordinator_address.split(",")):
            name = "recovery_window_end_timestamp_seconds"
            until(
                lambda: value(address, name, f"{CONTINUOUS_POLICY},default") >= status.periods[0].end_ms / 1000,  # noqa: B023
                60,
                name,
            )
            assert scrape(address)["archive_gaps"] == {f"{CONTINUOUS_POLICY},default": 0}

        # benbjohnson/litestream#781: a paused archive was not reported.
        policies.update(CONTINUOUS_POLICY, paused=True)
        until(lambda: not any(map(find_archiver, cluster.coordinators)), 60, "the archiver ends")
        write_person(client)
        report = wait_for_report(cluster, lambda report: report.archive.lag_ms, "a lag")
        assert any("no changes are archived" in condition.summary for condition in report.conditions)
        policies.update(CONTINUOUS_POLICY, paused=False)
        assert len(wait_until_restorable(cluster).periods) == 1
        check_archive(cluster)

        policies.update(CONTINUOUS_POLICY, continuous=None, confirm=True)
        until(lambda: not is_change_log_on(client), 60, "the change log is off")
        assert not any(map(find_archiver, cluster.coordinators))
        with pytest.raises(ChangeLogOff):
            next(client.database(DATABASE).watch())
        write_person(client)
        policies.update(CONTINUOUS_POLICY, continuous=60)
        assert is_change_log_on(client)
        status = wait_until_restorable(cluster)
        assert [period.gap for period in status.periods] == ["", "continuous backup was off", ""]
        assert "archive-gap" not in list_kinds(wait_for_report(cluster, bool, "a report"))
        check_archive(cluster)
        policies.delete(CONTINUOUS_POLICY, confirm=True)
        until(lambda: not is_change_log_on(client), 60, "the change log is off")


@pytest.mark.promise("P17", fault="the repository is unreachable until the change log is full")
def test_writes_continue_without_the_repository_and_leave_a_named_gap(archived: Cluster) -> None:
    """pgbackrest/pgbackrest#2629: one failing file defeated the limit of the queue, and the disk filled."""
    cluster = archived
    turn_on(cluster)
    hidden = cluster.repository.rename(cluster.directory / "hidden")
    with cluster.client() as client:
        write_person(client)
        report = wait_for_report(cluster, lambda report: "archive-behind" in list_kinds(report), "an alarm")
        reported = ChangePosition.from_message(report.archive.archived)
        for _ in range(20):
            write_person(client, "x" * 100_000)

        def is_trimmed() -> bool:
            change_log = client.admin.status(cluster.members[1]).proto.change_log
            is_bounded = change_log.bytes <= change_log.limit_bytes
            return is_bounded and ChangePosition.from_message(change_log.complete_after) > reported

        until(is_trimmed, 60, "the change log is trimmed")
        assert not cluster.repository.exists()
        hidden.rename(cluster.repository)
        status = wait_until_restorable(cluster)
        assert ["limit" in period.gap for period in status.periods] == [False, True, False]
        write_person(client)
    assert "archive-gap" in list_kinds(wait_for_report(cluster, bool, "a report"))
    assert (
        "Gap: "
        in quiesce("status", "--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address).output
    )
    check_archive(cluster)


@pytest.mark.long
def test_salvaged_cluster_begins_an_archive_of_its_own(archived: Cluster) -> None:
    cluster = archived
    turn_on(cluster)
    drill = ("drill", "--policy", CONTINUOUS_POLICY, "--coordinator", cluster.coordinator_address)
    assert not quiesce(*drill, timeout_s=200).code
    old_id = wait_for_report(cluster, bool, "a report").cluster_id
    node = cluster.nodes[1]
    node.stop()
    answer = quiesce(
        "nodes",
        "salvage",
        str(cluster.data(1).rename(cluster.directory / "old")),
        f"--data={cluster.data(1)}",
        "--yes",
        timeout_s=200,
    )
    assert answer.code == 0, answer.error
    del node.arguments[(first := node.arguments.index("--cluster-name")) : first + 4]
    node.start()
    # Until the coordinator has changed to the new cluster, its report has no cluster id, and the old window.
    wait_for_report(
        cluster, lambda report: report.cluster_id not in ("", old_id) and report.archive.periods, "a window"
    )
    with cluster.client() as client:
        write_person(client)
    assert len(wait_until_restorable(cluster).periods) == 1
    check_archive(cluster)
    answer = quiesce(*drill, timeout_s=200)
    assert not answer.code, answer.error
