"""Policies on real processes: manual and scheduled runs, and coordinator crashes."""

import itertools
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.errors import ConfirmationRequired, InvalidRequest, PolicyExists, Unavailable, UnknownPolicy
from quiesce.rpc.conversion import to_protos
from quiesce.v1 import jobs_pb2
from quiesce_core.repository import open_repository
from tests.support.e2e.people import contents, make_database

PEOPLE = 2_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory, repositories=["fresh", "offsite"]) as running,
        running.client() as client,
    ):
        make_database(client, PEOPLE)
        yield running


def policies(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("policies", *arguments, "--coordinator", cluster.coordinator_address)


def shown(cluster: Cluster, name: str) -> dict[str, Any]:
    answer = policies(cluster, "show", name, "--output", "json")
    assert answer.code == 0, answer.error
    return dict(json.loads(answer.output))


def succeeded(cluster: Cluster, name: str) -> bool:
    """Return whether a policy run succeeded. False while the restarted coordinator is unavailable."""
    answer = policies(cluster, "show", name, "--output", "json")
    assert answer.code in (0, Unavailable.exit_code), answer.error
    return answer.code == 0 and bool(json.loads(answer.output)["last_success_ms"])


def copied(cluster: Cluster, name: str) -> bool:
    """Return whether all snapshots of a policy are copied. False while the coordinator is unavailable."""
    answer = policies(cluster, "show", name, "--output", "json")
    assert answer.code in (0, Unavailable.exit_code), answer.error
    return answer.code == 0 and not any(one["behind"] for one in json.loads(answer.output)["copies"])


@pytest.mark.long
def test_policy_lifecycle(cluster: Cluster) -> None:
    # No run is due during the test.
    answer = policies(cluster, "create", "nightly", "--cron", "30 2 29 2 *", "--zone", "Europe/Berlin")
    assert answer.code == 0, answer.error
    assert policies(cluster, "create", "nightly", "--every", "1h").failure is PolicyExists
    assert policies(cluster, "create", "other", "--cron", "at noon").failure is InvalidRequest
    assert policies(cluster, "create", "other", "--cron", "0 2 * * *", "--every", "1h").code == 2
    assert policies(cluster, "show", "nobody").failure is UnknownPolicy
    runs = json.loads(policies(cluster, "show", "nightly", "--output", "json").output)["next_runs"]
    assert len(runs) == 3
    assert all(later["at_ms"] > earlier["at_ms"] for earlier, later in itertools.pairwise(runs))
    assert "30 2 29 2 *  Europe/Berlin" in policies(cluster, "list", "--output", "wide").output

    assert quiesce("backup", "--policy", "nightly", "--coordinator", cluster.coordinator_address).code == 0
    until(lambda: shown(cluster, "nightly")["last_success_ms"], 60, "the policy has the snapshot")
    with cluster.backups() as backups:
        [job] = [job for job in to_protos(backups.list()) if job.policy == "nightly"]
        assert job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    with cluster.snapshots() as snapshots:
        assert snapshots.get(job.snapshot_id).records >= PEOPLE

    assert policies(cluster, "update", "nightly", "--pause").code == 0
    assert shown(cluster, "nightly")["next_ms"] == 0
    assert shown(cluster, "nightly")["next_runs"] == []
    assert policies(cluster, "update", "nightly", "--resume", "--retries=5").code == 0
    resumed = shown(cluster, "nightly")
    assert (resumed["paused"], resumed["spec"]["schedule"]["retries"]) == (False, 5)
    refused = policies(cluster, "delete", "nightly")
    assert refused.code == ConfirmationRequired.exit_code
    assert "30 2 29 2 * Europe/Berlin" in refused.error
    assert policies(cluster, "delete", "nightly", "--yes").code == 0
    assert json.loads(policies(cluster, "list", "--output", "json").output)["policies"] == []


@pytest.mark.timeout(240)
@pytest.mark.long
def test_scheduler_starts_runs_missed_during_coordinator_downtime(cluster: Cluster) -> None:
    assert policies(cluster, "create", "often", "--every", "1m", "--retry-pause", "1s").code == 0
    try:
        due_ms = int(str(shown(cluster, "often")["next_ms"]))
        cluster.coordinator.kill()
        time.sleep(max(0.0, due_ms / 1000 - time.time()) + 1)
        cluster.coordinator.start()
        until(lambda: succeeded(cluster, "often"), 60, "the missed run is made up for")
        assert int(str(shown(cluster, "often")["next_ms"])) > due_ms
    finally:
        policies(cluster, "delete", "often", "--yes")


@pytest.mark.long
def test_killed_coordinator_resumes_policy_run_after_restart(cluster: Cluster) -> None:
    with cluster.client() as client:
        expected = contents(client)
    # With an empty repository and this rate limit, the snapshot takes several seconds.
    slowly = ("--rate-limit", "30k", "--repository", "fresh", "--copy-to", "offsite")
    created = policies(cluster, "create", "daily", "--cron", "0 3 29 2 *", "--retry-pause", "1s", *slowly)
    assert created.code == 0, created.error
    assert quiesce("backup", "--policy", "daily", "--detach", "--coordinator", cluster.coordinator_address).code == 0

    def under_way() -> bool:
        with cluster.backups() as backups:
            return any(job.policy == "daily" and job.step == "snapshot" for job in backups.list())

    until(under_way, 30, "the run writes its snapshot")
    cluster.coordinator.kill()
    cluster.coordinator.start()
    until(lambda: succeeded(cluster, "daily"), 90, "the run has succeeded")
    found = shown(cluster, "daily")
    assert not found["running"]
    assert found["failures"] == 0
    with cluster.backups() as backups:
        states = [job.state for job in to_protos(backups.list()) if job.policy == "daily"]
    assert states == [jobs_pb2.JOB_STATE_SUCCEEDED]
    with cluster.client() as client:
        assert contents(client) == expected

    # The same while the snapshot is copied, or a moment before or after.
    cluster.coordinator.kill()
    cluster.coordinator.start()
    until(lambda: copied(cluster, "daily"), 60, "the snapshot is copied")
    assert (shown(cluster, "daily")["failures"], shown(cluster, "daily")["alarm"]) == (0, False)
    here, there = (open_repository(cluster.directory / name) for name in ("fresh", "offsite"))
    assert [one.snapshot_id for one in there.list_snapshots()] == [one.snapshot_id for one in here.list_snapshots()]
    address = ("--coordinator", cluster.coordinator_address)
    assert quiesce("repository", "check", "offsite", "--snapshot", "latest", *address).code == 0
    policies(cluster, "delete", "daily", "--yes")
