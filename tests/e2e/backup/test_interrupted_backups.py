"""Backups to a bucket with real daemons: they wait for outages, blame no node for them, and keep their uploads."""

import base64
import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on, wait_until_restorable
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.s3_proxy import Fault, Proxy, running_proxy
from dev.harness.s3_server import S3Server
from dev.harness.waiting import until
from quiesce import create
from quiesce.errors import QuiesceError, RepositoryUnreachable
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_FAILED, JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.garbage import collect_garbage, read_newest_garbage_list
from quiesce_core.repository.storage import storage
from tests.support.e2e.backup import find_leading_coordinator
from tests.support.repository.timeouts import set_store_timeouts
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.xdist_group("s3")
# A worker must start within this time, also on a busy machine.
STALL_MS = 15_000


@dataclass
class ClusterWithRepository:
    cluster: Cluster
    proxy: Proxy
    repository: Repository

    def run_command(self, *arguments: str) -> str:
        answer = quiesce(*arguments, "--coordinator", self.cluster.coordinator_address)
        assert answer.code == 0, answer.error
        return answer.output

    def wait_for_job(self, predicate: Callable[[Job], object], description: str) -> Job:
        def find_job() -> Job | None:
            try:
                with self.cluster.backups() as backups:
                    job = backups.get(backups.list()[0].id).proto
            except QuiesceError:
                return None  # no coordinator leads at the moment
            assert predicate(job) or not job.ended_ms, job
            return job if predicate(job) else None

        job = until(find_job, 90, description)
        assert job is not None
        return job

    def wait_for_end(self) -> Job:
        return self.wait_for_job(lambda job: job.ended_ms, "the job has ended")

    def write_two_packs(self) -> None:
        with self.cluster.client() as client:
            for _ in range(4):
                texts = (base64.b64encode(os.urandom(1_000)).decode() for _ in range(1_000))
                client.database("shop").write([create({"text": text}, class_name="Note") for text in texts])

    def count_writer_notes(self) -> int:
        return len(list(self.repository.objects.list_objects(storage.WRITERS)))


@contextmanager
def run_site(
    s3: S3Server, directory: Path, *, outage_s: float, min_bytes_per_s: float = 20e6
) -> Iterator[ClusterWithRepository]:
    prefix = os.urandom(8).hex()
    key = generate_key()
    (directory / "key").write_text(key)
    with pytest.MonkeyPatch.context() as patch, running_proxy(s3.endpoint) as proxy:
        patch.setenv("QUIESCE_KEY_FILE", str(directory / "key"))
        set_store_timeouts(patch, outage_s=outage_s, silence_s=4, max_pause_s=0.5, min_bytes_per_s=min_bytes_per_s)
        create_repository(s3.address(prefix), {"cluster": key}, 1)
        options = {"repository": s3.address(prefix, proxy.endpoint), "stall-timeout": f"{STALL_MS}ms", "lease": "8s"}
        with Cluster(directory, coordinators=2, coordinator_options=options) as cluster:
            with cluster.client() as client:
                client.create_database("shop")
                client.database("shop").create_class("Note")
            yield ClusterWithRepository(cluster, proxy, open_repository(s3.address(prefix)))


@pytest.fixture(scope="module")
def running_site(s3: S3Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWithRepository]:
    with run_site(s3, tmp_path_factory.mktemp("cluster"), outage_s=600) as running:
        yield running


@pytest.fixture
def site(running_site: ClusterWithRepository) -> ClusterWithRepository:
    running_site.write_two_packs()
    return running_site


