"""The changes that statements compute, and how they become the operations of one write."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import NamedTuple

from quiesce.errors import StaleVersion, UnfitValue, UnknownRecord
from quiesce.records import RID, Document, create, delete, encode_document, update
from quiesce.records.temporary_ids import find_temporary_links, is_allocated_id
from quiesce.sql.rows import RecordRow
from quiesce.v1.records_pb2 import Operation, Unlink

# The errors of a write if another writer has changed or deleted one of its records.
CONFLICTS = (StaleVersion, UnknownRecord)
MAX_CONFLICT_RETRIES = 30
_FIRST_BACKOFF_S = 0.004
_MAX_BACKOFF_S = 0.25


class RecordWrite(NamedTuple):
    """The new state of one record. A new record has a temporary id."""

    rid: RID
    # The version that the record must still have.
    version: int
    # None: the record is deleted, unless the write has `unlinked`.
    body: bytes | None
    # For a new record: the node chooses the record cluster of this class, which is faster.
    class_name: str | None = None
    # A vertex or an edge is written like any other record, without changing or checking the rest of the graph.
    unsafe: bool = False
    # If there are any, the write only removes these links from a vertex, whatever its version.
    unlinked: tuple[RID, ...] = ()
    # The fields before the write. With them, a transaction need not read a vertex or an edge again.
    read_fields: Document | None = None
    # For a vertex whose edges may change meanwhile: its other fields, which must be unchanged instead of its version.
    # If the vertex is deleted, the node deletes its edges.
    expected_body: bytes = b""

    @classmethod
    def store(cls, record: RecordRow, document: Document, *, unsafe: bool = False) -> RecordWrite:
        """Return the write that gives a record this document. Raises InvalidDocument."""
        is_new = record.rid.position < 0
        body = encode_document(document, where="a new record" if is_new else str(record.rid))
        return cls(record.rid, record.version, body, unsafe=unsafe, read_fields=None if is_new else record.document)

    @classmethod
    def delete(cls, record: RecordRow, *, unsafe: bool = False) -> RecordWrite:
        """Return the write that deletes a record."""
        return cls(record.rid, record.version, None, unsafe=unsafe, read_fields=record.document)

    @classmethod
    def unlink(cls, vertex: RID, links: Sequence[RID]) -> RecordWrite:
        """Return the write that removes one or more links from a vertex, and the links back from other vertices."""
        if not links:
            raise AssertionError
        return cls(vertex, 0, None, unlinked=tuple(links))


def choose_backoff_s(retry: int) -> float:
    """Return a random time that grows with `retry`, from 0. Without it, the same writers would collide again."""
    return random.uniform(0, min(_FIRST_BACKOFF_S * 2 ** min(retry, 10), _MAX_BACKOFF_S))  # noqa: S311  no secret


def back_off_after_conflict(retry: int) -> None:
    """Wait before the next attempt."""
    time.sleep(choose_backoff_s(retry))


def build_operations(writes: Sequence[RecordWrite]) -> list[Operation]:
    """Return the operations that apply these changes as one write of the cluster.

    Raises:
        UnfitValue: a record links to the temporary id of another write.
    """
    linked_rids = set(
        filter(is_allocated_id, (rid for write in writes for rid in find_temporary_links(write.body or b"")))
    )
    if foreign_rids := linked_rids - {write.rid for write in writes}:
        raise UnfitValue(
            detail=f"{min(foreign_rids)} is a temporary id of another transaction. Use the id that the record has got "
            "at the commit"
        )
    return [_build_operation(write, is_linked=write.rid in linked_rids) for write in writes]


def _build_operation(write: RecordWrite, *, is_linked: bool) -> Operation:
    rid = write.rid
    if write.unlinked:
        links = [link.to_proto() for link in write.unlinked if link.position >= 0]
        return Operation(unlink=Unlink(cluster=rid.cluster, position=rid.position, links=links))
    if write.body is None:
        operation = delete(rid, expected_version=write.version, unsafe=write.unsafe)
        operation.delete.expected_body = write.expected_body
        operation.delete.with_edges = bool(write.expected_body)
        return operation
    if rid.position >= 0:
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
