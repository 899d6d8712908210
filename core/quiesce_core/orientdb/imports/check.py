"""Finds all records of an export that cannot be imported, before the import writes anything.

A record cannot be imported if it is invalid, or if it duplicates a key in a unique index. Duplicate detection keeps
only a hash of each key in memory (8 bytes), and rereads the file to identify the records if any hash occurs twice.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce.errors import DuplicateKey, DuplicateKeyInExport, InvalidDocument, UnfitRecordInExport
from quiesce.indexing import IndexPlan, build_index_entries, decode_key, fill_index_field_defaults, plan_index
from quiesce.limits import GET_IDS, RECORD_BYTES
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.orientdb.imports.fragile_values import find_fragile_values
from quiesce_core.orientdb.imports.merging import DatabaseMerge
from quiesce_core.orientdb.imports.plan import ImportPlan, RecordConverter
from quiesce_core.orientdb.record_ids import format_rid
from quiesce_core.orientdb.record_text import ExportedRecord, RecordParseError
from quiesce_core.orientdb.survey import SkippedRecord
from quiesce_core.schema.bodies import FieldReader, make_field_reader, validate_and_read_class

if TYPE_CHECKING:
    from quiesce.client import AsyncClient

# Key hashes are partitioned to save memory: only one partition at a time is loaded into a set. A power of two.
_HASH_PARTITIONS = 64
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT

Rid = tuple[int, int]


@dataclass(frozen=True, slots=True)
class KeyConflict:
    """Two records with the same key in a unique index."""

    index: str
    # The key as JSON, for display.
    key: str
    # The record that already holds the key.
    rid: str
    # The record in the file that duplicates the key.
    other: str
    # The byte offset of `other` in the uncompressed file.
    byte: int
    # Whether `rid` is in the target database of a merge, rather than in the file.
    in_database: bool = False

    @property
    def holder(self) -> str:
        """The record that already holds the key, formatted for messages."""
        return f"{self.rid} in the database" if self.in_database else self.rid

    def __str__(self) -> str:
        return f"index {self.index}, key {self.key}: {self.holder} and {self.other} in the file"


@dataclass(frozen=True, slots=True)
class ClusterIndexes:
    """The indexes that cover one record cluster, and a reader for the indexed fields."""

    plans: tuple[IndexPlan, ...]
    read_fields: FieldReader
    field_positions: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class KeyLookup:
    """A key from the file that must be looked up in the target database of a merge, where it may already exist."""

    plan: IndexPlan
    entry: bytes
    record: ExportedRecord

    def decode_key_values(self, remap_rid: Callable[[str], str]) -> list[Any]:
        """Return the key's values, with links translated to the record ids that the database uses."""
        values, _ = decode_key(self.plan.fields, self.entry[len(self.plan.prefix) :])
        return [
            remap_rid(value) if value and index_field.key_type == "LINK" else value
            for value, index_field in zip(values, self.plan.fields, strict=True)
        ]


def _group_indexes_by_cluster(owners: Iterable[ClassDefinition], schema: Schema) -> dict[int, ClusterIndexes]:
    """Map each record cluster of the `owners` classes to its indexes in `schema`, omitting unindexed ones."""
    indexes = (index for index in schema.definition.indexes if index.maintained)
    maintained = [(index, plan_index(0, _complete_index_definition(index, schema))) for index in indexes]
    by_cluster: dict[int, ClusterIndexes] = {}
    for definition in owners:
        names = {to_lower_case(ancestor.name) for ancestor in schema.list_class_and_superclasses(definition.name)}
        plans = tuple(plan for index, plan in maintained if to_lower_case(index.class_name) in names)
        if plans:
            fields = list(dict.fromkeys(name for plan in plans for name in plan.names))
            field_positions = {name: position for position, name in enumerate(fields)}
            cluster_indexes = ClusterIndexes(plans, make_field_reader(fields), field_positions)
            by_cluster |= dict.fromkeys(definition.cluster_ids, cluster_indexes)
    return by_cluster


def _complete_index_definition(index: IndexDefinition, schema: Schema) -> IndexDefinition:
    """Return a copy of an index definition with the same defaults that the nodes would fill in."""
    completed = IndexDefinition()
    completed.CopyFrom(index)
    for index_field in completed.fields:
        fill_index_field_defaults(index_field, schema.find_property(index.class_name, index_field.name))
    return completed


