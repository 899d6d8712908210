"""The changes that statements compute, and how they become the operations of one write."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from quiesce.errors import InvalidRequest, LevelTooLow, PositionTaken, StaleVersion, UnfitValue, UnknownRecord
from quiesce.records import RID, Document, create, delete, encode_document, update
from quiesce.records.temporary_ids import find_temporary_links, is_allocated_id, replace_temporary_ids
from quiesce.sql.catalog import Catalog
from quiesce.sql.rows import RecordRow
from quiesce.v1.record_pb2 import Operation

# The errors of a write if another writer has changed or deleted one of its records.
CONFLICTS = (StaleVersion, UnknownRecord)
MAX_CONFLICT_RETRIES = 30
_FIRST_BACKOFF_S, _MAX_BACKOFF_S = 0.004, 0.25
# Applies operations as one write, and returns the id and the version of each record.
SendWrite: TypeAlias = Callable[[Sequence[Operation]], Sequence[tuple[RID, int]]]


class RecordWrite(NamedTuple):
    """The new state of one record. A new record has a temporary id."""

    rid: RID
    # The version that the record must still have.
    version: int
    # None: the record is deleted.
    body: bytes | None
    # For a new record: the node chooses the record cluster of this class, which is faster.
    class_name: str | None = None

    @classmethod
    def store(cls, record: RecordRow, document: Document) -> RecordWrite:
        """Return the write that gives a record this document. Raises InvalidDocument."""
        location = "a new record" if record.rid.position < 0 else str(record.rid)
        return cls(record.rid, record.version, encode_document(document, where=location))

    @classmethod
    def delete(cls, record: RecordRow) -> RecordWrite:
        """Return the write that deletes a record."""
        return cls(record.rid, record.version, None)


def back_off_after_conflict(retry: int) -> None:
    """Wait a random time that grows with `retry`, from 0. Otherwise the same writers would collide again."""
    time.sleep(random.uniform(0, min(_FIRST_BACKOFF_S * 2 ** min(retry, 10), _MAX_BACKOFF_S)))  # noqa: S311  no secret


def send_record_writes(send: SendWrite, writes: Sequence[RecordWrite], catalog: Catalog) -> Sequence[tuple[RID, int]]:
    """Apply writes as one write of the cluster. Return the id and the version of each record.

    Raises:
        UnfitValue: a record links to the temporary id of another write.
        StaleVersion, UnknownRecord: another writer has changed or deleted one of the records.
        PositionTaken: the cluster is below level 3, and other writers have taken the ids again and again.
    """
    linked_rids = set(
        filter(is_allocated_id, (rid for write in writes for rid in find_temporary_links(write.body or b"")))
    )
    if foreign_rids := linked_rids - {write.rid for write in writes}:
        raise UnfitValue(
            detail=f"{min(foreign_rids)} is a temporary id of another transaction. Use the id that the record has got "
            "at the commit"
        )
    try:
        return send([_build_operation(write, is_linked=write.rid in linked_rids) for write in writes])
    except (LevelTooLow, InvalidRequest):
        # A node of version 0.2.0 refuses the unknown field as an invalid request. Other causes fail again.
        if not linked_rids:
            raise
    return _send_with_expected_positions(send, writes, catalog)


def _build_operation(write: RecordWrite, *, is_linked: bool = False) -> Operation:
    rid, version, body, class_name = write
    if body is None:
        return delete(rid, expected_version=version)
    if rid.position >= 0:
        return update(rid, body, expected_version=version)
    cluster = rid.cluster if class_name is None else None
    return create(body, class_name=class_name, cluster=cluster, temporary_id=rid if is_linked else None)


def _send_with_expected_positions(
    send: SendWrite, writes: Sequence[RecordWrite], catalog: Catalog
) -> Sequence[tuple[RID, int]]:
    """Apply writes without temporary ids: guess the ids of the new records, and let the node check them."""
    next_positions = {cluster.id: cluster.next_position for cluster in catalog.database.clusters}
    # Each record cluster may need a correction without any contention, because the catalog is old.
    for retry in range(MAX_CONFLICT_RETRIES + len({write.rid.cluster for write in writes})):
        try:
            return send(_build_positioned_operations(writes, next_positions))
        except PositionTaken as error:
            next_positions[int(error.fields["cluster"])] = int(error.fields["actual"])
        # After a pause the position is outdated, so each second attempt follows at once.
        if retry % 2:
            back_off_after_conflict(retry // 2)
    return send(_build_positioned_operations(writes, next_positions))


def _build_positioned_operations(writes: Sequence[RecordWrite], next_positions: Mapping[int, int]) -> list[Operation]:
    positions = dict(next_positions)
    final_ids: dict[str, RID] = {}
    for rid in (write.rid for write in writes if write.rid.position < 0):
        final_ids[str(rid)] = RID(rid.cluster, positions[rid.cluster])
        positions[rid.cluster] += 1
    operations = []
    for write in writes:
        body = None if write.body is None else replace_temporary_ids(write.body, final_ids)
        if body is not None and (final_id := final_ids.get(str(write.rid))) is not None:
            operations.append(create(body, cluster=final_id.cluster, position=final_id.position))
        else:
            operations.append(_build_operation(write._replace(body=body)))
    return operations
