"""`quiesce snapshots diff` with the live database uses the archive if it can, and says which method it used."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, turn_on
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from tests.support.e2e.people import DATABASE, make_database

pytestmark = pytest.mark.timeout(300)


class Comparison(NamedTuple):
    """The result of a comparison, and all lines that the command printed."""

    summary: dict[str, Any]
    text: str

    @property
    def outcome(self) -> tuple[str, int, int, int]:
        """The method, and the numbers of added, removed and changed records."""
        return self.summary["after"]["method"], self.summary["added"], self.summary["removed"], self.summary["changed"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with 3,000 people, which fill three pages."""
    with Cluster(tmp_path, size=1) as cluster:
        with cluster.client() as client:
            make_database(client, 3000)
        yield cluster


def run(cluster: Cluster, *arguments: str) -> None:
    answer = quiesce(*arguments, "--coordinator", cluster.coordinator_address)
    assert answer.code == 0, answer.error


def execute(cluster: Cluster, *statements: str) -> None:
    with cluster.client() as client:
        for statement in statements:
            client.database(DATABASE).command(statement)


def compare(cluster: Cluster, *arguments: str) -> Comparison:
    daemons = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    answer = quiesce("snapshots", "diff", *arguments, "--database", DATABASE, "--output", "json", *daemons)
    assert answer.code in (0, 11), answer.error
    [summary] = (line for line in map(json.loads, answer.output.splitlines()) if "after" in line)
    return Comparison(summary, answer.output + answer.error)


@pytest.mark.long
def test_diff_uses_the_archive_only_if_it_covers_the_time_between(cluster: Cluster, tmp_path: Path) -> None:
    run(cluster, "backup", "--label", "early")
    execute(cluster, "DELETE FROM Person WHERE number = 0")
    without_archive = compare(cluster, "early")
    assert without_archive.outcome == ("full", 0, 1, 0)
    assert "continuous backup is off" in without_archive.text

    turn_on(cluster)
    before_the_window = compare(cluster, "early")
    assert before_the_window.outcome == ("full", 0, 1, 0)
    assert "has a gap in between, or begins later" in before_the_window.text

    file = tmp_path / "people.snapshot"
    run(cluster, "backup", "--label", "before", "--save", str(file))
    assert compare(cluster, "before").outcome == ("archive", 0, 0, 0)
    copy = shutil.copytree(cluster.repository, tmp_path / "copy", ignore=shutil.ignore_patterns("changes"))

    # The comparison follows at once, so it finds these changes only if it waits for the archive.
    execute(cluster, "CREATE CLASS Later", "INSERT INTO Later SET a = 1", "DELETE FROM Person WHERE number = 1")
    archived = compare(cluster, "before")
    assert archived.outcome == ("archive", 1, 1, 0)
    full = compare(cluster, "before", "--full")
    assert full.outcome == ("full", 1, 1, 0)
    assert archived.summary | {"after": None} == full.summary | {"after": None}

    run(cluster, "restore-points", "create", "marked")
    # The end of the archive now has a newer base snapshot.
    run(cluster, "backup")
    execute(cluster, "UPDATE Person SET name = 'Changed' WHERE number = 2000")
    for earlier_state in (("before",), (str(file),), ("before", "--repository", str(copy))):
        assert compare(cluster, *earlier_state).outcome == ("archive", 1, 1, 1)
    assert compare(cluster, "marked").outcome == ("archive", 0, 0, 1)

    run(cluster, "policies", "update", CONTINUOUS_POLICY, "--pause", "--yes")
    execute(cluster, "DELETE FROM Person WHERE number = 2")
    paused = compare(cluster, "before")
    assert paused.outcome == ("full", 1, 2, 1)
    assert "continuous backup is paused" in paused.text

    cluster.coordinator.kill()
    assert compare(cluster, "before", "--repository", str(copy)).outcome == ("full", 1, 2, 1)


@pytest.mark.long
def test_diff_through_the_archive_notices_a_dropped_or_recreated_database(cluster: Cluster) -> None:
    turn_on(cluster)
    with cluster.client() as client:
        client.drop_database(DATABASE)
        dropped = compare(cluster, "latest")
        make_database(client, 10)
    recreated = compare(cluster, "latest")

    assert (dropped.summary["after"]["exists"], dropped.summary["removed"]) == (False, 3000)
    assert recreated.outcome == ("archive", 0, 2990, 0)
    assert "the database was replaced" in recreated.text


@pytest.mark.long
def test_diff_reads_the_live_database_if_the_archiver_hangs(cluster: Cluster) -> None:
    turn_on(cluster)
    archiver = find_archiver(cluster.coordinator)
    assert archiver is not None
    os.kill(archiver, signal.SIGSTOP)
    try:
        execute(cluster, "DELETE FROM Person WHERE number = 0")
        comparison = compare(cluster, "latest")
    finally:
        os.kill(archiver, signal.SIGCONT)

    assert comparison.outcome == ("full", 0, 1, 0)
    assert "waiting for the latest changes to be archived" in comparison.text
