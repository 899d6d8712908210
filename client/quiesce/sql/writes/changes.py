"""Executes statements that change records, in batches of bounded size.

Each batch is one atomic write, which succeeds only if its records are unchanged since they were read. After a
conflict with another writer, the batch is reread and recomputed. A statement with several batches is not atomic as a
whole. Inside a transaction the writes are only staged, so conflicts cannot occur until the commit.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple, Self

from quiesce.caching import cached_attribute
from quiesce.errors import (
    BatchTooLarge,
    ConstraintViolated,
    DuplicateKey,
    InvalidRequest,
    PartlyApplied,
    QuiesceError,
    StaleVersion,
    UnfitValue,
    is_interrupt,
)
from quiesce.records import RID, Document
from quiesce.records.changes import generate_statement_id
from quiesce.records.schema import Schema
from quiesce.records.temporary_ids import NO_TARGET, allocate_temporary_id
from quiesce.sql.database_access import DatabaseAccess, DatabaseView
from quiesce.sql.expressions.conversion import is_collection, list_items, to_rid
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition, compile_expression, read_clock_ms
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.reads.planner import plan_target
from quiesce.sql.reads.queries import MemoryLimits, QueryExecutor, add_computed_size
from quiesce.sql.record_writes import CONFLICTS, MAX_CONFLICT_RETRIES, RecordWrite, back_off_after_conflict
from quiesce.sql.rows import ComputedRow, RecordRow, SqlRow
from quiesce.sql.syntax import (
    ClassTarget,
    ClusterTarget,
    CreateEdge,
    CreateVertex,
    Delete,
    DeleteEdgesBetween,
    Expression,
    Field,
    Insert,
    RecordTarget,
    Truncate,
    Update,
    get_returning,
)
from quiesce.sql.writes.busy_vertices import allow_edge_changes, depends_on_edges
from quiesce.sql.writes.documents import build_new_document
from quiesce.sql.writes.graph import (
    RemovedLinks,
    list_edge_links,
    plan_detachment,
)
from quiesce.sql.writes.returning import ReturnedRows
from quiesce.sql.writes.updates import explain_violation, prepare_update
from quiesce.sql.writes.upserts import KeyConflicts, plan_upsert
from quiesce.unicode import to_lower_case

# The size of one batch. It is far below the request limit, because other writers wait while a batch is applied.
BATCH_RECORDS = 500
BATCH_BYTES = 4 << 20
# The most edges that one write deletes from a vertex. The node may still reject it if the neighbors are large.
MAX_DETACHED_EDGES = 4_000
_DIRECT_TARGETS = (ClassTarget, ClusterTarget, RecordTarget)


class StatementProgress:
    """Counts a statement's writes. As a context manager, it wraps any failure after the first write in PartlyApplied.

    An interrupt keeps its type, and gets a note on what was applied.

    Raises:
        PartlyApplied: the block failed after records were changed.
    """

    def __init__(self) -> None:
        self.applied = 0
        self.batches = 0
        self.has_sent_write = False
        self.statement_id = generate_statement_id()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self.batches and isinstance(error, QuiesceError):
            raise PartlyApplied(applied=self.applied, cause=error.message().removesuffix(".")) from error
        if self.has_sent_write and is_interrupt(error):
            error.add_note(
                f"The statement stopped partway (records changed: {self.applied}), and one more batch may or may not "
                "have been applied. The changes were not rolled back."
            )


class _StatementReader:
    """Evaluates the target and condition of an UPDATE or DELETE against one view."""

    def __init__(self, view: DatabaseView, statement: Update | Delete, now_ms: int) -> None:
        self.view = view
        # A query as the target may sort its rows in memory, where their bodies would count twice.
        keeps_bodies = isinstance(statement, Update) and isinstance(statement.target, _DIRECT_TARGETS)
        self.queries = QueryExecutor(view, now_ms=now_ms, keeps_bodies=keeps_bodies)
        self._statement = statement

    @cached_attribute
    def context(self) -> EvaluationContext:
        """The evaluation context. Building it runs the subqueries, so it is lazy: most graph batches do not need it."""
        return self.queries.build_context(self._statement)

    def find_matching_records(self) -> Iterator[RecordRow]:
        """Yield the target's matching records, without duplicates. LIMIT is not applied."""
        target = self._statement.target
        plan = plan_target(target, self._statement.where, self.view.schema)
        may_repeat = not isinstance(target, ClassTarget | ClusterTarget)
        yielded_rids: set[RID] = set()
        for batch in self.queries.read_matching_batches(plan, self.context):
            for record in map(_require_record, batch):
                if record.rid not in yielded_rids:
                    yield record
                if may_repeat:
                    yielded_rids.add(record.rid)

    def select_matching_rids(self, records: list[RecordRow]) -> set[RID]:
        """Return the ids of those records that belong to the target and match the condition."""
        if not records:
            return set()
        if not isinstance(self._statement.target, _DIRECT_TARGETS):
            # The target is a query, with conditions of its own.
            return {record.rid for record in records}.intersection(row.rid for row in self.find_matching_records())
        predicate = compile_condition(self._statement.where, self.context)
        return {record.rid for record, matches in self.queries.links.compute_for_each([records], predicate) if matches}


