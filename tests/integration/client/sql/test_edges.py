"""Statements and transactions keep both ends of each edge, and edges at one vertex do not conflict."""

import asyncio
from random import Random
from typing import Any

import pytest

from quiesce import RID, Key, create, create_edge, delete, update
from quiesce.client.raw import AsyncRawClient
from quiesce.errors import (
    BatchTooLarge,
    DuplicateKey,
    EdgeFieldChanged,
    InvalidEdge,
    StaleVersion,
    UnfitValue,
    UnknownRecord,
    UnknownVertexKey,
    VertexHasEdges,
)
from quiesce.records import LinkBag
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.scripts import ScriptSession
from quiesce.sql.writes import changes
from tests.support.cleanup import call_after_test
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.sampling import sample

pytestmark = pytest.mark.extended

ADA, BOB, CY = (RID(6, position) for position in range(3))
EDGE = RID(7, 0)
NEIGHBORS = "select name, note, out().name.asSet() as targets, in().size() as sources from Person order by name"


def create_graph() -> SqlDatabase:
    """Return three people, of whom Ada knows Bob."""
    graph = SqlDatabase()
    [edge] = graph.run(
        "create class Person extends V",
        "create class Knows extends E",
        "create property Person.name STRING",
        "create index Person.name on Person (name) unique",
        "insert into Person (name) values ('Ada'), ('Bob'), ('Cy')",
        f"create edge Knows from {ADA} to {BOB}",
    )
    assert edge["@rid"] == EDGE
    return graph


@pytest.fixture
def graph() -> SqlDatabase:
    return create_graph()


def check_edges(graph: SqlDatabase) -> list[tuple[str, str]]:
    """Check that the vertices list exactly the existing edges, and return the names at the ends of each edge."""
    records = graph.read_all()
    edges = [record for record in records.values() if record["@class"] == "Knows"]
    for direction in ("out", "in"):
        listed = [(rid, link) for rid, record in records.items() for link in record.get(f"{direction}_Knows", ())]
        assert sorted(listed) == sorted((edge[direction], edge.rid) for edge in edges)
    return sorted((records[edge["out"]]["name"], records[edge["in"]]["name"]) for edge in edges)


def execute(session: ScriptSession, *statements: str) -> list[dict[str, Any]]:
    results = [session.execute(parse_statement(text)) for text in statements]
    return [dict(row) for row in results[-1].rows]


def begin(graph: SqlDatabase, *statements: str) -> ScriptSession:
    session = ScriptSession(graph)
    call_after_test(session.close)
    execute(session, "begin", *statements)
    return session


def test_edge_statements_read_no_vertex(graph: SqlDatabase) -> None:
    graph.answers.clear()
    graph.run(f"create edge Knows from {ADA} to {CY}")
    assert graph.answers["records"] == 0
    graph.run(f"delete edge {EDGE}")
    assert graph.answers["records"] == 1
    assert check_edges(graph) == [("Ada", "Cy")]


def test_edge_statements_do_not_conflict_with_other_edges(graph: SqlDatabase) -> None:
    graph.before_sql_write = lambda: graph.write([create_edge(ADA, ADA, class_name="Knows")])
    graph.run(f"create edge Knows from (select from Person where name = 'Ada') to {CY}")
    graph.run(f"delete edge Knows from {ADA} to {BOB}")
    assert check_edges(graph) == [("Ada", "Ada"), ("Ada", "Ada"), ("Ada", "Cy")]


def test_transactions_see_their_own_edges_and_do_not_conflict(graph: SqlDatabase) -> None:
    first = begin(graph, f"create edge Knows from {ADA} to {CY}")
    second = begin(graph, f"create edge Knows from {ADA} to {ADA}", f"delete edge {EDGE}")
    for session, names in ((first, ["Bob", "Cy"]), (second, ["Ada"])):
        assert execute(session, f"select out().name as names from {ADA}") == [{"names": names}]
        execute(session, "commit")
    assert check_edges(graph) == [("Ada", "Ada"), ("Ada", "Cy")]


