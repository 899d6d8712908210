"""Executes statements that change records, in transactions of bounded size.

Each transaction checks that the records that it read have not changed. After a conflict with another writer, it is
repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Self, TypeVar

from quiesce.errors import (
    BatchTooLarge,
    InvalidRequest,
    PartlyApplied,
    PositionTaken,
    QuiesceError,
    StaleVersion,
    UnfitValue,
    UnknownRecord,
)
from quiesce.records import RID, Document, create, delete, update
from quiesce.sql.catalog import Catalog
from quiesce.sql.conversion import is_collection, to_rid
from quiesce.sql.database_access import DatabaseAccess
from quiesce.sql.documents import build_new_document, build_updated_document
from quiesce.sql.evaluation import EvaluationContext, compile_condition, compile_expression
from quiesce.sql.graph import GRAPH_FUNCTIONS, GraphTransaction
from quiesce.sql.planner import plan_target
from quiesce.sql.queries import QueryExecutor
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    ClassTarget,
    CreateEdge,
    CreateVertex,
    Delete,
    DeleteEdgesBetween,
    Expression,
    Insert,
    RecordTarget,
    Truncate,
    Update,
)
from quiesce.unicode import to_lower_case
from quiesce.v1.record_pb2 import Operation

Result = TypeVar("Result")
# Records in one transaction. Other writers wait for it, so the size is far below the limit of a transaction.
BATCH_RECORDS = 500
BATCH_BYTES = 4 << 20
# Number of attempts if other writers cause conflicts.
MAX_CONFLICT_ATTEMPTS = 20


def write_with_retries(
    database: DatabaseAccess, build_transaction: Callable[[], tuple[list[Operation], Result]]
) -> Result:
    """Read, compute and write one transaction. After a conflict with another writer, repeat all three steps.

    Raises:
        StaleVersion, PositionTaken, UnknownRecord: every attempt had a conflict.
    """
    for retries_left in reversed(range(MAX_CONFLICT_ATTEMPTS)):
        operations, result = build_transaction()
        try:
            if operations:
                database.write(operations)
        except (StaleVersion, PositionTaken, UnknownRecord):
            if not retries_left:
                raise
        else:
            return result
    raise AssertionError


class StatementProgress:
    """Context manager for the transactions of a statement. It counts the records that they have changed.

    Raises:
        PartlyApplied: the block failed after records were changed.
    """

    def __init__(self) -> None:
        self.applied = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self.applied and isinstance(error, QuiesceError):
            raise PartlyApplied(applied=self.applied, cause=error.message()) from error
        if self.applied and isinstance(error, KeyboardInterrupt):
            cause = "it was interrupted, and the transaction under way may be applied or not"
            raise PartlyApplied(applied=self.applied, cause=cause) from None


def split_into_transactions(records: Iterable[RecordRow]) -> Iterator[list[RecordRow]]:
    """Yield records in batches, one for each transaction."""
    batch: list[RecordRow] = []
    size_bytes = 0
    for record in records:
        batch.append(record)
        size_bytes += record.size
        if len(batch) >= BATCH_RECORDS or size_bytes >= BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


class WriteExecutor:
    """The statements that change records.

    Each statement reads one view. If a record has changed since, its transaction reads a new one.
    """

    def __init__(self, database: DatabaseAccess) -> None:
        self._database = database

    # --- new records

    def insert(self, statement: Insert) -> list[RecordRow]:
        """Insert the rows of a statement in one transaction."""
        with self._database.open_view() as view:
            catalog = view.catalog
            context = QueryExecutor(view).build_context(statement)
            class_name, cluster = _resolve_class_and_cluster(statement.class_name, statement.cluster, catalog)
            documents = [build_new_document(class_name, row, None, context) for row in statement.rows]
            documents += [build_new_document(class_name, (), content, context) for content in statement.content]
        return self._create_records(documents, class_name, cluster)

    def create_vertex(self, statement: CreateVertex) -> list[RecordRow]:
        """Create a vertex."""
        with self._database.open_view() as view:
            catalog = view.catalog
            _resolve_graph_class(statement.class_name, "V", "vertex", catalog)
            context = QueryExecutor(view).build_context(statement)
            class_name, cluster = _resolve_class_and_cluster(statement.class_name, statement.cluster, catalog)
            document = build_new_document(class_name, statement.assignments, statement.content, context)
        return self._create_records([document], class_name, cluster)

    def _create_records(
        self, documents: Sequence[Document], class_name: str | None, cluster: int | None
    ) -> list[RecordRow]:
        operations = [create(document, class_name=class_name, cluster=cluster) for document in documents]
        return [
            RecordRow(rid, version, document)
            for (rid, version), document in zip(self._database.write(operations), documents, strict=True)
        ]

    def create_edge(self, statement: CreateEdge) -> list[RecordRow]:
        """Create an edge from each source to each destination, in one transaction of at most BATCH_RECORDS edges."""
        with self._database.open_view() as view:
            class_name = _resolve_graph_class(statement.class_name, "E", "edge", view.catalog)
            queries = QueryExecutor(view)
            context = queries.build_context(statement)
            sources = _evaluate_edge_endpoints(statement.source, context, queries)
            destinations = _evaluate_edge_endpoints(statement.destination, context, queries)
            pairs = [(source, destination) for source in sources for destination in destinations]
            if len(pairs) > BATCH_RECORDS:
                raise BatchTooLarge(size=len(pairs), limit=BATCH_RECORDS, unit="edges in one statement")
            document = build_new_document(class_name, statement.assignments, statement.content, context)
        if not pairs:
            return []

        def build_transaction() -> tuple[list[Operation], list[tuple[RID, Document]]]:
            with self._database.open_view() as current_view:
                cluster = current_view.catalog.get_class(class_name).default_cluster_id
                next_position = current_view.catalog.get_cluster(str(cluster)).next_position
                change = GraphTransaction(current_view.get, current_view.catalog)
                for offset, (source, destination) in enumerate(pairs):
                    change.create_edge(RID(cluster, next_position + offset), document, source, destination)
            return change.build_operations(), change.created

        created = write_with_retries(self._database, build_transaction)
        return [RecordRow(rid, 1, edge) for rid, edge in created]

    # --- changes

    def update(self, statement: Update) -> int:
        """Change the records that match, and return their number."""

        def build_operations(records: list[RecordRow], context: EvaluationContext) -> list[Operation]:
            updates = [(record, build_updated_document(record, statement.changes, context)) for record in records]
            return [update(record.rid, document, expected_version=record.version) for record, document in updates]

        return self._write_in_batches(
            statement, Delete("", statement.target, statement.where, statement.limit), build_operations
        )

    def delete(self, statement: Delete) -> int:
        """Delete the records that match, and return their number.

        With a vertex, its edges are deleted. With an edge, the references in both of its vertices are removed.
        """
        if statement.kind == "VERTEX":
            return self._delete_vertices(statement)
        if statement.kind == "EDGE":
            return self._delete_edges(statement)

        def build_operations(records: list[RecordRow], context: EvaluationContext) -> list[Operation]:
            if not statement.unsafe:
                _check_no_vertices_or_edges(records, context.catalog)
            return [delete(record.rid, expected_version=record.version) for record in records]

        return self._write_in_batches(statement, statement, build_operations)

    def truncate(self, statement: Truncate) -> int:
        """Delete all records of a class or record cluster, or some records by their ids."""
        target = statement.target
        if isinstance(target, ClassTarget) and not statement.polymorphic:
            with self._database.open_view() as view:
                _check_subclasses_empty(target.name, view.catalog)
        return self.delete(Delete("", target, unsafe=statement.unsafe))

    def delete_edges_between(self, statement: DeleteEdgesBetween) -> int:
        """Delete the edges between given vertices."""
        with self._database.open_view() as view:
            catalog = view.catalog
            class_name = _resolve_graph_class(statement.class_name, "E", "edge", catalog)
            queries = QueryExecutor(view)
            context = queries.build_context(statement)
            sources = None if statement.source is None else _evaluate_edge_endpoints(statement.source, context, queries)
            destinations = (
                None
                if statement.destination is None
                else _evaluate_edge_endpoints(statement.destination, context, queries)
            )
            edge_rids = _find_edge_rids(sources, destinations, class_name, queries, catalog)
        edges = Delete("EDGE", RecordTarget(tuple(edge_rids)), statement.where, statement.limit)

        def is_selected_edge(edge: RecordRow) -> bool:
            return (
                edge.class_name is not None
                and catalog.is_subclass(edge.class_name, class_name)
                and (sources is None or edge.get("out") in sources)
                and (destinations is None or edge.get("in") in destinations)
            )

        return self._delete_edges(edges, is_selected_edge) if edge_rids else 0

    def _delete_vertices(self, statement: Delete) -> int:
        with StatementProgress() as progress, self._database.open_view() as view:
            queries = QueryExecutor(view)
            for vertex in _find_matching_records(statement, queries, queries.build_context(statement)):
                _check_record_class(vertex, "V", "vertex", view.catalog)

                def build_transaction(rid: RID = vertex.rid) -> tuple[list[Operation], int]:
                    with self._database.open_view() as current_view:
                        change = GraphTransaction(current_view.get, current_view.catalog)
                        vertices = change.read_records([rid])
                        if not vertices:
                            return [], 0
                        change.delete_vertex(vertices[0])
                    return change.build_operations(), 1

                progress.applied += write_with_retries(self._database, build_transaction)
        return progress.applied

    def _delete_edges(self, statement: Delete, predicate: Callable[[RecordRow], bool] = lambda _: True) -> int:
        with StatementProgress() as progress, self._database.open_view() as view:
            queries = QueryExecutor(view)
            matching_records = _find_matching_records(statement, queries, queries.build_context(statement))
            for batch in split_into_transactions(edge for edge in matching_records if predicate(edge)):
                for edge in batch:
                    _check_record_class(edge, "E", "edge", view.catalog)

                def build_transaction(batch: list[RecordRow] = batch) -> tuple[list[Operation], int]:
                    with self._database.open_view() as current_view:
                        change = GraphTransaction(current_view.get, current_view.catalog)
                        edges = change.read_records(edge.rid for edge in batch)
                        change.delete_edges(edges)
                    return change.build_operations(), len(edges)

                progress.applied += write_with_retries(self._database, build_transaction)
        return progress.applied

    def _write_in_batches(
        self,
        statement: Update | Delete,
        selection: Delete,
        build_operations: Callable[[list[RecordRow], EvaluationContext], list[Operation]],
    ) -> int:
        """Change records batch by batch.

        If a batch has changed since the scan, read it again and check the condition again.
        """
        with StatementProgress() as progress, self._database.open_view() as view:
            queries = QueryExecutor(view)
            context = queries.build_context(statement)
            for batch in split_into_transactions(_find_matching_records(selection, queries, context)):
                as_scanned = iter([batch])

                def build_transaction(
                    batch: list[RecordRow] = batch, as_scanned: Iterator[list[RecordRow]] = as_scanned
                ) -> tuple[list[Operation], int]:
                    if (records := next(as_scanned, None)) is not None:
                        operations = queries.links.compute_with_links(lambda: build_operations(records, context))
                    else:
                        operations = self._rebuild_operations(statement, batch, build_operations)
                    return operations, len(operations)

                progress.applied += write_with_retries(self._database, build_transaction)
        return progress.applied

    def _rebuild_operations(
        self,
        statement: Update | Delete,
        batch: list[RecordRow],
        build_operations: Callable[[list[RecordRow], EvaluationContext], list[Operation]],
    ) -> list[Operation]:
        """Read the records of a batch again, and return the operations for those that still match."""
        with self._database.open_view() as current_view:
            queries = QueryExecutor(current_view)
            context = queries.build_context(statement)
            predicate = compile_condition(statement.where, context)
            current_rows = [RecordRow.from_record(record) for record in current_view.get([row.rid for row in batch])]
            matching_rows = [
                row for row, matches in queries.links.compute_for_each([current_rows], predicate) if matches
            ]
            return queries.links.compute_with_links(lambda: build_operations(matching_rows, context))


def _find_matching_records(
    statement: Delete, queries: QueryExecutor, context: EvaluationContext
) -> Iterator[RecordRow]:
    """Yield the records that match, up to the limit."""
    batches = queries.read_matching_batches(plan_target(statement.target, statement.where, context.catalog), context)
    remaining = statement.limit
    while remaining is None or remaining > 0:
        batch = next(batches, None)
        if batch is None:
            return
        for row in batch[:remaining]:
            yield _require_record(row)
        remaining = None if remaining is None else remaining - len(batch)


def _evaluate_edge_endpoints(expression: Expression, context: EvaluationContext, queries: QueryExecutor) -> list[RID]:
    value = queries.links.compute_with_links(lambda: compile_expression(expression, context)(ComputedRow({})))
    items = value if is_collection(value) else [value]
    rids = [to_rid(item) for item in items]
    if any(rid is None for rid in rids):
        raise UnfitValue(
            detail="an edge leads from records to records; FROM and TO take record ids or a query of records"
        )
    return [rid for rid in rids if rid is not None]


def _find_edge_rids(
    sources: list[RID] | None, destinations: list[RID] | None, class_name: str, queries: QueryExecutor, catalog: Catalog
) -> list[RID]:
    """Return the edges of the sources, or of the destinations if there are no sources."""
    if sources is not None:
        graph_function, vertices = GRAPH_FUNCTIONS["oute"], sources
    else:
        graph_function, vertices = GRAPH_FUNCTIONS["ine"], destinations or []
    edge_rids: list[RID] = queries.links.compute_with_links(
        lambda: list(graph_function(vertices, [class_name], queries.links, catalog))
    )
    return list(dict.fromkeys(edge_rids))


def _require_record(row: Row) -> RecordRow:
    if not isinstance(row, RecordRow):
        raise InvalidRequest(detail="only records can be changed, not the rows of an index or a query")
    return row


def _resolve_class_and_cluster(
    class_name: str | None, cluster: str | None, catalog: Catalog
) -> tuple[str | None, int | None]:
    """Return the class and the record cluster of new records.

    The record cluster is None unless the statement names it.
    """
    if class_name is not None:
        class_name = catalog.get_class(class_name).name
    if cluster is None:
        return class_name, None
    cluster_id = catalog.get_cluster(cluster).id
    owner = catalog.cluster_owners.get(cluster_id)
    return class_name or (None if owner is None else owner.name), cluster_id


def _check_subclasses_empty(class_name: str, catalog: Catalog) -> None:
    """Check that the sub-classes of a class have no records.

    Raises:
        UnfitValue: they have some.
    """
    definition = catalog.get_class(class_name)
    subclass_names = sorted(catalog.get_subclass_names(definition.name) - {to_lower_case(definition.name)})
    if subclass_names and catalog.count_records(catalog.list_cluster_ids(class_name)) > catalog.count_records(
        list(definition.cluster_ids)
    ):
        raise UnfitValue(
            detail=f"class `{class_name}` has sub-classes with records ({', '.join(subclass_names)}): "
            "TRUNCATE CLASS ... POLYMORPHIC removes theirs as well"
        )


def _resolve_graph_class(class_name: str, parent: str, element_kind: str, catalog: Catalog) -> str:
    name = catalog.get_class(class_name).name
    if not catalog.is_subclass(name, parent):
        raise UnfitValue(detail=f"class `{name}` is not below {parent}, so its records are no {element_kind}s")
    return name


def _check_record_class(record: RecordRow, parent: str, element_kind: str, catalog: Catalog) -> None:
    if record.class_name is None or not catalog.is_subclass(record.class_name, parent):
        raise UnfitValue(detail=f"{record.rid} is of class `{record.class_name or 'none'}`, which is no {element_kind}")


def _check_no_vertices_or_edges(records: list[RecordRow], catalog: Catalog) -> None:
    for record in records:
        if record.class_name is None:
            continue
        for parent, keyword in (("V", "VERTEX"), ("E", "EDGE")):
            if catalog.is_subclass(record.class_name, parent):
                description = f"{record.rid} is of class `{record.class_name}`"
                raise UnfitValue(
                    detail=f"{description}: use DELETE {keyword}, or UNSAFE, which breaks the links of the graph"
                )
