"""A PointDatabase in memory, which remembers the pages that were read."""

import hashlib
from collections.abc import Iterable, Iterator

from quiesce.records import RawRecord
from quiesce.records.point_database import PageSummary
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import Database

# Far fewer than in a snapshot, so that a few records fill many pages.
PAGE_POSITIONS = 4


class MemoryPointDatabase:
    def __init__(self, definition: Database, records: Iterable[RawRecord]) -> None:
        self.definition = Database()
        self.definition.CopyFrom(definition)
        self.pages_read: list[PageSummary] = []
        self._pages: dict[tuple[int, int], list[records_pb2.Record]] = {}
        for record in sorted(records, key=lambda record: record.rid):
            cluster, position = record.rid.parts
            message = records_pb2.Record(cluster=cluster, position=position, version=record.version, body=record.body)
            message.kind = records_pb2.RecordKind.ValueType(record.kind)
            self._pages.setdefault((cluster, position // PAGE_POSITIONS), []).append(message)
        for record_cluster in self.definition.clusters:
            record_cluster.records = sum(
                page.records for page in self.list_pages() if page.cluster == record_cluster.id
            )

    def list_pages(self) -> list[PageSummary]:
        return [
            PageSummary(*place, hashlib.sha256(repr(records).encode()).digest(), len(records))
            for place, records in self._pages.items()
        ]

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[records_pb2.Record]]:
        for page in pages:
            self.pages_read.append(page)
            yield self._pages[page.cluster, page.page]

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[records_pb2.Record]:
        records = {(record.cluster, record.position): record for page in self._pages.values() for record in page}
        return [records[rid] for rid in ids if rid in records]
