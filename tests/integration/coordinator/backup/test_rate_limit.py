"""The rate limit of a backup, on an in-process cluster."""

from pathlib import Path

from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import LeadingJobs, new_repository

VIRTUAL_TIME = True


async def test_all_nodes_get_the_rate_limit(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    rates: dict[int, list[int]] = {node: [] for node in cluster.members}
    for method in ("take_snapshot", "compute_content_id"):
        cluster.hooks[method] = lambda node, request: rates[node].append(request.rate_limit)
    leading = LeadingJobs(cluster)
    leading.start()
    await leading.jobs.ready.wait()

    running = await leading.start_backup(CreateBackupRequest(rate_limit=77_000), new_repository(tmp_path))
    async for _ in running.feed.subscribe():
        pass
    await leading.stop()

    assert running.job.state == JOB_STATE_SUCCEEDED
    assert rates == {1: [77_000], 2: [77_000], 3: [77_000]}
