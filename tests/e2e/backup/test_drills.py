"""P8 on real processes: a drill verifies a snapshot by restoring and checking it, and then cleans up."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.errors import DamagedObject, Unavailable, UnknownPolicy, UnknownSnapshot
from quiesce.records import RID, create
from quiesce_core.base import failpoints
from tests.support.children import is_dead
from tests.support.e2e.people import DATABASE, make_database, person

PEOPLE = 3_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    options = {"spool-directory": str(directory / "spool")}
    with (
        Cluster(directory, coordinator_options=options, repositories=["damaged"]) as running,
        running.client() as client,
    ):
        made = make_database(client, PEOPLE)
        # One link that leads to a record, and one to none.
        friends = [person(PEOPLE, friend=made[0]), person(PEOPLE + 1, friend=RID(900, 5))]
        client.database(DATABASE).write([create(one, class_name="Person") for one in friends])
        yield running


def run_drill(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("drill", *arguments, "--coordinator", cluster.coordinator_address)


def jobs(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("jobs", *arguments, "--coordinator", cluster.coordinator_address)


def policies(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("policies", *arguments, "--coordinator", cluster.coordinator_address)


def backup(cluster: Cluster, repository: str = "") -> str:
    """Take a snapshot, and return its id."""
    with cluster.backups() as backups:
        job = backups.create(repository=repository).wait()
    return job.snapshot_id


def in_restore(cluster: Cluster, snapshot_id: str) -> str:
    """Begin a drill, and return its id as soon as it restores."""
    with Coordinator(cluster.coordinator_address) as client:
        return next(update.job_id for update in client.drills.run(snapshot_id).watch() if update.step == "restore")


def left_on_disk(cluster: Cluster) -> list[str]:
    return [path.name for path in (cluster.directory / "spool").glob("drill-*")]


def list_drill_processes(cluster: Cluster) -> list[int]:
    return cluster.coordinator.find_children("quiesce: drill")


def verified_ms(cluster: Cluster, snapshot_id: str) -> int:
    with cluster.snapshots() as snapshots:
        return int(snapshots.get(snapshot_id).proto.summary.verified_ms)


def outcome_of(cluster: Cluster, drill_id: str) -> str:
    """Return the state of a drill, or an empty string if the restarted coordinator cannot report it yet."""
    answer = jobs(cluster, "list", "--kind=drill", "--output", "json")
    assert answer.code in (0, Unavailable.exit_code), answer.error
    found = json.loads(answer.output)["jobs"] if answer.code == 0 else []
    return next((str(one["state"]) for one in found if one["id"] == drill_id), "")


@pytest.mark.long
@pytest.mark.promise("P8")
def test_good_snapshot_is_verified_and_drill_cleans_up(cluster: Cluster) -> None:
    snapshot_id = backup(cluster)
    before_ms = time.time_ns() // 1_000_000
    answer = run_drill(cluster, "--output", "json")
    assert answer.code == 0, answer.error
    said = [json.loads(line) for line in answer.output.splitlines()]
    found = said[-1]
    assert (found["state"], found["snapshot_id"]) == ("succeeded", snapshot_id)
    assert found["drill"]["records"] == PEOPLE + 2
    assert found["drill"]["index_entries"] == PEOPLE + 2
    assert (found["drill"]["links"], found["drill"]["dangling_links"]) == (1, 1)
    steps = [part["step"] for part in found["drill"]["parts"]]
    assert steps == ["choose", "start", "restore", "count", "stop", "check", "record", "clean"]
    assert [one["step"] for one in said if "step" in one][:3] == ["choose", "start", "restore"]
    assert left_on_disk(cluster) == []
    assert list_drill_processes(cluster) == []

    assert before_ms <= verified_ms(cluster, snapshot_id) <= time.time_ns() // 1_000_000
    # Also without a cluster.
    alone = quiesce("snapshots", "show", snapshot_id, "--repository", str(cluster.repository), "--output", "json")
    assert json.loads(alone.output)["verified_ms"] == verified_ms(cluster, snapshot_id)
    assert json.loads(jobs(cluster, "list", "--kind=drill", "--output", "json").output)["jobs"][0]["id"] == found["id"]
    assert found["id"] in jobs(cluster).output
    assert "1 dangling" in jobs(cluster, "show", found["id"]).output
    assert "1 dangling" in jobs(cluster, "show", "--watch", found["id"]).output
    assert "cannot be cancelled" in jobs(cluster, "cancel", found["id"]).error
    assert run_drill(cluster, "nobody").failure is UnknownSnapshot
    assert run_drill(cluster, "--policy", "nobody").failure is UnknownPolicy


@pytest.mark.promise("P8", fault="a pack is damaged")
def test_corrupt_pack_is_named_and_snapshot_becomes_unverified(
    cluster: Cluster,
) -> None:
    repository = cluster.directory / "damaged"
    snapshot_id = backup(cluster, "damaged")
    whole = run_drill(cluster, snapshot_id, "--repository", "damaged")
    assert whole.code == 0, whole.error
    [pack, *_] = sorted(repository.glob("packs/*/*.pack"))
    content = bytearray(pack.read_bytes())
    content[len(content) // 2] ^= 1
    pack.chmod(0o644)
    pack.write_bytes(content)

    answer = run_drill(cluster, snapshot_id, "--repository", "damaged", "--output", "json")
    assert answer.failure is DamagedObject, answer.error
    error = json.loads(answer.error.splitlines()[-1])
    assert error["fields"]["object"] == str(pack.relative_to(repository))
    listed = quiesce("snapshots", "list", "--repository", str(repository), "--output", "json")
    assert [one["verified_ms"] for one in json.loads(listed.output)["snapshots"]] == [0]
    assert left_on_disk(cluster) == []


@pytest.mark.long
def test_policy_reports_verification_age_and_raises_alarm(cluster: Cluster) -> None:
    assert policies(cluster, "create", "nightly", "--cron", "0 2 1 1 *", "--drill-cron", "0 5 1 1 *").code == 0
    try:
        early = run_drill(cluster, "--policy", "nightly")
        assert early.failure is UnknownSnapshot, early.error
        assert quiesce("backup", "--policy", "nightly", "--coordinator", cluster.coordinator_address).code == 0

        def shown() -> dict[str, object]:
            return dict(json.loads(policies(cluster, "show", "nightly", "--output", "json").output))

        until(lambda: shown()["last_success_ms"], 60, "the policy has a snapshot", every_s=0.5)
        assert shown()["verified_age_ms"] is None
        done = run_drill(cluster, "--policy", "nightly", "--output", "json")
        assert done.code == 0, done.error
        until(lambda: shown()["last_verified_ms"], 20, "the policy knows", every_s=0.2)
        found = shown()
        assert isinstance(found["verified_age_ms"], int)
        assert not found["alarm"]
        assert "Verified:     20" in policies(cluster, "show", "nightly").output

        snapshot_id = json.loads(done.output.splitlines()[-1])["snapshot_id"]
        manifest = cluster.repository / "snapshots" / f"{snapshot_id}.manifest"
        aside = manifest.rename(manifest.with_name(".aside"))
        assert run_drill(cluster, "--policy", "nightly").failure is UnknownSnapshot
        until(lambda: shown()["alarm"], 20, "the alarm", every_s=0.2)
        assert "no snapshot" in json.dumps(shown()["drill"])
        aside.rename(manifest)
        assert run_drill(cluster, "--policy", "nightly").code == 0
        until(lambda: not shown()["alarm"], 20, "the end of the alarm", every_s=0.2)
    finally:
        policies(cluster, "delete", "nightly", "--yes")


@pytest.mark.long
@pytest.mark.promise("P8", fault="the coordinator is killed")
def test_coordinator_killed_during_drill_leaves_no_files(cluster: Cluster, tmp_path: Path) -> None:
    snapshot_id = backup(cluster)
    held = tmp_path / "held"
    cluster.coordinator.stop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(failpoints.ENVIRONMENT, f"drill.count.before@{held}")
        cluster.start()
    drill_id = in_restore(cluster, snapshot_id)
    until(held.exists, 60, "the drill has restored the snapshot")
    assert left_on_disk(cluster)
    pids = list_drill_processes(cluster)
    assert pids
    cluster.coordinator.kill()
    # No cleanup has run yet, so the operating system must stop the drill's node.
    until(lambda: all(map(is_dead, pids)), 10, "the node has gone with its coordinator")
    assert left_on_disk(cluster), "the drill had ended before: the test shows nothing"
    cluster.coordinator.start()
    until(lambda: outcome_of(cluster, drill_id) == "succeeded", 60, "the drill is repeated", every_s=0.5)
    assert left_on_disk(cluster) == []
    assert verified_ms(cluster, snapshot_id)


@pytest.mark.long
def test_coordinator_stopped_during_drill_cleans_up(cluster: Cluster) -> None:
    drill_id = in_restore(cluster, backup(cluster))
    pids = list_drill_processes(cluster)
    assert pids
    assert cluster.coordinator.stop() == 0
    assert left_on_disk(cluster) == []
    assert all(map(is_dead, pids))
    cluster.coordinator.start()
    until(lambda: outcome_of(cluster, drill_id) == "succeeded", 60, "the drill is repeated", every_s=0.5)