@pytest.mark.parametrize("statement", [f"update {ADA} set out_Knows = out_Knows", f"delete vertex {ADA}"])
def test_transaction_cannot_drop_a_later_edge(graph: SqlDatabase, statement: str) -> None:
    session = begin(graph, statement)
    graph.run(f"create edge Knows from {ADA} to {CY}")
    with pytest.raises(StaleVersion):
        execute(session, "commit")
    assert check_edges(graph) == [("Ada", "Bob"), ("Ada", "Cy")]


def test_graph_is_consistent_after_each_delete_batch(graph: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "MAX_DETACHED_EDGES", 3)
    graph.write([create_edge(CY, ADA, class_name="Knows")] * 10)
    edge_counts = []

    def add_edge() -> None:
        edge_counts.append(len(check_edges(graph)))
        graph.write([create_edge(BOB, ADA, class_name="Knows")])

    graph.before_sql_write = add_edge
    assert graph.run(f"delete vertex {ADA}") == 1
    assert edge_counts[:5] == [11, 9, 7, 5, 3]
    assert check_edges(graph) == []


def test_node_refuses_to_delete_too_many_edges_with_their_vertex(graph: SqlDatabase) -> None:
    graph.write([update(CY, {"@class": "Person", "out_Knows": LinkBag([EDGE] * 50_000)}, unsafe=True)])
    operation = delete(CY)
    operation.delete.with_edges = True
    with pytest.raises(BatchTooLarge):
        graph.write([operation])


def test_update_of_a_busy_vertex_loses_neither_edges_nor_other_updates(graph: SqlDatabase) -> None:
    other_updates = [update(ADA, {"@class": "Person", "name": "Ada", "note": note}) for note in (20, 10)]

    def interfere() -> None:
        graph.write([create_edge(CY, ADA, class_name="Knows")])
        if other_updates:
            graph.write([other_updates.pop()])

    graph.before_sql_write = interfere
    graph.run("update Person set note = note + 1 where name = 'Ada'")
    assert graph.read_all()[ADA]["note"] == 21
    assert check_edges(graph) == [("Ada", "Bob"), *[("Cy", "Ada")] * 3]


@pytest.mark.parametrize(
    "edge_count",
    [
        "in().size()",
        "in_Knows.size()",
        "@version - 1",
        "@rid['in_Knows'].size()",
        "(select count(in) from Knows)",
        "(select count(in) from cluster:knows)",
        "''.append(in_Knows.size()).asInteger()",
        "(select count(name) from (select from #6:1 unwind in_Knows))",
    ],
)
def test_condition_on_edges_is_checked_at_each_attempt(graph: SqlDatabase, edge_count: str) -> None:
    graph.before_sql_write = lambda: graph.write([create_edge(ADA, BOB, class_name="Knows")])
    assert graph.run(f"delete vertex {BOB} where {edge_count} < 4") == 0


def test_field_that_only_looks_like_an_edge_field_is_ordinary(graph: SqlDatabase) -> None:
    with pytest.raises(EdgeFieldChanged):
        graph.run(f"update {ADA} set in_stock = 5 merge {{'out_Knows': []}}")
    graph.before_sql_write = lambda: graph.write([create_edge(CY, ADA, class_name="Knows")])
    graph.run(f"update {ADA} set in_stock = 5", f"update {ADA} set in_stock = in_stock - 1 where in_stock > 0")
    assert graph.read_all()[ADA]["in_stock"] == 4
    assert check_edges(graph) == [("Ada", "Bob"), *[("Cy", "Ada")] * 4]


