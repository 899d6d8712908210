"""Implements `Database.watch`, which streams committed changes from the cluster's change log.

Every response carries a token that marks its position in the log. If a node fails, the stream resumes on another node
from the last token, without gaps or duplicates.
"""

import base64
import contextlib
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import build_selector
from quiesce.client.retries import is_outcome_ambiguous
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
from quiesce.records.record import copy_restored_dates
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.v1.changes_pb2 import Change, DefinitionChange, LinkChange, WatchRequest, WatchResponse

# A watch gives up after this many consecutive streams fail right after their first response.
_MAX_STREAMS_WITHOUT_PROGRESS = 10


@dataclass(frozen=True, slots=True)
class WatchedRecord:
    """The change that a transaction made to one record. For the old values, use `quiesce history --record`.

    `apply_to` needs the previous record in its original encoding. To keep records between runs, save `record.body`, and
    recreate each record with `Record.from_body(rid, version, kind, body)`.

    Attributes:
        action: "create", "update", "delete", or "link" for a vertex that has only gained or lost edges.
        rid: the record id.
        class_name: the record's class, or an empty string if its record cluster does not belong to a class.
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
        """Return the record as it is after the transaction. This works for every action.

        Args:
            previous: the record before the transaction, or None if it did not exist. It is only used for "link", which
                needs the record as stored. Take it from `scan`, `get`, an earlier event or `Record.from_body`, not
                from an SQL result.

        Returns:
            The new record, or None if it was deleted. `previous` is not modified.

        Raises:
            InvalidRequest: `previous` is not the version of the vertex that the transaction changed.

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
            # `Record.body` may re-encode the fields, which would invalidate the byte offsets in the patch.
            body += previous._body or b""  # noqa: SLF001
        try:
            apply_link_change(body, LinkChange.FromString(base64.b64decode(self.link_patch)))
        except ValueError:
            raise InvalidRequest(
                detail=f"`previous` does not match record {self.rid} as it was stored before version {self.version}. "
                "Scan again, watch from the token of that scan, and apply each event exactly once"
            ) from None
        vertex = Record.from_body(self.rid, self.version, RecordKind.DOCUMENT, bytes(body))
        return vertex if previous is None else copy_restored_dates(previous, vertex)


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """One committed transaction or schema change. A progress event contains only `token` and `time`.

    Attributes:
        token: a string that you can pass as `after` to resume with the next event.
        time: the commit time, in UTC. It never decreases.
        database_id: the database id, which changes if the database is replaced by another one with the same name.
        user: the user who made the change, or an empty string if the cluster has no users.
        statement_id: the id shared by all transactions of one statement, as in `CommandResult.statement_ids`.
        records: the changed records, sorted by id.
        schema_change: a description of the schema change, such as "drop class Order", or None.
        rescan: whether records may have appeared, disappeared or changed class without events. If so, scan again.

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
        """Convert to the public WatchedRecord."""
        record = None if self.record is None else self.record.decode()
        if self.link_change is None:
            return WatchedRecord(self.action, self.rid, self.class_name, record, self.version)
        fields = self.link_change.fields
        added = {links.name: list(map(RID, links.added)) for links in fields if links.added}
        removed = {links.name: list(map(RID, links.removed)) for links in fields if links.removed}
        encoded = base64.b64encode(self.link_change.SerializeToString()).decode()
        return WatchedRecord(
            self.action,
            self.rid,
            self.class_name,
            record=None,
            version=self.version,
            added_links=added,
            removed_links=removed,
            link_patch=encoded,
        )


@dataclass(frozen=True, slots=True)
class RawWatchEvent:
    """A WatchEvent that is not decoded. For a progress event, `change` contains only the time."""

    token: WatchToken
    change: Change

    @property
    def records(self) -> Iterator[RawWatchedRecord]:
        """The changed records, sorted by id."""
        return _iterate_records(self.change)

    @property
    def schema(self) -> DefinitionChange | None:
        """The schema change, or None for other events."""
        return self.change.schema if self.change.HasField("schema") else None

    def decode(self) -> WatchEvent:
        """Convert to the public WatchEvent."""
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
    """Build the request for a watch. Raise InvalidRequest if `after` is not a valid token."""
    unchecked: object = WatchToken(after) if isinstance(after, str) else after
    if not isinstance(unchecked, WatchToken | None):
        raise arguments.build_argument_error("after", "the token of an event or of a scan", after)
    return WatchRequest(database=database, after=None if unchecked is None else unchecked.to_message())


async def join_fragments(messages: AsyncGenerator[WatchResponse]) -> AsyncGenerator[WatchResponse]:
    """Yield the responses of a stream, reassembling any that were split into fragments. Close the stream at the end."""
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
    """Return whether a response from a former primary goes past the takeover position, or has no more changes."""
    if takeover is None:
        return False
    return not response.changes or ChangePosition.from_message(response.changes[-1].position) > takeover


async def stream_changes(calls: CallDispatcher, request: WatchRequest) -> AsyncGenerator[WatchResponse]:
    """Yield a database's change feed indefinitely, hiding node failures by reopening the stream.

    This modifies `request`: each response's resume token is saved in `request.after`, so that the next stream
    continues where the previous one stopped.

    Raises:
        ClusterReplaced: a standby was promoted to replace the watched cluster. The old primary may keep streaming,
            but changes past the takeover position are not yielded, because the new primary does not have them.
        QuiesceError: the error is permanent, no node responds, or too many streams in a row break without progress.
    """
    streams_without_progress = 0
    while True:
        response_count = 0
        try:
            async with contextlib.aclosing(_read_one_stream(calls, request)) as responses:
                async for response in responses:
                    response_count += 1
                    request.after.CopyFrom(response.token)
                    yield response
        except QuiesceError as error:
            # The first response of a stream never contains changes.
            made_progress = response_count > 1
            streams_without_progress = 0 if made_progress else streams_without_progress + 1
            is_transient = error.retryable or is_outcome_ambiguous(error)
            was_opened = response_count > 0
            if not (was_opened and is_transient) or streams_without_progress >= _MAX_STREAMS_WITHOUT_PROGRESS:
                raise


async def _read_one_stream(calls: CallDispatcher, request: WatchRequest) -> AsyncGenerator[WatchResponse]:
    """Open a stream at any node that responds before the client's timeout, and yield its responses until it breaks."""
    attempts = calls.new_retry_state("the watch", Idempotency.READ_ONLY)
    # A resume position is only meaningful to the cluster that issued it.
    attempts.pin_to_cluster(request.after.cluster_id)
    fragments = calls.stream_with_retries(build_selector(rpc.Changes.Watch.with_request(request)), request, attempts)
    async with contextlib.aclosing(join_fragments(fragments)) as responses:
        async for response in responses:
            # None unless the client has switched from this cluster to a promoted standby.
            takeover_position = calls.tracker.takeover_positions.get(attempts.cluster_id)
            if _is_after_takeover(response, takeover_position):
                # Raises ClusterReplaced.
                calls.check_not_moved(attempts.cluster_id)
            yield response


async def stream_events(calls: CallDispatcher, request: WatchRequest, *, progress: bool) -> AsyncGenerator[WatchEvent]:
    """Yield the events of a watch, as described in `AsyncDatabase.watch`."""
    async with contextlib.aclosing(stream_raw_events(calls, request)) as events:
        async for event in events:
            if progress or event.change.statement_id:
                yield event.decode()


async def stream_raw_events(calls: CallDispatcher, request: WatchRequest) -> AsyncGenerator[RawWatchEvent]:
    """Yield the events of a watch, including progress events, without decoding their records."""
    time_ms = 0
    async with contextlib.aclosing(stream_changes(calls, request)) as responses:
        async for response in responses:
            token = WatchToken.from_message(response.token)
            # When a database is replaced, the old and the new one change at the same position. Keep only the new
            # database's change, so that every event has a unique token.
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
