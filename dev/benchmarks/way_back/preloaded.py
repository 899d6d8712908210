"""Starts a cluster that already contains many records, without sending a write.

The store is bulk-loaded as in a restore, which is about ten times as fast as writing through the log.
"""

import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from dev.benchmarks.records import CLASS, DATABASE, RECORD_BYTES, body, build_changed_body
from dev.harness.cluster import Cluster, set_variables
from dev.harness.paths import ROOT
from dev.harness.reference_segments import encode_segments
from quiesce import RID, Client
from quiesce.client import Coordinator
from quiesce.records import update
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    CreateProperty,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    SchemaChange,
)
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.daemon.process_pool import ProcessPool, TaskParent
from quiesce_core.schema.changes import build_new_database, change_schema
from quiesce_core.snapshot.lineage import Lineage, generate_cluster_id
from quiesce_core.snapshot.pages import PAGE_POSITIONS
from quiesce_node.data_directory import DataDirectory, NodeIdentity, write_identity
from quiesce_node.offline.salvage import clone_store_directory
from quiesce_node.raft import initialise_log
from quiesce_node.store import StoreLoader
from quiesce_node.store.table_writers import ClusterKey, LoadTarget, WrittenRecords, open_record_writer

TIMEOUT_S = 1_200
# The log position of the loaded store.
_LOG_INDEX = 1_000
_LOG_TERM = 1
# An undo pauses unless the log's clock is two seconds past the last write. That clock advances every two seconds.
_QUIET_S = 4.5


@dataclass(frozen=True)
class PreloadedCluster:
    """Three nodes and a coordinator. Their database has one class, with a unique index whose keys are scattered."""

    daemons: Cluster
    client: Client
    coordinator: Coordinator
    records: int
    record_cluster: int

    def change_records(self, count: int, random: Random) -> None:
        """Give randomly chosen records new texts, in one write."""
        positions = random.sample(range(self.records), count)
        operations = [
            update(RID(self.record_cluster, position), build_changed_body(scatter(position), random))
            for position in positions
        ]
        self.client.database(DATABASE).write(operations)

    def take_snapshot(self) -> str:
        """Take a snapshot, and return its id."""
        return self.coordinator.backups.create().wait().snapshot_id


def wait_until_quiet() -> None:
    """Let the fixed waits pass that follow a write. Inside a measurement, they would hide how its cost grows."""
    os.sync()
    time.sleep(_QUIET_S)


@contextmanager
def start_preloaded_cluster(directory: Path, records: int, *, as_vertices: bool = False) -> Iterator[PreloadedCluster]:
    """Yield a running cluster with this number of records. Afterwards, stop it and delete `directory`."""
    daemons = Cluster(directory, stable_leader=False)
    store, record_cluster = load_store(directory / "loaded", records, as_vertices=as_vertices)
    create_nodes(daemons, store)
    with (
        daemons,
        daemons.client(timeout_s=TIMEOUT_S) as client,
        Coordinator(daemons.coordinator_address, timeout=TIMEOUT_S, **daemons.credentials) as coordinator,
    ):
        yield PreloadedCluster(daemons, client, coordinator, records, record_cluster)
    shutil.rmtree(directory)


def load_store(directory: Path, records: int, *, as_vertices: bool = False) -> tuple[Path, int]:
    """Create a store in `directory`. Return the directory of its RocksDB files, and the id of its record cluster."""
    database = _define_database(super_classes=["V"] if as_vertices else [])
    [record_cluster] = next(definition.cluster_ids for definition in database.classes if definition.name == CLASS)
    return _load_store(directory, database, record_cluster, records), record_cluster


def scatter(position: int) -> int:
    """Return the unique key of a record. The modulus is prime, so no two positions below it get the same key."""
    return position * 2_654_435_761 % 1_000_000_007


def _define_database(super_classes: list[str]) -> Database:
    empty = build_new_database(DATABASE, 1, importing=False)
    field = IndexField(name="number", key_type="LONG", by=IndexField.BY_VALUE)
    index = IndexDefinition(name=f"{CLASS}.number", type="UNIQUE", class_name=CLASS, fields=[field], maintained=True)
    number = CreateProperty(class_name=CLASS, property=PropertyDefinition(name="number", type="LONG"))
    changes = [
        SchemaChange(create_class=ClassDefinition(name=CLASS, super_classes=super_classes)),
        SchemaChange(create_property=number),
        SchemaChange(create_index=index),
    ]
    return change_schema(empty.message, changes, next_cluster=empty.next_cluster, next_index=empty.next_index).message


def _load_store(directory: Path, database: Database, record_cluster: int, records: int) -> Path:
    """Create a store in `directory`, and return the directory of its RocksDB files."""
    # The workers import this module, which is not installed.
    with set_variables(PYTHONPATH=str(ROOT)):
        workers = ProcessPool(__name__, 2)
    with closing(workers):
        loader = StoreLoader(directory, workers=workers)
        loader.add_database(database)
        pages = [range(first, min(first + PAGE_POSITIONS, records)) for first in range(0, records, PAGE_POSITIONS)]
        page_ranges = workers.split_work(pages, lambda positions: len(positions) * RECORD_BYTES)
        write = partial(_write_records, loader.describe_target(), (database.id, record_cluster))
        for written in workers.run([partial(write, page_range) for page_range in page_ranges]):
            loader.add_records(written)
        loader.finish(_LOG_INDEX, _LOG_TERM)
    return loader.directory


def _write_records(target: LoadTarget, cluster: ClusterKey, pages: Sequence[range], _: TaskParent) -> WrittenRecords:
    rows = ((position, 1, RECORD_KIND_DOCUMENT, body(scatter(position))) for page in pages for position in page)
    with open_record_writer(target) as writer:
        for page, raw in encode_segments(rows):
            writer.add_segment(cluster, page, raw)
    return writer.written


def create_nodes(daemons: Cluster, store: Path) -> None:
    """Create the data directory of each node, with hard links to the table files of `store`."""
    lineage = Lineage(generate_cluster_id(), daemons.name)
    members = daemons.members
    for node in members:
        data = DataDirectory(daemons.data(node))
        data.path.mkdir()
        data.begin_initialization()
        clone_store_directory(store, data.store / store.name)
        shutil.copy(store.parent / "CURRENT", data.store)
        initialise_log(data.raft, index=_LOG_INDEX, term=_LOG_TERM, voters=list(members))
        write_identity(data.path, NodeIdentity.from_lineage(node, lineage, members, configured=members))
        data.finish_initialization()
