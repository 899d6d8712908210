"""Backups to a directory and to a bucket, plain and encrypted, and their restores: MB of records per second.

The parts of the node do the work in this process, without a cluster. So the figures show the cost of the repository.
"""

from __future__ import annotations

import os
import random
import tempfile
import time
from pathlib import Path

from dev.benchmarks.measure import Spread
from dev.harness.reference_segments import encode_segments
from dev.harness.s3_server import running_s3
from quiesce.text import clock_ms
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.garbage import WriterLease, find_unreusable_objects
from quiesce_core.snapshot.manifest import ManifestPosition
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import CheckpointReader, Store, StoreLoader
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest

RECORDS = 200_000
ROUNDS = 3
AT = ManifestPosition(3, 1_000, 1_700_000_000_000, 1)


def run(directory: Path) -> None:
    """Measure all repositories in turn, and print each with its speed relative to the plain directory."""
    key = generate_key()
    with (
        tempfile.TemporaryDirectory(dir=directory.absolute()) as scratch,
        running_s3(Path(scratch)) as server,
    ):
        root = Path(scratch)
        checkpoint = _checkpoint(root)
        speeds: dict[str, list[tuple[float, float]]] = {}
        for number in range(ROUNDS):
            for place, start in (("directory", f"{root}/"), ("bucket", "")):
                for keys in ({}, {"cluster": key}):
                    name = f"{place}, {'encrypted' if keys else 'plain'}"
                    end = f"{number}-{len(keys)}"
                    address = start + end if start else server.address(end)
                    create_repository(address, keys, clock_ms())
                    speeds.setdefault(name, []).append(_measure(checkpoint, open_repository(address, key=key), root))
                    print(f"  round {number + 1}, {name}: backup {speeds[name][-1][0]:.0f} MB/s, "
                          f"restore {speeds[name][-1][1]:.0f} MB/s", flush=True)  # fmt: skip
    base = speeds["directory, plain"]
    for name, found in speeds.items():
        for kind, what in enumerate(("backup", "restore")):
            speed = Spread.of([one[kind] for one in found])
            ratio = Spread.of([one[kind] / plain[kind] for one, plain in zip(found, base, strict=True)])
            print(f"{name}: {what} {speed.median:.0f} MB/s, {ratio.median:.2f} of the plain directory "
                  f"({ratio.minimum:.2f}-{ratio.maximum:.2f})")  # fmt: skip


def _checkpoint(root: Path) -> Path:
    """Create a store, and return a checkpoint of it. Half of each record can be compressed."""
    loader, rng = StoreLoader(root / "store"), random.Random(1)
    clusters = [RecordCluster(id=3, name="default", next_position=RECORDS)]
    loader.add_database(Database(name="world", id=4, state=DATABASE_STATE_ONLINE, clusters=clusters))
    bodies = ((n, 1, 1, b'{"n":%d,"text":"%s"}' % (n, rng.randbytes(140).hex().encode())) for n in range(RECORDS))
    loader.load_records(4, 3, encode_segments(bodies))
    loader.finish(AT.index, AT.term)
    store = Store(root / "store")
    store.create_checkpoint(root / "checkpoint")
    store.close()
    return root / "checkpoint"


def _measure(checkpoint: Path, repository: Repository, root: Path) -> tuple[float, float]:
    """Return the speeds of a full backup and of its restore."""
    began = time.perf_counter()
    WriterLease(repository, "s1", clock_ms)
    known = find_reusable_content(repository, "c1", AT, ["world"], print, find_unreusable_objects(repository))
    maker = SnapshotBuilder(CheckpointReader(checkpoint), repository, known, Throttle(0), lambda _: None)
    manifest = maker.run(SnapshotRequest("s1", "c1", 1, AT), started_ms=clock_ms())
    repository.publish_manifest(manifest)
    backed_up = time.perf_counter()
    restore_node(root / f"node-{os.urandom(4).hex()}", repository, "s1", 1, "c2", {1: "127.0.0.1:1"})
    megabytes = manifest.totals.bytes_raw / 1e6
    return megabytes / (backed_up - began), megabytes / (time.perf_counter() - backed_up)