class _BatchPlan(NamedTuple):
    """The writes for a batch of records."""

    writes: list[RecordWrite]
    # Nonzero for a single vertex with too many edges. The writes then delete this many edges, but not yet the vertex.
    detached_edges: int = 0
    # Records that are postponed to the next write, because the other records' new documents filled this one.
    deferred_rids: frozenset[RID] = frozenset()


@dataclass(frozen=True, slots=True)
class _BatchedStatement:
    """An UPDATE or DELETE, with the function that computes its writes for a batch of records."""

    statement: Update | Delete
    plan_batch: Callable[[list[RecordRow], _StatementReader], _BatchPlan]
    # An additional filter, which is applied before LIMIT.
    is_selected: Callable[[RecordRow], bool] = lambda _: True

    @property
    def deletes_vertices(self) -> bool:
        return isinstance(self.statement, Delete) and self.statement.kind == "VERTEX"


class _Batch(NamedTuple):
    records: list[RecordRow]
    is_last: bool


def _split_into_batches(records: Iterable[RecordRow], count_writes: Callable[[RecordRow], int]) -> Iterator[_Batch]:
    """Group records into batches that each fit in one request. A record that needs many writes gets its own batch."""
    batch: list[RecordRow] = []
    write_count = 0
    size_bytes = 0
    for record in records:
        record_writes = count_writes(record)
        if batch and (write_count + record_writes > BATCH_RECORDS or size_bytes >= BATCH_BYTES):
            yield _Batch(batch, is_last=False)
            batch = []
            write_count = 0
            size_bytes = 0
        batch.append(record)
        write_count += record_writes
        size_bytes += record.size
    if batch:
        yield _Batch(batch, is_last=True)


