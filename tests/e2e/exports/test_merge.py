"""A merge into a database that clients use: all records appear at the same time, or nothing changes."""

import json
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import WORLD
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DatabaseNotImporting, DuplicateKey, DuplicateKeyInExport, InvalidDocument, UnfinishedImport
from quiesce.records import create
from quiesce.records.decoding import decode_document
from quiesce.records.types import RID, Document
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from quiesce_core.orientdb.reader import ExportReader
from tests.support.e2e.people import DATABASE, contents, make_database


def merged(cluster: Cluster, file: Path, *more: str) -> Answer:
    where = ("--database", DATABASE, "--merge", "--cluster", cluster.addresses, "--output", "json")
    return quiesce("import", str(file), *where, *more, timeout_s=300)


def documents(client: Client) -> dict[RID, Document]:
    return {rid: decode_document(body) for rid, (_, body) in contents(client).items()}


@pytest.mark.long
def test_graph_merges_into_database_with_conflicting_ids(cluster: Cluster, graph_export: Path) -> None:
    """Edges are compared by the names at both ends. OrientDB's own import changes most of them."""
    path = graph_export
    with cluster.client() as client:
        client.create_database(DATABASE)
        # Occupy record ids that the export file also uses.
        others = [SchemaChange(create_class=ClassDefinition(name=f"Other{number}")) for number in range(40)]
        client.raw.alter_schema(DATABASE, others)
        client.database(DATABASE).write([create({"n": number}, class_name=f"Other{number}") for number in range(40)])
        before = contents(client)
        answer = merged(cluster, path)
        assert answer.code == 0, answer.error
        report = json.loads(answer.output.splitlines()[-1])
        assert report["moved_clusters"]
        after = contents(client)
        assert {rid: after[rid] for rid in before} == before
        in_file: dict[RID, Document] = {}
        with ExportReader(path) as reader:
            for part in reader:
                if isinstance(part, list):
                    in_file |= {RID(*one[:2]): decode_document(one.body) for one in part if one.kind == 1}
        found = documents(client)
        ours = sorted(
            (found[one["out"]]["id"], found[one["in"]]["id"], one["id"])
            for one in found.values()
            if one.class_name == "Friend"
        )
        theirs = sorted(
            (in_file[one["out"]]["id"], in_file[one["in"]]["id"], one["id"])
            for one in in_file.values()
            if one.class_name == "Friend"
        )
        assert len(ours) == 10_000
        assert ours == theirs
        # The new classes have the indexes of the file, and clients can write.
        [[role]] = client.database(DATABASE).lookup("ORole.name", [["admin"]])
        assert role.document()["name"] == "admin"

        # A second merge fails, because every record has a key in a unique index.
        before = contents(client)
        answer = merged(cluster, path)
        error = json.loads(answer.error.splitlines()[-1])
        assert (answer.failure, error["fields"]["count"]) == (DuplicateKeyInExport, "10510"), answer.error
        named = [line["shared_key"] for line in map(json.loads, answer.output.splitlines()) if "shared_key" in line]
        assert len(named) == 1_000
        assert all(one["in_database"] and RID(one["rid"]) in before for one in named)
        assert contents(client) == before
        client.drop_database(DATABASE)


@pytest.mark.long
def test_a_merge_that_is_killed_is_undone_by_one_command(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as client:
        make_database(client, 50)
        before = contents(client)
        definition = client.raw.get_definition(DATABASE)
        cities = (str(WORLD), "--include-class=City", "--database", DATABASE, "--merge")
        running = Daemon(["import", *cities, "--cluster", cluster.addresses], tmp_path / "import.log")
        running.start()
        until(lambda: any(part.records for part in client.raw.get_definition(DATABASE).clusters if part.importing), 30)
        running.kill()
        # The unfinished records are hidden, and another merge is refused.
        assert contents(client) == before
        assert merged(cluster, WORLD, "--include-class=Country").failure is UnfinishedImport
        left = ("databases", "discard-import", DATABASE, "--yes", "--cluster", cluster.addresses)
        assert quiesce(*left).code == 0
        after = client.raw.get_definition(DATABASE)
        assert (list(after.clusters), list(after.classes)) == (list(definition.clusters), list(definition.classes))
        assert contents(client) == before
        assert quiesce(*left).failure is DatabaseNotImporting
        client.drop_database(DATABASE)


@pytest.mark.long
def test_records_without_a_schema_enter_their_class_and_its_indexes(
    cluster: Cluster, people: Client, tmp_path: Path
) -> None:
    database = people.database(DATABASE)
    database.write([create({"number": 1}, class_name="Person")])
    path = tmp_path / "records.json"
    records = [{"@type": "d", "@rid": f"#11:{number}", "@class": "Person", "number": number} for number in (1, 2)]
    path.write_text(json.dumps({"records": records}))
    assert merged(cluster, path).failure is DuplicateKeyInExport
    assert merged(cluster, path, "--on-error=skip", "--skipped", str(tmp_path / "skipped.jsonl")).code == 0
    assert sorted(row["number"] for row in database.query("SELECT FROM Person")) == [1, 2]
    with pytest.raises(DuplicateKey):
        database.write([create({"number": 2}, class_name="Person")])
    with pytest.raises(InvalidDocument, match="@rid is not allowed"):
        database.write([create(b'{"@class":"Person","@rid":"#6:0"}', class_name="Person")])
