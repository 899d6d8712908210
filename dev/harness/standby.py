"""Starts a standby of a test cluster, and waits for it."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, RunningCluster
from dev.harness.waiting import until
from quiesce.client.admin import to_status_protos
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_core.server.daemon_client import DaemonClient


@contextmanager
def open_standby(directory: Path, repository: str, *restore_options: str, **options: Any) -> Iterator[Cluster]:
    """Run a standby that follows a repository during the block. `options` are those of `Cluster`."""
    with Cluster(directory, await_restore=True, coordinator_options={"repository": repository}, **options) as standby:
        seed_standby(standby, *restore_options)
        yield standby


def seed_standby(standby: Cluster, *restore_options: str) -> None:
    """Make a standby of a cluster that was started for a restore."""
    standby.wait_until_awaiting_restore()
    members = (f"--member={node}={address}" for node, address in standby.members.items())
    addresses = ("--cluster", standby.addresses, "--coordinator", standby.coordinator_address)
    answer = quiesce("restore", "--standby", *members, *addresses, *restore_options, timeout_s=3_600)
    assert not answer.code, answer
    standby.wait_until_serving()


def keep_policies_paused(standby: RunningCluster) -> None:
    """Keep a promotion from resuming the policies, for tests of the time before the new primary's first backup."""

    async def mark_policies() -> None:
        async with DaemonClient(standby.addresses.split(",")) as client:
            store = PolicyStore(client)
            for policy in await store.load_policies():
                await store.update_policy(policy.spec.name, partial(replace, was_paused=True, changed_ms=1))

    asyncio.run(mark_policies())


def wait_for_indexes(standby: RunningCluster) -> None:
    """Wait until a standby has built the indexes that it knows."""
    with standby.client() as client:

        def has_built_indexes() -> bool:
            return not any(index.HasField("build") for entry in client.raw.list_databases() for index in entry.indexes)

        until(has_built_indexes, 60, "the standby has built its indexes")


def read_newest_status(cluster: RunningCluster) -> NodeStatus:
    """Return the status of a node that has all confirmed writes."""
    with cluster.client() as client:
        client.raw.list_databases(all=True)
        statuses = [status for _, status in to_status_protos(client.admin.statuses()) if isinstance(status, NodeStatus)]
    return max(statuses, key=lambda status: status.applied_index)


def wait_for_standby(primary: RunningCluster, standby: RunningCluster, timeout_s: float = 120) -> None:
    """Wait until a standby has all writes that its primary has confirmed so far."""
    last = ChangePosition.from_message(read_newest_status(primary).change_log.last)

    def has_caught_up() -> bool:
        return ChangePosition.from_message(read_newest_status(standby).replication.cursor.position) >= last

    try:
        until(has_caught_up, timeout_s, f"the standby reaches position {last}", every_s=0.3)
    except TimeoutError as error:
        raise TimeoutError("\n".join([str(error), *(daemon.tail(5) for daemon in standby.coordinators)])) from None