def test_change_does_not_return_a_later_change(graph: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    write = AsyncRawClient.write

    async def write_and_interfere(raw: AsyncRawClient, name: str, operations: Any, **options: Any) -> Any:
        result = await write(raw, name, operations, **options)
        await write(raw, name, [update(ADA, {"@class": "Person", "name": "Later"})])
        return result

    async def check() -> None:
        async with graph.cluster.connect(has_faults=False) as client:
            changed = await client.database(NAME).change(ADA, lambda _: {"name": "Eve"})
        assert (changed["name"], changed["out_Knows"]) == ("Eve", [EDGE])

    monkeypatch.setattr(AsyncRawClient, "write", write_and_interfere)
    asyncio.run(check())


@pytest.mark.parametrize("in_transaction", [False, True])
def test_record_operations_keep_the_graph_consistent(graph: SqlDatabase, *, in_transaction: bool) -> None:
    session = begin(graph)
    write = session.stage_operations if in_transaction else graph.write
    for operation, error in [
        (delete(ADA), VertexHasEdges),
        (update(ADA, {"@class": "Person", "out_Knows": LinkBag()}), EdgeFieldChanged),
        (create({"out_Knows": [EDGE]}, class_name="Person"), EdgeFieldChanged),
        (create({"out": ADA}, class_name="Knows"), InvalidEdge),
        (create_edge(ADA, EDGE, class_name="Knows"), InvalidEdge),
        (create_edge(ADA, "#6:99", class_name="Knows"), UnknownRecord),
        (create_edge(ADA, Key("Person.name", "Nobody"), class_name="Knows"), UnknownVertexKey),
        (create_edge(ADA, Key("Person.name", "Bob"), class_name="Person"), InvalidEdge),
    ]:
        with pytest.raises(error):
            write([create_edge(CY, CY, class_name="Knows"), operation])
    new_vertex = create({"name": "Di", "in_reply_to": ADA}, class_name="Person")
    write([new_vertex, create_edge(Key("Person.name", "Ada"), Key("Person.name", "Di"), class_name="Knows")])
    write([update(ADA, {"@class": "Person", "name": "Eve"})])
    write([delete(BOB), update(EDGE, {"@class": "Knows", "in": str(CY)})])
    rows = execute(session, NEIGHBORS) if in_transaction else graph.query(NEIGHBORS)
    execute(session, "commit")
    assert graph.query(NEIGHBORS) == rows
    assert check_edges(graph) == [("Eve", "Cy"), ("Eve", "Di")]


def test_only_explicit_statements_break_the_graph(graph: SqlDatabase) -> None:
    for statement, error in [
        (f"update {ADA} merge {{'out_Knows': []}}", EdgeFieldChanged),
        (f"update {CY} content {{'out_Knows': [{EDGE}]}}", EdgeFieldChanged),
        (f"create vertex Person content {{'out_Knows': [{EDGE}]}}", EdgeFieldChanged),
        (f"insert into Knows set out = {ADA}", InvalidEdge),
        (f"update {EDGE} set out = null", InvalidEdge),
        (f"update {EDGE} remove out", InvalidEdge),
        (f"truncate record {EDGE}", UnfitValue),
        ("drop class Knows", UnfitValue),
    ]:
        with pytest.raises(error):
            graph.run(statement)
    assert check_edges(graph) == [("Ada", "Bob")]
    graph.run(f"delete from {EDGE} unsafe", f"update {ADA} remove out_Knows")
    assert graph.query("select bothE().size() as edges from Person") == [{"edges": 0}, {"edges": 1}, {"edges": 0}]
    assert graph.run(f"delete vertex {BOB}") == 1


@pytest.mark.parametrize("in_transaction", [False, True])
def test_statement_cannot_change_an_edge_field(graph: SqlDatabase, *, in_transaction: bool) -> None:
    session = begin(graph) if in_transaction else ScriptSession(graph)
    for statement in (
        f"update {ADA} remove out_Knows",
        f"update {ADA} remove out_Knows = {EDGE}",
        f"update {ADA} remove out_Knows[0]",
        f"update {ADA} set out_Knows = 5",
        f"update {ADA} set out_Knows = out_Knows || {EDGE}",
        f"update {BOB} set in_Knows = null",
        f"update {BOB} set out_Knows = [] merge {{'in_Knows': []}}",
        f"update {CY} set out_Knows = {EDGE}",
        f"update {CY} set out_Knows = ['{EDGE}']",
        f"update {CY} set out_ = [{ADA}]",
        f"update Person set out_Knows = [{EDGE}] upsert where name = 'Di'",
        f"insert into Person set out_Knows = [{EDGE}]",
        "create vertex Person set in_Knows = (select from Knows)",
    ):
        with pytest.raises(EdgeFieldChanged, match="DELETE EDGE"):
            execute(session, statement)
    if in_transaction:
        execute(session, "commit")
    assert check_edges(graph) == [("Ada", "Bob")]


def test_statement_removes_links_to_edges_that_no_longer_exist(graph: SqlDatabase) -> None:
    graph.run(f"create edge Knows from {ADA} to {CY}", f"delete from {EDGE} unsafe")
    graph.run(f"update {ADA} remove out_Knows = {EDGE}", f"update {BOB} set in_Knows = []")
    assert check_edges(graph) == [("Ada", "Cy")]
    graph.run("drop class Knows unsafe", "update Person remove out_Knows, in_Knows")
    assert {name for rid in (ADA, BOB, CY) for name in graph.read_all()[rid] if name[0] != "@"} == {"name"}


@pytest.mark.parametrize("seed", sample(range(2), one_in=2))
def test_transaction_reads_and_commits_what_the_node_would_write(seed: int) -> None:
    random = Random(seed)
    inside = create_graph()
    outside = create_graph()
    for round_number in range(5):
        session = begin(inside)
        for number in range(8 * round_number, 8 * round_number + 8):
            names = [row["name"] for row in outside.query(NEIGHBORS)]
            source, target = (f"(select from Person where name = '{name}')" for name in random.choices(names, k=2))
            statement = random.choice(
                [
                    *[f"create edge Knows from {source} to {target}"] * 4,
                    f"delete vertex {source}" if len(names) > 3 else f"create vertex Person set name = 'P{number}'",
                    f"delete edge Knows from {source} to {target}",
                    f"update Knows set out = first({target}) where out in {source}",
                    f"update {source} set note = {number}",
                    f"update {source} set in_stock = {number}",
                    f"update {source} content {{'name': 'P{number}'}}",
                ]
            )
            outside.run(statement)
            assert execute(session, statement, NEIGHBORS) == outside.query(NEIGHBORS), statement
        execute(session, "commit")
        assert check_edges(inside) == check_edges(outside)


def test_change_keeps_edges_and_drop_class_needs_unsafe(graph: SqlDatabase) -> None:
    async def check() -> None:
        async with graph.cluster.connect(has_faults=False) as client:
            people = client.database(NAME)
            changed = await people.change(ADA, lambda _: {"name": "Eve"})
            assert (changed["name"], changed["out_Knows"]) == ("Eve", [EDGE])
            with pytest.raises(UnfitValue, match="unsafe=True"):
                await people.drop_class("Knows")
            await people.drop_class("Knows", unsafe=True)

    asyncio.run(check())
    assert graph.run("delete vertex Person") == 3


def test_unique_index_prevents_the_same_edge_from_two_transactions(graph: SqlDatabase) -> None:
    graph.run(
        "create property Knows.out LINK",
        "create property Knows.in LINK",
        "create index Knows.ends on Knows (out, in) unique",
    )
    first = begin(graph, f"create edge Knows from {ADA} to {CY}")
    second = begin(graph, f"create edge Knows from {ADA} to {CY}")
    execute(first, "commit")
    with pytest.raises(DuplicateKey):
        execute(second, "commit")
    assert check_edges(graph) == [("Ada", "Bob"), ("Ada", "Cy")]
