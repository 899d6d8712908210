"""A node with a full disk refuses writes, and accepts them again as soon as there is free space."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DiskFull, NoSpaceOnDevice, QuiesceError
from quiesce.records import create
from quiesce.v1 import node_pb2
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, person, write_people

pytestmark = [pytest.mark.timeout(240)]

MEBIBYTE = 1 << 20
RESERVE = 64 * MEBIBYTE


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, each on a small disk of its own."""
    if os.geteuid() != 0:
        pytest.skip("small file systems are mounted, which only root may")
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), node_options={"disk-reserve": str(RESERVE)})
    mounted: list[Path] = []
    try:
        for node in cluster.nodes:
            directory = cluster.data(node)
            directory.mkdir(parents=True)
            mount = ["mount", "-t", "tmpfs", "-o", "size=600m", "tmpfs", str(directory)]
            if subprocess.run(mount, check=False).returncode:
                pytest.skip("mounting a small file system is not allowed here")
            mounted.append(directory)
        with cluster:
            yield cluster
    finally:
        for directory in mounted:
            subprocess.run(["umount", "--lazy", str(directory)], check=True)


def fill(cluster: Cluster, node: int, *, leave: int) -> None:
    """Fill the disk of a node, and leave some bytes free. The node continues to write meanwhile."""
    with (cluster.data(node) / "filler").open("ab") as file:
        found = os.statvfs(file.fileno())
        size = found.f_bavail * found.f_frsize - leave
        while size > 0:
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
                size = size if leave == 0 else 0
            except OSError:
                size //= 2


def make_room(cluster: Cluster, node: int) -> None:
    (cluster.data(node) / "filler").unlink()


def disk(cluster: Cluster, node: int, client: Client) -> node_pb2.DiskSpace:
    status = cluster.status(node, client)
    return status.disk if status is not None else node_pb2.DiskSpace()


@pytest.mark.long
def test_writes_resume_after_disks_fill_singly_and_together(cluster: Cluster, people: Client) -> None:
    with cluster.client(timeout_s=2) as asking:
        write_people(people, 100)
        writers = hammer(people, 3)
        advanced(writers)

        # A follower without any free space stops serving. The others continue.
        follower = cluster.followers()[0]
        fill(cluster, follower, leave=RESERVE // 32)
        until(lambda: disk(cluster, follower, asking).full, 30, "the follower knows that its disk is full")

        def caught_out() -> bool:
            status = cluster.status(follower, asking)
            return status is not None and status.serving == node_pb2.SERVING_STATE_NOT_READY

        until(caught_out, 30, "the follower is not ready, because it cannot follow")
        advanced(writers)
        assert f"Node {follower} has a full disk" in quiesce("nodes", "--cluster", cluster.addresses).error
        status = cluster.status(follower, asking)
        assert status is not None
        assert any("disk is full" in change.reason for change in status.state_changes)
        make_room(cluster, follower)
        until(lambda: not disk(cluster, follower, asking).full, 30, "the follower has room")
        cluster.wait_until_serving()
        advanced(writers)

        # When the leader's disk is full, another node takes over.
        leader = cluster.leader()
        fill(cluster, leader, leave=RESERVE // 2 + 8 * MEBIBYTE)
        until(lambda: cluster.leader() not in (0, leader), 30, "a node with room leads")
        advanced(writers)
        make_room(cluster, leader)
        until(lambda: not disk(cluster, leader, asking).full, 30, "the old leader has room")

        # One node is down and the disk of another one is full: no majority can store a write.
        full, down = cluster.followers()
        fill(cluster, full, leave=RESERVE // 32)
        cluster.nodes[down].kill()

        def answer() -> str:
            # Use a new client each time: after a lost response, a client resolves that write before sending another.
            try:
                with cluster.client(timeout_s=2) as other:
                    other.database(DATABASE).write([create(person(1), class_name="Person")])
            except QuiesceError as error:
                return str(error) if isinstance(error, DiskFull) else ""
            return ""

        until(lambda: f"while node {down} cannot be reached" in answer(), 30, "a write is refused with DiskFull")
        make_room(cluster, full)
        advanced(writers)
        cluster.nodes[down].start()
        cluster.wait_until_serving()

        # On all nodes, writes are refused with a remedy, and reads continue.
        for node in cluster.nodes:
            fill(cluster, node, leave=RESERVE // 2 + 8 * MEBIBYTE)
        until(lambda: all(disk(cluster, node, asking).full for node in cluster.nodes), 30, "all disks are full")

        until(lambda: "must stay free" in answer(), 60, "a write is refused with DiskFull")
        assert len(contents(people)) >= 100
        cluster.check_alive()
        for node in cluster.nodes:
            make_room(cluster, node)
        advanced(writers)
        cluster.wait_until_serving()
        for writer in writers:
            writer.end()
        check_all(writers, contents(people))


@pytest.mark.long
def test_node_exits_on_externally_filled_disk_and_resumes_with_free_space(cluster: Cluster, people: Client) -> None:
    writers = hammer(people, 3)
    advanced(writers)
    node = cluster.followers()[0]
    # Fill the disk completely, so that the next log entry can arrive before the next free space check.
    fill(cluster, node, leave=0)
    daemon = cluster.nodes[node]
    until(lambda: daemon.exit_code is not None or "disk full" in daemon.tail(200), 30, "the node notices")
    if daemon.exit_code is not None:
        assert daemon.failure is NoSpaceOnDevice, daemon.tail()
        assert "Free up space or enlarge the disk" in daemon.tail()
    daemon.kill()
    # Without its ballast file, it has nothing to remove.
    (cluster.data(node) / "ballast").unlink(missing_ok=True)
    fill(cluster, node, leave=0)
    daemon.start()
    until(lambda: "waiting for free space on the disk" in daemon.tail(5), 30, "it waits for room")
    advanced(writers)
    assert daemon.running
    make_room(cluster, node)
    cluster.wait_until_serving()
    advanced(writers)
    for writer in writers:
        writer.end()
    check_all(writers, contents(people))
