"""Console statements return the same results as in the real OrientDB engine."""

import re
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.paths import WORLD
from quiesce.client import AsyncClient
from quiesce.sql.parsing.parser import parse_statement, split_script
from quiesce.sql.syntax import Select
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_core.orientdb import import_database
from tests.compat.interop.sql_rows import normalize_order, run_on_orientdb, run_on_quiesce

STATEMENTS = Path(__file__).with_name("console_statements.sql")
# Matches graph traversals, which return lists in no defined order.
_OF_NO_ORDER = re.compile(r"\b(out|in|both|outE|inE|bothE)\(|neighbours\.")


@pytest.mark.timeout(600)
@pytest.mark.long
async def test_statements_return_the_same_rows_as_orientdb(engine: OrientDbEngine, tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", size=1) as cluster, engine.database("world") as world:
        engine.import_file(world, WORLD, "-preserveRids=true")
        async with AsyncClient(cluster.addresses, timeout=30) as client:
            await import_database(client, WORLD, "world")
        with cluster.client(timeout_s=30) as blocking:
            session = ConsoleSession(blocking, cluster.addresses, "", database="world")
            differences = compare(engine, world, session)
    assert differences == []


def compare(engine: OrientDbEngine, world: str, session: ConsoleSession) -> list[str]:
    """Run each statement on both sides; return where they differ."""
    differences = []
    pieces = list(split_script(STATEMENTS.read_text(encoding="utf-8")))
    # Guards against passing because the script was split into too few statements.
    assert len(pieces) >= 50
    for piece in pieces:
        statement = parse_statement(piece.text)
        expected = run_on_orientdb(statement, engine.sql(world, piece.text))
        found = run_on_quiesce(statement, session)
        if _OF_NO_ORDER.search(piece.text):
            expected = normalize_order(expected)
            found = normalize_order(found)
        if isinstance(statement, Select) and not statement.order_by:
            # Without ORDER BY, the row order is undefined.
            expected, found = sorted(expected), sorted(found)
        if expected != found:
            outcomes = f"  engine: {_short(expected)}\n  here:   {_short(found)}"
            differences.append(f"line {piece.line}: {piece.text}\n{outcomes}")
    return differences


def _short(outcome: object) -> str:
    return str(outcome)[:600]