class WriteExecutor:
    """Runs one statement that changes records.

    The statement reads from one view. If a record was modified concurrently, its batch is reread from a new view.
    """

    def __init__(self, database: DatabaseAccess, progress: StatementProgress) -> None:
        self._database = database
        self._progress = progress
        self._now_ms = read_clock_ms()
        self._removed_links = RemovedLinks()
        # Only the cluster can determine the cost of a write, so these limits shrink whenever it rejects one.
        self._max_records = BATCH_RECORDS
        self._max_edges = MAX_DETACHED_EDGES
        self._returned: ReturnedRows | None = None

    def compute_returned_rows(self) -> list[SqlRow]:
        """Return the rows of the RETURN clause, or an empty list if there is none. Call this after the statement."""
        return [] if self._returned is None else self._returned.compute_rows()

    @contextmanager
    def _open_statement_view(self, statement: object) -> Iterator[DatabaseView]:
        """Open the statement's view, and prepare its RETURN clause if it has one."""
        with self._database.open_view() as view:
            if (returning := get_returning(statement)) is not None:
                self._returned = ReturnedRows(returning, view.schema, self._database, self._now_ms)
            yield view

    def _send_writes(
        self, records: list[RecordRow], writes: list[RecordWrite], *, continues: bool = False
    ) -> Sequence[tuple[RID, int]]:
        """Apply the writes atomically. `records` are the records to include in the result of RETURN."""
        self._progress.has_sent_write = True
        if self._returned is None:
            return self._database.write_records(writes, self._progress.statement_id, continues=continues)
        self._returned.check_memory(records, writes)
        written = self._database.write_records(writes, self._progress.statement_id, continues=continues)
        self._returned.add_written(records, writes, written)
        return written

    # --- new records

    def insert(self, statement: Insert) -> list[RecordRow]:
        """Insert the rows of a statement in one write."""
        with self._open_statement_view(statement) as view:
            schema = view.schema
            context = QueryExecutor(view, now_ms=self._now_ms).build_context(statement)
            class_name, cluster = _resolve_class_and_cluster(statement.class_name, statement.cluster, schema)
            documents = context.links.compute_with_links(
                lambda: [
                    *(build_new_document(class_name, row, None, context) for row in statement.rows),
                    *(build_new_document(class_name, (), content, context) for content in statement.content),
                ]
            )
        return self._create_records(documents, schema, cluster, by_class=statement.cluster is None)

    def create_vertex(self, statement: CreateVertex) -> list[RecordRow]:
        """Create a vertex."""
        with self._open_statement_view(statement) as view:
            schema = view.schema
            _resolve_graph_class(statement.class_name, "V", "vertex", schema)
            context = QueryExecutor(view, now_ms=self._now_ms).build_context(statement)
            class_name, cluster = _resolve_class_and_cluster(statement.class_name, statement.cluster, schema)
            document = context.links.compute_with_links(
                lambda: build_new_document(class_name, statement.assignments, statement.content, context)
            )
        return self._create_records([document], schema, cluster, by_class=statement.cluster is None)

    def _create_records(
        self, documents: Sequence[Document], schema: Schema, cluster: int, *, by_class: bool
    ) -> list[RecordRow]:
        """Create the documents in one write, and return them with their ids and versions.

        With `by_class`, the node picks one of the class's record clusters instead of using `cluster`.
        """
        if not documents:
            return []
        records = [RecordRow(allocate_temporary_id(cluster), 0, document) for document in documents]
        writes = list(map(RecordWrite.create, records))
        if by_class:
            writes = [
                write._replace(class_name=record.class_name) for record, write in zip(records, writes, strict=True)
            ]

        written = self._send_writes(records, writes)
        self._progress.applied = len(records)
        self._progress.batches = 1
        return [
            RecordRow(rid, version, record.document, size=len(write.body or b""), schema=schema)
            for record, write, (rid, version) in zip(records, writes, written, strict=True)
        ]

    def create_edge(self, statement: CreateEdge) -> list[RecordRow]:
        """Create an edge from each source to each destination, in one write of at most BATCH_RECORDS edges."""
        with self._database.open_view() as view:
            class_name = _resolve_graph_class(statement.class_name, "E", "edge", view.schema)
            _, cluster = _resolve_class_and_cluster(class_name, None, view.schema)
            edges = _build_edges(statement, class_name, QueryExecutor(view, now_ms=self._now_ms))
        return self._create_records(edges, view.schema, cluster, by_class=True)

    # --- changes

    def update(self, statement: Update) -> int:
        """Update the matching records, and return how many were updated."""
        return self._write_in_batches(_BatchedStatement(statement, partial(_plan_update, statement)))

    def upsert(self, statement: Update) -> tuple[int, list[RecordRow]]:
        """Update the matching record, or create it. Return the number of affected records, and any new record."""
        conflicts = KeyConflicts()
        for _ in range(MAX_CONFLICT_RETRIES):
            try:
                return self._upsert_once(statement)
            except DuplicateKey as error:
                if not conflicts.register_conflict(error):
                    raise
        return self._upsert_once(statement)

    def _upsert_once(self, statement: Update) -> tuple[int, list[RecordRow]]:
        with self._open_statement_view(statement) as view:
            plan = plan_upsert(statement, view.schema)
            reader = _StatementReader(view, statement, self._now_ms)
            count = self._write_matching(_BatchedStatement(statement, partial(_plan_update, statement)), reader)
            if count or statement.limit == 0:
                return count, []
            _, cluster = _resolve_class_and_cluster(plan.class_name, None, view.schema)
            context = reader.context
            document = context.links.compute_with_links(lambda: plan.build_document(context))
        return 1, self._create_records([document], view.schema, cluster, by_class=True)

    def delete(self, statement: Delete, is_selected: Callable[[RecordRow], bool] = lambda _: True) -> int:
        """Delete the matching records for which `is_selected` is true, and return how many were deleted.

        Deleting a vertex also deletes its edges. Deleting an edge also removes the links to it from both vertices.
        """

        def plan_batch(records: list[RecordRow], reader: _StatementReader) -> _BatchPlan:
            if not statement.unsafe:
                _check_no_vertices_or_edges(records, reader.view.schema)
            return _BatchPlan([RecordWrite.delete(record, unsafe=statement.unsafe) for record in records])

        def plan_vertex_batch(records: list[RecordRow], reader: _StatementReader) -> _BatchPlan:
            return _plan_vertex_deletion(records, reader, self._max_edges)

        graph_planners = {"VERTEX": plan_vertex_batch, "EDGE": _plan_edge_deletion}
        planner = graph_planners.get(statement.kind, plan_batch)
        return self._write_in_batches(_BatchedStatement(statement, planner, is_selected))

    def truncate(self, statement: Truncate) -> int:
        """Delete all records of a class or record cluster, or the records with the given ids."""
        target = statement.target
        deletion = Delete("", target, unsafe=statement.unsafe)
        if not isinstance(target, ClassTarget) or statement.polymorphic:
            return self.delete(deletion)
        with self._database.open_view() as view:
            _check_subclasses_empty(target.name, view.schema)
            own_clusters = set(view.schema.get_class(target.name).cluster_ids)
        # Another client may add records to a subclass after that check.
        return self.delete(deletion, lambda record: record.rid.cluster in own_clusters)

    def delete_edges_between(self, statement: DeleteEdgesBetween) -> int:
        """Run DELETE EDGE … FROM … TO …, and return the number of deleted edges.

        The candidates come from the vertices' edge fields. Each one's class and endpoints are checked before deletion.
        If FROM or TO is omitted, `sources` or `destinations` is None, and that end of the edge is unrestricted.
        """
        with self._database.open_view() as view:
            schema = view.schema
            class_name = _resolve_graph_class(statement.class_name, "E", "edge", schema)
            queries = QueryExecutor(view, now_ms=self._now_ms)
            context = queries.build_context(statement)
            sources, destinations = (
                None if endpoint is None else _evaluate_edge_endpoints(endpoint, context, queries)
                for endpoint in (statement.source, statement.destination)
            )
            edge_rids = _find_edge_rids(sources, destinations, class_name, queries, schema)

        allowed_ends = {name: set(rids) for name, rids in (("out", sources), ("in", destinations)) if rids is not None}

        def is_selected_edge(edge: RecordRow) -> bool:
            if not schema.is_subclass(edge.class_name or "", class_name):
                return False
            for direction, allowed_rids in allowed_ends.items():
                end = edge.get(direction)
                if not isinstance(end, RID) or end not in allowed_rids:
                    return False
            return True

        edges = Delete("EDGE", RecordTarget(tuple(edge_rids)), statement.where, statement.limit)
        return self._write_in_batches(_BatchedStatement(edges, _plan_edge_deletion, is_selected_edge))

    def _write_in_batches(self, batched: _BatchedStatement) -> int:
        """Apply the statement to the matching records batch by batch, and return how many were changed."""
        with self._open_statement_view(batched.statement) as view:
            return self._write_matching(batched, _StatementReader(view, batched.statement, self._now_ms))

    def _write_matching(self, batched: _BatchedStatement, reader: _StatementReader) -> int:
        def count_writes(record: RecordRow) -> int:
            links = list_edge_links(record.document, reader.view.schema) if batched.deletes_vertices else ()
            # Each edge affects two more records: the edge itself, and the vertex at its other end.
            return 1 + 2 * len(links)

        records = islice(filter(batched.is_selected, reader.find_matching_records()), batched.statement.limit)
        batches = _split_into_batches(records, count_writes)
        return sum(self._write_batch(batched, batch.records, reader, is_last=batch.is_last) for batch in batches)

    def _write_batch(
        self, batched: _BatchedStatement, batch: list[RecordRow], reader: _StatementReader, *, is_last: bool
    ) -> int:
        """Apply an UPDATE or DELETE to a batch of records, and return how many were changed.

        Each iteration takes a chunk of the batch, plans its writes, and sends them. One is usually enough, except:

        * Another client changed a record: back off, reread the chunk, and retry the records that still match.
        * The write is too large: `_try_shrink_writes` lowers the size limits, such as `_max_records`, for the retry.
        * A vertex has too many edges to delete at once: the write removes only some, leaving it *partly detached*,
          and the same chunk is repeated.

        `is_last` means that this is the statement's final batch.
        """
        changed_count = 0
        conflict_count = 0
        is_partly_detached = False
        while chunk := batch[: self._max_records]:
            plan = None
            # Deleting a vertex modifies its neighbors, so the statement's own earlier writes can make records stale.
            may_be_stale = conflict_count > 0 or (batched.deletes_vertices and self._progress.batches > 0)
            try:
                if may_be_stale:
                    with self._database.open_view() as current_view:
                        current_reader = _StatementReader(current_view, batched.statement, self._now_ms)
                        records = self._recheck_batch(batched, chunk, current_reader, must_match=is_partly_detached)
                        plan = batched.plan_batch(records, current_reader)
                        # Keep concurrently added edges from causing one conflict after another.
                        if conflict_count and not depends_on_edges(batched.statement, records, current_view.schema):
                            plan = plan._replace(writes=allow_edge_changes(plan.writes, current_view))
                else:
                    records = chunk
                    plan = batched.plan_batch(chunk, reader)
                changed_count += self._write_plan(plan, records, is_last=is_last and len(chunk) == len(batch))
            except CONFLICTS:
                # A retry cannot help if a partly detached vertex no longer matches the condition.
                has_recheck_failed = plan is None
                if has_recheck_failed or conflict_count == MAX_CONFLICT_RETRIES:
                    raise
                back_off_after_conflict(conflict_count)
                conflict_count += 1
                continue
            except BatchTooLarge:
                if not self._try_shrink_writes(batched, plan, len(chunk)):
                    raise
                continue
            except ConstraintViolated as error:
                raise explain_violation(error, batched.statement, reader.view.schema) from None

            if batched.deletes_vertices:
                # Remember the removed links, so that a recheck does not mistake them for another writer's changes.
                self._removed_links.add_writes(plan.writes, reader.view.schema)
            is_partly_detached = plan.detached_edges > 0
            if not is_partly_detached:
                # Move on to the next chunk, starting with the records that did not fit into this write.
                deferred_records = [record for record in chunk if record.rid in plan.deferred_rids]
                batch = deferred_records + batch[len(chunk) :]
                conflict_count = 0
        return changed_count

    def _write_plan(self, plan: _BatchPlan, records: list[RecordRow], *, is_last: bool) -> int:
        """Send a plan's writes, and return how many of the `records` need no further write."""
        if not plan.writes:
            return 0
        done = [] if plan.detached_edges else [record for record in records if record.rid not in plan.deferred_rids]
        self._send_writes(done, plan.writes, continues=not is_last or len(done) < len(records))
        self._progress.applied += plan.detached_edges or len(done)
        self._progress.batches += 1
        return len(done)

    def _try_shrink_writes(self, batched: _BatchedStatement, refused: _BatchPlan | None, record_count: int) -> bool:
        """Halve the size of later writes after one was rejected as too large. Return False if they cannot shrink."""
        if record_count > 1:
            self._max_records = record_count // 2
            return True
        link_count = sum(len(write.unlinked) for write in refused.writes) if refused else MAX_DETACHED_EDGES
        self._max_edges = min(self._max_edges, link_count) // 2
        return batched.deletes_vertices and self._max_edges > 0

    def _recheck_batch(
        self, batched: _BatchedStatement, batch: list[RecordRow], reader: _StatementReader, *, must_match: bool
    ) -> list[RecordRow]:
        """Reread a batch from the reader's view, and return the current state of the records that still qualify.

        Deleted records are dropped. The condition is rechecked only for records that another writer modified, not for
        those that merely lost links through this statement's own deletions.

        Raises:
            StaleVersion: a record no longer matches, and `must_match` is set.
        """
        decoder = RowDecoder(reader.view.schema, keeps_bodies=isinstance(batched.statement, Update))
        matched = {record.rid: record for record in batch}
        records = [decoder.decode_row(record) for record in reader.view.get(list(matched))]
        changed = [
            record
            for record in records
            if record.version != matched[record.rid].version
            and not self._removed_links.accounts_for_change(matched[record.rid], record, reader.view.schema)
        ]

        matching_rids = reader.select_matching_rids(list(filter(batched.is_selected, changed)))
        rejected = {record.rid: record.version for record in changed if record.rid not in matching_rids}
        if must_match and rejected:
            rid, version = rejected.popitem()
            raise StaleVersion(rid=rid, actual=version, expected=matched[rid].version)
        return [record for record in records if record.rid not in rejected]