class DuplicateKeyFinder:
    """Finds duplicate keys in unique indexes, in up to two passes over the file.

    The first pass calls `add_record_keys`, which collects key hashes. If `duplicate_count` is then nonzero, a second
    pass calls `find_key_conflicts` to identify the records.

    Args:
        cluster_indexes: the indexes of each record cluster, by its id in the file.
        existing_unique_indexes: for a merge, the names of the target database's unique indexes, which may already
            contain keys from the file.
    """

    def __init__(self, cluster_indexes: Mapping[int, ClusterIndexes], existing_unique_indexes: frozenset[str]) -> None:
        self._cluster_indexes = cluster_indexes
        self._existing_unique_indexes = existing_unique_indexes
        # The hashes of all keys by index name, split into _HASH_PARTITIONS arrays.
        self._hashes: dict[str, list[array[int]]] = {}
        # For the second pass: the first record that claimed each suspected duplicate key.
        self._key_owners: dict[bytes, Rid] = {}

    def extract_index_entries(self, record: ExportedRecord) -> list[tuple[IndexPlan, list[bytes]]]:
        """Validate a record, and return each index that covers it together with the record's encoded keys.

        Raises:
            InvalidDocument: the nodes would reject the record.
        """
        where = f"record {record.rid}"
        if len(record.body) > RECORD_BYTES:
            detail = f"its size of {len(record.body)} bytes exceeds the limit of {RECORD_BYTES} bytes"
            raise InvalidDocument(where=where, detail=detail)
        if record.kind != _DOCUMENT:
            return []
        validate_and_read_class(record.body, where)
        indexes = self._cluster_indexes.get(record.cluster)
        if indexes is None:
            return []
        _, values = indexes.read_fields(record.body)
        return [
            (plan, build_index_entries(plan, values, indexes.field_positions, b"", where)) for plan in indexes.plans
        ]

    def add_record_keys(self, record: ExportedRecord) -> list[KeyLookup]:
        """Store the hashes of a record's unique keys, and return the keys to look up in the target database.

        Raises:
            InvalidDocument: the nodes would reject the record.
        """
        lookups = []
        for plan, entries in self.extract_index_entries(record):
            if not plan.unique or plan.replaces_duplicates:
                continue
            partitions = self._hashes.get(plan.name)
            if partitions is None:
                partitions = [array("q") for _ in range(_HASH_PARTITIONS)]
                self._hashes[plan.name] = partitions
            for entry in entries:
                key_hash = hash(entry)
                partitions[key_hash & (_HASH_PARTITIONS - 1)].append(key_hash)
            if plan.name in self._existing_unique_indexes:
                lookups += [KeyLookup(plan, entry, record) for entry in entries]
        return lookups

    @property
    def duplicate_count(self) -> int:
        """The number of duplicate keys. A key shared by three records counts as two duplicates.

        A hash collision between different keys is also counted, with a probability of about 1 in 2^60.
        """
        return sum(
            len(partition) - len(set(partition)) for partitions in self._hashes.values() for partition in partitions
        )

    def find_duplicate_hashes(self, limit: int | None = None) -> dict[str, frozenset[int]]:
        """Return the hashes of duplicate keys by index, at most `limit` for each index."""
        hashes_by_index = {}
        for name, partitions in self._hashes.items():
            duplicates: list[int] = []
            for partition in partitions:
                if len(set(partition)) < len(partition) and (limit is None or len(duplicates) < limit):
                    duplicates += [key_hash for key_hash, occurrences in Counter(partition).items() if occurrences > 1]
            if duplicates:
                hashes_by_index[name] = frozenset(duplicates[:limit])
        return hashes_by_index

    def find_key_conflicts(
        self, record: ExportedRecord, duplicate_hashes: Mapping[str, frozenset[int]]
    ) -> list[KeyConflict]:
        """Return a conflict for each unique key of `record` that an earlier record already holds.

        Call this for every record in file order. Only keys whose hash is in `duplicate_hashes` (by index name) are
        tracked. A conflicting record claims none of its keys, because it will not be imported. Raises InvalidDocument.
        """
        claimed_keys: list[bytes] = []
        conflicts = []
        rid = record[:2]  # (record cluster id, position)
        for index, keys in self.extract_index_entries(record):
            hashes = duplicate_hashes.get(index.name, frozenset())
            for key in keys:
                if hash(key) not in hashes:
                    continue
                qualified_key = index.name.encode() + b"\0" + key
                owner_rid = self._key_owners.get(qualified_key)
                if owner_rid is None:
                    claimed_keys.append(qualified_key)
                    continue
                conflict = KeyConflict(
                    index=index.name,
                    key=index.format_entry_key(key),
                    rid=format_rid(owner_rid),
                    other=record.rid,
                    byte=record.offset,
                )
                conflicts.append(conflict)

        if not conflicts:
            self._key_owners |= dict.fromkeys(claimed_keys, rid)
        return conflicts


