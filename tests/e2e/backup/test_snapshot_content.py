"""P1, P6, P7: snapshots restore exactly, are identical across replicas, and upload only changed pages."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DamagedObject, InvalidRequest
from quiesce.records import create, update
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage import storage
from tests.support.e2e.people import DATABASE, contents, person, write_people

PAGE_POSITIONS = 1024


def backup(cluster: Cluster, node_id: int = 0, repository: str = "") -> SnapshotSummary:
    with cluster.backups(timeout_s=60) as backups:
        job = backups.create(node_id=node_id, repository=repository).wait()
    with cluster.snapshots() as snapshots:
        return snapshots.get(job.snapshot_id, repository=repository).proto.summary


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), repositories=["elsewhere", "for-1", "for-3"]) as running:
        yield running


@pytest.mark.promise("P6")
@pytest.mark.long
def test_two_replicas_give_the_same_pages_and_content_id(cluster: Cluster, people: Client) -> None:
    write_people(people, 5000)
    one, other = cluster.followers()
    first = backup(cluster, one)
    second = backup(cluster, other, "elsewhere")
    assert (first.node_id, second.node_id) == (one, other)
    assert first.content_id == second.content_id
    assert second.pages_uploaded == second.pages, "the second repository was empty: all of it was written anew"
    tables = []
    for path, summary in ((cluster.repository, first), (cluster.directory / "elsewhere", second)):
        repository = open_repository(str(path))
        table = repository.read_table(repository.read_manifest(summary.id))
        tables.append(
            [(row.database, row.cluster, row.page, row.segment, row.digest, row.records) for row in table.rows]
        )
    assert tables[0] == tables[1]
    assert len(tables[0]) >= 5000 // PAGE_POSITIONS
    again = backup(cluster, other)
    assert again.content_id == first.content_id
    assert again.pages_uploaded == 0, "the repository had all of it, from the other replica"


@pytest.mark.promise("P7")
@pytest.mark.long
def test_the_next_snapshot_uploads_the_changed_pages_only(cluster: Cluster, people: Client) -> None:
    made = write_people(people, 10 * PAGE_POSITIONS)
    backup(cluster)
    # One record in a hundred, all of them in the first, third and last page.
    changed = [*made[:40], *made[2 * PAGE_POSITIONS : 2 * PAGE_POSITIONS + 40], *made[-22:]]
    people.database(DATABASE).write(
        [update(rid, {"@class": "Person", **person(rid.position, seen=1)}) for rid in changed]
    )
    second = backup(cluster)
    assert second.delta_pages >= second.pages_uploaded == 3
    assert 0 < second.bytes_downloaded < 4 * len(made)
    assert second.pages >= 10
    people.database(DATABASE).write([create(person(999_999), class_name="Person")])
    third = backup(cluster)
    # A new page, and the database's own, which knows the next position.
    assert third.pages_uploaded == 2


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
@pytest.mark.promise("P1", fault="a byte changes in each object of the repository")
def test_restore_matches_log_position_and_refuses_damaged_snapshot(
    cluster: Cluster, people: Client, tmp_path: Path, nodes: int
) -> None:
    write_people(people, 3000)
    at_log_position = contents(people)
    people.create_database(f"spare{nodes}")
    repository = cluster.directory / f"for-{nodes}"
    summary = backup(cluster, repository=repository.name)
    people.database(DATABASE).write([create(person(999_999), class_name="Person")])
    with Cluster(tmp_path / "new", size=nodes, await_restore=True) as restored:
        restored.coordinator.stop()
        restored.coordinator.arguments[-1] = str(repository)
        restored.coordinator.start()
        coordinator = ("--coordinator", restored.coordinator_address)
        restored.wait_until_awaiting_restore()
        until(lambda: quiesce("snapshots", *coordinator).code == 0, 10, "a coordinator that answers")
        members = [word for node, address in restored.members.items() for word in ("--member", f"{node}={address}")]
        if nodes == 1:
            answer = quiesce("restore", summary.id, *coordinator, *members, "--without-index", f"{DATABASE}/nothing")
            assert answer.failure is InvalidRequest, answer.error
        answer = quiesce("restore", summary.id, *coordinator, *members, "--without-database", f"spare{nodes}")
        assert answer.code == 0, answer.error
        restored.wait_until_serving()
        with restored.client() as client:
            assert contents(client) == at_log_position
            assert f"spare{nodes}" not in [database.name for database in client.raw.list_databases()]
            written = client.database(DATABASE).write([create(person(1_000_000), class_name="Person")])
            assert written.log_index > summary.log_position.index + 1_000_000_000
            assert client.cluster_id != summary.cluster_id
    if nodes == 1:
        check_damage(tmp_path, repository, summary.id)


def check_damage(tmp_path: Path, repository: Path, snapshot_id: str) -> None:
    """Flip one byte in each object in turn. A restore needs no list of garbage, which a collection may have left."""
    objects = sorted(
        path for path in repository.rglob("[!.]*") if path.is_file() and path.parent != repository / storage.GARBAGE
    )
    assert len(objects) >= 4, "a format file, a manifest, a table and a pack at least"
    for path in objects:
        copy = tmp_path / "damaged"
        shutil.copytree(repository, copy)
        damaged = copy / path.relative_to(repository)
        content = bytearray(damaged.read_bytes())
        content[len(content) // 2] ^= 0x01
        damaged.chmod(0o644)
        damaged.write_bytes(content)
        target = tmp_path / "target"
        answer = quiesce("restore", snapshot_id, "--repository", str(copy), "--data", str(target), "--nodes", "1")
        assert answer.failure is DamagedObject, f"{path}: {answer.code} {answer.error}"
        assert path.name in answer.error
        assert not target.exists() or not any(target.iterdir())
        shutil.rmtree(copy)