@pytest.mark.long
@pytest.mark.parametrize("has_lease_expired", [False, True])
@pytest.mark.promise("P23", fault="the coordinator dies during an upload")
def test_backup_keeps_its_packs_after_the_death_of_its_coordinator(
    site: ClusterWithRepository, has_lease_expired: bool
) -> None:
    old_packs = site.repository.list_packs().keys()
    # The packs are uploaded, but the attempt cannot end.
    with site.proxy.failing(Fault.UNAVAILABLE, "PUT", "/tables/"):
        site.run_command("backup", "--detach")
        site.wait_for_job(lambda job: "writing tables/" in job.progress.repository_wait.operation, "the worker waits")
        uploaded_packs = site.repository.list_packs().keys() - old_packs
        # The follower ends first, because it would otherwise take over and begin another attempt.
        leader = find_leading_coordinator(site.cluster)
        for coordinator in (site.cluster.coordinators[1 - leader], site.cluster.coordinators[leader]):
            if has_lease_expired:
                coordinator.stop()
            else:
                coordinator.kill()
        with site.cluster.client() as client:
            client.database("shop").write([create({"text": "later"}, class_name="Note")])
    # An operator runs a collector, and so does the next coordinator when it starts.
    collect_garbage(site.repository, clock_ms() + (2 * DAY_MS if has_lease_expired else 0))
    listed_packs = set(map(storage.parse_pack_name, read_newest_garbage_list(site.repository.objects).objects))
    assert bool(listed_packs & uploaded_packs) is has_lease_expired
    for coordinator in site.cluster.coordinators:
        coordinator.start()

    job = site.wait_for_end()
    assert (job.state, job.attempts) == (JOB_STATE_SUCCEEDED, 2)
    manifest = verify_snapshot(site.repository, job.snapshot_id)
    assert len(uploaded_packs) > 1
    assert uploaded_packs <= {pack.digest for pack in manifest.packs}
    # Only the last page has changed. Without the job's notes, the worker checks the packs before it reuses them.
    assert manifest.totals.bytes_uploaded < 1_200_000
    assert (manifest.totals.bytes_downloaded > 100_000) is has_lease_expired
    assert not site.count_writer_notes()


@pytest.mark.long
def test_backup_waits_for_hanging_uploads_while_its_replica_serves(site: ClusterWithRepository) -> None:
    with site.proxy.failing(Fault.HANG, "PUT", "/packs/"):
        site.run_command("backup", "--detach")
        job = site.wait_for_job(lambda job: job.progress.repository_wait.elapsed_ms > STALL_MS, "the worker waits")
        assert "waiting for the repository" in site.run_command("jobs")
        site.cluster.wait_until_serving()
    assert "writing packs/" in job.progress.repository_wait.operation
    assert job.progress.percent < 100
    job = site.wait_for_end()
    assert (job.state, job.attempts, list(job.backup.failed_nodes)) == (JOB_STATE_SUCCEEDED, 1, [])
    assert any("returns to service: the backup has" in event.text for event in job.events)
    assert any(event.text.startswith("waiting for the repository: writing packs/") for event in job.events)
    verify_snapshot(site.repository, job.snapshot_id)


@pytest.mark.long
def test_endless_hang_fails_the_backup_and_blames_the_bucket(s3: S3Server, tmp_path: Path) -> None:
    with run_site(s3, tmp_path, outage_s=12) as site, site.proxy.failing(Fault.HANG, "PUT", "/packs/"):
        site.write_two_packs()
        site.run_command("backup", "--detach")
        job = site.wait_for_end()
        # The note stays for the next job.
        assert site.count_writer_notes() == 1
    assert (job.state, job.attempts, list(job.backup.failed_nodes)) == (JOB_STATE_FAILED, 1, [])
    assert job.error.reason == RepositoryUnreachable.reason
    assert job.repository in job.error.message


@pytest.mark.long
def test_cancel_does_not_wait_for_an_upload(site: ClusterWithRepository) -> None:
    with site.proxy.failing(Fault.HANG, "PUT", "/packs/"):
        site.run_command("backup", "--detach")
        job = site.wait_for_job(lambda job: job.progress.repository_wait.problem, "the worker waits")
        assert job.progress.repository_wait.problem.startswith(f"node {job.backup.node_id} reports: ")
        site.run_command("jobs", "cancel", job.id)
        assert site.wait_for_end().state == JOB_STATE_CANCELLED
    assert not site.count_writer_notes()


@pytest.mark.timeout(300)
@pytest.mark.long
def test_changes_are_archived_while_a_backup_saturates_the_link(s3: S3Server, tmp_path: Path) -> None:
    with run_site(s3, tmp_path, outage_s=600, min_bytes_per_s=10_000) as site, site.cluster.client() as client:
        site.write_two_packs()
        turn_on(site.cluster)
        site.wait_for_end()
        # At this rate, the backup of 4 MB would take 200 s.
        site.proxy.bytes_per_s = 20_000
        site.run_command("backup", "--full", "--detach")
        site.wait_for_job(lambda job: "writing packs/" in job.progress.repository_wait.operation, "a pack is uploaded")
        client.database("shop").write([create({"text": "during the backup"}, class_name="Note")])
        wait_until_restorable(site.cluster)
        site.wait_for_job(lambda job: job.state == JOB_STATE_RUNNING, "the backup is still running")
        site.proxy.bytes_per_s = math.inf
        assert site.wait_for_end().state == JOB_STATE_SUCCEEDED
