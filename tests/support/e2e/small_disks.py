"""Clusters whose nodes have small disks of their own, and the means to fill them."""

import contextlib
import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.daemon import SMALL_BALLAST, Daemon
from quiesce import Client
from quiesce.errors import DeadlineExceeded, DiskFull, EarlierWriteOpen, NoLeader, OutcomeUnknown, QuiesceError
from quiesce.records import RID, create_blob
from quiesce.v1.databases_pb2 import RecordCluster, SchemaChange
from quiesce.v1.node_pb2 import DiskSpace
from quiesce_core.base.paths import read_free_bytes

BLOB_BYTES = 100_000
BLOB_CLUSTER = 20
_MAX_SILENCE_S = 120


@contextlib.contextmanager
def run_on_small_disks(
    directory: Path, disk_bytes: int, reserve: str = ""
) -> Iterator[tuple[Cluster, dict[int, Path]]]:
    """Run a cluster with a tmpfs for each node. Also yield the paths under which this process reaches the disks.

    They are mounted in a private mount namespace, so they disappear with the test, however it ends.
    """
    cluster = Cluster(directory, node_options={"disk-reserve": reserve} if reserve else {})
    mounts = [
        f"mount -t tmpfs -o size={disk_bytes},X-mount.mkdir tmpfs {shlex.quote(str(cluster.data(node)))}"
        for node in cluster.nodes
    ]
    command = ["unshare", "--mount", "sh", "-c", " && ".join([*mounts, "echo mounted", "cat"])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("mounting a small file system is not allowed here")
        enter = ["nsenter", f"--target={holder.pid}", "--mount", "--wd"]
        # The default ballast, not the small one of other tests.
        environment = {**os.environ, **dict.fromkeys(SMALL_BALLAST, "")}
        for node, daemon in cluster.nodes.items():
            cluster.nodes[node] = Daemon(daemon.arguments, daemon.log, through=enter, environment=environment)
        with cluster:
            yield cluster, {node: Path(f"/proc/{holder.pid}/root{cluster.data(node)}") for node in cluster.nodes}


def fill_disk(disk: Path, *, leave: int) -> None:
    """Fill a disk with the file `filler`, and leave some bytes free. The node may continue to write meanwhile."""
    with (disk / "filler").open("ab") as file:
        size = read_free_bytes(disk) - leave
        while size > 0:
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
                size = size if leave == 0 else 0
            except OSError:
                size //= 2


def enlarge_disk(disk: Path, extra_bytes: int) -> None:
    """Enlarge a disk of `run_on_small_disks` while its node is running."""
    process_directory, _, mount_point = str(disk).partition("/root")
    size_bytes = shutil.disk_usage(disk).total + extra_bytes
    remount = ["mount", "-o", f"remount,size={size_bytes}", mount_point]
    subprocess.run(["nsenter", f"--mount={process_directory}/ns/mnt", *remount], check=True)


def read_disk(cluster: Cluster, node: int, client: Client) -> DiskSpace:
    """Return what a node says about its disk; zeros if it does not answer."""
    status = cluster.status(node, client)
    return status.disk if status is not None else DiskSpace()


def create_blob_database(client: Client, name: str) -> None:
    """Create a database for `write_blobs`."""
    client.create_database(name)
    client.raw.alter_schema(name, [SchemaChange(create_cluster=RecordCluster(id=BLOB_CLUSTER, name="blobs"))])


def write_blobs(client: Client, database: str, total_bytes: int, *, batch_size: int = 3) -> dict[RID, int]:
    """Write random blobs, which do not compress. Stop early if the disks are full. Return the hash of each blob."""
    hashes: dict[RID, int] = {}
    answered_s = time.monotonic()
    while len(hashes) * BLOB_BYTES < total_bytes:
        blobs = [os.urandom(BLOB_BYTES) for _ in range(batch_size)]
        try:
            written = client.database(database).write([create_blob(blob, cluster=BLOB_CLUSTER) for blob in blobs])
        except QuiesceError as error:
            if isinstance(error, DiskFull):
                break
            if not isinstance(error, DeadlineExceeded | EarlierWriteOpen | OutcomeUnknown | NoLeader):
                raise
            assert time.monotonic() - answered_s < _MAX_SILENCE_S, "the cluster neither accepts nor refuses writes"
            continue
        answered_s = time.monotonic()
        hashes |= {record.rid: hash(blob) for record, blob in zip(written, blobs, strict=True)}
    return hashes


@contextlib.contextmanager
def mount_small_disk(directory: Path, size: str) -> Iterator[None]:
    """Move a directory to a small file system, if this process may mount one."""
    saved = directory.rename(directory.with_name("saved"))
    directory.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(directory)]
    subprocess.run(mount, check=False, capture_output=True)
    try:
        shutil.copytree(saved, directory, dirs_exist_ok=True)
        shutil.rmtree(saved)
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=False, capture_output=True)


def use_all_space(mount: Path) -> None:
    """Leave no free byte on a small file system."""
    if not mount.is_mount():
        pytest.skip("needs root, and the right to mount a small tmpfs")
    with (mount / "filler").open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(4096)):
            pass
