"""Retention with real processes: rules, pins, restores, and a suspended worker whose old snapshots are deleted."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.errors import ConfirmationRequired, DamagedObject, LastSnapshot, QuiesceError, SnapshotPinned
from quiesce.records import create
from quiesce_core.repository import open_repository
from quiesce_core.repository.removal import list_active_pins
from quiesce_core.repository.storage import storage
from tests.support.e2e.people import DATABASE, contents, make_database, person
from tests.support.repository.verification import verify_snapshot

PEOPLE = 2_000
# No run is due during a test.
LEAP_DAY = "0 3 29 2 *"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(directory) as running, running.client() as client:
        make_database(client, PEOPLE)
        yield running


def command(cluster: Cluster, *arguments: str, failure: type[QuiesceError] | None = None) -> Answer:
    answer = quiesce(*arguments, "--coordinator", cluster.coordinator_address)
    assert (answer.failure, answer.code == 0) == (failure, failure is None), answer.error
    return answer


def snapshots(cluster: Cluster) -> list[str]:
    return [manifest.snapshot_id for manifest in open_repository(cluster.repository).list_snapshots()]


def run(cluster: Cluster, policy: str) -> None:
    with Coordinator(cluster.coordinator_address) as coordinator:
        job = coordinator.backups.create(policy=policy).wait(60)
        until(lambda: coordinator.policies.get(policy).last_success == job.ended, 60, "the policy has the snapshot")


def write(cluster: Cluster, first: int, count: int) -> None:
    with cluster.client() as client:
        for start in range(first, first + count, 500):
            numbers = range(start, min(start + 500, first + count))
            client.database(DATABASE).write([create(person(n), class_name="Person") for n in numbers])


@pytest.mark.promise("P9")
@pytest.mark.long
def test_retention_applies_rules_and_respects_pins(cluster: Cluster, tmp_path: Path) -> None:
    command(cluster, "policies", "create", "nightly", "--cron", LEAP_DAY, "--keep-last", "2")
    assert "Keeps:        last 2" in command(cluster, "policies", "show", "nightly").output
    run(cluster, "nightly")
    (first,) = snapshots(cluster)
    command(cluster, "snapshots", "pin", "latest", "--reason", "before the change")
    for number in range(4):
        write(cluster, 10_000 + number, 1)
        run(cluster, "nightly")
    until(lambda: len(snapshots(cluster)) == 3, 30, "the rules were carried out")
    kept = snapshots(cluster)
    assert kept[0] == first
    explained = json.loads(command(cluster, "snapshots", "show", first, "--output", "json").output)
    assert any("before the change" in reason for reason in explained["retention"]["reasons"])
    assert "last 2 of 2" in command(cluster, "snapshots", "show", kept[1]).output
    assert open_repository(cluster.repository).read_manifest(first).manual_run
    show = ("policies", "show", "nightly")
    until(lambda: command(cluster, *show).output.count("deleted: no rule keeps it") == 2, 10, "two deletions are shown")

    command(cluster, "snapshots", "delete", first, "--force", "--yes", failure=SnapshotPinned)
    command(cluster, "snapshots", "unpin", first)
    prune = ("snapshots", "forget", "--policy", "nightly")
    dry = json.loads(command(cluster, *prune, "--dry-run", "--output", "json").output)
    assert [row["decision"]["snapshot_id"] for row in dry["snapshots"] if row["outcome"] != "keep"] == [first]
    assert first in snapshots(cluster)
    # Without a terminal, both commands only say what they would delete.
    refused = command(cluster, *prune, failure=ConfirmationRequired)
    assert "deletes 1 of 3 snapshots" in refused.error
    refused = command(cluster, "snapshots", "delete", kept[1], failure=ConfirmationRequired)
    assert f"{PEOPLE + 3:,} records" in refused.error
    assert snapshots(cluster) == kept
    command(cluster, *prune, "--yes")
    assert snapshots(cluster) == kept[1:]
    command(cluster, "snapshots", "delete", kept[1], "--yes")
    command(cluster, "snapshots", "delete", kept[2], "--yes", failure=LastSnapshot)

    repository = str(cluster.repository)
    waiting = json.loads(quiesce("snapshots", "prune", "--repository", repository, "--output", "json").output)
    assert waiting["removed"] == 0
    assert waiting["waiting"] > 0
    swept = json.loads(
        quiesce("snapshots", "prune", "--repository", repository, "--grace", "1ms", "--output", "json").output
    )
    assert swept["removed"] == waiting["waiting"]
    verify_snapshot(open_repository(repository), kept[2])
    answer = quiesce("restore", kept[2], "--repository", repository, "--data", str(tmp_path / "restored"))
    assert answer.code == 0, answer.error
    assert list_active_pins(open_repository(repository), 0) == []

    # A snapshot that disappears is reported until it is given up. None of those that were deleted above is.
    command(cluster, "snapshots")
    open_repository(repository).objects.delete(storage.format_manifest_name(kept[2]))
    command(cluster, "backup")
    until(lambda: quiesce("snapshots", "--coordinator", cluster.coordinator_address).code != 0, 30, "it is missed")
    assert f"{kept[2]}.manifest" in command(cluster, "snapshots", failure=DamagedObject).error
    # It was the newest snapshot of its policy, so a backup replaces it.
    with cluster.backups() as backups:
        until(lambda: (job := backups.list()[0].proto).policy and job.ended_ms, 60, "the policy has a new snapshot")
    command(cluster, "snapshots", "delete", kept[2], "--force", "--yes")
    command(cluster, "snapshots")
    command(cluster, "policies", "delete", "nightly", "--yes")


def workers(cluster: Cluster) -> list[int]:
    """Return the process ids of the workers that make a snapshot; others only attest."""
    return [pid for node in cluster.nodes.values() for pid in node.find_children("snapshot worker")]


@pytest.mark.long
@pytest.mark.promise("P9", fault="SIGSTOP of a worker during a collection")
def test_objects_reusable_by_paused_worker_are_not_collected(cluster: Cluster) -> None:
    command(cluster, "backup")
    before = snapshots(cluster)
    write(cluster, 20_000, 2_000)
    repository = open_repository(cluster.repository)
    arguments = ["backup", "--rate-limit", "60k", "--coordinator", cluster.coordinator_address]
    backup = subprocess.Popen(
        [sys.executable, "-m", "quiesce_cli", *arguments],
        cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        until(lambda: bool(list(repository.objects.list_objects(storage.WRITERS))), 30, "the job has announced itself")
        with cluster.backups() as backups:
            until(lambda: backups.list()[0].proto.progress.total, 30, "the worker has chosen its base")
        (worker,) = workers(cluster)
        os.kill(worker, signal.SIGSTOP)
        try:
            for snapshot_id in before:
                command(cluster, "snapshots", "delete", snapshot_id, "--force", "--yes")
            for _ in range(2):
                answer = quiesce("snapshots", "prune", "--repository", repository.location, "--grace", "1ms")
                assert answer.code == 0, answer.error
                assert answer.output.startswith("0 objects deleted"), answer.output
        finally:
            os.kill(worker, signal.SIGCONT)
        _, error = backup.communicate(timeout=90)
        assert backup.returncode == 0, error
    finally:
        backup.kill()
    (made,) = snapshots(cluster)
    verify_snapshot(repository, made)
    assert list(repository.objects.list_objects(storage.WRITERS)) == []
    with cluster.client() as client:
        assert len(contents(client)) == repository.read_manifest(made).totals.records


@pytest.mark.long
@pytest.mark.promise("P9", fault="the coordinator is killed")
def test_coordinator_killed_during_removal(cluster: Cluster) -> None:
    command(cluster, "policies", "create", "daily", "--cron", LEAP_DAY)
    for number in range(5):
        write(cluster, 30_000 + number, 1)
        run(cluster, "daily")
    command(cluster, "policies", "delete", "daily", "--yes")
    # A new policy with the same name inherits the snapshots of the deleted one.
    command(cluster, "policies", "create", "daily", "--cron", LEAP_DAY, "--keep-last", "1", "--yes")
    kill = threading.Timer(0.6, cluster.coordinator.kill)
    kill.start()
    quiesce("snapshots", "forget", "--policy", "daily", "--yes", "--coordinator", cluster.coordinator_address)
    kill.join()
    # Verify before the restart, because the next coordinator continues to delete snapshots.
    repository = open_repository(cluster.repository)
    for manifest in repository.list_snapshots():
        verify_snapshot(repository, manifest.snapshot_id)
    cluster.coordinator.start()

    def kept() -> bool:
        return [one.policy for one in repository.list_snapshots()].count("daily") == 1

    until(kept, 60, "the next coordinator has gone on")
