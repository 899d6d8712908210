"""Check the records of an export before the import writes anything, and find all that cannot be imported.

Duplicate keys in unique indexes need 8 bytes of memory for each key.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce import reasons
from quiesce.errors import DuplicateKey, InvalidDocument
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

# The hashes are split into parts. Only one part at a time is loaded into a set, to save memory.
_HASH_PARTITIONS = 64
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT

Rid = tuple[int, int]


@dataclass(frozen=True, slots=True)
class KeyConflict:
    """A key of a unique index that two records have."""

    index: str
    # The key as JSON, for output.
    key: str
    # `rid` already has the key: a record of the file, or of the database to merge into. `other` is another one of the
    # file.
    rid: str
    other: str
    # The byte offset of `other` in the unpacked file.
    byte: int
    in_database: bool = False

    @property
    def holder(self) -> str:
        """The record that has the key, as text for messages."""
        return f"{self.rid} of the database" if self.in_database else self.rid

    def __str__(self) -> str:
        return f"index {self.index}, key {self.key}: {self.holder} and {self.other} of the file"


@dataclass(frozen=True, slots=True)
class ClusterIndexes:
    """The indexes of the records of one record cluster."""

    plans: tuple[IndexPlan, ...]
    read_fields: FieldReader
    field_positions: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class KeyLookup:
    """A key that a record of the existing database may already have."""

    plan: IndexPlan
    entry: bytes
    record: ExportedRecord

    def decode_key_values(self, remap_rid: Callable[[str], str]) -> list[Any]:
        """Return the values of the key, with the new ids of records, because the database contains these."""
        values, _ = decode_key(self.plan.fields, self.entry[len(self.plan.prefix) :])
        return [
            remap_rid(value) if value and index_field.key_type == "LINK" else value
            for value, index_field in zip(values, self.plan.fields, strict=True)
        ]


def _group_indexes_by_cluster(owners: Iterable[ClassDefinition], schema: Schema) -> dict[int, ClusterIndexes]:
    """Return the indexes in `schema` for each record cluster of `owners`. Those without indexes are left out."""
    indexes = (index for index in schema.definition.indexes if index.maintained)
    maintained = [(index, plan_index(0, _complete_index_definition(index, schema))) for index in indexes]
    by_cluster: dict[int, ClusterIndexes] = {}
    for definition in owners:
        names = {to_lower_case(ancestor.name) for ancestor in schema.list_class_and_superclasses(definition.name)}
        plans = tuple(plan for index, plan in maintained if to_lower_case(index.class_name) in names)
        if plans:
            fields = list(dict.fromkeys(name for plan in plans for name in plan.names))
            cluster_indexes = ClusterIndexes(
                plans, make_field_reader(fields), {name: position for position, name in enumerate(fields)}
            )
            by_cluster |= dict.fromkeys(definition.cluster_ids, cluster_indexes)
    return by_cluster


def _complete_index_definition(index: IndexDefinition, schema: Schema) -> IndexDefinition:
    """Return an index definition completed like on the nodes."""
    completed = IndexDefinition()
    completed.CopyFrom(index)
    for index_field in completed.fields:
        fill_index_field_defaults(index_field, schema.find_property(index.class_name, index_field.name))
    return completed


class DuplicateKeyFinder:
    """Finds duplicate keys in two passes: `add_record_keys`, then `find_key_conflicts` if `duplicate_count` is not 0.

    Args (of the constructor):
        cluster_indexes: the indexes of each record cluster, by its id in the file.
        existing_unique_indexes: names of the unique indexes of an existing database, which may already contain keys of
            the file.
    """

    def __init__(self, cluster_indexes: Mapping[int, ClusterIndexes], existing_unique_indexes: frozenset[str]) -> None:
        self._cluster_indexes = cluster_indexes
        self._existing_unique_indexes = existing_unique_indexes
        # The hashes of all keys of an index, in _HASH_PARTITIONS parts.
        self._hashes: dict[str, list[array[int]]] = {}
        self._key_owners: dict[bytes, Rid] = {}

    def extract_index_entries(self, record: ExportedRecord) -> list[tuple[IndexPlan, list[bytes]]]:
        """Return the keys of a record, by index.

        Raises:
            InvalidDocument: the nodes would refuse the record.
        """
        where = f"record {record.rid}"
        if len(record.body) > RECORD_BYTES:
            detail = f"it has {len(record.body)} bytes, and the limit is {RECORD_BYTES} bytes"
            raise InvalidDocument(where=where, detail=detail)
        if record.kind != _DOCUMENT:
            return []
        validate_and_read_class(record.body, where)
        indexes = self._cluster_indexes.get(record.cluster)
        if indexes is None:
            return []
        values = indexes.read_fields(record.body)[1]
        return [
            (plan, build_index_entries(plan, values, indexes.field_positions, b"", where)) for plan in indexes.plans
        ]

    def add_record_keys(self, record: ExportedRecord) -> list[KeyLookup]:
        """Remember the keys of a record. Return those that the existing database may already contain.

        Raises:
            InvalidDocument: the nodes would refuse the record.
        """
        lookups = []
        for plan, entries in self.extract_index_entries(record):
            if not plan.unique or plan.replaces_duplicates:
                continue
            hashes = self._hashes.get(plan.name) or self._hashes.setdefault(
                plan.name, [array("q") for _ in range(_HASH_PARTITIONS)]
            )
            for entry in entries:
                key_hash = hash(entry)
                hashes[key_hash & _HASH_PARTITIONS - 1].append(key_hash)
            if plan.name in self._existing_unique_indexes:
                lookups += [KeyLookup(plan, entry, record) for entry in entries]
        return lookups

    @property
    def duplicate_count(self) -> int:
        """The number of duplicate keys; a key of three records counts as two.

        Different keys with the same hash are counted, too. The probability is about 1 in 2^60.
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
        """Return the keys of a record that an earlier record has. A record with such a key does not own any keys.

        Call this for all records in the order of the file. Raises InvalidDocument.
        """
        claimed_keys: list[bytes] = []
        conflicts = []
        rid = record[:2]
        for plan, entries in self.extract_index_entries(record):
            hashes = duplicate_hashes.get(plan.name, frozenset())
            for entry in entries:
                if hash(entry) not in hashes:
                    continue
                holder = self._key_owners.get(plan.name.encode() + b"\0" + entry)
                if holder is None:
                    claimed_keys.append(plan.name.encode() + b"\0" + entry)
                else:
                    conflicts.append(
                        KeyConflict(
                            plan.name, plan.format_entry_key(entry), format_rid(holder), record.rid, record.offset
                        )
                    )
        if not conflicts:
            self._key_owners |= dict.fromkeys(claimed_keys, rid)
        return conflicts


