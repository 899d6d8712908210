"""P1, P5: a bug in all replicas, or a base from another history, never leads to a wrong published snapshot.

The nodes and their workers have a bug from `tests.support.e2e.node_bugs`.
"""

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT
from quiesce import Client
from quiesce.errors import ChecksumMismatch, LineageConflict
from quiesce.records import create, delete, update
from quiesce_core.repository import open_repository
from tests.support.e2e.node_bugs import forget_stamps, leave_out_page, reuse_changed_pages
from tests.support.e2e.people import DATABASE, contents, make_database, person
from tests.support.e2e.replicas import restored_contents


@contextlib.contextmanager
def cluster_with(directory: Path, *bugs: Callable[[], None], size: int = 3) -> Iterator[Cluster]:
    code = directory / "code"
    code.mkdir()
    # Each Python process imports this module at its start.
    calls = [f"from {bug.__module__} import {bug.__name__}\n{bug.__name__}()\n" for bug in bugs]
    (code / "sitecustomize.py").write_text("".join(calls))
    cluster = Cluster(directory, size=size)
    for node, daemon in cluster.nodes.items():
        cluster.nodes[node] = Daemon(daemon.arguments, daemon.log, through=["env", f"PYTHONPATH={code}:{ROOT}"])
    with cluster:
        yield cluster


def backup(cluster: Cluster) -> tuple[Answer, dict[str, Any]]:
    answer = quiesce("--output", "json", "backup", "--coordinator", cluster.coordinator_address)
    lines = answer.output.splitlines()
    return answer, json.loads(lines[-1]) if lines else {}


def add_people(client: Client, first: int, count: int) -> None:
    client.database(DATABASE).write(
        [create(person(number), class_name="Person") for number in range(first, first + count)]
    )


@pytest.mark.long
@pytest.mark.parametrize("bug", [forget_stamps, reuse_changed_pages])
@pytest.mark.promise("P5", fault="a bug in the nodes")
def test_backup_is_correct_despite_bug_in_stamps_or_base(tmp_path: Path, bug: Callable[[], None]) -> None:
    with cluster_with(tmp_path, bug) as cluster, cluster.client() as client:
        people = make_database(client, 2_100)
        answer, _ = backup(cluster)
        assert answer.code == 0, answer.error
        client.database(DATABASE).write(
            [update(people[5], {"@class": "Person", **person(5, seen=1)}), delete(people[1_500])]
        )
        add_people(client, 10_000, 1_000)
        answer, job = backup(cluster)
        assert answer.code == 0, answer.error
        assert job["backup"]["confirmed_nodes"] == [1, 2, 3]
        assert f"database `{DATABASE}`" in job["backup"]["reread_reason"]
        assert sum("read all records again" in event["text"] for event in job["events"]) == 1
        assert restored_contents(cluster, job["snapshot_id"]) == contents(client)


@pytest.mark.promise("P5", fault="the worker leaves out a page")
@pytest.mark.long
def test_snapshot_with_missing_page_is_not_published(tmp_path: Path) -> None:
    with cluster_with(tmp_path, leave_out_page) as cluster, cluster.client() as client:
        make_database(client, 2_100)
        answer, _ = backup(cluster)
        assert answer.failure is ChecksumMismatch, answer.error
        assert f"quiesce nodes check {tmp_path}/node-" in answer.error
        assert not open_repository(cluster.repository).list_snapshots()
        # No replica differs from the others, so all of them serve.
        cluster.wait_until_serving()


@pytest.mark.long
@pytest.mark.promise("P1", "P5", fault="the data directory is rolled back")
def test_rolled_back_directory_gives_correct_snapshot(tmp_path: Path) -> None:
    with cluster_with(tmp_path, size=1) as cluster:
        with cluster.client() as client:
            make_database(client, 10)
        cluster.stop()
        shutil.copytree(cluster.data(1), tmp_path / "copy")
        cluster.start()
        with cluster.client() as client:
            for number in range(100, 140):
                add_people(client, number, 1)
        assert backup(cluster)[0].code == 0
        cluster.stop()
        shutil.rmtree(cluster.data(1))
        (tmp_path / "copy").rename(cluster.data(1))
        cluster.start()
        with cluster.client() as client:
            # These pages are not in the base, and their stamps are below its log position.
            add_people(client, 1_000, 3_000)
            for number in range(10_000, 10_200):
                add_people(client, number, 1)
            answer, job = backup(cluster)
            if answer.code == LineageConflict.exit_code:
                # The id stays the same, so the old snapshot remains a possible base.
                confirmed = quiesce("snapshots", "accept-loss", "--yes", "--coordinator", cluster.coordinator_address)
                assert confirmed.code == 0, confirmed.error
                answer, job = backup(cluster)
            assert answer.code == 0, answer.error
            assert job["backup"]["reread_reason"]
            assert restored_contents(cluster, job["snapshot_id"]) == contents(client)
