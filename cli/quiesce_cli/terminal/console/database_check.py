"""CHECK DATABASE: checks the records and indexes of a database through a client, in bounded memory.

Links must point to existing records, both vertices of an edge must link back to the edge, and index entries must point
to records of the indexed class. To check storage blocks and checksums, run `quiesce nodes check` on a stopped node.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from quiesce.client.raw import unpack_records
from quiesce.errors import CheckFailed, InvalidDocument
from quiesce.records import RID, Document, RawRecord, RecordKind
from quiesce.records.schema import Schema
from quiesce.sql.database_access import fetch_records
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_cli.terminal.output import Output
from quiesce_core.orientdb.record_ids import RidSet
from quiesce_core.schema.security import describe_withheld_classes, find_security_classes, list_withheld_classes

# Maximum number of problems to list.
MAX_LISTED_PROBLEMS = 20
# Number of edges or suspect links to check per batch.
BATCH_SIZE = 500


class _SuspectLink(NamedTuple):
    """A link whose target was not seen during the first scan."""

    source: RID
    field_path: str
    target: RID


@dataclass(slots=True)
class _CheckState:
    """The results of the check so far."""

    # The record clusters that the user may not read. Links to them are not checked.
    closed_clusters: frozenset[int]
    records: RidSet = field(default_factory=RidSet)
    record_count: int = 0
    link_count: int = 0
    problem_count: int = 0
    listed_problems: list[str] = field(default_factory=list)

    def add_problem(self, text: str) -> None:
        self.problem_count += 1
        if len(self.listed_problems) < MAX_LISTED_PROBLEMS:
            self.listed_problems.append(text)


def check_database(session: ConsoleSession, output: Output) -> None:
    """Check the links, edges and indexes of the open database, and print any problems.

    A first scan collects the ids of all records. Links and index entries are then checked against that set.

    Raises:
        CheckFailed: the check found problems.
    """
    schema = session.fetch_schema()
    state = _CheckState(schema.closed_clusters)
    closed_classes = find_security_classes(schema).classes if schema.closed_clusters else {}
    if withheld := list_withheld_classes(schema):
        output.print_message(f"Note: {describe_withheld_classes(withheld)}.")
    output.print_message("Checking records...")
    for record in _scan_records(session):
        state.records.add([record.rid.parts])
        state.record_count += 1
    state.records.close()  # No more ids are added. The set is now used for lookups.
    _check_links(session, schema, state)

    output.print_message("Checking indexes...")
    for index in schema.definition.indexes:
        if index.maintained and to_lower_case(index.class_name) not in closed_classes:
            _check_index(session, schema, index, state)

    for text in state.listed_problems:
        output.print_message(f"- {text}", problem=text)
    if state.problem_count > len(state.listed_problems):
        output.print_message(f"- and {state.problem_count - len(state.listed_problems):,} more")
    json_form = {
        "records": state.record_count,
        "links": state.link_count,
        "problems": state.problem_count,
        "listed_problems": state.listed_problems,
    }
    verdict = "inconsistent" if state.problem_count else "consistent"
    checked = f"{format_amount(state.record_count, 'records')}, {format_amount(state.link_count, 'links')}"
    output.print_result(json_form, f"Database `{session.database_name}` is {verdict}: {checked}.")
    if state.problem_count:
        raise CheckFailed(database=session.database_name, problems=state.problem_count)


def _check_links(session: ConsoleSession, schema: Schema, state: _CheckState) -> None:
    """Scan all records, and add dangling links and inconsistent edges to the problems in `state`.

    `state.records` contains the ids from an earlier scan. A target that is not in that set may have been created
    since, so it is looked up again before it is reported. Lookups are batched to bound memory use.
    """
    suspect_links: list[_SuspectLink] = []
    edges: list[tuple[RID, Document]] = []
    for record in _scan_records(session):
        if record.kind is RecordKind.BLOB:
            continue
        try:
            document = record.document()
        except InvalidDocument as error:
            state.add_problem(error.message())
            continue

        for path, link in _iter_links(document, ""):
            state.link_count += 1
            if link.parts not in state.records and link.cluster not in state.closed_clusters:
                suspect_links.append(_SuspectLink(record.rid, path, link))
        class_name = document.class_name
        # "E" is the base class of all edges.
        if class_name is not None and schema.is_subclass(class_name, "E"):
            edges.append((record.rid, document))

        if len(suspect_links) >= BATCH_SIZE:
            _recheck_suspect_links(session, suspect_links, state)
            suspect_links = []
        if len(edges) >= BATCH_SIZE:
            _check_edges(session, edges, state)
            edges = []
    _recheck_suspect_links(session, suspect_links, state)
    _check_edges(session, edges, state)


def _recheck_suspect_links(session: ConsoleSession, suspect_links: list[_SuspectLink], state: _CheckState) -> None:
    missing = _find_missing_records(session, [link.target for link in suspect_links])
    for link in suspect_links:
        if link.target in missing:
            state.add_problem(f"{link.source}: `{link.field_path}` points to {link.target}, which does not exist")


def _find_missing_records(session: ConsoleSession, rids: list[RID]) -> set[RID]:
    """Return the ids in `rids` for which no record exists."""
    return set(rids) - {record.rid for record in _read_records(session, rids)}


def _read_records(session: ConsoleSession, rids: list[RID]) -> Iterator[RawRecord]:
    def fetch_batch(batch: Iterable[RID]) -> Iterator[RawRecord]:
        return map(RawRecord.from_proto, session.client.raw.get(session.database_name, batch).records)

    return fetch_records(fetch_batch, rids)


def _scan_records(session: ConsoleSession) -> Iterator[RawRecord]:
    for batch in session.client.raw.scan_packed(session.database_name):
        yield from unpack_records(batch)


def _check_edges(session: ConsoleSession, edges: list[tuple[RID, Document]], state: _CheckState) -> None:
    """Check that each edge has an `out` and an `in` vertex, and that both vertices link back to the edge.

    Vertices that do not exist are skipped, because the caller reports them as dangling links. That includes ids with
    a negative cluster, which never refer to a stored record.
    """
    endpoints = [edge.get(name) for _, edge in edges for name in ("out", "in")]
    vertex_rids = {
        endpoint
        for endpoint in endpoints
        if isinstance(endpoint, RID) and endpoint.cluster not in state.closed_clusters
    }
    links_by_vertex: dict[RID, frozenset[RID]] = {}
    for record in _read_records(session, [vertex_rid for vertex_rid in vertex_rids if vertex_rid.cluster >= 0]):
        # Accept a link in any field of the vertex, because the field name depends on the program that wrote the edge.
        fields = record.document() if record.kind is RecordKind.DOCUMENT else {}
        links_by_vertex[record.rid] = frozenset(link for _, link in _iter_links(fields, ""))

    unlinked_edges = []
    for rid, edge in edges:
        for name in ("out", "in"):
            vertex_rid = edge.get(name)
            if not isinstance(vertex_rid, RID):
                state.add_problem(f"{rid}: the edge of class `{edge.class_name}` has no `{name}` link")
            elif vertex_rid in links_by_vertex and rid not in links_by_vertex[vertex_rid]:
                unlinked_edges.append((rid, vertex_rid))

    # If the edge was deleted during the check, its vertices correctly have no link to it.
    deleted = _find_missing_records(session, [rid for rid, _ in unlinked_edges])
    for rid, vertex_rid in unlinked_edges:
        if rid not in deleted:
            state.add_problem(f"{rid}: vertex {vertex_rid} does not link back to this edge")


def _iter_links(value: Any, path: str) -> Iterator[tuple[str, RID]]:
    """Yield every link nested in `value`, with the dotted path of the field that contains it."""
    if isinstance(value, RID):
        # OrientDB uses `#-1:-1` for a link without a target.
        if value.cluster >= 0:
            yield path, value
    elif isinstance(value, dict):
        for name, element in value.items():
            yield from _iter_links(element, f"{path}.{name}" if path else str(name))
    elif is_collection(value):
        for element in list_items(value):
            yield from _iter_links(element, path)


def _check_index(session: ConsoleSession, schema: Schema, index: IndexDefinition, state: _CheckState) -> None:
    clusters = set(schema.list_cluster_ids(index.class_name))
    for response in session.client.raw.scan_index(session.database_name, index.name):
        suspect_rids = []
        for rid in (RID.from_proto(entry.id) for entry in response.entries):
            if rid.cluster not in clusters:
                state.add_problem(f"index `{index.name}` references {rid}, which is not of class `{index.class_name}`")
            elif rid.parts not in state.records:
                suspect_rids.append(rid)
        missing = _find_missing_records(session, suspect_rids)
        for rid in suspect_rids:
            if rid in missing:
                state.add_problem(f"index `{index.name}` references {rid}, which does not exist")
