"""Follows the change log of a cluster. If a node fails, the stream continues on another one, without loss or repeat."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from quiesce.client.calls import CallDispatcher, is_outcome_ambiguous
from quiesce.client.connections import build_selector
from quiesce.errors import InvalidRequest, QuiesceError
from quiesce.records import RID, RawRecord, Record, RecordKind, arguments
from quiesce.records.changes import (
    LINK_CHANGE_KIND,
    ChangePosition,
    WatchToken,
    apply_link_change,
    describe_schema_change,
)
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.v1.changes_pb2 import Change, DefinitionChange, LinkChange, WatchRequest, WatchResponse

# A watch fails if so many streams in a row end after their first answer.
_MAX_FRUITLESS_STREAMS = 10


@dataclass(frozen=True, slots=True)
class WatchedRecord:
    """What a transaction has done to one record. Old values are not known: `quiesce history --record` has them.

    Attributes:
        action: "create", "update", "delete", or "link" for a vertex that has only gained or lost edges.
        rid: the id of the record.
        class_name: its class, or an empty string if its record cluster belongs to no class.
        record: the record after the transaction, or None for "delete" and "link". A vertex may have megabytes of
            links, so a "link" event contains only the difference. `apply_to` computes the new vertex.
        version: the version after the transaction. For "delete", the last version of the record.
        added_links: for "link", the ids that were appended to each edge field, such as `{"out_Knows": ["#12:0"]}`.
        removed_links: for "link", the ids that were removed from each edge field, before any were appended.
        link_patch: for "link", an opaque string that `apply_to` uses.

    Example:
        >>> token = next(shop.watch(progress=True)).token
        >>> result = shop.write([delete(grace.rid)])
        >>> [changed] = next(shop.watch(after=token)).records
        >>> changed.action, changed.record
        ('delete', None)
    """

    action: Literal["create", "update", "delete", "link"]
    rid: RID
    class_name: str
    record: Record | None
    version: int
    added_links: dict[str, list[RID]] = field(default_factory=dict)
    removed_links: dict[str, list[RID]] = field(default_factory=dict)
    # The encoded LinkChange, in base64 so that libraries can convert an event to JSON.
    link_patch: str = field(default="", repr=False)

    def apply_to(self, previous: Record | None) -> Record | None:
        """Compute the record after the transaction, whatever the action is.

        Args:
            previous: the record before the transaction, or None if there was none. Only "link" uses it, and needs the
                stored body: it must come from `scan`, `get`, an earlier event or `Record.from_body`, not from SQL.

        Returns:
            The new record, or None if it was deleted. `previous` is not modified.

        Raises:
            InvalidRequest: `previous` is not the version of the vertex that the transaction has changed.

        Example:
            >>> token = next(shop.watch(progress=True)).token
            >>> result = shop.command("UPDATE Person SET born = 1816 WHERE name = 'Ada'")
            >>> [changed] = next(shop.watch(after=token)).records
            >>> changed.apply_to(ada)["born"]
            1816
        """
        if self.action != "link":
            return self.record
        body = bytearray()
        if isinstance(previous, Record) and previous.rid == self.rid and previous.version < self.version:
            # `Record.body` may encode the fields again, and then the offsets in the change would be wrong.
            body += previous._body or b""  # noqa: SLF001
        try:
            apply_link_change(body, LinkChange.FromString(base64.b64decode(self.link_patch)))
        except ValueError:
            raise InvalidRequest(
                detail=f"`previous` is not the stored record {self.rid} just before version {self.version}. "
                "Scan again, watch from the token of that scan, and apply each event once"
            ) from None
        return Record.from_body(self.rid, self.version, RecordKind.DOCUMENT, bytes(body))


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """One committed transaction, or one change of the schema. A report of progress has only `token` and `time`.

    Attributes:
        token: a string. Pass it as `after` to continue with the next event.
        time: the time of the commit, in UTC. It never decreases.
        database_id: it changes if another database gets the name.
        user: who made the change, or an empty string if the cluster has no users.
        statement_id: the id that the transactions of one statement share, as in `CommandResult.statement_ids`.
        records: the changed records, sorted by id.
        schema_change: what was done to the schema, such as "drop class Order", or None.
        rescan: whether records may have appeared, gone or changed their class without events. Then scan again.

    Example:
        >>> token = next(shop.watch(progress=True)).token
        >>> shop.create_class("Order")
        >>> next(shop.watch(after=token)).schema_change
        'create class Order'
    """

    token: WatchToken
    time: datetime
    database_id: int
    user: str
    statement_id: int
    records: list[WatchedRecord]
    schema_change: str | None
    rescan: bool

    @property
    def is_progress(self) -> bool:
        """Whether this event only reports that nothing has changed up to `token`."""
        return not self.statement_id


@dataclass(frozen=True, slots=True)
class RawWatchedRecord:
    """A WatchedRecord whose body is not decoded."""

    action: Literal["create", "update", "delete", "link"]
    rid: RID
    class_name: str
    record: RawRecord | None
    version: int
    link_change: LinkChange | None = None

    def decode(self) -> WatchedRecord:
        """Return the form for applications."""
        record = None if self.record is None else self.record.decode()
        if self.link_change is None:
            return WatchedRecord(self.action, self.rid, self.class_name, record, self.version)
        fields = self.link_change.fields
        added = {links.name: list(map(RID, links.added)) for links in fields if links.added}
        removed = {links.name: list(map(RID, links.removed)) for links in fields if links.removed}
        encoded = base64.b64encode(self.link_change.SerializeToString()).decode()
        return WatchedRecord(self.action, self.rid, self.class_name, None, self.version, added, removed, encoded)


@dataclass(frozen=True, slots=True)
class RawWatchEvent:
    """A WatchEvent as a node has sent it. The change of a report of progress has only its time."""

    token: WatchToken
    change: Change

    @property
    def records(self) -> Iterator[RawWatchedRecord]:
        """The changed records, sorted by id."""
        return _iterate_records(self.change)

    @property
    def schema(self) -> DefinitionChange | None:
        """The change of the schema, if the event is one."""
        return self.change.schema if self.change.HasField("schema") else None

    def decode(self) -> WatchEvent:
        """Return the form for applications."""
        return WatchEvent(
            token=self.token,
            time=EPOCH + self.change.time_ms * MILLISECOND,
            database_id=self.change.database_id,
            user=self.change.user,
            statement_id=self.change.statement_id,
            records=[changed.decode() for changed in self.records],
            schema_change=None if self.schema is None else describe_schema_change(self.schema),
            rescan=self.change.schema.rescan,
        )


def build_watch_request(database: str, after: WatchToken | str | None) -> WatchRequest:
    """Return the request for a watch. Raises InvalidRequest."""
    unchecked: object = WatchToken(after) if isinstance(after, str) else after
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
    async with contextlib.aclosing(stream_raw_events(calls, request)) as events:
        async for event in events:
            if progress or event.change.statement_id:
                yield event.decode()


async def stream_raw_events(calls: CallDispatcher, request: WatchRequest) -> AsyncGenerator[RawWatchEvent, None]:
    """Yield the events of a watch, including the reports of progress, without decoding their records."""
    time_ms = 0
    async with contextlib.aclosing(stream_changes(calls, request)) as responses:
        async for response in responses:
            token = WatchToken.from_message(response.token)
            # If a database is replaced, only the new one gives an event. So each event has a token of its own.
            changes = {ChangePosition.from_message(change.position): change for change in response.changes}
            for position, change in changes.items():
                yield RawWatchEvent(WatchToken(token.cluster_id, position), change)
            time_ms = max(time_ms, response.time_ms)
            if not changes:
                yield RawWatchEvent(token, Change(time_ms=time_ms))


def _iterate_records(change: Change) -> Iterator[RawWatchedRecord]:
    for columns in change.clusters:
        rows = zip(columns.positions, columns.versions, columns.kinds, columns.created, columns.bodies, strict=True)
        for row, (position, version, kind, is_created, body) in enumerate(rows):
            rid = RID(columns.cluster, position)
            if kind == LINK_CHANGE_KIND:
                yield RawWatchedRecord("link", rid, columns.class_name, None, version, columns.link_changes[row])
            elif kind:
                record = RawRecord(rid, version, RecordKind(kind), body)
                yield RawWatchedRecord("create" if is_created else "update", rid, columns.class_name, record, version)
            else:
                yield RawWatchedRecord("delete", rid, columns.class_name, None, version)
