"""The coordinator of a run, and the bucket into which it archives. Both are at the place of the clients."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from dev.harness.cluster import Cluster
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import LOCKED_BUCKET, S3Server, running_s3
from tests.robustness.chaos.network import CLIENTS, Network
from tests.robustness.chaos.recorder import Recorder

COORDINATOR = "127.0.0.1:7200"
# The name of the bucket in the coordinator's configuration.
ARCHIVE_REPOSITORY = "archive"
# Outside of faults, too, the bucket loses, cuts or refuses this share of all requests.
USUAL_FAILURE_SHARE = 0.02


@dataclass(frozen=True, slots=True)
class FailingBucket:
    """MinIO, and a proxy that injects faults. The daemons use `address`; the checks at the end use `direct_address`."""

    server: S3Server
    proxy: Proxy
    address: str
    direct_address: str


@contextlib.contextmanager
def open_bucket(directory: Path, network: Network) -> Iterator[FailingBucket]:
    """Run a bucket with object lock during the block."""
    with running_s3(directory) as server, running_proxy(server.endpoint, host=network.address(CLIENTS)) as proxy:
        addresses = (server.address("chaos", endpoint, LOCKED_BUCKET) for endpoint in (proxy.endpoint, ""))
        yield FailingBucket(server, proxy, *addresses)


def build_coordinator_options(bucket: FailingBucket | None) -> dict[str, str]:
    return {"listen": COORDINATOR} | ({"repositories": f"{ARCHIVE_REPOSITORY}={bucket.address}"} if bucket else {})


class BackupSite:
    """The coordinator, its default repository in a directory, and the bucket if the run has an archive."""

    def __init__(self, cluster: Cluster, recorder: Recorder, bucket: FailingBucket | None) -> None:
        self.bucket = bucket
        self.repository = cluster.repository
        self._recorder = recorder
        self.coordinator = cluster.coordinator

    async def keep_running(self) -> None:
        """Start the coordinator whenever it has ended, until cancelled."""
        self.coordinator.start()
        try:
            while True:
                await asyncio.sleep(1)
                if not self.coordinator.running:
                    # A fault has killed it, or has hidden the cluster during its start.
                    self._recorder.note(f"the coordinator has ended: {self.coordinator.tail(1)}")
                    self.coordinator.start()
        finally:
            self.coordinator.kill()
