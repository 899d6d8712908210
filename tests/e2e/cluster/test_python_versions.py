"""The version of Python changes neither what nodes store, nor whether their snapshots restore."""

from __future__ import annotations

import itertools
import subprocess
from pathlib import Path

import pytest

from dev.harness.builds import Build
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT
from quiesce import Client
from quiesce.errors import ConstraintViolated, DuplicateKey, InvalidDocument, InvalidSchemaChange
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, SchemaChange
from quiesce_node.levels import LEVEL
from tests.compat.upgrade.replay import differences, made_logs
from tests.support.e2e.pythons import python_with_quiesce
from tests.support.nodes import entries

# Unicode 16 folds the first letter to the second one. In Unicode 14 they are not related.
CAPITAL = "\ua7cb"
SMALL = "\u0264"
# Unicode 14 has neither.
EMOJI = "\U0001fae8"
DIGIT = "\U00011f53"


def run(python: str, *arguments: str | Path) -> str:
    done = subprocess.run(
        [python, "-m", "quiesce_cli", *arguments], capture_output=True, text=True, timeout=120, cwd=ROOT
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def create_users(client: Client) -> None:
    client.create_database("d")
    for statement in (
        "CREATE CLASS U",
        "CREATE PROPERTY U.name STRING",
        "ALTER PROPERTY U.name COLLATE ci",
        "CREATE INDEX U.name UNIQUE",
    ):
        client.database("d").command(statement)


def insert(client: Client, name: str) -> None:
    client.database("d").command("INSERT INTO U SET name = ?", [name])


def count(client: Client, name: str) -> int:
    return len(list(client.database("d").query("SELECT FROM U WHERE name = ?", [name])))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_nodes_on_python_3_11_and_3_14_agree_and_restore_on_both(tmp_path: Path) -> None:
    older = python_with_quiesce("3.11")
    newer = python_with_quiesce("3.14")
    cluster = Cluster(tmp_path, repositories=["from-1", "from-3"])
    for node, python in {1: older, 2: older, 3: newer}.items():
        cluster.nodes[node] = Daemon(cluster.nodes[node].arguments, cluster.nodes[node].log, python=python)
    with cluster, cluster.client() as client:
        assert [Path(f"/proc/{cluster.nodes[node].pid}/exe").resolve() for node in (1, 3)] == [
            Path(python).resolve() for python in (older, newer)
        ]
        create_users(client)
        database = client.database("d")
        database.command("CREATE PROPERTY U.friend LINK")
        field = IndexField(name="photo", key_type="BINARY")
        photos = IndexDefinition(name="photos", type="NOTUNIQUE", class_name="U", fields=[field])
        client.raw.alter_schema("d", [SchemaChange(create_index=photos)])
        for leader in (1, 3):
            if cluster.leader() != leader:
                client.admin.transfer_leadership(leader)
            for name in (CAPITAL, SMALL, "alice"):
                insert(client, f"{name}{leader}")
            with pytest.raises(DuplicateKey):
                insert(client, f"ALICE{leader}")
            with pytest.raises(InvalidSchemaChange):
                database.create_class(f"A{EMOJI}")
            database.create_class(f"Later{leader}")
            with pytest.raises(ConstraintViolated):
                database.write([entries.create("U", name="link", friend=f"#{DIGIT}:1")])
            with pytest.raises(InvalidDocument):
                database.write([entries.create("U", name="photo", photo="AAA")])
            database.write([entries.create("U", name=f"photo{leader}", photo="AAAA=")])
        assert count(client, f"{CAPITAL}3") == count(client, f"{SMALL}3") == 1

        # Each version makes one snapshot, which all replicas confirm.
        repositories = {1: "from-1", 3: "from-3"}
        client.admin.transfer_leadership(2)
        for source, repository in repositories.items():
            with cluster.backups() as backups:
                job = backups.create(node_id=source, repository=repository).wait().proto
            assert (job.backup.node_id, sorted(job.backup.confirmed_nodes)) == (source, [1, 2, 3]), job
    for number, (repository, python) in enumerate(itertools.product(repositories.values(), (older, newer))):
        data = tmp_path / f"restored-{number}"
        run(python, "restore", "latest", "--repository", tmp_path / repository, "--data", data, "--nodes", "1")
        run(newer if python == older else older, "nodes", "check", data / "node-1")
    run(newer, "nodes", "check", cluster.data(1))
    run(older, "nodes", "check", cluster.data(3))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_python_3_11_and_3_14_apply_logs_alike() -> None:
    """Outcomes, with the texts of errors, and all keys of the store are equal."""
    texts = [CAPITAL, SMALL, EMOJI, f"AΣ{CAPITAL}", f"#{DIGIT}:1", "#٣:1", DIGIT, f"202{DIGIT}-01-01", "AAAA=", "\x85"]
    logs = made_logs(1, LEVEL)
    for kind in ("STRING", "LINK", "BINARY", "DATE", "DECIMAL"):
        index = entries.new_index("U", "a", fields=[IndexField(name="a", key_type=kind, collate="ci")])
        properties = [{"name": "b", "type": kind}, {"name": "c", "type": "DATE", "max": "2000-01-01"}]
        log = [entries.new_database(), entries.alter(entries.new_class("U", properties=properties), index)]
        for number, text in enumerate(texts):
            bounded = entries.new_class(f"B{number}", properties=[{"name": "a", "type": kind, "min": text}])
            log += [entries.alter(entries.new_class(text)), entries.alter(bounded)]
            log += [
                entries.write(entries.create("U", **{field: value}))
                for field in "abc"
                for value in (text, [text], {text: 1})
            ]
        logs.append(log)
    older, newer = (Build(version, python=python_with_quiesce(version)) for version in ("3.11", "3.14"))
    assert differences(logs, older, newer) == []