def _plan_update(statement: Update, records: list[RecordRow], reader: _StatementReader) -> _BatchPlan:
    """Compute an UPDATE's writes. Once they reach BATCH_BYTES, the remaining records are deferred to the next write."""
    build_write = prepare_update(statement, records, reader.view, reader.context)
    writes: list[RecordWrite] = []
    size_bytes = 0
    for _, write in reader.queries.links.compute_for_each([records], build_write):
        writes.append(write)
        size_bytes += len(write.body or b"")
        if size_bytes >= BATCH_BYTES:
            break
    return _BatchPlan(writes, deferred_rids=frozenset(record.rid for record in records[len(writes) :]))


def _build_edges(statement: CreateEdge, class_name: str, queries: QueryExecutor) -> list[Document]:
    """Build the documents for CREATE EDGE: one edge from each source vertex to each destination vertex."""
    if any(assignment.path in (Field("out"), Field("in")) for assignment in statement.assignments):
        raise UnfitValue(detail="SET cannot assign `out` or `in` on a new edge; specify its vertices with FROM and TO")
    context = queries.build_context(statement)
    sources = _evaluate_edge_endpoints(statement.source, context, queries)
    destinations = _evaluate_edge_endpoints(statement.destination, context, queries)
    if (edge_count := len(sources) * len(destinations)) > BATCH_RECORDS:
        raise BatchTooLarge(size=edge_count, limit=BATCH_RECORDS, unit="edges in one statement")

    def build_edge(ends: dict[str, RID]) -> RecordRow:
        # Each edge gets its own defaults, such as a uuid.
        # `ends` is merged twice, so that it comes first and also overrides CONTENT.
        fields = build_new_document(class_name, statement.assignments, statement.content, context)
        return RecordRow(NO_TARGET, 0, Document({"@class": class_name, **ends} | fields | ends))

    pairs = [{"out": source, "in": destination} for source in sources for destination in destinations]
    edges = MemoryLimits().collect_rows(
        add_computed_size(context.meter, edge) for _, edge in queries.links.compute_for_each([pairs], build_edge)
    )
    return [edge.document for edge in edges]


