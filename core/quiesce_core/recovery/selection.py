"""Finds the records for a partial recovery: the selected records, their edges, and the records that they link to.

Record ids are first *requested* in the worksheet, and then loaded from the snapshot page by page. Only the pages that
contain such records are read, and all reads finish before the first write. The *depth* of a record is the number of
links between the selection and that record.
"""

import asyncio
import contextlib
import copy
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence

from quiesce.client.raw import unpack_records
from quiesce.errors import InvalidRequest, NotInSnapshot
from quiesce.records import RID, RawRecord
from quiesce.records.point_database import PageSummary, PointDatabase
from quiesce.sql.execution import run_query
from quiesce.sql.formatting import quote_identifier_or_keyword
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.point_queries import PointView
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import Record
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_OVERWRITE, RecoverySelection
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.planning import LinkTask, PlanRules, RecordTask, Stage
from quiesce_core.recovery.vertices import MutableVertex, is_record_id, list_link_targets
from quiesce_core.recovery.worksheet import Worksheet, batch_items
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.security import SecurityClasses


def check_selection(selection: RecoverySelection) -> None:
    """Raise InvalidRequest if a selection is malformed."""
    if selection.where and not selection.classes:
        raise InvalidRequest(detail="`where=` needs `classes=` to specify which records the condition applies to")
    if not selection.classes and not selection.records:
        raise InvalidRequest(detail="a partial recovery needs `classes=` or `records=`")
    for rid in map(RID.from_proto, selection.records):
        if not is_record_id(rid):
            raise InvalidRequest(detail=f"{rid} is not a valid record id")


class GuardedDatabase:
    """A `PointDatabase` that refuses to read closed records, which a condition could otherwise reach through links."""

    def __init__(self, database: PointDatabase, closed: SecurityClasses) -> None:
        self.definition = closed.close_definition(copy.deepcopy(database.definition))
        self._database = database
        self._closed = closed

    def list_pages(self) -> Sequence[PageSummary]:
        """Return all pages, including the closed ones."""
        return self._database.list_pages()

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        """Yield the records of these pages. Raises SecurityClassClosed."""
        pages = list(pages)
        self._closed.check_clusters(page.cluster for page in pages)
        return self._database.read_pages(pages)

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        """Return the records with these ids. Raises SecurityClassClosed."""
        ids = list(ids)
        self._closed.check_clusters(cluster for cluster, _ in ids)
        return self._database.get_records(ids)


