"""No client write can stall the archive or move a recovery point. The status explains archiver failures."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, turn_on, wait_for_report, wait_until_restorable
from dev.harness.cli import Answer, quiesce, refused
from dev.harness.cluster import Cluster
from quiesce.errors import AmbiguousStatement, ChangeTooLarge
from quiesce.records import create
from quiesce.records.changes import format_statement_id, generate_statement_id
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, SchemaChange
from tests.support.e2e.small_disks import mount_small_disk, use_all_space

# While the file `bug` exists, the archiver raises an exception that no code expects.
_PLANT_BUG = """
import pathlib, sys
if "coordinator" in sys.orig_argv:
    from quiesce_core.base import failpoints
    def fail(name):
        if name == "archive.append.before" and pathlib.Path(__file__).with_name("bug").exists():
            raise ValueError("a planted bug")
    failpoints.hit_failpoint = fail
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), size=1)
    (cluster.directory / "sitecustomize.py").write_text(_PLANT_BUG)
    cluster.coordinator.environment = {**os.environ, "PYTHONPATH": str(cluster.directory)}
    with mount_small_disk(cluster.repository, "16m"), cluster:
        with cluster.client() as client:
            client.create_database("mine")
            client.create_database("other")
        turn_on(cluster)
        yield cluster


def run(cluster: Cluster, *arguments: str) -> Answer:
    answer = quiesce(*arguments, "--coordinator", cluster.coordinator_address)
    assert answer.code == 0, answer.error
    return answer


def write_vertex(cluster: Cluster, database: str, statement_id: int = 0) -> None:
    with cluster.client() as client:
        client.raw.write(database, [create({}, class_name="V")], statement_id=statement_id)


def wait_for_condition(cluster: Cluster, text: str) -> None:
    wait_for_report(cluster, lambda report: text in str(report.conditions), text)


@pytest.mark.long
def test_statement_id_of_another_database_does_not_move_the_point(cluster: Cluster, tmp_path: Path) -> None:
    statement_id = generate_statement_id()
    write_vertex(cluster, "mine", statement_id)
    write_vertex(cluster, "other")
    with cluster.client() as client:
        expected = len(list(client.database("other").query("SELECT FROM V")))
        write_vertex(cluster, "other", statement_id)
        wait_until_restorable(cluster)
        before = ("--before", format_statement_id(statement_id))
        run(cluster, "recover", *before, "--database", "other", "--as", "copy", "--yes")
        assert len(list(client.database("copy").query("SELECT FROM V"))) == expected
    direct = (*before, "--repository", str(cluster.repository))
    for source in (before, direct):
        assert f"{expected} item" in run(cluster, "console", *source, "--database=other", "-c", "SELECT FROM V").output
    refused(quiesce("restore", *direct, "--data", str(tmp_path / "restored")), AmbiguousStatement, "--at")


@pytest.mark.long
def test_write_is_archived_or_refused(cluster: Cluster) -> None:
    field = IndexField(name="tags", key_type="STRING", by=IndexField.BY_ITEM)
    indexes = (IndexDefinition(name=f"i{n}", type="DICTIONARY", class_name="Tagged", fields=[field]) for n in range(40))
    tags = [f"{number}" + "\N{GRINNING FACE}" * 4_000 for number in range(250)]
    with cluster.client() as client:
        mine = client.database("mine")
        mine.command("CREATE CLASS Tagged")
        client.raw.alter_schema("mine", [SchemaChange(create_index=index) for index in indexes])
        with pytest.raises(ChangeTooLarge):
            mine.write([create({"tags": tags}, class_name="Tagged")])
        mine.write([create({"tags": tags[:100]}, class_name="Tagged")])
        wait_until_restorable(cluster)
        assert (
            "1 item" in run(cluster, "console", "--at=end", "--database=mine", "-c", "SELECT @rid FROM Tagged").output
        )
        mine.command("DROP CLASS Tagged")


@pytest.mark.long
def test_status_has_the_cause_of_an_unexpected_failure(cluster: Cluster) -> None:
    (bug := cluster.directory / "bug").touch()
    write_vertex(cluster, "mine")
    wait_for_condition(cluster, "ValueError at sitecustomize.py:7: a planted bug")
    bug.unlink()
    wait_until_restorable(cluster)


@pytest.mark.long
def test_completely_full_repository_can_be_pruned(cluster: Cluster) -> None:
    # Otherwise the other databases would share the pack of `bulk`, and keep it.
    run(cluster, "backup", "--policy", CONTINUOUS_POLICY)
    with cluster.client() as client:
        client.create_database("bulk")
        client.database("bulk").write([create({"noise": os.urandom(3 << 20)}, class_name="V")])
        run(cluster, "backup", "--policy", CONTINUOUS_POLICY)
        client.drop_database("bulk")
    run(cluster, "backup", "--policy", CONTINUOUS_POLICY)
    # The window counts back from the end of the archive, which must pass the snapshot by more than its one second.
    time.sleep(1.5)
    write_vertex(cluster, "mine")
    wait_until_restorable(cluster)
    use_all_space(cluster.repository)
    write_vertex(cluster, "mine")
    wait_for_condition(cluster, "is full")
    wait_for_condition(cluster, f"The recovery window of policy {CONTINUOUS_POLICY} keeps")
    update = ("policies", "update", CONTINUOUS_POLICY, "--yes")
    assert "shrinks" in run(cluster, *update, "--continuous", "1s", "--keep-last", "1").error
    run(cluster, "snapshots", "forget", "--policy", CONTINUOUS_POLICY, "--yes")
    use_all_space(cluster.repository)
    run(cluster, "snapshots", "prune", "--grace", "0s")
    wait_until_restorable(cluster)
    run(cluster, "backup", "--policy", CONTINUOUS_POLICY)
    assert "recovery window" in run(cluster, *update, "--no-continuous").error