MAX_LISTED = 1_000
# A lookup returns the matching records, which may be large, so keep the batches small.
_LOOKUP_BATCH_SIZE = min(1_000, GET_IDS)


@dataclass(slots=True)
class ImportFaults:
    """The problems that an `ImportCheck` found."""

    # The first MAX_LISTED duplicate keys in unique indexes, and the total count.
    conflicts: list[KeyConflict] = field(default_factory=list)
    conflict_count: int = 0
    # The first MAX_LISTED records that the nodes would reject, and the total count.
    invalid_records: list[SkippedRecord] = field(default_factory=list)
    invalid_count: int = 0
    # Counts of values that only OrientDB's importer mishandles, by description. They never cause an error here.
    fragile_values: Counter[str] = field(default_factory=Counter)

    def build_error(self, file: Path) -> InvalidDocument | DuplicateKey | None:
        """Return the error that fails the import unless bad records are skipped, or None if there are none."""
        if self.invalid_records:
            invalid = self.invalid_records[0]
            return UnfitRecordInExport(
                file=file, count=self.invalid_count, rid=invalid.record, byte=invalid.byte, detail=invalid.reason
            )
        if self.conflicts:
            conflict = self.conflicts[0]
            return DuplicateKeyInExport(
                file=file,
                count=self.conflict_count,
                index=conflict.index,
                key=conflict.key,
                rid=conflict.holder,
                other=conflict.other,
                byte=conflict.byte,
            )
        return None