MAX_LISTED = 1_000
# The answer contains the records that were found. They may be large, so ask for few keys at once.
_LOOKUP_BATCH_SIZE = min(1_000, GET_IDS)


@dataclass(slots=True)
class ImportFaults:
    """The result of a check."""

    # Duplicate keys in unique indexes: the first MAX_LISTED of them, and their number.
    conflicts: list[KeyConflict] = field(default_factory=list)
    conflict_count: int = 0
    # Records that the nodes would refuse: the first MAX_LISTED of them, and their number.
    invalid_records: list[SkippedRecord] = field(default_factory=list)
    invalid_count: int = 0
    # Values that only OrientDB's import has problems with, by description. They never cause an error.
    fragile_values: Counter[str] = field(default_factory=Counter)

    def build_error(self, file: Path) -> InvalidDocument | DuplicateKey | None:
        """Return the error that stops the import, unless these records are skipped."""
        if self.invalid_records:
            invalid = self.invalid_records[0]
            return reasons.unfit_record_in_export(
                file=file, count=self.invalid_count, rid=invalid.record, byte=invalid.byte, detail=invalid.reason
            )
        if self.conflicts:
            conflict = self.conflicts[0]
            return reasons.duplicate_key_in_export(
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
    """Checks the records of a plan.

    Args (of the constructor):
        plan: the file, and the new ids of its records.
        client, merge: for a merge, the cluster and the existing database, whose rules and keys apply too.
        on_skip: called for each record that cannot be imported. The plan's survey excludes the record from then on.
        on_progress: called with the part of the file that was read, 0 to 1.
    """

    plan: ImportPlan
    client: AsyncClient | None = None
    merge: DatabaseMerge | None = None
    on_skip: Callable[[SkippedRecord], None] | None = None
    on_progress: Callable[[float], None] | None = None
    faults: ImportFaults = field(default_factory=ImportFaults)
    _rejected_rids: set[Rid] = field(default_factory=set)

    async def run(self) -> RecordConverter:
        """Check all records. Return the converter that converted them, with its counts."""
        converter = RecordConverter(self.plan, remap_links=False)
        survey = self.plan.survey
        merge = self.merge
        cluster_indexes = _group_indexes_by_cluster(survey.classes, merge.schema if merge else survey.build_schema())
        finder = DuplicateKeyFinder(cluster_indexes, merge.list_existing_unique_indexes() if merge else frozenset())
        lookups: list[KeyLookup] = []
        async for records in self._read_converted_records(converter):
            if self.plan.options.dry_run:
                self.faults.fragile_values.update(find_fragile_values(records))
            for record in records:
                try:
                    if merge:
                        merge.check_record(record)
                    lookups += finder.add_record_keys(record)
                except InvalidDocument as error:
                    self._report_invalid_record(record, error)
                    self._rejected_rids.add(record[:2])
            while len(lookups) >= _LOOKUP_BATCH_SIZE:
                await self._find_conflicts_in_database(lookups[:_LOOKUP_BATCH_SIZE])
                del lookups[:_LOOKUP_BATCH_SIZE]
        await self._find_conflicts_in_database(lookups)
        duplicate_count = finder.duplicate_count
        if duplicate_count:
            await self._find_conflicts_in_file(finder)
            self.faults.conflict_count += duplicate_count
        return await self._exclude_rejected_records(converter)

    async def _exclude_rejected_records(self, converter: RecordConverter) -> RecordConverter:
        """Exclude the skipped records. Links to them are dangling now, so check all links again."""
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

    async def _find_conflicts_in_database(self, lookups: list[KeyLookup]) -> None:
        """Find keys that records of the existing database already have."""
        if self.client is None or self.merge is None:
            return
        remap_rid = RecordConverter(self.plan).link_checker.remap_rid_text
        by_index: dict[str, list[tuple[KeyLookup, list[Any]]]] = {}
        for lookup in lookups:
            by_index.setdefault(lookup.plan.name, []).append((lookup, lookup.decode_key_values(remap_rid)))
        for index, index_lookups in by_index.items():
            pending = index_lookups
            while pending:
                response = await self.client.database(self.merge.schema.name).lookup(
                    index, [key for _, key in pending], limit=1
                )
                retries = []
                for (lookup, key), holders in zip(pending, response, strict=True):
                    if holders.truncated and not holders:
                        # The answer was full before it reached this key.
                        retries.append((lookup, key))
                    for holder in holders:
                        text = lookup.plan.format_entry_key(lookup.entry)
                        record = lookup.record
                        conflict = KeyConflict(
                            index, text, str(holder.rid), record.rid, record.offset, in_database=True
                        )
                        self.faults.conflict_count += 1
                        self._report_key_conflict(conflict, record)
                pending = retries

    async def _find_conflicts_in_file(self, finder: DuplicateKeyFinder) -> None:
        """Find the records with duplicate keys: all of them if they are skipped, otherwise the first MAX_LISTED."""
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
            reason = f"key {conflict.key} of the unique index {conflict.index} belongs to {conflict.holder}"
            self.on_skip(SkippedRecord("records", record.rid, record.offset, reason))

    def _report_invalid_record(self, record: ExportedRecord, error: InvalidDocument) -> None:
        skipped = SkippedRecord("records", record.rid, record.offset, error.fields["detail"])
        self.faults.invalid_count += 1
        if len(self.faults.invalid_records) < MAX_LISTED:
            self.faults.invalid_records.append(skipped)
        if self.on_skip:
            self.on_skip(skipped)


def ignore_malformed_record(offset: int, rid: str, error: RecordParseError) -> None:
    """Ignore the record: the first pass over the file has already reported it."""
