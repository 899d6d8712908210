"""Implements `Database.change`, an optimistic read-modify-write of one record.

The record is read, passed to the application's function, and written back only if its version has not changed. After a
conflict, the cycle is repeated. The function's change is never applied twice, even if a response is lost.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from quiesce import clocks
from quiesce.client.results import GetResult
from quiesce.errors import (
    InvalidRequest,
    NotApplied,
    OutcomeUnknown,
    QuiesceError,
    RecordTooBusy,
    StaleVersion,
    UnknownRecord,
)
from quiesce.records import RID, Document, Record, arguments, update
from quiesce.records.editing import BodyEditor, is_same_field
from quiesce.records.record import check_read_version, remove_assigned_keys
from quiesce.v1.records_pb2 import Operation

# Returns the new fields of a record, or None to leave the record unchanged.
type ChangeFunction = Callable[[Document], Mapping[str, Any] | None]
_FUNCTION_HINT = 'a function, such as `lambda person: {**person, "born": 1815}`'

# After a conflict, no write starts in this last part of the timeout. It might not be answered in time, and the caller
# would then get OutcomeUnknown instead of a definite conflict.
_LAST_WRITE_FRACTION = 0.25


class RecordAccess(Protocol):
    """The part of ValueRules that a change uses."""

    name: str

    async def get(self, ids: Iterable[RID], timeout_s: float) -> GetResult:
        """Read records."""

    async def update(self, operation: Operation, timeout_s: float) -> Record:
        """Apply an update, and return the new record."""


class RecordChange:
    """The state of one `change` call.

    The caller repeats `read_document`, `function` and `write_if_unchanged` until `record` is set. The caller drives
    this loop because a blocking client must run the function in the application's thread, not in its event loop.
    """

    def __init__(self, database: RecordAccess, rid: RID | str, function: ChangeFunction, timeout_s: float) -> None:
        if not callable(function):
            raise arguments.build_argument_error("function", _FUNCTION_HINT, function)
        self.function = function
        self._database = database
        self._rid = arguments.check_record_id("rid", rid)
        self._timeout_s = timeout_s
        self._deadline_s = clocks.monotonic() + self._timeout_s
        # The record as it was last read, and the copy of its fields that is passed to the function.
        self._base_record: Record | None = None
        self._base_document = Document()
        # The latest version conflict, and the number of conflicts.
        self._conflict: StaleVersion | None = None
        self._conflict_count = 0
        # The error of the last write, while it is unknown whether that write was applied.
        self._unknown_outcome: OutcomeUnknown | None = None
        # The resulting record, once the change is complete.
        self.record: Record | None = None

    async def read_document(self) -> Document:
        """Perform the read step of an optimistic read-modify-write, and return the record's fields.

        The record is saved in `_base_record`, so that the write step can check its version. If the previous write got
        no response, retrying is safe only if the version is unchanged, which proves that the write was not applied.

        Raises:
            UnknownRecord: the record does not exist.
            StaleVersion: the time has run out during conflicts.
            OutcomeUnknown: the last write may have been applied.
        """
        unknown_outcome = self._unknown_outcome
        timeout_s = self._check_remaining_s()
        try:
            # `get` first waits until any unanswered write has either been applied or can no longer be applied.
            record = (await self._database.get([self._rid], timeout_s)).get(self._rid)
        except QuiesceError:
            if unknown_outcome is not None:
                # The read's own error would hide the fact that the previous write may have been applied.
                raise unknown_outcome from None
            # If the read has used up the time that the conflicts had left, they are the true cause.
            self._check_time_after_conflict()
            raise

        if unknown_outcome is not None:
            base = self._base_record
            is_unchanged = record is not None and base is not None and record.version == base.version
            if not is_unchanged:
                # Our own write may have caused this change, and it must not be applied a second time.
                raise unknown_outcome
            self._unknown_outcome = None
        if record is None:
            raise UnknownRecord(rid=self._rid, database=self._database.name)
        self._base_document = record.document()
        self._base_record = record
        return self._base_document

    async def write_if_unchanged(self, new_fields: Mapping[str, Any] | None) -> None:
        """Perform the write step of an optimistic read-modify-write, unless the record changed since it was read.

        `new_fields` is what the application's function returned for `_base_record`, the record as it was read.
        The outcome is left in attributes for the caller's retry loop:

        * Nothing to write (`new_fields` is None, or the same as before): `record` is the record as it was read.
        * Written: `record` is the new version, built locally from the fields that were sent.
        * A version conflict or a lost response: `record` stays None, and the caller retries.
        """
        if self._base_record is None:
            raise AssertionError
        old_fields = remove_assigned_keys(self._base_record)
        if new_fields is None:
            # The function received `_base_document`. If it edited that in place, the edits would be silently lost.
            if not _has_same_fields(old_fields, self._base_document):
                raise InvalidRequest(
                    detail="`function` modified the document but returned None. Return the document to save the changes"
                )
            self.record = self._base_record
            return

        if not isinstance(new_fields, Mapping):
            raise InvalidRequest(
                detail=f"`function` must return a dict with all fields, or None, "
                f"not {arguments.describe_value(new_fields)}"
            )
        arguments.refuse_update_operators(new_fields)
        # A function that returns a record from an earlier read would return it again, so this is not retried.
        check_read_version(new_fields, self._rid, self._base_record.version)
        if "@class" in self._base_record:
            new_fields = {"@class": self._base_record["@class"], **new_fields}
        new_fields = remove_assigned_keys(new_fields)
        if _has_same_fields(old_fields, new_fields):
            self.record = self._base_record
            return

        body = BodyEditor(self._base_record.body).encode_changed(old_fields, new_fields, self._rid)
        self._check_time_after_conflict()
        operation = update(self._rid, body, expected_version=self._base_record.version)
        try:
            self.record = await self._database.update(operation, self._check_remaining_s())
        except StaleVersion as error:
            self._conflict = error
            self._conflict_count += 1
            self._check_time_after_conflict()
            return
        except OutcomeUnknown as error:
            self._unknown_outcome = error
            return

        # The node preserves the graph fields (`out`, `in`, `out_*` and `in_*`) of vertices and edges, even if the
        # function omitted them. Add them back, so that the result matches the stored record.
        omitted_graph_fields = {
            name: value
            for name, value in self._base_record.items()
            if name not in new_fields and name.partition("_")[0] in ("out", "in")
        }
        if omitted_graph_fields:
            # The change is already applied, so a failed read must not look like a failed change.
            with suppress(QuiesceError):
                self.record = await self._add_kept_fields(self.record, omitted_graph_fields)

    async def _add_kept_fields(self, written: Record, omitted_fields: Mapping[str, Any]) -> Record:
        """Read the record back, and return the written version including the graph fields that the node preserved."""
        records = await self._database.get([self._rid], self._check_remaining_s())
        current = records.get(self._rid, written)
        if current.version == written.version:
            return current
        # Another client has changed the record since. Do not return its values, such as a counter, as our own result.
        kept_fields = {name: value for name, value in omitted_fields.items() if name in current}
        body = BodyEditor(written.body).encode_with(kept_fields)
        return Record.from_body(self._rid, written.version, written.kind, body)

    def _check_remaining_s(self) -> float:
        remaining_s = self._deadline_s - clocks.monotonic()
        if remaining_s > 0:
            return remaining_s
        if self._unknown_outcome is not None:
            raise self._unknown_outcome
        self._check_time_after_conflict()
        raise NotApplied(detail=f"the function did not return within {self._timeout_s:g} s")

    def _check_time_after_conflict(self) -> None:
        """Raise StaleVersion if there was a conflict, and too little time is left for another write."""
        remaining_s = self._deadline_s - clocks.monotonic()
        if self._conflict is not None and remaining_s < self._timeout_s * _LAST_WRITE_FRACTION:
            raise RecordTooBusy(
                rid=self._rid,
                attempts=self._conflict_count,
                actual=self._conflict.fields["actual"],
                expected=self._conflict.fields["expected"],
            )


def _has_same_fields(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Return whether two documents have the same fields in the same order. `@class` may be at any position."""
    has_same_names = list({"@class": None, **old}) == list({"@class": None, **new})
    return has_same_names and all(is_same_field(old.get(name), value) for name, value in new.items())
