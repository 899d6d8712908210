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
from typing import Any

from quiesce.errors import DuplicateKeyInExport, InvalidDocument, UnfitRecordInExport
from quiesce.indexing import IndexPlan, complete, decode_key, entries_of, plan_index
from quiesce.limits import GET_IDS, RECORD_BYTES
from quiesce.orientdb.import_plan import ImportClient, ImportPlan, RecordConverter
from quiesce.orientdb.record_ids import rid_text
from quiesce.orientdb.record_text import ExportedRecord, NotARecord
from quiesce.orientdb.sections import lineage
from quiesce.orientdb.survey import SkippedRecord
from quiesce.records.body import Reader, class_of, reader
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import ClassDefinition, IndexDefinition
from quiesce.v1.record_pb2 import RecordKind

# The hashes are split into parts. Only one part at a time is loaded into a set, to save memory.
_PARTS = 64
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
    read: Reader
    places: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class KeyLookup:
    """A key that a record of the existing database may already have."""

    plan: IndexPlan
    entry: bytes
    record: ExportedRecord

    def values(self, follow: Callable[[str], str]) -> list[Any]:
        """Return the values of the key, with the new ids of records, because the database contains these."""
        values, _ = decode_key(self.plan.fields, self.entry[len(self.plan.prefix) :])
        return [
            follow(value) if value and part.key_type == "LINK" else value
            for value, part in zip(values, self.plan.fields, strict=True)
        ]


def indexes_by_cluster(
    classes: Iterable[ClassDefinition], indexes: Iterable[IndexDefinition]
) -> dict[int, ClusterIndexes]:
    """Return the indexes of each record cluster by its id. Record clusters without indexes are left out."""
    named = {lower_case(one.name): one for one in classes}
    maintained = [(one, plan_index(0, _completed(one, named))) for one in indexes if one.maintained]
    found: dict[int, ClusterIndexes] = {}
    for definition in named.values():
        names = {lower_case(one.name) for one in lineage(definition.name, named)}
        plans = tuple(plan for one, plan in maintained if lower_case(one.class_name) in names)
        if plans:
            fields = list(dict.fromkeys(name for plan in plans for name in plan.names))
            keys = ClusterIndexes(plans, reader(fields), {name: place for place, name in enumerate(fields)})
            found |= dict.fromkeys(definition.cluster_ids, keys)
    return found


def _completed(index: IndexDefinition, named: Mapping[str, ClassDefinition]) -> IndexDefinition:
    """Return an index definition completed like on the nodes."""
    completed = IndexDefinition()
    completed.CopyFrom(index)
    declared = {prop.name: prop for one in reversed(lineage(index.class_name, named)) for prop in one.properties}
    for part in completed.fields:
        complete(part, declared.get(part.name))
    return completed


