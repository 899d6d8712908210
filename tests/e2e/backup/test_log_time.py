"""Log time stays ahead after most clocks were wrong. Snapshots and messages have calendar times all the same."""

from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from quiesce.errors import LeaseInUse
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.repository import open_repository
from quiesce_node.store import keys
from quiesce_node.store.engine import META, Engine
from quiesce_node.store.store import StoreFileSystem, find_current_directory
from tests.support.client.daemon_calls import connect_daemon_calls


def advance_log_time(cluster: Cluster, days: int) -> None:
    """Advance the log time of a single-node cluster, as if its clock had briefly been ahead."""
    cluster.nodes[1].stop()
    directory = find_current_directory(cluster.data(1) / "store", StoreFileSystem())
    assert directory is not None
    engine = Engine(directory)
    batch = engine.create_batch()
    engine.add_changes(batch, {META: {keys.CLOCK: (clock_ms() + days * DAY_MS).to_bytes(8, "big")}})
    engine.write(batch)
    engine.sync()
    engine.close()
    cluster.nodes[1].start()
    cluster.wait_until_serving()


@pytest.mark.long
def test_snapshots_have_calendar_times_while_log_time_is_ahead(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster, cluster.client() as client, cluster.backups() as backups:
        client.create_database("shop")
        advance_log_time(cluster, days=400)
        before_ms = clock_ms()
        job = backups.create().wait().proto
        manifest = open_repository(cluster.repository).read_manifest(job.snapshot_id)
        assert before_ms <= manifest.log_position.time_ms <= clock_ms()

        daemon = connect_daemon_calls(client)
        daemon.acquire_backup_lease(1, "test", "a test", 60, keep_serving=True)
        with pytest.raises(LeaseInUse) as refused:
            daemon.acquire_backup_lease(1, "test", "a test", 60, keep_serving=True)
        assert int(refused.value.fields["expires_ms"]) <= clock_ms() + 60_000

        doctor = quiesce("doctor", "--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
        assert "Log time is" in doctor.output
        assert "No backup is scheduled" in doctor.output
