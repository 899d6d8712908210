"""`RecordWrite`, the change that a statement makes to one record, and its conversion to a protocol operation.

Writes use optimistic concurrency control, so this module also defines the conflict errors and the retry backoff.
"""

import time
from collections.abc import Sequence
from typing import NamedTuple

from quiesce.durations import POLL_S, choose_pause_s
from quiesce.errors import StaleVersion, UnfitValue, UnknownRecord
from quiesce.records import RID, Document, create, delete, encode_document, update
from quiesce.records.temporary_ids import find_temporary_links, is_generated_temporary_id
from quiesce.sql.rows import RecordRow
from quiesce.v1.records_pb2 import Operation, Unlink

# The errors that a write raises if one of its records was concurrently modified or deleted.
CONFLICTS = (StaleVersion, UnknownRecord)
MAX_CONFLICT_RETRIES = 30


class RecordWrite(NamedTuple):
    """The new state of one record. A new record has a temporary id."""

    rid: RID
    # The version that the record must still have.
    version: int
    # None deletes the record, unless `unlinked` is set.
    body: bytes | None
    # If set for a new record, the node chooses one of this class's record clusters, which is faster.
    class_name: str | None = None
    # If set, a vertex or edge is written like any other record, without updating or checking the rest of the graph.
    unsafe: bool = False
    # If not empty, the write only removes these links from a vertex, regardless of its version.
    unlinked: tuple[RID, ...] = ()
    # The fields before the write, so that a transaction need not read a vertex or edge again.
    read_fields: Document | None = None
    # For a vertex whose edges may change concurrently: its non-edge fields, which are checked instead of its version.
    # If such a vertex is deleted, the node also deletes its edges.
    expected_body: bytes = b""

    @classmethod
    def create(cls, record: RecordRow) -> RecordWrite:
        """Return the write that stores a new record. Raises InvalidDocument."""
        return cls(record.rid, record.version, encode_document(record.document, where="a new record"))

    @classmethod
    def update(cls, record: RecordRow, body: bytes, *, unsafe: bool = False) -> RecordWrite:
        """Return the write that replaces a record's body."""
        read_fields = None if record.rid.position < 0 else record.document
        return cls(record.rid, record.version, body, unsafe=unsafe, read_fields=read_fields)

    @classmethod
    def delete(cls, record: RecordRow, *, unsafe: bool = False) -> RecordWrite:
        """Return the write that deletes a record."""
        return cls(record.rid, record.version, None, unsafe=unsafe, read_fields=record.document)

    @classmethod
    def unlink(cls, vertex: RID, links: Sequence[RID]) -> RecordWrite:
        """Return a write that removes one or more links from a vertex, and the reverse links in other vertices."""
        if not links:
            raise AssertionError
        return cls(vertex, 0, None, unlinked=tuple(links))


def back_off_after_conflict(retry: int) -> None:
    """Wait before the 0-based `retry`. The jitter keeps writers from colliding again."""
    time.sleep(choose_pause_s(retry, POLL_S))


def build_operations(writes: Sequence[RecordWrite]) -> list[Operation]:
    """Convert record writes to the operations of one atomic request.

    Raises:
        UnfitValue: a record links to a temporary id that none of these writes creates.
    """
    temporary_links = (rid for write in writes for rid in find_temporary_links(write.body or b""))
    linked_rids = set(filter(is_generated_temporary_id, temporary_links))
    if foreign_rids := linked_rids - {write.rid for write in writes}:
        raise UnfitValue(
            detail=f"{min(foreign_rids)} is a temporary id from another transaction. Use the permanent id that was "
            "assigned when that transaction committed"
        )
    return [_build_operation(write, is_linked=write.rid in linked_rids) for write in writes]


def _build_operation(write: RecordWrite, *, is_linked: bool) -> Operation:
    """Convert a write that the SQL engine planned to the unlink, delete, update or create operation for the node.

    `is_linked` means that a write in the same request links to this new record, so the node needs its temporary id.
    `write.unlinked` lists links to remove from a vertex. Otherwise, a write without a body is a deletion.

    `write.expected_body` holds the non-edge fields of a vertex whose edges may change concurrently. Every new edge
    changes the vertex's version, so the node compares these fields instead. When it deletes such a vertex, the node
    also deletes the edges, because the client may not know all of them.
    """
    rid = write.rid
    if write.unlinked:
        # A negative position is the temporary id of a record that is not stored yet.
        links = [link.to_proto() for link in write.unlinked if link.position >= 0]
        return Operation(unlink=Unlink(cluster=rid.cluster, position=rid.position, links=links))
    if write.body is None:
        operation = delete(rid, expected_version=write.version, unsafe=write.unsafe)
        operation.delete.expected_body = write.expected_body
        operation.delete.with_edges = bool(write.expected_body)
        return operation
    is_stored = rid.position >= 0
    if is_stored:
        operation = update(rid, write.body, expected_version=write.version, unsafe=write.unsafe)
        operation.update.expected_body = write.expected_body
        return operation
    return create(
        write.body,
        class_name=write.class_name,
        cluster=rid.cluster if write.class_name is None else None,
        temporary_id=rid if is_linked else None,
        unsafe=write.unsafe,
    )