class UniqueKeys:
    """Finds duplicate keys in two passes. First call `add` for all records. If `count` is not 0, `shared` finds them.

    Args (of the constructor):
        keys: the indexes of each record cluster, by its id in the file.
        there: names of the unique indexes of an existing database, which may already contain keys of the file.
    """

    def __init__(self, keys: Mapping[int, ClusterIndexes], there: frozenset[str] = frozenset()) -> None:
        self._keys = keys
        self._there = there
        # The hashes of all keys of an index, in _PARTS parts.
        self._hashes: dict[str, list[array[int]]] = {}
        self._first: dict[bytes, Rid] = {}

    def entries(self, record: ExportedRecord) -> list[tuple[IndexPlan, list[bytes]]]:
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
        class_of(record.body, where)
        keys = self._keys.get(record.cluster)
        if keys is None:
            return []
        values = keys.read(record.body)[1]
        return [(plan, entries_of(plan, values, keys.places, b"", where)) for plan in keys.plans]

    def add(self, record: ExportedRecord) -> list[KeyLookup]:
        """Remember the keys of a record. Return those that the existing database may already contain.

        Raises:
            InvalidDocument: the nodes would refuse the record.
        """
        questions = []
        for plan, entries in self.entries(record):
            if not plan.unique or plan.takes_over:
                continue
            hashes = self._hashes.get(plan.name) or self._hashes.setdefault(
                plan.name, [array("q") for _ in range(_PARTS)]
            )
            for entry in entries:
                number = hash(entry)
                hashes[number & _PARTS - 1].append(number)
            if plan.name in self._there:
                questions += [KeyLookup(plan, entry, record) for entry in entries]
        return questions

    @property
    def count(self) -> int:
        """The number of duplicate keys; a key of three records counts as two.

        Different keys with the same hash are counted, too. The probability is about 1 in 2^60.
        """
        return sum(len(part) - len(set(part)) for one in self._hashes.values() for part in one)

    def suspects(self, limit: int | None = None) -> dict[str, frozenset[int]]:
        """Return the hashes of duplicate keys by index, at most `limit` for each index."""
        found = {}
        for name, one in self._hashes.items():
            twice: list[int] = []
            for part in one:
                if len(set(part)) < len(part) and (limit is None or len(twice) < limit):
                    twice += [number for number, times in Counter(part).items() if times > 1]
            if twice:
                found[name] = frozenset(twice[:limit])
        return found

    def shared(self, record: ExportedRecord, suspects: Mapping[str, frozenset[int]]) -> list[KeyConflict]:
        """Return the keys of a record that an earlier record has. A record with such a key does not own any keys.

        Call this for all records in the order of the file. Raises InvalidDocument.
        """
        mine: list[bytes] = []
        found = []
        rid = record[:2]
        for plan, entries in self.entries(record):
            hashes = suspects.get(plan.name, frozenset())
            for entry in entries:
                if hash(entry) not in hashes:
                    continue
                holder = self._first.get(plan.name.encode() + b"\0" + entry)
                if holder is None:
                    mine.append(plan.name.encode() + b"\0" + entry)
                else:
                    found.append(KeyConflict(plan.name, plan.text(entry), rid_text(holder), record.rid, record.byte))
        if not found:
            self._first |= dict.fromkeys(mine, rid)
        return found


LISTED = 1_000
# The answer contains the records that were found. They may be large, so ask for few keys at once.
_QUESTIONS = min(1_000, GET_IDS)


@dataclass(slots=True)
class ImportFaults:
    """The result of a check."""

    # Duplicate keys in unique indexes: the first LISTED of them, and their number.
    shared: list[KeyConflict] = field(default_factory=list)
    shared_count: int = 0
    # Records that the nodes would refuse: the first LISTED of them, and their number.
    unfit: list[SkippedRecord] = field(default_factory=list)
    unfit_count: int = 0

    def error(self, file: Path) -> UnfitRecordInExport | DuplicateKeyInExport | None:
        """Return the error that stops the import, unless these records are skipped."""
        if self.unfit:
            unfit = self.unfit[0]
            return UnfitRecordInExport(
                file=file, count=self.unfit_count, rid=unfit.record, byte=unfit.byte, detail=unfit.reason
            )
        if self.shared:
            shared = self.shared[0]
            return DuplicateKeyInExport(
                file=file,
                count=self.shared_count,
                index=shared.index,
                key=shared.key,
                rid=shared.holder,
                other=shared.other,
                byte=shared.byte,
            )
        return None


