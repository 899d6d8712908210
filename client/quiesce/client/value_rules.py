"""Applies a database's *value rules* to record operations and their results: its property types, defaults and zone.

Reading the schema for each call would double its cost. The client therefore assumes that a database has no such rules,
or still has the ones that it saw last. It fetches the schema only if a node's digest of the rules differs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import TYPE_CHECKING

from quiesce import clocks
from quiesce.caching import load_in_task
from quiesce.client.results import GetResult, WriteResult
from quiesce.client.writes import check_operations
from quiesce.errors import (
    UNCERTAIN_WRITE,
    DatabaseImporting,
    InvalidRequest,
    ReadTooLarge,
    StatementNotSupported,
    UnfitValue,
    UnknownDatabase,
    ValueRulesChanged,
    note_interrupt,
)
from quiesce.records import RID, RawRecord, Record, RecordKind, arguments
from quiesce.records.record import restore_dates
from quiesce.records.schema import Schema
from quiesce.rpc.method import Idempotency
from quiesce.sql.known_definitions import KnownDefinition
from quiesce.sql.times import contains_time
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Operation

if TYPE_CHECKING:
    from quiesce.client.raw import AsyncRawClient
    from quiesce.client.watch import WatchEvent

_WITHOUT_RULES = KnownDefinition(Database())
# The least time that is left for a request after an earlier one of the same call. It then fails with its own timeout.
_MIN_TIMEOUT_S = 0.001
# A read of up to this many records is probably the first half of a read-modify-write.
_MAX_REMEMBERED_RECORDS = 4


class ValueRules:
    """The calls on one database that depend on its value rules. `AsyncDatabase` describes their arguments."""

    def __init__(self, raw: AsyncRawClient, database: str) -> None:
        self._raw = raw
        self.name = database
        # The records of the last small read. An update of them can compare its values without reading them again.
        self._last_read: Sequence[records_pb2.Record] = ()

    async def get(
        self, ids: Iterable[RID | str], timeout_s: float, *, stale: bool = False, min_index: int = 0
    ) -> GetResult:
        """Read records by id."""
        response = await self._raw.get(self.name, ids, stale=stale, min_index=min_index, timeout_s=timeout_s)
        result = GetResult.from_records(response.index, map(Record.from_proto, response.records))
        if len(result) <= _MAX_REMEMBERED_RECORDS:
            self._last_read = response.records
        if digest := response.value_rules_digest:
            await self.restore_dates(digest, result.values(), timeout_s, stale=stale, min_index=min_index)
        return result

    async def update(self, operation: Operation, timeout_s: float) -> Record:
        """Apply the update of a document, and return the record as it was stored."""
        [written], [completed] = await self.write([operation], timeout_s)
        record = Record.from_body(written.rid, written.version, RecordKind.DOCUMENT, completed.update.body)
        return restore_dates(record, self._get_known().schema) if contains_time(record) else record

    async def write(self, operations: Sequence[Operation], timeout_s: float) -> tuple[WriteResult, Sequence[Operation]]:
        """Complete the operations with the database's current rules, and apply them. Also return them as completed."""
        operations = arguments.check_list("operations", operations, "operations, such as [create(...)]")
        deadline_s = clocks.monotonic() + timeout_s
        known = self._get_known()
        current_digest = None
        with note_interrupt(UNCERTAIN_WRITE):
            try:
                has_rules = known.schema.has_value_rules
                completed = await self._complete(operations, known, deadline_s) if has_rules else operations
                remaining_s = timeout_s if completed is operations else _compute_remaining_s(deadline_s)
                digest = known.schema.value_rules_digest
                result = await self._raw.write(self.name, completed, value_rules_digest=digest, timeout_s=remaining_s)
            except ValueRulesChanged as error:
                current_digest = bytes.fromhex(error.fields["digest"])
            except UnfitValue, StatementNotSupported:
                # The rule that refuses the operations may no longer exist.
                pass
            except InvalidRequest as error:
                # A node of 0.7.0 refuses the digest as an unknown field. Any other cause recurs without the digest.
                if not error.is_remote:
                    raise
            else:
                return result, completed

            # These rules were current during the call, so the write needs no digest, and changes cannot starve it.
            known = await self._load(current_digest, _compute_remaining_s(deadline_s))
            completed = await self._complete(operations, known, deadline_s)
            return await self._raw.write(self.name, completed, timeout_s=_compute_remaining_s(deadline_s)), completed

    async def _complete(
        self, operations: Sequence[Operation], known: KnownDefinition, deadline_s: float
    ) -> Sequence[Operation]:
        check_operations(operations)
        if not (incomplete := known.screen.find_incomplete(operations)):
            return operations
        # Deferred, because the SQL engine is slow to import.
        from quiesce.sql.writes.completion import WriteCompletion

        completion = WriteCompletion(known.schema, operations, incomplete)
        remembered = self._recall_records(operations) if completion.needed_rids else {}
        missing_rids = [rid for rid in completion.needed_rids if rid not in remembered]
        return completion.finish([*remembered.values(), *await self._read_records(missing_rids, deadline_s)])

    def _recall_records(self, operations: Sequence[Operation]) -> dict[RID, RawRecord]:
        """Return the records of the last read that an update expects at the version that was read."""
        updates = (operation.update for operation in operations if operation.update.HasField("expected_version"))
        expected = {(update.cluster, update.position, update.expected_version) for update in updates}
        records = map(RawRecord.from_proto, self._last_read)
        return {record.rid: record for record in records if (*record.rid.parts, record.version) in expected}

    async def _read_records(self, rids: Sequence[RID], deadline_s: float) -> list[RawRecord]:
        if not rids:
            return []
        try:
            response = await self._raw.get(self.name, rids, timeout_s=_compute_remaining_s(deadline_s))
        except ReadTooLarge:
            if len(rids) == 1:
                raise
            halves = (rids[: len(rids) // 2], rids[len(rids) // 2 :])
            return [record for half in halves for record in await self._read_records(half, deadline_s)]
        return list(map(RawRecord.from_proto, response.records))

    async def restore_dates(
        self, digest: bytes, records: Iterable[Record], timeout_s: float, *, stale: bool, min_index: int
    ) -> None:
        """Turn the local midnights of records into dates. The other arguments are from the read that returned them."""
        known = self._get_known()
        if known.schema.value_rules_digest != digest:
            records = list(filter(contains_time, records))
            if records:
                known = await self._load(digest, timeout_s, stale=stale, min_index=min_index)
        for record in records:
            restore_dates(record, known.schema)

    async def restore_watched_dates(self, events: AsyncGenerator[WatchEvent]) -> AsyncGenerator[WatchEvent]:
        """Yield the events of a watch, with the local midnights of their records as dates."""
        schema: Schema | None = None
        async with contextlib.aclosing(events):
            async for event in events:
                if event.schema_change is not None:
                    schema = None
                for changed in event.records:
                    if changed.record is not None and contains_time(changed.record):
                        schema = schema or await self._fetch_watched_schema()
                        restore_dates(changed.record, schema)
                yield event

    async def _fetch_watched_schema(self) -> Schema:
        try:
            return (await self._load(None, self._raw.calls.timeout_s)).schema
        except UnknownDatabase, DatabaseImporting:
            # A watch still delivers the remaining changes of a dropped database.
            return self._get_known().schema

    def _get_known(self) -> KnownDefinition:
        return self._raw.definitions.get(self.name) or _WITHOUT_RULES

    async def _load(
        self, digest: bytes | None, timeout_s: float, *, stale: bool = False, min_index: int = 0
    ) -> KnownDefinition:
        """Fetch the definition. Calls for which a node has reported the same `digest` share one request."""
        raw = self._raw

        async def fetch(limit_s: float) -> KnownDefinition:
            if stale:
                database = await raw.get_stale_definition(self.name, min_index=min_index, timeout_s=limit_s)
            else:
                database = await raw.get_definition(self.name, timeout_s=limit_s)
            return raw.definitions.add(self.name, database)

        async def get_or_fetch() -> KnownDefinition:
            known = self._get_known()
            # The other calls would inherit a timeout error, so this call's own limit is enforced below.
            limit_s = max(timeout_s, raw.calls.timeout_s)
            return known if known.schema.value_rules_digest == digest else await fetch(limit_s)

        if digest is None:
            return await fetch(timeout_s)
        attempts = raw.calls.new_retry_state("reading the schema", Idempotency.READ_ONLY, timeout_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await load_in_task((raw, self.name, digest, stale), get_or_fetch)
        raise attempts.build_timeout_error()


def _compute_remaining_s(deadline_s: float) -> float:
    return max(deadline_s - clocks.monotonic(), _MIN_TIMEOUT_S)
