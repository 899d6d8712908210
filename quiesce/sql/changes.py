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
from quiesce.sql.documents import new_document, updated_document
from quiesce.sql.evaluation import Context, compile_condition, compile_expression
from quiesce.sql.graph import GRAPH_FUNCTIONS, GraphChange
from quiesce.sql.planner import plan_target
from quiesce.sql.queries import Queries
from quiesce.sql.reading import DatabaseAccess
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
from quiesce.sql.values import is_collection, rid_of
from quiesce.unicode import lower_case
from quiesce.v1.record_pb2 import Operation

Result = TypeVar("Result")
# Records in one transaction. Other writers wait for it, so the size is far below the limit of a transaction.
BATCH_RECORDS = 500
BATCH_BYTES = 4 << 20
# Number of attempts if other writers cause conflicts.
TRIES = 20


def write_with_retries(database: DatabaseAccess, attempt: Callable[[], tuple[list[Operation], Result]]) -> Result:
    """Read, compute and write one transaction. After a conflict with another writer, repeat all three steps.

    Raises:
        StaleVersion, PositionTaken, UnknownRecord: every attempt had a conflict.
    """
    for left in reversed(range(TRIES)):
        operations, result = attempt()
        try:
            if operations:
                database.write(operations)
        except (StaleVersion, PositionTaken, UnknownRecord):
            if not left:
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