class PartSelector:
    """Fills a worksheet with the tasks for records and links."""

    def __init__(
        self, source: PointDatabase, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, attempt: RecoveryAttempt
    ) -> None:
        self._source = PointView(source, lambda done, total: attempt.report_progress("select", done, total))
        self._schema = self._source.schema
        self._live = live
        self._sheet = sheet
        self._rules = rules
        self._graph = rules.graph
        self._attempt = attempt

    async def select_records(self, selection: RecoverySelection) -> None:
        """Add a task for each record that the user selected: by id, by condition, or as part of a whole class.

        Records selected by id or condition are queued in the worksheet, and then loaded from the snapshot together.
        Whole classes are scanned instead. `depth` counts the links followed from a selected record, so it is 0 here.

        Raises:
            NotInSnapshot: a selected class or record is not in the snapshot.
            InvalidStatement, ...: the condition cannot be evaluated.
        """
        for name in selection.classes:
            if to_lower_case(name) not in self._schema.classes:
                raise NotInSnapshot(database=self._schema.name, item=f"class `{name}`")

        named_ids = list(map(RID.from_proto, selection.records))
        self._sheet.request_records(named_ids, depth=0, selected=True)
        if selection.where:
            for name in selection.classes:
                await self._request_matches(name, selection.where)
        await self._load_requested_records()
        for rid in named_ids:
            if self._sheet.find_old_record(rid) is None:
                raise NotInSnapshot(database=self._schema.name, item=f"record {rid}")

        if not selection.where:
            clusters = {cluster for name in selection.classes for cluster in self._schema.list_cluster_ids(name)}
            depth = 0
            async for records in iterate_in_thread(self._source.scan_clusters(clusters)):
                self._sheet.add_record_tasks(
                    (RecordTask(record, selected=True), depth, self._choose_stage(record)) for record in records
                )

    async def add_related_records(self, link_depth: int) -> None:
        """Add the edges of the recovered vertices, and missing records that are at most `link_depth` links away.

        An edge record has the same depth as its vertex, so depth 1 reaches the vertex at the other end.
        """
        for depth in range(link_depth + 1):
            has_records = False
            for stage in (Stage.RECORDS, Stage.EDGES):
                for batch in self._sheet.read_record_tasks(depth, stage):
                    has_records = True
                    self._attempt.report_progress("select")
                    await self._request_related_records(batch, depth, follow_links=depth < link_depth)
                await self._load_requested_records()
            if not has_records:
                break
        await self._add_newer_edges()

    def _choose_stage(self, record: RawRecord) -> Stage:
        return Stage.EDGES if self._graph.is_edge(record.rid) else Stage.RECORDS

    async def _request_matches(self, class_name: str, condition: str) -> None:
        # The newline terminates a trailing comment in the condition.
        statement = f"SELECT FROM {quote_identifier_or_keyword(class_name)} WHERE {condition}\n"
        ids = (row.rid for row in run_query(self._source, parse_statement(statement)) if row.rid is not None)
        async for batch in iterate_in_thread(batch_items(ids)):
            self._sheet.request_records(batch, depth=0, selected=True)

    async def _load_requested_records(self) -> None:
        """Read the requested records from the snapshot, and add a task for each record that exists there."""
        requested = self._sheet.list_requested_pages()
        if not requested:
            return
        pages = [page for page in self._source.list_pages() if (page.cluster, page.page) in requested]
        async for records in iterate_in_thread(self._source.read_pages(pages)):
            requests = self._sheet.find_requests(records[0].rid, records[-1].rid)
            tasks = []
            for record in records:
                if (request := requests.get(record.rid)) is not None:
                    depth, selected = request
                    tasks.append((RecordTask(record, selected), depth, self._choose_stage(record)))
            self._sheet.add_record_tasks(tasks)
        self._sheet.clear_requests()

    async def _request_related_records(self, batch: list[RecordTask], depth: int, *, follow_links: bool) -> None:
        """Schedule the recovery of the edges that a batch of old records have lost since the snapshot.

        Deleting a vertex also deletes its edges, so recovering only its record would leave it disconnected. Each
        link in an old vertex's edge lists (bags) is compared with the live database:

        * If the edge record is gone, it is queued in the worksheet, to be loaded from the snapshot.
        * If only the entry in the bag is gone, a link task will add it again.

        With `follow_links`, linked records are queued too. `depth` is the number of links followed so far.
        """
        tasks = {task.record.rid: task for task in batch}
        old_records = {record.rid: record for record, _, _ in batch if follow_links or self._graph.is_vertex(record)}
        old_bags = {
            rid: MutableVertex(record, self._graph).bags
            for rid, record in old_records.items()
            if self._graph.is_vertex(record)
        }

        # Find the links that the live vertices still contain, and drop the records that the recovery leaves alone.
        present_links: set[LinkTask] = set()
        async for current_records in self._live.read_records(old_records):
            for rid, current in current_records.items():
                if not self._brings_related_records(tasks[rid], current):
                    del old_records[rid]
                elif rid in old_bags:
                    vertex = MutableVertex(current, self._graph)
                    for link in _list_links(rid, old_bags[rid]):
                        if vertex.count_links(link.bag, link.target) >= link.times:
                            present_links.add(link)

        old_links = [link for rid in old_records if rid in old_bags for link in _list_links(rid, old_bags[rid])]
        edge_ids = [link.target for link in old_links if self._graph.is_edge(link.target)]
        missing_edges = await self._live.find_missing(edge_ids)
        self._sheet.request_records(missing_edges, depth)
        # A missing edge needs no link task, because putting it back also adds it to the bags of its ends.
        self._sheet.add_link_tasks(
            link for link in old_links if link.target not in missing_edges and link not in present_links
        )
        if follow_links:
            await self._request_link_targets(old_records.values(), edge_ids, depth)

    async def _request_link_targets(self, records: Iterable[RawRecord], edge_ids: list[RID], depth: int) -> None:
        """Request the missing records that `records` link to. `edge_ids` are the edges of those `records`."""
        targets = {target for record in records for target in list_link_targets(record)}
        if self._rules.version_floor:
            # Follow existing records too: the path may lead through records that an unfinished run already put back.
            self._sheet.request_records(edge_ids, depth)
            # That run cannot have put back a closed record.
            targets = {target for target in targets if target.cluster not in self._schema.closed_clusters}
        else:
            targets = await self._live.find_missing(targets)
        self._sheet.request_records(targets, depth + 1)

    def _brings_related_records(self, task: RecordTask, current: RawRecord) -> bool:
        """Return whether to recover the old edges and links of an existing record. A skipped record gets none."""
        if self._rules.is_recovered(task, current):
            return True
        overwrites = self._rules.on_conflict == ON_CONFLICT_OVERWRITE
        return task.selected and (overwrites or not self._graph.list_differences(current, task.record))

    async def _add_newer_edges(self) -> None:
        """Reconnect the recovered vertices to live edges that were created after the snapshot.

        DROP and TRUNCATE remove vertices but leave their edges. The old vertices do not list the newer edges, so
        this scans the part of each edge record cluster that was added since the snapshot.
        """
        live = self._live.schema
        # Include vertices that exist, because an interrupted recovery may have put them back without their links.
        vertex_clusters = self._sheet.list_task_clusters() & self._graph.vertex_clusters
        if not vertex_clusters:
            return
        for cluster in sorted(self._graph.edge_labels.keys() & live.clusters.keys()):
            first_new_position = self._schema.clusters[cluster].next_position if cluster in self._schema.clusters else 0
            after = RID(cluster, first_new_position - 1) if first_new_position else None
            scan = self._live.client.raw.scan_packed(live.name, cluster=cluster, after=after, resume=True)
            async with contextlib.aclosing(scan):
                async for batch in scan:
                    self._attempt.report_progress("select")
                    self._sheet.add_link_tasks(self._link_to_recovered_ends(unpack_records(batch), vertex_clusters))

    def _link_to_recovered_ends(self, edges: Iterable[RawRecord], vertex_clusters: set[int]) -> Iterator[LinkTask]:
        """Yield a link task for each end of the edges that is part of the recovery."""
        for edge in edges:
            label = self._graph.edge_labels[edge.rid.cluster]
            for direction, end in self._graph.find_ends(edge).items():
                is_candidate = end.cluster in vertex_clusters and is_record_id(end)
                if is_candidate and self._sheet.find_old_record(end) is not None:
                    yield LinkTask(end, f"{direction}_{label}", edge.rid, times=1)


def _list_links(vertex: RID, bags: dict[str, Counter[RID]]) -> Iterator[LinkTask]:
    return (LinkTask(vertex, name, target, times) for name, bag in bags.items() for target, times in bag.items())


async def iterate_in_thread[Item](items: Iterator[Item]) -> AsyncGenerator[Item]:
    """Advance a blocking iterator in a thread, so that the event loop stays free for the client and cancellation."""
    while (item := await asyncio.to_thread(next, items, None)) is not None:
        yield item
