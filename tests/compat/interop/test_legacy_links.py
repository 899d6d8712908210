"""Untyped links written by OrientDB 1.7 and earlier resolve as in the real engine, even after renumbering."""

import gzip
from pathlib import Path

import pytest

from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.paths import EXAMPLES
from quiesce.client import AsyncClient
from quiesce.sql.parsing.parser import parse_statement
from quiesce.v1.databases_pb2 import RecordCluster, SchemaChange
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_core.orientdb import ExportOptions, ImportOptions, export_database, import_database
from tests.compat.interop.export_files import CASES
from tests.compat.interop.round_trip import RoundTripRunner
from tests.compat.interop.sql_rows import Outcome, normalize_order, run_on_orientdb, run_on_quiesce

# No result contains a record id, so the results are the same in every import mode.
WAYS = {
    "as in the file": ImportOptions(),
    "renumbered": ImportOptions(preserve_cluster_ids=False, preserve_rids=False),
    "merged": ImportOptions(merge=True),
}
ALL_TYPES = [
    "SELECT name, friends.name AS friends FROM Customer",
    "SELECT name FROM Customer WHERE friends CONTAINS (name = 'Bob')",
    "SELECT name, roles.name AS roles FROM OUser",
    "SELECT name, inheritedRole.name AS inherited FROM ORole",
    "SELECT link.name AS one, linklist.name AS list, linkset.name AS set FROM Base WHERE code = 'COL'",
    "SELECT linkmap.a.name AS a, linkmap.b.name AS b FROM Base WHERE code = 'COL'",
    "SELECT emblist.lnk.name AS names FROM Base WHERE code = 'COL'",
    "SELECT lostlist.name AS names FROM Base WHERE code = 'DANGLE'",
    "SELECT bag.name AS names FROM Base WHERE code = 'BAG'",
    "SELECT name, out().name AS out, in().name AS in, both().name AS both FROM Person",
    "SELECT name, out('Knows').name AS out, in('Knows').name AS in FROM Person",
    "SELECT name, outE().since AS since, inE('Knows').since AS back FROM Person",
    "SELECT since, out.name AS source, in.name AS target FROM Knows",
    "CREATE EDGE Knows FROM (SELECT FROM Person WHERE name = 'P2') TO (SELECT FROM Person WHERE name = 'P1')",
    "SELECT name, out('Knows').name AS out, in('Knows').name AS in FROM Person",
    "DELETE VERTEX FROM Person WHERE name = 'P1'",
    "SELECT count(*) AS edges FROM Knows",
    "SELECT name, out().name AS out, in().name AS in FROM Person",
]
# OrientDB 3.2 does not recognize the vertex class of 1.3 if the database has its own class V.
WITHOUT_GRAPH = [text for text in ALL_TYPES if "Person" not in text]
AS_1_6 = Path("all-types-1.6.json")
SMALL = [
    "SELECT n, one.n AS one, list.n AS list, set.n AS set FROM A",
    "SELECT emb.set.n AS inside FROM A WHERE one IS NOT NULL",
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("file", "statements"),
    [
        (EXAMPLES / "all-types-1.3.json.gz", WITHOUT_GRAPH),
        (AS_1_6, ALL_TYPES),
        (EXAMPLES / "all-types-1.7.json.gz", ALL_TYPES),
        (CASES / "links-1.7.json", SMALL),
        (CASES / "links-cluster4-1.7.json", SMALL),
    ],
    ids=lambda one: one.name if isinstance(one, Path) else "",
)
async def test_legacy_links_resolve_as_in_orientdb(
    passages: RoundTripRunner, engine: OrientDbEngine, tmp_path: Path, file: Path, statements: list[str]
) -> None:
    path = convert_to_1_6_export(tmp_path / AS_1_6) if file == AS_1_6 else file
    found: dict[str, list[Outcome]] = {}
    async with AsyncClient(passages.addresses, timeout=30) as client:
        for number, (way, options) in enumerate(WAYS.items()):
            # The name varies so that files left behind by a failure do not affect other tests.
            name = f"{file.name.partition('.')[0]}-{number}"
            try:
                if options.merge:
                    await occupy_ids(client)
                await import_database(client, path, "old", options)
                out = tmp_path / f"{way}.json.gz"
                await export_database(client.raw, "old", out, options=ExportOptions(security=True))
                with passages.client() as blocking, engine.database(name, storage="MEMORY"):
                    engine.import_file(name, out, "-preserveRids=true")
                    session = ConsoleSession(blocking, passages.addresses, "", database="old")
                    found[way] = run_on_both(statements, session, engine, name)
            finally:
                await client.drop_database("old")
    assert found["renumbered"] == found["merged"] == found["as in the file"]


def run_on_both(statements: list[str], session: ConsoleSession, engine: OrientDbEngine, name: str) -> list[Outcome]:
    """Return what the console gives for statements, and check that the real engine gives the same."""
    found = []
    for text in statements:
        statement = parse_statement(text)
        expected, outcome = (
            one if isinstance(one, int) else sorted(one)
            for one in map(
                normalize_order,
                (run_on_orientdb(statement, engine.sql(name, text)), run_on_quiesce(statement, session)),
            )
        )
        assert outcome == expected, text
        found.append(outcome)
    return found


async def occupy_ids(client: AsyncClient) -> None:
    """Create a database whose record clusters collide with the export's cluster ids, which go up to 20."""
    await client.create_database("old")
    taken = [RecordCluster(id=number, name=f"taken_{number}") for number in range(6, 24)]
    await client.raw.alter_schema("old", [SchemaChange(create_cluster=one) for one in taken])


def convert_to_1_6_export(path: Path) -> Path:
    """Write the export of 1.7 as 1.6 would have: the edges of a vertex are a set, not a bag."""
    text = gzip.decompress((EXAMPLES / "all-types-1.7.json.gz").read_bytes()).decode()
    path.write_text(text.replace("out_Knows=g", "out_Knows=e").replace("in_Knows=g", "in_Knows=e"))
    return path
