"""Generated queries give the rows of the real engine, a documented difference or an error. Indexes change nothing.

`QUERIES=10000 SEED=7 make test-interop` runs more of them. Each thousand queries has a seed and records of its own.

The queries read a copy in memory, without indexes. Each query whose plan an index changes also runs on a node with
indexes, and so does a sample of the others. A query on a node takes five times as long. Finally, all queries of a seed
run concurrently in an asynchronous client, where lookups use cached plans and share calls.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dev.harness.cluster import Cluster
from dev.harness.orientdb.engine import EngineFailed, OrientDbEngine
from quiesce import AsyncClient
from quiesce.client.loop_thread import run_coroutine
from quiesce.client.raw import unpack_records
from quiesce.errors import InvalidStatement, StatementNotSupported, UnfitValue
from quiesce.records import Row
from quiesce.records.schema import Schema
from quiesce.sql.execution import run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.rows import SqlRow
from quiesce.sql.scripts import build_plan_row
from quiesce.sql.syntax import Select
from quiesce.sql.variables import walk_syntax_tree
from tests.compat.interop.clause_generator import ClauseQueryGenerator
from tests.compat.interop.index_generator import IndexQueryGenerator
from tests.compat.interop.sql_differences import RunSelect, find_known_differences
from tests.compat.interop.sql_generator import INDEXES
from tests.compat.interop.sql_pair import load_databases
from tests.compat.interop.sql_rows import format_engine_row, format_row
from tests.support.cluster.database import SqlDatabase

QUERY_COUNT = int(os.environ.get("QUERIES") or 300)
FIRST_SEED = int(os.environ.get("SEED") or 1)
QUERIES_PER_SEED = 1_000
# Every nth query also runs on the node, even if it uses no index. 9 is coprime to the cycle of four generators, so
# all of them are sampled.
NODE_SAMPLE_STEP = 9
CONCURRENT_QUERIES = 32
REFUSALS = (InvalidStatement, StatementNotSupported, UnfitValue)
MAX_REFUSED_SHARE = 0.05
# More would mean that the documented differences hide too much. The share is about 5 %, but it depends on the records,
# so a sample of one seed can reach 10 %.
MAX_EXCUSED_SHARE = 0.15 if QUERY_COUNT <= QUERIES_PER_SEED else 0.1


def run_or_refuse(text: str, run_select: Callable[[Select], Iterable[SqlRow | Row]]) -> list[str] | None:
    """Return the rows that Quiesce produces for a query, or None if it refuses the query."""
    try:
        return [format_row(row) for row in run_select(parse_statement(text))]
    except REFUSALS:
        return None


async def run_concurrently(addresses: str, database: str, texts: Iterable[str]) -> dict[str, list[str] | None]:
    """Return the result of `run_or_refuse` for each query. They share one asynchronous client."""
    results: dict[str, list[str] | None] = {}
    remaining_texts = iter(texts)

    async def run_queries() -> None:
        for text in remaining_texts:
            try:
                results[text] = [format_row(row) async for row in client.database(database).query(text)]
            except REFUSALS:
                results[text] = None

    async with AsyncClient(addresses, timeout=60) as client:
        await asyncio.gather(*(run_queries() for _ in range(CONCURRENT_QUERIES)))
    return results


def uses_index(text: str, schema: Schema) -> bool:
    """Return whether a query, or one of its subqueries, may read an index."""
    selects = [node for node in walk_syntax_tree(parse_statement(text)) if isinstance(node, Select)]
    # A subquery with variables has no plan of its own.
    return any(select.lets for select in selects) or any(
        "FROM INDEX" in build_plan_row(select, schema)["executionPlanAsString"] for select in selects
    )


def judge_query(text: str, engine_rows: list[dict[str, Any]] | None, rows: list[str] | None, run: RunSelect) -> str:
    """Compare OrientDB's rows with Quiesce's and return the verdict. Rows are None if the query failed."""
    if engine_rows is None:
        return "failed in OrientDB"
    if rows is None:
        return "refused"
    if rows == [format_engine_row(row) for row in engine_rows]:
        return "equal"
    return "documented" if find_known_differences(parse_statement(text), run) else "different"


def compare_queries(
    engine: OrientDbEngine, cluster: Cluster, directory: Path, seed: int, count: int
) -> Iterator[tuple[str, str]]:
    """Yield the verdict on each query of a seed, with the details."""
    with engine.database(f"queries{seed}", storage="MEMORY") as name, cluster.client(timeout_s=60) as client:
        random = Random(seed)
        rids = load_databases(engine, cluster, directory, name, seed)
        generator = IndexQueryGenerator(random, rids)
        clauses = ClauseQueryGenerator(random, rids)
        generators = (generator.index_query, generator.query, generator.query, clauses.clause_query)
        memory = SqlDatabase()
        memory.load_records(
            {record.rid: record for batch in client.raw.scan_packed(name) for record in unpack_records(batch)},
            client.raw.get_definition(name),
        )
        for statement in INDEXES:
            client.database(name).command(statement)
        run_select = partial(run_query, memory)
        run_indexed = client.database(name).query
        schema = Schema(client.raw.get_definition(name))
        rows_by_text: dict[str, list[str]] = {}
        for number in range(count):
            text = generators[number % len(generators)]()
            try:
                engine_rows = engine.sql(name, text)
            except EngineFailed:
                engine_rows = None
            rows = run_or_refuse(text, run_select)
            # A refused query is not repeated: an index may skip the record whose value makes a scan fail.
            if rows is not None:
                rows_by_text[text] = rows
            runs_on_node = rows is not None and (number % NODE_SAMPLE_STEP == 0 or uses_index(text, schema))
            if runs_on_node and (indexed_rows := run_or_refuse(text, run_indexed)) != rows:
                yield "different", f"seed {seed}: {text}\n  scan:  {rows}\n  index: {indexed_rows}"
                continue
            expected = [format_engine_row(row) for row in engine_rows or ()]
            verdict = judge_query(text, engine_rows, rows, run_select)
            yield verdict, f"seed {seed}: {text}\n  engine: {expected}\n  here:   {rows}"
        for text, concurrent_rows in run_coroutine(run_concurrently(cluster.addresses, name, rows_by_text)).items():
            if concurrent_rows != rows_by_text[text]:
                yield "different", f"seed {seed}: {text}\n  scan:    {rows_by_text[text]}\n  asyncio: {concurrent_rows}"


@pytest.mark.timeout(600 + QUERY_COUNT)
@pytest.mark.promise("P18")
def test_generated_queries_are_right_or_refused(engine: OrientDbEngine, tmp_path: Path) -> None:
    verdicts: Counter[str] = Counter()
    differences = []
    with Cluster(tmp_path / "cluster", size=1) as cluster:
        for seed, done in enumerate(range(0, QUERY_COUNT, QUERIES_PER_SEED), FIRST_SEED):
            count = min(QUERIES_PER_SEED, QUERY_COUNT - done)
            for verdict, details in compare_queries(engine, cluster, tmp_path, seed, count):
                verdicts[verdict] += 1
                if verdict == "different":
                    differences.append(details[:3_000])
    print(dict(verdicts))
    assert not differences, "\n".join(differences)
    accepted = QUERY_COUNT - verdicts["failed in OrientDB"]
    # Queries that fail in OrientDB are not compared, so most must succeed for the test to be meaningful.
    assert accepted >= 0.8 * QUERY_COUNT, verdicts
    assert verdicts["refused"] <= MAX_REFUSED_SHARE * accepted, verdicts
    assert verdicts["documented"] <= MAX_EXCUSED_SHARE * accepted, verdicts


def test_collate_ci_differs_only_as_documented(engine: OrientDbEngine) -> None:
    ordered = "SELECT c FROM N ORDER BY c"
    members = "SELECT k FROM N WHERE c IN ['ada', 'BOB'] ORDER BY k"
    others = "SELECT k FROM N WHERE c NOT IN ['ada'] ORDER BY k"
    queries = [
        ordered,
        members,
        others,
        "SELECT min(c) AS low, max(c) AS high FROM N",
        "SELECT count(*) AS n FROM N GROUP BY c",
    ]
    store = SqlDatabase()
    with engine.database("collate", storage="MEMORY") as name:

        def list_differences_after(*statements: str) -> list[str]:
            for statement in statements:
                engine.sql(name, statement)
                store.run(statement)
            expected = {text: list(map(format_engine_row, engine.sql(name, text))) for text in queries}
            return [text for text in queries if run_or_refuse(text, partial(run_query, store)) != expected[text]]

        without_index = list_differences_after(
            "CREATE CLASS N",
            "CREATE PROPERTY N.c STRING (COLLATE ci)",
            "INSERT INTO N (c, k) VALUES ('ADA', 1), ('ada', 2), ('Bob', 3), ('Äb', 4), ('Öl', 5), ('äc', 6)",
        )
        assert without_index == [members, others]
        assert list_differences_after("CREATE INDEX N.c NOTUNIQUE") == [ordered, others]
