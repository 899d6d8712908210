"""The promises about snapshots."""

import secrets
from typing import Any

import pytest

from dev.harness.cluster import open_blocking_channel
from dev.harness.waiting import until
from quiesce import Client, create, errors
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED
from quiesce.v1.records_pb2 import WriteRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from tests.support.e2e.backup import Backup, serving, wait_until_drainable
from tests.support.e2e.people import person
from tests.support.e2e.production import Production


@pytest.fixture(autouse=True)
def whole_cluster(site: Production) -> None:
    """Start what an earlier test has killed."""
    if dead := [daemon for daemon in site.daemons if not daemon.running]:
        site.start(*dead)
    site.wait_until_serving()
    wait_until_drainable(site)


def back_up(site: Production, **options: Any) -> tuple[Job, SnapshotSummary]:
    backup = Backup(site, **options)
    job = backup.end()
    assert job.state == JOB_STATE_SUCCEEDED, (backup.error, job)
    with site.snapshots() as snapshots:
        return job, snapshots.get(job.snapshot_id, repository=options.get("repository", "")).proto.summary


def add_people(application: Client, database: str, numbers: range) -> None:
    people = (person(number, noise=secrets.token_hex(20)) for number in numbers)
    application.database(database).write([create(fields, class_name="Person") for fields in people])


@pytest.mark.promise("P1", "P2")
def test_snapshot_under_load_is_a_prefix_of_the_log_and_no_request_fails(
    site: Production, application: Client, database: str
) -> None:
    log_index_by_number: dict[int, int] = {}

    def write_pair() -> None:
        number = 100 + len(log_index_by_number)
        result = application.database(database).write(
            [create(person(n), class_name="Person") for n in (number, -number)]
        )
        log_index_by_number[number] = result.log_index
        assert all(application.database(database).get([record.rid for record in result]))

    write_pair()
    backup = Backup(site, drain="always")
    while backup.is_alive():
        write_pair()
        backup.join(0.02)
    write_pair()

    assert (backup.job.state, backup.job.backup.drained) == (JOB_STATE_SUCCEEDED, True), backup.error
    with site.snapshots() as snapshots:
        position = snapshots.get(backup.job.snapshot_id).proto.summary.log_position.index
    earlier = {number for number, log_index in log_index_by_number.items() if log_index <= position}
    assert 0 < len(earlier) < len(log_index_by_number)
    site.run("recover", backup.job.snapshot_id, "--database", database, "--as", "prefix", "--yes")
    numbers = {record["number"] for record in application.database("prefix").scan(class_name="Person")}
    assert numbers == {*range(20), *earlier, *(-number for number in earlier)}


@pytest.mark.promise("P3", fault="both coordinators are killed during the upload")
def test_drained_replica_returns_without_a_coordinator(site: Production, application: Client, database: str) -> None:
    add_people(application, database, range(20, 3_000))
    backup = Backup(site, drain="always", rate_limit=20_000)
    job = backup.wait_for("snapshot")
    for coordinator in site.coordinators:
        coordinator.kill()
    assert not serving(site, job.backup.node_id)()
    until(serving(site, job.backup.node_id), 40, "the replica serves after its lease", every_s=0.5)

    site.start(*site.coordinators)
    with site.backups() as backups:
        backups.cancel(job.id)
    backup.end()


@pytest.mark.promise("P4", fault="a node is killed while another is drained")
def test_drained_replica_still_votes_and_no_second_is_drained(
    site: Production, application: Client, database: str
) -> None:
    with site.client() as operator:
        lease = operator.admin.acquire_lease(1, "a test", "to be short of one", 600)
        until(lambda: (status := site.status(1, operator)) and status.serving == SERVING_STATE_DRAINED)
        with pytest.raises((errors.LeaseInUse, errors.ClusterDegraded)):
            operator.admin.acquire_lease(2, "another test", "to be short of two", 600)
        site.nodes[2].kill()
        add_people(application, database, range(20, 30))
        operator.admin.release_lease(lease.epoch)
    until(serving(site, 1))

    job, _ = back_up(site)
    assert (job.backup.drained, sorted(job.backup.confirmed_nodes)) == (False, [1, 3])