def _plan_edge_deletion(edges: list[RecordRow], reader: _StatementReader) -> _BatchPlan:
    for edge in edges:
        _check_record_class(edge, "E", "edge", reader.view.schema)
    return _BatchPlan(list(map(RecordWrite.delete, edges)))


def _plan_vertex_deletion(vertices: list[RecordRow], reader: _StatementReader, max_edges: int) -> _BatchPlan:
    """Plan the deletion of vertices and their edges. A lone vertex with over `max_edges` only loses that many edges."""
    schema = reader.view.schema
    for vertex in vertices:
        _check_record_class(vertex, "V", "vertex", schema)
    links = {vertex.rid: list_edge_links(vertex.document, schema) for vertex in vertices}
    if len(vertices) == 1:
        rid = vertices[0].rid
        if len(links[rid]) > max_edges:
            return _BatchPlan(plan_detachment({rid: links[rid][:max_edges]}, reader.view), detached_edges=max_edges)
    return _BatchPlan([*plan_detachment(links, reader.view), *map(RecordWrite.delete, vertices)])


def _evaluate_edge_endpoints(expression: Expression, context: EvaluationContext, queries: QueryExecutor) -> list[RID]:
    value = queries.links.compute_with_links(lambda: compile_expression(expression, context)(ComputedRow({})))
    items = list_items(value) if is_collection(value) else [value]
    rids = [to_rid(item) for item in items]
    if any(rid is None for rid in rids):
        raise UnfitValue(detail="FROM and TO of an edge must be record ids, or a query that returns records")
    return [rid for rid in rids if rid is not None]


