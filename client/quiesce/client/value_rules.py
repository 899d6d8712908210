"""Applies a database's *value rules* to record operations and their results: its defaults, and its DATE properties.

Reading the schema for each call would double its cost. The client therefore assumes that a database has no such rules,
or still has the ones that it saw last. It fetches the schema only if a node's digest of the rules differs.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import TYPE_CHECKING

from quiesce import clocks
from quiesce.client.results import WriteResult
from quiesce.client.writes import check_batch
from quiesce.errors import (
    DatabaseImporting,
    InvalidRequest,
    ReadTooLarge,
    StatementNotSupported,
    UnfitValue,
    UnknownDatabase,
)
from quiesce.records import RID, RawRecord, Record, arguments
from quiesce.records.record import restore_dates
from quiesce.records.schema import Schema
from quiesce.sql.times import contains_time
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Operation

if TYPE_CHECKING:
    from quiesce.client.raw import AsyncRawClient
    from quiesce.client.watch import WatchEvent

_SCHEMA_WITHOUT_RULES = Schema(Database())
_MAX_CACHED_SCHEMAS = 64
# The least time that is left for a request after an earlier one of the same call. It then fails with its own timeout.
_MIN_TIMEOUT_S = 0.001


class ValueRules:
    """The calls that depend on the value rules."""

    def __init__(self, raw: AsyncRawClient) -> None:
        self._raw = raw
        # All handles of a client share these. Only the parts that `Schema.value_rules_digest` covers may be used.
        self._schemas = raw.rule_schemas

    async def write(self, database: str, operations: Sequence[Operation], timeout_s: float) -> WriteResult:
        """Complete the operations with the database's current rules, and apply them."""
        deadline_s = clocks.monotonic() + timeout_s
        operations = arguments.check_list("operations", operations, "operations, such as [create(...)]")
        schema = self.get_last_schema(database)
        try:
            completed = await self._complete(database, operations, schema, deadline_s)
        except UnfitValue, StatementNotSupported:
            # The rule that refuses the operations may no longer exist.
            pass
        else:
            try:
                digest = schema.value_rules_digest
                remaining_s = _compute_remaining_s(deadline_s) if schema.completed_classes else timeout_s
                return await self._raw.write(database, completed, value_rules_digest=digest, timeout_s=remaining_s)
            except InvalidRequest:
                # The node has other rules, or is too old to compare them. Any other invalid request fails again below.
                check_batch(operations)

        # This schema is read during the call, so the write needs no digest, and frequent changes cannot starve it.
        schema = await self._fetch_schema(database, _compute_remaining_s(deadline_s))
        completed = await self._complete(database, operations, schema, deadline_s)
        return await self._raw.write(database, completed, timeout_s=_compute_remaining_s(deadline_s))

    async def _complete(
        self, database: str, operations: Sequence[Operation], schema: Schema, deadline_s: float
    ) -> Sequence[Operation]:
        if not schema.completed_classes:
            return operations
        # Deferred, because the SQL engine is slow to import.
        from quiesce.sql.writes.completion import OperationCompleter

        check_batch(operations)
        completer = OperationCompleter(schema)
        completed = completer.complete(operations)
        if not completer.needed_rids:
            return completed
        completer.add_stored_records(await self._read_records(database, list(completer.needed_rids), deadline_s))
        return completer.complete(operations)

    async def _read_records(self, database: str, rids: Sequence[RID], deadline_s: float) -> list[RawRecord]:
        try:
            response = await self._raw.get(database, rids, timeout_s=_compute_remaining_s(deadline_s))
        except ReadTooLarge:
            if len(rids) == 1:
                raise
            halves = (rids[: len(rids) // 2], rids[len(rids) // 2 :])
            return [record for half in halves for record in await self._read_records(database, half, deadline_s)]
        return list(map(RawRecord.from_proto, response.records))

    async def restore_dates(
        self, database: str, digest: bytes, records: Iterable[Record], timeout_s: float, *, stale: bool, min_index: int
    ) -> None:
        """Turn the local midnights of records into dates. The other arguments are from the read that returned them."""
        schema = self.get_last_schema(database)
        if schema.value_rules_digest != digest:
            records = list(filter(contains_time, records))
            if records and stale:
                definition = await self._raw.get_stale_definition(database, min_index=min_index, timeout_s=timeout_s)
                schema = self._cache_schema(database, definition)
            elif records:
                schema = await self._fetch_schema(database, timeout_s)
        for record in records:
            restore_dates(record, schema)

    async def restore_watched_dates(
        self, database: str, events: AsyncGenerator[WatchEvent]
    ) -> AsyncGenerator[WatchEvent]:
        """Yield the events of a watch, with the local midnights of their records as dates."""
        schema: Schema | None = None
        async with contextlib.aclosing(events):
            async for event in events:
                if event.schema_change is not None:
                    schema = None
                for changed in event.records:
                    if changed.record is not None and contains_time(changed.record):
                        schema = schema or await self._fetch_watched_schema(database)
                        restore_dates(changed.record, schema)
                yield event

    def get_last_schema(self, database: str) -> Schema:
        """Return the schema that was last fetched, or one without rules."""
        return self._schemas.get(database, _SCHEMA_WITHOUT_RULES)

    async def _fetch_watched_schema(self, database: str) -> Schema:
        try:
            return await self._fetch_schema(database, None)
        except UnknownDatabase, DatabaseImporting:
            # A watch still delivers the remaining changes of a dropped database.
            return self.get_last_schema(database)

    async def _fetch_schema(self, database: str, timeout_s: float | None) -> Schema:
        return self._cache_schema(database, await self._raw.get_definition(database, timeout_s=timeout_s))

    def _cache_schema(self, database: str, definition: Database) -> Schema:
        schema = Schema(definition)
        self._schemas.pop(database, None)
        if schema.value_rules_digest != _SCHEMA_WITHOUT_RULES.value_rules_digest:
            self._schemas[database] = schema
        if len(self._schemas) > _MAX_CACHED_SCHEMAS:
            del self._schemas[next(iter(self._schemas))]
        return schema


def _compute_remaining_s(deadline_s: float) -> float:
    return max(deadline_s - clocks.monotonic(), _MIN_TIMEOUT_S)