def transaction_batches(elements: Iterable[RecordRow]) -> Iterator[list[RecordRow]]:
    """Yield records in batches, one for each transaction."""
    batch: list[RecordRow] = []
    size = 0
    for element in elements:
        batch.append(element)
        size += element.size
        if len(batch) >= BATCH_RECORDS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class Changes:
    """The statements that change records.

    Each statement reads one view. If a record has changed since, its transaction reads a new one.
    """

    def __init__(self, database: DatabaseAccess) -> None:
        self._database = database

    # --- new records

    def insert(self, statement: Insert) -> list[RecordRow]:
        """Insert the rows of a statement in one transaction."""
        with self._database.view() as view:
            catalog = view.catalog
            context = Queries(view).context(statement)
            class_name, cluster = _place(statement.class_name, statement.cluster, catalog)
            documents = [new_document(class_name, row, None, context) for row in statement.rows]
            documents += [new_document(class_name, (), content, context) for content in statement.content]
        return self._create(documents, class_name, cluster)

    def create_vertex(self, statement: CreateVertex) -> list[RecordRow]:
        """Create a vertex."""
        with self._database.view() as view:
            catalog = view.catalog
            _check_kind(statement.class_name, "V", "vertex", catalog)
            context = Queries(view).context(statement)
            class_name, cluster = _place(statement.class_name, statement.cluster, catalog)
            document = new_document(class_name, statement.assignments, statement.content, context)
        return self._create([document], class_name, cluster)

    def _create(self, documents: Sequence[Document], class_name: str | None, cluster: int | None) -> list[RecordRow]:
        operations = [create(document, class_name=class_name, cluster=cluster) for document in documents]
        return [
            RecordRow(rid, version, document)
            for (rid, version), document in zip(self._database.write(operations), documents, strict=True)
        ]

    def create_edge(self, statement: CreateEdge) -> list[RecordRow]:
        """Create an edge from each source to each destination, in one transaction of at most BATCH_RECORDS edges."""
        with self._database.view() as view:
            definition = _check_kind(statement.class_name, "E", "edge", view.catalog)
            queries = Queries(view)
            context = queries.context(statement)
            sources = _ends(statement.source, context, queries)
            destinations = _ends(statement.destination, context, queries)
            pairs = [(source, destination) for source in sources for destination in destinations]
            if len(pairs) > BATCH_RECORDS:
                raise BatchTooLarge(size=len(pairs), limit=BATCH_RECORDS, unit="edges in one statement")
            document = new_document(definition, statement.assignments, statement.content, context)
        if not pairs:
            return []

        def attempt() -> tuple[list[Operation], list[tuple[RID, Document]]]:
            with self._database.view() as now:
                cluster = now.catalog.definition(definition).default_cluster_id
                following = now.catalog.cluster(str(cluster)).next_position
                change = GraphChange(now.get, now.catalog)
                for place, (source, destination) in enumerate(pairs):
                    change.create_edge(RID(cluster, following + place), document, source, destination)
            return change.operations(), change.created

        created = write_with_retries(self._database, attempt)
        return [RecordRow(rid, 1, edge) for rid, edge in created]

    # --- changes

    def update(self, statement: Update) -> int:
        """Change the records that match, and return their number."""

        def operations(elements: list[RecordRow], context: Context) -> list[Operation]:
            made_of = [(element, updated_document(element, statement.changes, context)) for element in elements]
            return [update(one.rid, document, expected_version=one.version) for one, document in made_of]

        return self._each(statement, Delete("", statement.target, statement.where, statement.limit), operations)

    def delete(self, statement: Delete) -> int:
        """Delete the records that match, and return their number.

        With a vertex, its edges are deleted. With an edge, the references in both of its vertices are removed.
        """
        if statement.kind == "VERTEX":
            return self._delete_vertices(statement)
        if statement.kind == "EDGE":
            return self._delete_edges(statement)

        def operations(elements: list[RecordRow], context: Context) -> list[Operation]:
            if not statement.unsafe:
                _check_safe(elements, context.catalog)
            return [delete(one.rid, expected_version=one.version) for one in elements]

        return self._each(statement, statement, operations)

    def truncate(self, statement: Truncate) -> int:
        """Delete all records of a class or record cluster, or some records by their ids."""
        target = statement.target
        if isinstance(target, ClassTarget) and not statement.polymorphic:
            with self._database.view() as view:
                _check_alone(target.name, view.catalog)
        return self.delete(Delete("", target, unsafe=statement.unsafe))

    def delete_between(self, statement: DeleteEdgesBetween) -> int:
        """Delete the edges between given vertices."""
        with self._database.view() as view:
            catalog = view.catalog
            definition = _check_kind(statement.class_name, "E", "edge", catalog)
            queries = Queries(view)
            context = queries.context(statement)
            sources = None if statement.source is None else _ends(statement.source, context, queries)
            destinations = None if statement.destination is None else _ends(statement.destination, context, queries)
            links = _links_of(sources, destinations, definition, queries, catalog)
        edges = Delete("EDGE", RecordTarget(tuple(links)), statement.where, statement.limit)

        def wanted(edge: RecordRow) -> bool:
            return (
                edge.class_name is not None
                and catalog.is_a(edge.class_name, definition)
                and (sources is None or edge.get("out") in sources)
                and (destinations is None or edge.get("in") in destinations)
            )

        return self._delete_edges(edges, wanted) if links else 0

    def _delete_vertices(self, statement: Delete) -> int:
        with StatementProgress() as progress, self._database.view() as view:
            queries = Queries(view)
            for element in _matching(statement, queries, queries.context(statement)):
                _check_record(element, "V", "vertex", view.catalog)

                def attempt(rid: RID = element.rid) -> tuple[list[Operation], int]:
                    with self._database.view() as now:
                        change = GraphChange(now.get, now.catalog)
                        found = change.read([rid])
                        if not found:
                            return [], 0
                        change.delete_vertex(found[0])
                    return change.operations(), 1

                progress.applied += write_with_retries(self._database, attempt)
        return progress.applied

    def _delete_edges(self, statement: Delete, wanted: Callable[[RecordRow], bool] = lambda _: True) -> int:
        with StatementProgress() as progress, self._database.view() as view:
            queries = Queries(view)
            found = _matching(statement, queries, queries.context(statement))
            for batch in transaction_batches(element for element in found if wanted(element)):
                for element in batch:
                    _check_record(element, "E", "edge", view.catalog)

                def attempt(batch: list[RecordRow] = batch) -> tuple[list[Operation], int]:
                    with self._database.view() as now:
                        change = GraphChange(now.get, now.catalog)
                        edges = change.read(element.rid for element in batch)
                        change.delete_edges(edges)
                    return change.operations(), len(edges)

                progress.applied += write_with_retries(self._database, attempt)
        return progress.applied

    def _each(
        self,
        statement: Update | Delete,
        found: Delete,
        operations: Callable[[list[RecordRow], Context], list[Operation]],
    ) -> int:
        """Change records batch by batch.

        If a batch has changed since the scan, read it again and check the condition again.
        """
        with StatementProgress() as progress, self._database.view() as view:
            queries = Queries(view)
            context = queries.context(statement)
            for batch in transaction_batches(_matching(found, queries, context)):
                as_scanned = iter([batch])

                def attempt(
                    batch: list[RecordRow] = batch, as_scanned: Iterator[list[RecordRow]] = as_scanned
                ) -> tuple[list[Operation], int]:
                    if (elements := next(as_scanned, None)) is not None:
                        made_of = queries.links.now(lambda: operations(elements, context))
                    else:
                        made_of = self._again(statement, batch, operations)
                    return made_of, len(made_of)

                progress.applied += write_with_retries(self._database, attempt)
        return progress.applied

    def _again(
        self,
        statement: Update | Delete,
        batch: list[RecordRow],
        operations: Callable[[list[RecordRow], Context], list[Operation]],
    ) -> list[Operation]:
        """Read the records of a batch again, and return the operations for those that still match."""
        with self._database.view() as now:
            queries = Queries(now)
            context = queries.context(statement)
            fits = compile_condition(statement.where, context)
            fresh = [RecordRow.of(record) for record in now.get([element.rid for element in batch])]
            elements = [element for element, fit in queries.links.each([fresh], fits) if fit]
            return queries.links.now(lambda: operations(elements, context))