def _find_edge_rids(
    sources: list[RID] | None, destinations: list[RID] | None, class_name: str, queries: QueryExecutor, schema: Schema
) -> list[RID]:
    """Return a superset of the ids of the edges between the vertices. At least one of the two sides must be given."""

    def list_edges(function_name: str, vertices: list[RID]) -> dict[RID, None]:
        return queries.links.compute_with_links(
            lambda: dict.fromkeys(GRAPH_FUNCTIONS[function_name](vertices, [class_name], queries.links, schema))
        )

    if sources is None:
        return list(list_edges("ine", destinations or []))
    outgoing = list_edges("oute", sources)
    if destinations is None or len(outgoing) <= max(BATCH_RECORDS, len(destinations)):
        return list(outgoing)
    # Reading the destinations is cheaper than reading all edges of a popular source.
    incoming = list_edges("ine", destinations)
    return [rid for rid in outgoing if rid in incoming]


def _require_record(row: SqlRow) -> RecordRow:
    if not isinstance(row, RecordRow):
        raise InvalidRequest(detail="only records can be changed, not the rows of an index or a query")
    return row


def _resolve_class_and_cluster(class_name: str | None, cluster: str | None, schema: Schema) -> tuple[str | None, int]:
    """Return the class name and record cluster id for new records. At least one of the two must be specified."""
    if cluster is None:
        definition = schema.get_class(class_name or "")
        if not definition.HasField("default_cluster_id"):
            raise InvalidRequest(detail=f"class `{definition.name}` is abstract and cannot contain records")
        return definition.name, definition.default_cluster_id
    if class_name is not None:
        class_name = schema.get_class(class_name).name
    cluster_id = schema.get_cluster(cluster).id
    owner = schema.owners.get(cluster_id)
    owner_name = None if owner is None else owner.name
    return class_name or owner_name, cluster_id


