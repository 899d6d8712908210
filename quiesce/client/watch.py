"""Follows the change log of a cluster. If a node fails, the stream continues on another one, without loss or repeat."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from quiesce.client.calls import CallDispatcher, is_outcome_ambiguous
from quiesce.client.connections import build_selector
from quiesce.errors import QuiesceError
from quiesce.records import RID, Record, RecordKind, arguments
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.v1.change_pb2 import Change, DefinitionChange, WatchRequest, WatchResponse

# A watch fails if so many streams in a row end after their first answer.
_MAX_FRUITLESS_STREAMS = 10


@dataclass(frozen=True, slots=True)
class WatchedRecord:
    """What a transaction has done to one record. Old values are not known: `quiesce history --record` has them."""

    action: Literal["create", "update", "delete"]
    rid: RID
    # Empty: the record cluster belongs to no class.
    class_name: str
    # The record after the transaction. None if it was deleted.
    record: Record | None


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """One committed transaction, or one change of the schema. A report of progress has only `token` and `time_ms`."""

    # Pass it as `after` to continue with the next event.
    token: WatchToken
    # Unix milliseconds. It never decreases.
    time_ms: int
    # It changes if another database gets the name.
    database_id: int = 0
    # Empty: the cluster has no users.
    user: str = ""
    # The transactions of one statement share it. `quiesce.records.changes.format_statement_id` gives its text.
    statement_id: int = 0
    # Sorted by id.
    records: Sequence[WatchedRecord] = ()
    schema: DefinitionChange | None = None

    @property
    def rescan(self) -> bool:
        """Whether records may have appeared, gone or changed their class without events. Then scan again."""
        return self.schema is not None and self.schema.rescan

    @property
    def is_progress(self) -> bool:
        """Whether this event only reports that nothing has changed up to `token`."""
        return not self.statement_id


def build_watch_request(database: str, after: WatchToken | str | None) -> WatchRequest:
    """Return the request for a watch. Raises InvalidRequest."""
    unchecked: object = WatchToken.parse(after) if isinstance(after, str) else after
    if not isinstance(unchecked, WatchToken | None):
        raise arguments.build_argument_error("after", "the token of an event or of a scan", after)
    return WatchRequest(database=database, after=None if unchecked is None else unchecked.to_message())


async def join_fragments(messages: AsyncGenerator[WatchResponse, None]) -> AsyncGenerator[WatchResponse, None]:
    """Yield the whole answers of one stream, and close it at the end."""
    fragments: list[bytes] = []
    async with contextlib.aclosing(messages):
        async for message in messages:
            if not message.fragment:
                yield message
                continue
            fragments.append(message.fragment)
            if message.last_fragment:
                response = WatchResponse.FromString(b"".join(fragments))
                fragments.clear()
                yield response


def _is_after_takeover(response: WatchResponse, takeover: ChangePosition | None) -> bool:
    if takeover is None:
        return False
    return not response.changes or ChangePosition.from_message(response.changes[-1].position) > takeover


async def stream_changes(calls: CallDispatcher, request: WatchRequest) -> AsyncGenerator[WatchResponse, None]:
    """Yield whole answers until the caller stops, or no node answers within the client's timeout."""
    call = rpc.Changes.Watch.with_request(request)
    fruitless_streams = 0
    while True:
        attempts = calls.new_retry_state("the watch", Idempotency.READ_ONLY)
        attempts.pin_to_cluster(request.after.cluster_id)
        responses = join_fragments(calls.stream_with_retries(build_selector(call), request, attempts))
        answer_count = 0
        try:
            async for response in responses:
                if _is_after_takeover(response, calls.tracker.takeover_positions.get(attempts.cluster_id)):
                    # An old primary that is not fenced would continue for ever, with changes that its successor lacks.
                    calls.check_not_moved(attempts.cluster_id)
                answer_count += 1
                request.after.CopyFrom(response.token)
                yield response
        except QuiesceError as error:
            fruitless_streams = 0 if answer_count > 1 else fruitless_streams + 1
            can_continue = error.retryable or is_outcome_ambiguous(error)
            if not (answer_count and can_continue and fruitless_streams < _MAX_FRUITLESS_STREAMS):
                raise
        finally:
            await responses.aclose()


async def stream_events(
    calls: CallDispatcher, request: WatchRequest, *, progress: bool
) -> AsyncGenerator[WatchEvent, None]:
    """Yield the events of a watch, as described in `AsyncDatabase.watch`."""
    time_ms = 0
    async with contextlib.aclosing(stream_changes(calls, request)) as responses:
        async for response in responses:
            token = WatchToken.from_message(response.token)
            # If a database is replaced, only the new one gives an event. So each event has a token of its own.
            changes = {ChangePosition.from_message(change.position): change for change in response.changes}
            for position, change in changes.items():
                yield _build_event(WatchToken(token.cluster_id, position), change)
            time_ms = max(time_ms, response.time_ms)
            if progress and not changes:
                yield WatchEvent(token, time_ms)


def _build_event(token: WatchToken, change: Change) -> WatchEvent:
    schema = change.schema if change.HasField("schema") else None
    records = list(_iterate_records(change))
    return WatchEvent(token, change.time_ms, change.database_id, change.user, change.statement_id, records, schema)


def _iterate_records(change: Change) -> Iterator[WatchedRecord]:
    for columns in change.clusters:
        rows = zip(columns.positions, columns.versions, columns.kinds, columns.created, columns.bodies, strict=True)
        for position, version, kind, is_created, body in rows:
            rid = RID(columns.cluster, position)
            if kind:
                record = Record(rid, version, RecordKind(kind), body)
                yield WatchedRecord("create" if is_created else "update", rid, columns.class_name, record)
            else:
                yield WatchedRecord("delete", rid, columns.class_name, None)