@dataclass(slots=True)
class ImportCheck:
    """Checks the records of a plan.

    Args (of the constructor):
        plan: the file, and the new ids of its records.
        keys: the indexes of each record cluster, by its id in the file.
        client, database, there: for a merge, the existing database and the names of its unique indexes.
        check_record: for a merge, a further check of each record. It raises InvalidDocument.
        skip: called for each record that cannot be imported. The plan's survey excludes the record from then on.
        read: called with the part of the file that was read, 0 to 1.
    """

    plan: ImportPlan
    keys: dict[int, ClusterIndexes]
    client: ImportClient | None = None
    database: str = ""
    there: frozenset[str] = frozenset()
    check_record: Callable[[ExportedRecord], None] | None = None
    skip: Callable[[SkippedRecord], None] | None = None
    read: Callable[[float], None] | None = None
    found: ImportFaults = field(default_factory=ImportFaults)

    async def run(self) -> RecordConverter:
        """Check all records. Return the converter that converted them, with its counts."""
        converter = RecordConverter(self.plan, moving=False)
        unique = UniqueKeys(self.keys, self.there)
        lost: set[tuple[int, int]] = set()
        questions: list[KeyLookup] = []
        async for records in self._records(converter):
            for record in records:
                try:
                    if self.check_record:
                        self.check_record(record)
                    questions += unique.add(record)
                except InvalidDocument as error:
                    self._unfit(record, error)
                    lost.add(record[:2])
            while len(questions) >= _QUESTIONS:
                await self._ask(questions[:_QUESTIONS], lost)
                del questions[:_QUESTIONS]
        await self._ask(questions, lost)
        count = unique.count
        if count:
            await self._name_shared(unique, lost)
            self.found.shared_count += count
        return await self._without(lost, converter)

    async def _without(self, lost: set[tuple[int, int]], converter: RecordConverter) -> RecordConverter:
        """Exclude the skipped records. Links to them are dangling now, so check all links again."""
        if self.skip is None or not lost:
            return converter
        for rid in lost:
            self.plan.found.skip(rid)
        converter = RecordConverter(self.plan, moving=False)
        async for _ in self._records(converter):
            pass
        return converter

    async def _records(self, converter: RecordConverter) -> AsyncIterator[list[ExportedRecord]]:
        with self.plan.found.reader(ignore_refused) as reader:
            for part in reader:
                if isinstance(part, list):
                    yield converter.convert(part)
                if self.read:
                    self.read(reader.progress)
                await asyncio.sleep(0)

    async def _ask(self, questions: list[KeyLookup], lost: set[tuple[int, int]]) -> None:
        """Find keys that records of the existing database already have."""
        if self.client is None:
            return
        follow = RecordConverter(self.plan).check.follow
        by_index: dict[str, list[tuple[KeyLookup, list[Any]]]] = {}
        for one in questions:
            by_index.setdefault(one.plan.name, []).append((one, one.values(follow)))
        for index, asked in by_index.items():
            waiting = asked
            while waiting:
                answer = await self.client.lookup(self.database, index, [key for _, key in waiting], limit=1)
                again = []
                for (one, key), holders in zip(waiting, answer, strict=True):
                    if holders.truncated and not holders:
                        # The answer was full before it reached this key.
                        again.append((one, key))
                    for holder in holders:
                        text, record = one.plan.text(one.entry), one.record
                        shared = KeyConflict(index, text, str(holder.rid), record.rid, record.byte, in_database=True)
                        self.found.shared_count += 1
                        self._shared(shared, record, lost)
                waiting = again

    async def _name_shared(self, unique: UniqueKeys, lost: set[tuple[int, int]]) -> None:
        """Find the records with duplicate keys: all of them if they are skipped, otherwise the first LISTED."""
        suspects = unique.suspects(None if self.skip else LISTED)
        async for records in self._records(RecordConverter(self.plan, moving=False)):
            for record in records:
                if record[:2] in lost:
                    continue
                try:
                    found = unique.shared(record, suspects)
                except InvalidDocument:
                    continue
                for one in found:
                    self._shared(one, record, lost)

    def _shared(self, one: KeyConflict, record: ExportedRecord, lost: set[tuple[int, int]]) -> None:
        if len(self.found.shared) < LISTED:
            self.found.shared.append(one)
        if self.skip and record[:2] not in lost:
            lost.add(record[:2])
            reason = f"key {one.key} of the unique index {one.index} belongs to {one.holder}"
            self.skip(SkippedRecord("records", record.rid, record.byte, reason))

    def _unfit(self, record: ExportedRecord, error: InvalidDocument) -> None:
        one = SkippedRecord("records", record.rid, record.byte, error.fields["detail"])
        self.found.unfit_count += 1
        if len(self.found.unfit) < LISTED:
            self.found.unfit.append(one)
        if self.skip:
            self.skip(one)


def ignore_refused(byte: int, rid: str, error: NotARecord) -> None:
    """Ignore the record: the first pass over the file has already reported it."""