@pytest.mark.promise("P5", "P6")
def test_replicas_confirm_a_snapshot_and_give_the_same_content_id(site: Production) -> None:
    job, first = back_up(site, node_id=1)
    wait_until_drainable(site)
    _, second = back_up(site, node_id=2, repository="offsite")
    assert sorted(job.backup.confirmed_nodes) == [1, 2, 3]
    assert (first.node_id, second.node_id) == (1, 2)
    assert second.pages_uploaded, "this repository was empty, so the second replica has read its own records"
    assert first.content_id == second.content_id


@pytest.mark.promise("P7", "P8")
def test_next_snapshot_uploads_the_change_and_a_drill_proves_it(
    site: Production, application: Client, database: str
) -> None:
    add_people(application, database, range(20, 5_000))
    _, first = back_up(site)
    application.database(database).command("UPDATE Person SET name = 'changed' WHERE number = 2000")
    _, second = back_up(site)
    assert second.pages_uploaded == 1
    assert 10 * second.bytes_uploaded < first.bytes_uploaded

    assert not second.verified_ms
    site.run("drill", second.id, "--assert", f"{database}:SELECT count(*) = 1 FROM Person WHERE name = 'changed'")
    with site.snapshots() as snapshots:
        assert snapshots.get(second.id).proto.summary.verified_ms


@pytest.mark.promise("P26")
def test_requested_snapshot_waits_for_another_backup_and_runs_beside_maintenance(
    site: Production, application: Client, database: str
) -> None:
    add_people(application, database, range(20, 3_000))
    with site.client() as operator, site.backups() as backups:
        slow = backups.create(full=True, rate_limit=1_000)
        until(lambda: backups.get(slow.id).step == "snapshot", 60, "the first backup is uploading")
        lease = operator.admin.acquire_lease(1, "a test", "maintenance", 600)
        add_people(application, database, range(3_000, 3_001))
        requested = backups.create(databases=[database])
        assert backups.get(requested.id).state == "queued"
        slow.cancel()
        job = requested.wait(120)
        assert operator.admin.status(1).maintenance_lease == lease
        operator.admin.release_lease(lease.epoch)
    with site.snapshots() as snapshots:
        assert snapshots.get(job.snapshot_id).records == 3_001


@pytest.mark.promise("P28", fault="the node is drained for a backup, and then the leader freezes")
def test_write_without_retries_succeeds_at_a_follower(site: Production, application: Client, database: str) -> None:
    def write_at(node: int, number: int) -> None:
        request = WriteRequest(database=database, operations=[create(person(number), class_name="Person")])
        # A plain stub, like grpcurl, knows one address and never retries. tests/e2e/clients runs grpcurl itself.
        with open_blocking_channel(site.members[node], ca=site.application_ca) as channel:
            metadata = (("authorization", f"Bearer {site.application_token}"),)
            RecordsStub(channel).Write(request, metadata=metadata, timeout=120)

    add_people(application, database, range(20, 3_000))
    write_at(site.followers()[0], -1)

    backup = Backup(site, drain="always", full=True, rate_limit=20_000)
    job = backup.wait_for("snapshot")
    write_at(job.backup.node_id, -2)
    assert not serving(site, job.backup.node_id)()
    with site.backups() as backups:
        backups.cancel(job.id)
    backup.end()

    # The follower still takes the frozen node for the leader. The write has no session, so it must not be sent there.
    site.wait_until_serving()
    leader = site.leader()
    site.nodes[leader].pause()
    try:
        write_at(next(node for node in site.members if node != leader), -3)
    finally:
        site.nodes[leader].resume()

    numbers = [record["number"] for record in application.database(database).scan(class_name="Person")]
    assert sorted(numbers) == list(range(-3, 3_000))