def _matching(statement: Delete, queries: Queries, context: Context) -> Iterator[RecordRow]:
    """Yield the records that match, up to the limit."""
    batches = queries.batches(plan_target(statement.target, statement.where, context.catalog), context)
    left = statement.limit
    while left is None or left > 0:
        batch = next(batches, None)
        if batch is None:
            return
        for row in batch[:left]:
            yield _record(row)
        left = None if left is None else left - len(batch)


def _ends(expression: Expression, context: Context, queries: Queries) -> list[RID]:
    value = queries.links.now(lambda: compile_expression(expression, context)(ComputedRow({})))
    items = value if is_collection(value) else [value]
    found = [rid_of(item) for item in items]
    if any(rid is None for rid in found):
        raise UnfitValue(
            detail="an edge leads from records to records; FROM and TO take record ids or a query of records"
        )
    return [rid for rid in found if rid is not None]


def _links_of(
    sources: list[RID] | None, destinations: list[RID] | None, class_name: str, queries: Queries, catalog: Catalog
) -> list[RID]:
    """Return the edges of the sources, or of the destinations if there are no sources."""
    if sources is not None:
        step, ends = GRAPH_FUNCTIONS["oute"], sources
    else:
        step, ends = GRAPH_FUNCTIONS["ine"], destinations or []
    found: list[RID] = queries.links.now(lambda: list(step(ends, [class_name], queries.links, catalog)))
    return list(dict.fromkeys(found))


def _record(row: Row) -> RecordRow:
    if not isinstance(row, RecordRow):
        raise InvalidRequest(detail="only records can be changed, not the rows of an index or a query")
    return row


def _place(class_name: str | None, cluster: str | None, catalog: Catalog) -> tuple[str | None, int | None]:
    """Return the class and the record cluster of new records.

    The record cluster is None unless the statement names it.
    """
    if class_name is not None:
        class_name = catalog.definition(class_name).name
    if cluster is None:
        return class_name, None
    found = catalog.cluster(cluster).id
    owner = catalog.owners.get(found)
    return class_name or (None if owner is None else owner.name), found


def _check_alone(class_name: str, catalog: Catalog) -> None:
    """Check that the sub-classes of a class have no records.

    Raises:
        UnfitValue: they have some.
    """
    definition = catalog.definition(class_name)
    below = sorted(catalog.family(definition.name) - {lower_case(definition.name)})
    if below and catalog.records(catalog.class_clusters(class_name)) > catalog.records(list(definition.cluster_ids)):
        raise UnfitValue(
            detail=f"class `{class_name}` has sub-classes with records ({', '.join(below)}): "
            "TRUNCATE CLASS ... POLYMORPHIC removes theirs as well"
        )


def _check_kind(class_name: str, parent: str, what: str, catalog: Catalog) -> str:
    name = catalog.definition(class_name).name
    if not catalog.is_a(name, parent):
        raise UnfitValue(detail=f"class `{name}` is not below {parent}, so its records are no {what}s")
    return name


def _check_record(element: RecordRow, parent: str, what: str, catalog: Catalog) -> None:
    if element.class_name is None or not catalog.is_a(element.class_name, parent):
        raise UnfitValue(detail=f"{element.rid} is of class `{element.class_name or 'none'}`, which is no {what}")


def _check_safe(elements: list[RecordRow], catalog: Catalog) -> None:
    for element in elements:
        if element.class_name is None:
            continue
        for parent, what in (("V", "VERTEX"), ("E", "EDGE")):
            if catalog.is_a(element.class_name, parent):
                where = f"{element.rid} is of class `{element.class_name}`"
                raise UnfitValue(detail=f"{where}: use DELETE {what}, or UNSAFE, which breaks the links of the graph")
