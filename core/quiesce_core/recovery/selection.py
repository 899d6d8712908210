"""Finds the records of a part in a snapshot: the selected ones, their edges, and the records that they link to.

It reads only the pages that have such records, and all of them before the first write.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from typing import TypeVar

from quiesce import reasons
from quiesce.client.raw import unpack_records
from quiesce.errors import InvalidRequest
from quiesce.records import RID, RawRecord
from quiesce.records.point_database import PointDatabase
from quiesce.sql.execution import run_query
from quiesce.sql.formatting import quote_identifier_or_keyword
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.point_queries import PointView
from quiesce.unicode import to_lower_case
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_OVERWRITE, RecoverySelection
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.planning import LinkTask, PlanRules, RecordTask, Stage
from quiesce_core.recovery.vertices import MutableVertex, is_record_id, list_link_targets
from quiesce_core.recovery.worksheet import Worksheet, batch_items
from quiesce_core.recovery.writer import LiveDatabase

Item = TypeVar("Item")


def check_selection(selection: RecoverySelection) -> None:
    """Check the form of a selection. Raises InvalidRequest."""
    if selection.where and not selection.classes:
        raise InvalidRequest(detail="--where needs --class, which names the records that the condition is tested on")
    if not selection.classes and not selection.records:
        raise InvalidRequest(detail="a part needs --class or --record")
    for rid in map(RID.from_proto, selection.records):
        if not is_record_id(rid):
            raise InvalidRequest(detail=f"no record can have the id {rid}")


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
        """Add the records that the user has selected.

        Raises:
            NotInSnapshot: the snapshot lacks a class or a record.
            InvalidStatement, ...: the condition cannot be tested.
        """
        for name in selection.classes:
            if to_lower_case(name) not in self._schema.classes:
                raise reasons.not_in_snapshot(database=self._schema.name, item=f"class `{name}`")
        named_ids = list(map(RID.from_proto, selection.records))
        self._sheet.request_records(named_ids, 0, selected=True)
        if selection.where:
            for name in selection.classes:
                await self._request_matches(name, selection.where)
        await self._load_requested_records()
        for rid in named_ids:
            if self._sheet.find_old_record(rid) is None:
                raise reasons.not_in_snapshot(database=self._schema.name, item=f"record {rid}")
        if not selection.where:
            clusters = {cluster for name in selection.classes for cluster in self._schema.list_cluster_ids(name)}
            async for records in iterate_in_thread(self._source.scan_clusters(clusters)):
                self._sheet.add_record_tasks(
                    (RecordTask(record, selected=True), 0, self._choose_stage(record)) for record in records
                )

    async def add_related_records(self, link_depth: int) -> None:
        """Add the edges of the recovered vertices, and missing records that are at most `link_depth` links away.

        An edge does not count as a link. So depth 1 reaches the other end.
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
        # The line break ends a comment in the condition.
        statement = f"SELECT FROM {quote_identifier_or_keyword(class_name)} WHERE {condition}\n"
        ids = (row.rid for row in run_query(self._source, parse_statement(statement)) if row.rid is not None)
        async for batch in iterate_in_thread(batch_items(ids)):
            self._sheet.request_records(batch, 0, selected=True)

    async def _load_requested_records(self) -> None:
        """Make tasks of the requested records that the snapshot has."""
        requested = self._sheet.list_requested_pages()
        if not requested:
            return
        pages = [page for page in self._source.list_pages() if (page.cluster, page.page) in requested]
        async for records in iterate_in_thread(self._source.read_pages(pages)):
            requests = self._sheet.find_requests(records[0].rid, records[-1].rid)
            self._sheet.add_record_tasks(
                (RecordTask(record, request[1]), request[0], self._choose_stage(record))
                for record in records
                if (request := requests.get(record.rid)) is not None
            )
        self._sheet.clear_requests()

    async def _request_related_records(self, batch: list[RecordTask], depth: int, *, follow_links: bool) -> None:
        tasks = {task.record.rid: task for task in batch}
        records = {record.rid: record for record, _, _ in batch if follow_links or self._graph.is_vertex(record)}
        bags = {
            rid: MutableVertex(record, self._graph).bags
            for rid, record in records.items()
            if self._graph.is_vertex(record)
        }
        # The links that a live bag has already.
        present_links: set[tuple[RID, str, RID]] = set()
        async for current_records in self._live.read_records(records):
            for rid, current in current_records.items():
                if not self._brings_related_records(tasks[rid], current):
                    del records[rid]
                elif rid in bags:
                    vertex = MutableVertex(current, self._graph)
                    present_links.update(
                        link[:3] for link in _list_links(rid, bags[rid]) if vertex.count_links(*link[1:3]) >= link.times
                    )
        links = [link for rid in records if rid in bags for link in _list_links(rid, bags[rid])]
        missing_edges = await self._live.find_missing(link.target for link in links if self._graph.is_edge(link.target))
        self._sheet.request_records(missing_edges, depth)
        # A missing edge adds itself to the bags of its ends.
        self._sheet.add_link_tasks(
            link for link in links if link.target not in missing_edges and link[:3] not in present_links
        )
        if follow_links:
            targets = {target for record in records.values() for target in list_link_targets(record)}
            if self._rules.version_floor:
                # The way to the missing records may lead through those that the unfinished run has put back.
                self._sheet.request_records((link.target for link in links if self._graph.is_edge(link.target)), depth)
            else:
                targets = await self._live.find_missing(targets)
            self._sheet.request_records(targets, depth + 1)

    def _brings_related_records(self, task: RecordTask, current: RawRecord) -> bool:
        """Return whether a record that exists gets its old edges and links. One that is skipped does not."""
        if self._rules.is_recovered(task, current):
            return True
        overwrites = self._rules.on_conflict == ON_CONFLICT_OVERWRITE
        return task.selected and (overwrites or not self._graph.list_differences(current, task.record))

    async def _add_newer_edges(self) -> None:
        """Let recovered vertices name the edges that they got after the snapshot. DROP and TRUNCATE leave those."""
        live = self._live.schema
        # Also the vertices that exist, because an interrupted recovery may have put them back without their links.
        clusters = self._sheet.list_task_clusters() & self._graph.vertex_clusters
        for cluster in sorted(self._graph.edge_labels.keys() & live.clusters.keys()) if clusters else ():
            old_end = self._schema.clusters[cluster].next_position if cluster in self._schema.clusters else 0
            after = RID(cluster, old_end - 1) if old_end else None
            scan = self._live.client.raw.scan_packed(live.name, cluster=cluster, after=after, resume=True)
            async with contextlib.aclosing(scan):
                async for batch in scan:
                    self._attempt.report_progress("select")
                    self._sheet.add_link_tasks(
                        LinkTask(end, f"{direction}_{self._graph.edge_labels[cluster]}", edge.rid, 1)
                        for edge in unpack_records(batch)
                        for direction, end in self._graph.find_ends(edge).items()
                        if end.cluster in clusters
                        and is_record_id(end)
                        and self._sheet.find_old_record(end) is not None
                    )


def _list_links(vertex: RID, bags: dict[str, Counter[RID]]) -> Iterator[LinkTask]:
    return (LinkTask(vertex, name, target, times) for name, bag in bags.items() for target, times in bag.items())


async def iterate_in_thread(items: Iterator[Item]) -> AsyncGenerator[Item]:
    """Yield the items of an iterator that blocks. The event loop must stay free for the client, and to cancel."""
    while (item := await asyncio.to_thread(next, items, None)) is not None:
        yield item
