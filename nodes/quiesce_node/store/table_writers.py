"""Writes the table files that a `StoreLoader` ingests. Nothing here opens the store, so any process can write a part.

A `RecordWriter` writes a range of records, and sorts their index entries into runs. Once all records are written,
`write_index_range` merges one range of index keys from the runs of all writers.
"""

import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import DuplicateKey, InvalidDocument
from quiesce.indexing import IndexPlan, plan_index
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce_core._native import segment_checksum, segment_rows
from quiesce_core.daemon.process_pool import TaskParent
from quiesce_core.snapshot.pages import find_highest_version, get_position_range, parse_record_count
from quiesce_node.store import keys
from quiesce_node.store.engine import AddEntries, open_table_writer
from quiesce_node.store.index_sort import BATCH_BYTES, IndexMerger, IndexSorter, SortedRun

# The size limit for one table file, before compression.
MAX_TABLE_BYTES = 128 << 20

# A database id and a record cluster id.
ClusterKey = tuple[int, int]


class UnfitIndex(Exception):
    """An index cannot be rebuilt from the restored records. `detail` explains why."""

    def __init__(self, database: str, index: str, detail: str) -> None:
        super().__init__(database, index, detail)
        self.database = database
        self.index = index
        self.detail = detail


class TargetIndex(NamedTuple):
    """An index of the new store, and the record clusters that it covers."""

    database_id: int
    database_name: str
    definition: IndexDefinition
    clusters: list[int]

    def build_plan(self) -> IndexPlan:
        """Return the plan of the index, which cannot be pickled."""
        return plan_index(self.database_id, self.definition)


class LoadTarget(NamedTuple):
    """What a writer needs to know about the new store."""

    # Receives the table files and the sorted runs.
    directory: Path
    # In key order: by database id, and then by index id.
    indexes: list[TargetIndex]
    # Set for a standby, whose promotion needs the highest record versions without reading the records.
    tracks_versions: bool

    def allocate_path(self, suffix: str) -> Path:
        """Return a path that no other process uses."""
        return self.directory / f"{uuid.uuid4().hex}{suffix}"


@dataclass(slots=True)
class ClusterTotals:
    """The metadata that follows from some records of one record cluster."""

    next_position: int = 0
    records: int = 0
    # The sum of the record hashes, which becomes the record cluster's checksum.
    hash_sum: int = 0
    highest_version: int = 0
    pages: set[int] = field(default_factory=set)

    def add(self, other: ClusterTotals) -> None:
        """Include further records."""
        self.next_position = max(self.next_position, other.next_position)
        self.records += other.records
        self.hash_sum += other.hash_sum
        self.highest_version = max(self.highest_version, other.highest_version)
        self.pages |= other.pages


@dataclass(slots=True)
class WrittenRecords:
    """The output of one or more `RecordWriter`s."""

    tables: list[Path] = field(default_factory=list)
    runs: list[SortedRun] = field(default_factory=list)
    clusters: defaultdict[ClusterKey, ClusterTotals] = field(default_factory=lambda: defaultdict(ClusterTotals))


@contextmanager
def open_record_writer(target: LoadTarget) -> Iterator[RecordWriter]:
    """Yield a writer, whose `written` is complete after the `with` block. Raises DiskFailed and OSError."""
    sorter = IndexSorter(target.allocate_path(".runs"))
    with ExitStack() as open_table:
        writer = RecordWriter(target, sorter, open_table)
        yield writer
    writer.written.runs = sorter.finish()


class RecordWriter:
    """Writes segments to table files, and passes their records to the index sort. See `open_record_writer`."""

    def __init__(self, target: LoadTarget, sorter: IndexSorter, open_table: ExitStack) -> None:
        self.written = WrittenRecords()
        self._target = target
        self._sorter = sorter
        self._open_table = open_table
        # The record cluster, the uncompressed size and the writer of the open table.
        self._table_cluster: ClusterKey | None = None
        self._table_bytes = 0
        self._add_entries: AddEntries
        # Each index with the name of its database.
        self._indexes: defaultdict[ClusterKey, list[tuple[str, IndexPlan]]] = defaultdict(list)
        for index in target.indexes:
            plan = index.build_plan()
            for cluster in index.clusters:
                self._indexes[index.database_id, cluster].append((index.database_name, plan))

    def add_segment(self, cluster: ClusterKey, page: int, raw: bytes, checksum: bytes = b"") -> None:
        """Write a well-formed segment. Its `checksum` is computed here if it is empty.

        Raises:
            DamagedStore: the records of a record cluster are not in order. The `with` block raises this.
            UnfitIndex: a record cannot be indexed.
        """
        key_prefix = keys.CLUSTER.pack(*cluster)
        for database_name, index in self._indexes[cluster]:
            try:
                self._sorter.add_segment(index, key_prefix, page, raw)
            except InvalidDocument as error:
                detail = "record {where} cannot be indexed: {detail}".format_map(error.fields)
                raise UnfitIndex(database_name, index.name, detail) from None

        if cluster != self._table_cluster or self._table_bytes >= MAX_TABLE_BYTES:
            self._begin_table(cluster)
        self._add_entries(segment_rows(key_prefix, page, raw))
        self._table_bytes += len(raw)

        totals = ClusterTotals(
            next_position=get_position_range(page, raw).stop,
            records=parse_record_count(raw),
            hash_sum=int.from_bytes(checksum or segment_checksum(page, raw)),
            highest_version=find_highest_version(raw) if self._target.tracks_versions else 0,
            pages={page},
        )
        self.written.clusters[cluster].add(totals)

    def _begin_table(self, cluster: ClusterKey) -> None:
        self._open_table.close()
        path = self._target.allocate_path(".sst")
        self._add_entries = self._open_table.enter_context(open_table_writer(path))
        self._table_cluster = cluster
        self._table_bytes = 0
        self.written.tables.append(path)


def write_index_range(
    target: LoadTarget, runs: list[SortedRun], begin: bytes, end: bytes, parent: TaskParent
) -> list[Path]:
    """Write the index entries from `begin` up to, but not including, `end` to table files, and return their paths.

    The progress items are numbers of written entries.

    Raises:
        UnfitIndex: the records violate a unique index.
        DiskFailed, OSError: a disk operation failed, or the disk is full.
    """
    merger = IndexMerger(runs, begin, end)
    batches_per_table = MAX_TABLE_BYTES // BATCH_BYTES
    tables = []
    for index in target.indexes:
        batches = merger.iter_batches(index.build_plan())
        try:
            # Each iteration writes one table, and consumes as many of the remaining batches as fit in it.
            for first in batches:
                tables.append(target.allocate_path(".sst"))
                with open_table_writer(tables[-1]) as add_entries:
                    for batch in islice(chain([first], batches), batches_per_table):
                        add_entries(batch.items())
                        parent.report(len(batch))
        except DuplicateKey as error:
            detail = "records {rid} and {other} have the same key {key}".format_map(error.fields)
            raise UnfitIndex(index.database_name, index.definition.name, detail) from None
    return tables
