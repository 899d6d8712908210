"""Every coordinator accepts every call. The client is grpcurl, which knows one address and never retries."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.waiting import until
from quiesce import Coordinator
from quiesce.rpc.conversion import to_protos
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce_core.server.forwarding import FORWARDED_KEY
from tests.support.e2e.backup import PEOPLE, SLOW, find_leading_coordinator
from tests.support.e2e.grpcurl import GrpcurlCall, create_token
from tests.support.e2e.people import DATABASE, make_database

CREATE = "quiesce.v1.Backups/Create"
# The snapshot takes a few seconds, so that the test can act while it runs.
SLOW_BACKUP = {"full": True, "rate_limit": 4 * SLOW}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), coordinators=2) as running:
        with running.client() as client:
            make_database(client, PEOPLE)
        yield running


def find_follower_address(cluster: Cluster) -> str:
    return cluster.coordinator_address.split(",")[1 - find_leading_coordinator(cluster)]


def wait_for_percentage(cluster: Cluster, address: str) -> Job:
    """Return the running backup as soon as the coordinator at `address` reports its progress."""
    with Coordinator(address, **cluster.credentials) as coordinator:
        [job] = until(
            lambda: [job for job in to_protos(coordinator.backups.list(limit=1)) if job.progress.total],
            60,
            "the percentage",
        )
    return job


@pytest.mark.long
def test_both_coordinators_accept_a_call_and_check_the_callers_rights(cluster: Cluster) -> None:
    allowed = create_token(cluster, "cron", "backup")
    refused = create_token(cluster, "watcher", "monitor")
    job_ids = []
    for address in cluster.coordinator_address.split(","):
        job_ids.append(GrpcurlCall(cluster, address, allowed, CREATE, {}).wait_for_success()["id"])
        reply = GrpcurlCall(cluster, address, refused, CREATE, {}).finish()
        assert (reply.messages, "Code: PermissionDenied" in reply.error) == ([], True), reply.error

    def list_audited_backups() -> list[AuditEntry]:
        with cluster.client() as client:
            entries = [entry for entry in to_protos(client.audit.list_entries()) if entry.user == "cron"]
        return entries if len(entries) >= len(job_ids) else []

    # The leader sees the user, and not the daemon that has forwarded the call.
    entries = until(list_audited_backups, 30, "the audit log has the backups")
    assert sorted((entry.subject["job_id"], entry.result) for entry in entries) == [
        (job_id, "OK") for job_id in sorted(job_ids)
    ]
    assert sorted(entry.source for entry in entries) == ["127.0.0.1", "127.0.0.1 via 127.0.0.1"]


def test_forwarded_call_is_not_forwarded_again(cluster: Cluster) -> None:
    token = create_token(cluster, "hop", "backup")
    follower = find_follower_address(cluster)
    reply = GrpcurlCall(cluster, follower, token, CREATE, {}, "-H", f"{FORWARDED_KEY}: 1").finish()
    assert "COORDINATOR_NOT_LEADER" in reply.error


def test_file_is_uploaded_and_recovered_through_the_follower(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "people.snapshot"
    with Coordinator(find_follower_address(cluster), **cluster.credentials) as coordinator:
        snapshot_id = coordinator.backups.create().wait().snapshot_id
        saved = quiesce("snapshots", "save", snapshot_id, str(file), "--repository", str(cluster.repository))
        assert saved.code == 0, saved.error
        responses = coordinator.recoveries.upload(file)
        upload_id = next(response.upload_id for response in responses if response.upload_id)
        job = coordinator.recoveries.run("", DATABASE, upload_id=upload_id, target_database="copy").wait().proto
    assert job.recovery.report.records == PEOPLE


@pytest.mark.long
@pytest.mark.parametrize("fault", ["killed", "suspended"])
def test_calls_to_the_follower_survive_the_loss_of_the_leader(cluster: Cluster, fault: str) -> None:
    token = create_token(cluster, fault, "backup")
    leader = cluster.coordinators[find_leading_coordinator(cluster)]
    follower = find_follower_address(cluster)
    running = GrpcurlCall(cluster, follower, token, CREATE, SLOW_BACKUP)
    job = wait_for_percentage(cluster, follower)
    if fault == "killed":
        leader.kill()
    else:
        leader.pause()
    # It arrives during the takeover. The follower has given the first request this id.
    repeated = GrpcurlCall(cluster, follower, token, CREATE, SLOW_BACKUP | {"request_id": job.request_id})
    ended = running.wait_for_success()
    assert (ended["id"], ended["attempts"]) == (job.id, 2)
    assert repeated.wait_for_success()["id"] == job.id
    assert GrpcurlCall(cluster, follower, token, CREATE, {}).wait_for_success()["id"] != job.id
    leader.kill()
    cluster.start()


@pytest.mark.long
def test_call_that_cannot_be_repeated_waits_for_the_successor_of_a_silent_leader(cluster: Cluster) -> None:
    token = create_token(cluster, "scheduler", "admin")
    leader = cluster.coordinators[find_leading_coordinator(cluster)]
    follower = find_follower_address(cluster)

    def delete_missing_policy() -> str:
        return GrpcurlCall(cluster, follower, token, "quiesce.v1.Policies/Delete", {"name": "missing"}).finish().error

    # This opens the connection between the coordinators. As after a power cut, it stays open when the leader stops.
    assert "UNKNOWN_POLICY" in delete_missing_policy()
    leader.pause()
    try:
        assert "UNKNOWN_POLICY" in delete_missing_policy()
    finally:
        leader.kill()
        cluster.start()


@pytest.mark.long
def test_error_names_a_leader_that_runs_but_cannot_be_reached(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1, coordinators=2)
    addresses = cluster.coordinator_address.split(",")
    wrong_addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    for daemon, wrong_address in zip(cluster.coordinators, wrong_addresses, strict=True):
        daemon.arguments = [*daemon.arguments, "--advertise", wrong_address]
    with cluster:
        token = create_token(cluster, "cron", "backup")
        leader = find_leading_coordinator(cluster)
        # The deadline is far away, but the call must not wait for it: no takeover will come.
        reply = GrpcurlCall(cluster, addresses[1 - leader], token, CREATE, {}, "-max-time", "3600").finish()
        assert "LEADING_COORDINATOR_UNREACHABLE" in reply.error
        assert wrong_addresses[leader] in reply.error
        with Coordinator(addresses[leader], **cluster.credentials) as coordinator:
            assert coordinator.backups.list() == []
            assert coordinator.backups.create().wait().proto.state == JOB_STATE_SUCCEEDED
