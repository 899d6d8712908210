"""Changes one record with a function of the program: read, compute, and write if no other write came in between."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

from quiesce.client.results import GetResult, WriteResult
from quiesce.errors import InvalidRequest, NotApplied, OutcomeUnknown, QuiesceError, StaleVersion, UnknownRecord
from quiesce.records import RID, Document, Record, arguments, encode_document, update
from quiesce.records.record import remove_assigned_keys
from quiesce.v1.records_pb2 import Operation

# Returns the new fields of a record, or None if the record must stay as it is.
ChangeFunction: TypeAlias = Callable[[Document], Mapping[str, Any] | None]
_FUNCTION_HINT = 'a function, such as `lambda person: {**person, "born": 1815}`'


class RecordAccess(Protocol):
    """The part of AsyncDatabase that a change uses."""

    name: str

    async def get(self, ids: Iterable[RID], *, timeout: float | None = None) -> GetResult:
        """Read records."""

    async def write(self, operations: Sequence[Operation], *, timeout: float | None = None) -> WriteResult:
        """Apply operations as one transaction."""


class RecordChange:
    """One call of `AsyncDatabase.change`: it repeats read, function and conditional write until `record` is set.

    The function is called by the caller, because a blocking client calls it in another thread than its own requests.
    """

    def __init__(self, database: RecordAccess, rid: RID | str, function: ChangeFunction, timeout_s: float) -> None:
        if not callable(function):
            raise arguments.build_argument_error("function", _FUNCTION_HINT, function)
        self.function = function
        self._database = database
        self._rid = arguments.check_record_id("rid", rid)
        self._timeout_s = timeout_s
        self._deadline_s = time.monotonic() + self._timeout_s
        # The record that the function gets, and its fields.
        self._base_record: Record | None = None
        self._base_document = Document()
        # Why the last write did not succeed.
        self._failure: StaleVersion | OutcomeUnknown | None = None
        # The record at the end of the change.
        self.record: Record | None = None

    async def read_document(self) -> Document:
        """Return the current fields of the record.

        Raises:
            UnknownRecord: the record does not exist.
            OutcomeUnknown: the last write may have been applied.
        """
        unknown_outcome = self._failure if isinstance(self._failure, OutcomeUnknown) else None
        timeout_s = self._check_remaining_s()
        try:
            # This read waits until a lost write is settled: the write is visible now, or will never be applied.
            record = (await self._database.get([self._rid], timeout=timeout_s)).get(self._rid)
        except QuiesceError:
            if unknown_outcome is not None:
                raise unknown_outcome from None
            raise
        if unknown_outcome is not None and (
            record is None or self._base_record is None or record.version != self._base_record.version
        ):
            # The record has changed, perhaps by the lost write. The function must not be applied a second time.
            raise unknown_outcome
        if record is None:
            raise UnknownRecord(rid=self._rid, database=self._database.name)
        self._base_record, self._base_document = record, record.document()
        return self._base_document

    async def write_if_unchanged(self, new_fields: Mapping[str, Any] | None) -> None:
        """Write what the function has returned. After a conflict, `record` stays None."""
        if self._base_record is None:
            raise AssertionError
        old_body = encode_document(self._base_record.document())
        if new_fields is None:
            if encode_document(self._base_document) != old_body:
                raise InvalidRequest(
                    detail="`function` has changed the document, but returned None: return the document"
                )
            self.record = self._base_record
            return
        if not isinstance(new_fields, Mapping):
            raise InvalidRequest(
                detail=f"`function` must return a dict with all fields, or None, "
                f"not {arguments.describe_value(new_fields)}"
            )
        arguments.refuse_update_operators(new_fields)
        if "@class" in self._base_record:
            new_fields = {"@class": self._base_record["@class"], **new_fields}
        body = encode_document(remove_assigned_keys(new_fields), where=str(self._rid))
        if body == old_body:
            self.record = self._base_record
            return
        operation = update(self._rid, body, expected_version=self._base_record.version)
        try:
            [written] = await self._database.write([operation], timeout=self._check_remaining_s())
        except (StaleVersion, OutcomeUnknown) as error:
            self._failure = error
        else:
            self.record = Record.from_body(self._rid, written.version, self._base_record.kind, body)
            omitted_fields = {
                name: value
                for name, value in self._base_record.items()
                if name not in new_fields and name.partition("_")[0] in ("out", "in")
            }
            if omitted_fields:
                # The change is applied, so a failed read must not look like a failed change.
                with suppress(QuiesceError):
                    self.record = await self._add_kept_fields(self.record, omitted_fields)

    async def _add_kept_fields(self, written: Record, omitted_fields: Mapping[str, Any]) -> Record:
        """Return the record as it was stored, because the node keeps the edges of a vertex and the ends of an edge."""
        records = await self._database.get([self._rid], timeout=self._check_remaining_s())
        current = records.get(self._rid, written)
        if current.version == written.version:
            return current
        # The caller must not see a later change by another client as its own result, such as the value of a counter.
        kept_fields = {name: value for name, value in omitted_fields.items() if name in current}
        body = encode_document(written.document() | kept_fields)
        return Record.from_body(self._rid, written.version, written.kind, body)

    def _check_remaining_s(self) -> float:
        remaining_s = self._deadline_s - time.monotonic()
        if remaining_s > 0:
            return remaining_s
        raise self._failure or NotApplied(detail=f"the function did not return within {self._timeout_s:g} s")
