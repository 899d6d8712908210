"""A backup that runs beside a test, and what clients see meanwhile."""

import contextlib
import threading
from collections.abc import Callable
from typing import Any

from dev.harness.cluster import RunningCluster
from dev.harness.waiting import PATIENCE, until
from quiesce import Client
from quiesce.client.connections import ConnectionPool
from quiesce.client.loop_thread import run_coroutine
from quiesce.errors import QuiesceError
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_protos
from quiesce.v1 import jobs_pb2, node_pb2
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JobProgress
from quiesce_coordinator.cluster_state.job_store import JOB_CLASSES
from quiesce_core.schema.system import SYSTEM
from tests.support.e2e.people import DATABASE, contents

PEOPLE = 4_000


# The snapshot of these people takes several seconds at this pace.
SLOW = 20_000


class Backup(threading.Thread):
    """A backup that runs beside the test."""

    def __init__(self, cluster: RunningCluster, **wanted: Any) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.wanted = wanted
        self.seen: list[JobProgress] = []
        self.error: QuiesceError | None = None
        self.start()

    def run(self) -> None:
        with self.cluster.backups() as backups:
            try:
                for update in backups.create(**self.wanted).watch():
                    self.seen.append(update.proto)
            except QuiesceError as error:
                self.error = error

    @property
    def job(self) -> jobs_pb2.Job:
        """The job at its start or its end, with the latest step. `fetch_job` returns the whole current state."""
        job = jobs_pb2.Job()
        for update in self.seen[:]:
            if update.HasField("job"):
                job.CopyFrom(update.job)
            job.step = update.step
        return job

    def wait_for(self, step: str) -> jobs_pb2.Job:
        until(lambda: self.job.step == step or not self.is_alive(), 20, f"the step {step}")
        assert self.job.step == step, f"{self.job} {self.error}"
        return self.fetch_job()

    def fetch_job(self) -> jobs_pb2.Job:
        """Ask the coordinator for the whole current state of the job."""
        with self.cluster.backups() as backups:
            return backups.get(self.job.id).proto

    def recorded(self) -> jobs_pb2.Job:
        """Wait until it uploads, and the cluster has stored that."""
        job = self.wait_for("snapshot")

        def stored() -> bool:
            jobs = JOB_CLASSES[JOB_KIND_BACKUP]
            stored_jobs = [
                jobs.decode(record.document()) for record in client.database(SYSTEM).scan(class_name=jobs.name)
            ]
            return any((stored_job.id, stored_job.step) == (job.id, "snapshot") for stored_job in stored_jobs)

        with self.cluster.client() as client:
            until(stored, 10, "the step in the record of the job")
        return job

    def end(self, timeout_s: float = 60) -> jobs_pb2.Job:
        # On a busy machine, each worker first gets almost no processor time.
        self.join(PATIENCE * timeout_s)
        assert not self.is_alive(), "the backup hangs"
        return self.job


def find_leading_coordinator(cluster: RunningCluster) -> int:
    """Wait until a coordinator says that it leads, and return its index in `cluster.coordinators`."""

    async def leads(address: str) -> bool:
        async with ConnectionPool(cluster.credentials) as connections:
            with contextlib.suppress(QuiesceError):
                return (await connections.call(address, rpc.Conditions.GetHealth(), 10)).leads
        return False

    addresses = cluster.coordinator_address.split(",")
    leaders = until(lambda: [address for address in addresses if run_coroutine(leads(address))], 60, "one leads")
    return addresses.index(leaders[0])


def serving(cluster: RunningCluster, node: int) -> Callable[[], bool]:
    """Return a function that returns whether this node serves."""

    def ask() -> bool:
        with cluster.client() as client:
            status = cluster.status(node, client)
        return status is not None and status.serving == node_pb2.SERVING_STATE_SERVING

    return ask


def wait_until_drainable(cluster: RunningCluster) -> None:
    """Wait until the coordinator would drain a replica. It connects to a restarted node up to a second late."""

    def would_drain() -> bool:
        with contextlib.suppress(QuiesceError):
            return bool(to_protos(backups.preview(drain="always")))
        return False

    with cluster.backups() as backups:
        until(would_drain, 20, "the coordinator would drain a replica")


def read_until(client: Client, stop: threading.Event, failures: list[QuiesceError], answered: list[int]) -> None:
    ids = list(contents(client))[:100]
    while not stop.is_set():
        try:
            answered.append(len(client.database(DATABASE).get(ids)))
        except QuiesceError as error:
            failures.append(error)
        stop.wait(0.02)
