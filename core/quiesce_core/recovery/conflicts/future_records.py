"""Reads the records as they will be after an undo: the live records, with the draft laid over them."""

import contextlib
from collections.abc import AsyncGenerator, Iterable, Set

from quiesce.client.raw import unpack_records
from quiesce.records import RID, RawRecord, RecordKind
from quiesce_core.recovery.worksheet import Worksheet, batch_items
from quiesce_core.recovery.writer import LiveDatabase


async def scan_future_documents(
    live: LiveDatabase, sheet: Worksheet, clusters: Set[int]
) -> AsyncGenerator[list[RawRecord]]:
    """Yield all documents of these record clusters in batches, in no particular order."""
    for cluster in sorted(live.schema.clusters.keys() & clusters):
        scan = live.client.raw.scan_packed(live.schema.name, cluster=cluster, resume=True)
        async with contextlib.aclosing(scan):
            async for batch in scan:
                records = {record.rid: record for record in unpack_records(batch)}
                for rid, _ in sheet.read_changed_records(list(records)):
                    del records[rid]
                yield _select_documents(records.values())
    for changes in sheet.read_changes() if clusters else ():
        yield _select_documents(change.after for change in changes if change.rid.cluster in clusters)


async def read_future_documents(
    live: LiveDatabase, sheet: Worksheet, ids: Iterable[RID]
) -> AsyncGenerator[list[RawRecord]]:
    """Yield the documents with these ids in batches. A record that will not exist is left out."""
    for batch in batch_items(ids):
        drafted_ids = set()
        for rid, record in sheet.read_changed_records(batch):
            drafted_ids.add(rid)
            yield _select_documents([record])
        live_ids = (rid for rid in batch if rid not in drafted_ids and rid.cluster in live.schema.clusters)
        async with contextlib.aclosing(live.read_records(live_ids)) as answers:
            async for records in answers:
                yield _select_documents(records.values())


def _select_documents(records: Iterable[RawRecord | None]) -> list[RawRecord]:
    return [record for record in records if record is not None and record.kind is RecordKind.DOCUMENT]
