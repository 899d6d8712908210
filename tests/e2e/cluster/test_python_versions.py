"""The version of Python changes neither what nodes store, nor whether their snapshots restore.

This version needs Python 3.14. During an upgrade, it shares a cluster with 0.6.0, which may run on Python 3.11.
"""

import itertools
import subprocess
from pathlib import Path

import pytest

from dev.harness.builds import Build, build_version, read_releases
from dev.harness.cluster import Cluster
from quiesce import Client
from quiesce.errors import ConstraintViolated, DuplicateKey, InvalidDocument, InvalidSchemaChange
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, SchemaChange
from tests.compat.upgrade.replay import differences, made_logs
from tests.support.nodes import entries
from tests.support.pythons import install_python

# Unicode 16 folds the first letter to the second one. In Unicode 14 they are not related.
CAPITAL = "\ua7cb"
SMALL = "\u0264"
# Unicode 14 has neither.
EMOJI = "\U0001fae8"
DIGIT = "\U00011f53"

OLD_RELEASE = read_releases()["0.6.0"]
NEWER = Build("this")


@pytest.fixture(scope="module")
def older() -> Build:
    return build_version("0.6.0-python3.11", OLD_RELEASE.commit, install_python("3.11"))


def run(build: Build, *arguments: str | Path) -> str:
    command = [build.python, "-m", "quiesce_cli", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=build.directory)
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
@pytest.mark.timeout(1200)
def test_nodes_on_python_3_11_and_3_14_agree_and_restore_on_both(tmp_path: Path, older: Build) -> None:
    cluster = Cluster(tmp_path, repositories=["from-1", "from-3"])
    for node in (1, 2):
        cluster.nodes[node] = older.daemon(cluster.nodes[node])
    with cluster, cluster.client() as client:
        interpreters = [Path(f"/proc/{cluster.nodes[node].pid}/exe").resolve().name for node in (1, 3)]
        assert interpreters == ["python3.11", "python3.14"]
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
    for number, (repository, build) in enumerate(itertools.product(repositories.values(), (older, NEWER))):
        data = tmp_path / f"restored-{number}"
        run(build, "restore", "latest", "--repository", tmp_path / repository, "--data", data, "--nodes", "1")
        run(NEWER if build is older else older, "nodes", "check", data / "node-1")
    run(NEWER, "nodes", "check", cluster.data(1))
    run(older, "nodes", "check", cluster.data(3))


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_python_3_11_and_3_14_apply_logs_alike(older: Build) -> None:
    """Outcomes, with the texts of errors, and all keys of the store are equal."""
    texts = [CAPITAL, SMALL, EMOJI, f"AΣ{CAPITAL}", f"#{DIGIT}:1", "#٣:1", DIGIT, f"202{DIGIT}-01-01", "AAAA=", "\x85"]
    logs = made_logs(1, OLD_RELEASE.level)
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
    assert differences(logs, older, NEWER) == []