def _check_subclasses_empty(class_name: str, schema: Schema) -> None:
    """Raise UnfitValue if any subclass of the class contains records."""
    definition = schema.get_class(class_name)
    subclass_names = sorted(schema.get_subclass_names(definition.name) - {to_lower_case(definition.name)})
    if not subclass_names:
        return
    total_count = schema.count_records(schema.list_cluster_ids(class_name))
    own_count = schema.count_records(list(definition.cluster_ids))
    if total_count > own_count:
        raise UnfitValue(
            detail=f"class `{class_name}` has subclasses with records ({', '.join(subclass_names)}); "
            "use TRUNCATE CLASS ... POLYMORPHIC to delete those records too"
        )


def _resolve_graph_class(class_name: str, parent: str, element_kind: str, schema: Schema) -> str:
    name = schema.get_class(class_name).name
    if not schema.is_subclass(name, parent):
        raise UnfitValue(detail=f"`{name}` is not a valid {element_kind} class, because it does not extend {parent}")
    return name


def _check_record_class(record: RecordRow, parent: str, element_kind: str, schema: Schema) -> None:
    if record.class_name is None or not schema.is_subclass(record.class_name, parent):
        class_name = record.class_name or "none"
        raise UnfitValue(
            detail=f"{record.rid} is not a valid {element_kind}: its class `{class_name}` does not extend {parent}"
        )


def _check_no_vertices_or_edges(records: list[RecordRow], schema: Schema) -> None:
    for record in records:
        if record.class_name is None:
            continue
        for parent, keyword in (("V", "VERTEX"), ("E", "EDGE")):
            if schema.is_subclass(record.class_name, parent):
                raise UnfitValue(
                    detail=f"{record.rid} belongs to the graph class `{record.class_name}`: use DELETE {keyword}, or "
                    "add UNSAFE to delete it anyway and leave dangling links"
                )
