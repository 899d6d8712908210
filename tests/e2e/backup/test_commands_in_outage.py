"""During a bucket outage, coordinator calls fail with the cause. Commands retry, and print why they are waiting."""

import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.cli import user_environment
from dev.harness.cluster import Cluster
from dev.harness.s3_proxy import Outage, running_proxy
from dev.harness.s3_server import running_s3
from quiesce import Coordinator
from quiesce.errors import RepositoryUnreachable
from tests.support.repository.timeouts import set_store_timeouts


@pytest.mark.long
def test_api_calls_fail_and_commands_retry_during_bucket_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_store_timeouts(monkeypatch, outage_s=600, short_outage_s=0.5, max_pause_s=0.5)
    (tmp_path / "s3").mkdir()
    with running_s3(tmp_path / "s3") as s3, running_proxy(s3.endpoint) as proxy:
        address = s3.address("shop", proxy.endpoint)
        with (
            Cluster(tmp_path, size=1, coordinator_options={"repository": address}) as cluster,
            Coordinator(cluster.coordinator_address, **cluster.credentials) as coordinator,
        ):
            snapshot_id = coordinator.backups.create().wait().snapshot_id
            environment = user_environment() | {"QUIESCE_COORDINATOR": cluster.coordinator_address}
            with proxy.interrupted(Outage.UNAVAILABLE):
                processes = [
                    subprocess.Popen(
                        [sys.executable, "-m", "quiesce_cli", *arguments],
                        env=environment,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.STDOUT,
                        text=True,
                    )
                    for arguments in (["snapshots"], ["snapshots", "prune"])
                ]
                for call in (coordinator.snapshots.list, coordinator.retention.collect):
                    with pytest.raises(RepositoryUnreachable, match="503 SlowDown"):
                        call()
                for process in processes:
                    assert process.stdout is not None
                    message = next(line for line in process.stdout if not line.startswith("Cluster:"))
                    assert "503 SlowDown" in message
                    assert "Retrying for" in message
            outputs = [process.communicate(timeout=120)[0] for process in processes]
    assert [process.returncode for process in processes] == [0, 0], outputs
    assert snapshot_id in outputs[0]