@dataclass(slots=True)
class ImportCheck:
    """Checks the records of a planned import, and collects the problems in `faults`.

    Attributes:
        plan: the file, and the new ids of its records.
        client, merge: for a merge, the client and the target database, whose constraints and keys also apply.
        on_skip: if set, records that cannot be imported are reported here and excluded from the plan's survey.
        on_progress: called with the fraction of the file read so far, from 0 to 1.
    """

    plan: ImportPlan
    client: AsyncClient | None = None
    merge: DatabaseMerge | None = None
    on_skip: Callable[[SkippedRecord], None] | None = None
    on_progress: Callable[[float], None] | None = None
    faults: ImportFaults = field(default_factory=ImportFaults)
    _rejected_rids: set[Rid] = field(default_factory=set)

    async def run(self) -> RecordConverter:
        """Find the records of an export file that the cluster would reject, and list them in `self.faults`.

        Nothing is written to the database. The file is read up to three times:

        1. Validate each record, and remember its unique keys, as hashes to save memory. A merge (an import into an
           existing database) also applies that database's constraints, and asks it whether the keys are taken.
        2. If a hash occurred twice, find the records that share the key.
        3. If the import skips rejected records, remove them from `self.plan`, and count the links again, because
           links to them now dangle.

        Return the record converter, which holds the link and date statistics for the import report.
        """
        converter = RecordConverter(self.plan, remap_links=False)
        survey = self.plan.survey
        merge = self.merge
        schema = merge.schema if merge else survey.build_schema()
        existing_unique_indexes = merge.list_existing_unique_indexes() if merge else frozenset()
        duplicate_finder = DuplicateKeyFinder(
            _group_indexes_by_cluster(survey.classes, schema), existing_unique_indexes
        )

        keys_to_look_up: list[KeyLookup] = []
        async for records in self._read_converted_records(converter):
            if self.plan.options.dry_run:
                # For the report only: count the values that OrientDB's own importer would not preserve.
                self.faults.fragile_values.update(find_fragile_values(records))
            for record in records:
                try:
                    if merge:
                        merge.check_record(record)
                    keys_to_look_up += duplicate_finder.add_record_keys(record)
                except InvalidDocument as error:
                    self._report_invalid_record(record, error)
                    rid = record[:2]
                    self._rejected_rids.add(rid)
            while len(keys_to_look_up) >= _LOOKUP_BATCH_SIZE:
                await self._report_keys_taken_in_database(keys_to_look_up[:_LOOKUP_BATCH_SIZE])
                del keys_to_look_up[:_LOOKUP_BATCH_SIZE]
        await self._report_keys_taken_in_database(keys_to_look_up)

        duplicate_count = duplicate_finder.duplicate_count
        if duplicate_count:
            await self._reread_and_report_duplicates(duplicate_finder)
            self.faults.conflict_count += duplicate_count
        return await self._exclude_skipped_and_recount_links(converter)

    async def _exclude_skipped_and_recount_links(self, converter: RecordConverter) -> RecordConverter:
        """Exclude the skipped records, and recount the links with a new converter, because some now dangle."""
        if self.on_skip is None or not self._rejected_rids:
            return converter
        for rid in self._rejected_rids:
            self.plan.survey.exclude_record(rid)
        converter = RecordConverter(self.plan, remap_links=False)
        async for _ in self._read_converted_records(converter):
            pass
        return converter

    async def _read_converted_records(self, converter: RecordConverter) -> AsyncIterator[list[ExportedRecord]]:
        with self.plan.survey.open_reader(ignore_malformed_record) as reader:
            for part in reader:
                if isinstance(part, list):
                    yield converter.convert(part)
                if self.on_progress:
                    self.on_progress(reader.progress)
                await asyncio.sleep(0)

    async def _report_keys_taken_in_database(self, lookups: list[KeyLookup]) -> None:
        """For a merge, report a conflict for each key in `lookups` that already exists in the target database."""
        if self.client is None or self.merge is None:
            return
        # A key may contain links, which must be looked up by the record ids that they will have after the merge.
        remap_rid = RecordConverter(self.plan).link_checker.remap_rid_text
        lookups_by_index: dict[str, list[tuple[KeyLookup, list[Any]]]] = {}
        for lookup in lookups:
            key = lookup.decode_key_values(remap_rid)
            lookups_by_index.setdefault(lookup.plan.name, []).append((lookup, key))

        for index_name, index_lookups in lookups_by_index.items():
            pending = index_lookups
            while pending:
                keys = [key for _, key in pending]
                response = await self.client.database(self.merge.schema.name).lookup(index_name, keys, limit=1)
                retries = []
                for (lookup, key), holders in zip(pending, response, strict=True):
                    if holders.truncated and not holders:
                        # The response hit its size limit before it reached this key.
                        retries.append((lookup, key))
                    for holder in holders:
                        self._report_conflict_with_database(lookup, str(holder.rid))
                pending = retries

    def _report_conflict_with_database(self, lookup: KeyLookup, holder_rid: str) -> None:
        conflict = KeyConflict(
            index=lookup.plan.name,
            key=lookup.plan.format_entry_key(lookup.entry),
            rid=holder_rid,
            other=lookup.record.rid,
            byte=lookup.record.offset,
            in_database=True,
        )
        self.faults.conflict_count += 1
        self._report_key_conflict(conflict, lookup.record)

    async def _reread_and_report_duplicates(self, finder: DuplicateKeyFinder) -> None:
        """Reread the file to report records with duplicate keys: all if they are to be skipped, else MAX_LISTED."""
        duplicate_hashes = finder.find_duplicate_hashes(None if self.on_skip else MAX_LISTED)
        async for records in self._read_converted_records(RecordConverter(self.plan, remap_links=False)):
            for record in records:
                if record[:2] in self._rejected_rids:
                    continue
                try:
                    conflicts = finder.find_key_conflicts(record, duplicate_hashes)
                except InvalidDocument:
                    continue
                for conflict in conflicts:
                    self._report_key_conflict(conflict, record)

    def _report_key_conflict(self, conflict: KeyConflict, record: ExportedRecord) -> None:
        if len(self.faults.conflicts) < MAX_LISTED:
            self.faults.conflicts.append(conflict)
        if self.on_skip and record[:2] not in self._rejected_rids:
            self._rejected_rids.add(record[:2])
            reason = f"key {conflict.key} of the unique index {conflict.index} is already used by {conflict.holder}"
            self.on_skip(SkippedRecord("records", record.rid, record.offset, reason))

    def _report_invalid_record(self, record: ExportedRecord, error: InvalidDocument) -> None:
        skipped = SkippedRecord("records", record.rid, record.offset, error.fields["detail"])
        self.faults.invalid_count += 1
        if len(self.faults.invalid_records) < MAX_LISTED:
            self.faults.invalid_records.append(skipped)
        if self.on_skip:
            self.on_skip(skipped)


def ignore_malformed_record(offset: int, rid: str, error: RecordParseError) -> None:
    """Ignore a malformed record, because the first pass over the file already reported it."""
