"""P30 with real processes: a mass deletion raises an alarm, and the last good snapshot survives at both sites."""

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.records import delete
from quiesce_core.repository import open_repository
from quiesce_core.repository.removal import list_active_pins
from tests.support.e2e.people import DATABASE, contents, make_database

# No run is due during a test.
LEAP_DAY = "0 3 29 2 *"


def run(cluster: Cluster, *arguments: str) -> str:
    answer = quiesce(*arguments, "--coordinator", cluster.coordinator_address)
    assert answer.code == 0, answer.error
    return answer.output


def back_up(cluster: Cluster) -> str:
    output = run(cluster, "backup", "--policy", "nightly", "--output", "json")
    return str(json.loads(output.splitlines()[-1])["snapshot"]["id"])


def read_losses(cluster: Cluster) -> list[dict[str, Any]]:
    addresses = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    conditions = json.loads(quiesce("status", *addresses, "--output", "json").output)["conditions"]
    return [condition for condition in conditions if condition["kind"] == "records-lost"]


def list_pinned(repository: Path) -> set[str]:
    """Return the snapshots with a permanent pin. A copy also pins the snapshot that it reads, but only briefly."""
    pins = list_active_pins(open_repository(str(repository)), 0)
    return {pin.subject for pin in pins if pin.value.until_ms is None}


def wait_for_snapshots(repositories: list[Path], snapshot_ids: set[str]) -> None:
    def is_pruned() -> bool:
        return all(open_repository(str(path)).list_snapshot_ids() == snapshot_ids for path in repositories)

    until(is_pruned, 60, f"both sites keep exactly {snapshot_ids}")


@pytest.mark.long
@pytest.mark.promise("P30", fault="76 % of the records are deleted, and then the database is dropped")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param((), id="snapshots", marks=pytest.mark.extended),
        pytest.param(("--continuous", "1h"), id="continuous"),
    ],
)
def test_last_good_snapshot_survives_and_brings_the_records_back(tmp_path: Path, options: tuple[str, ...]) -> None:
    offsite = tmp_path / "offsite"
    with Cluster(tmp_path, size=1, repositories=["offsite"]) as cluster, cluster.client() as client:
        repositories = [cluster.repository, offsite]
        rids = make_database(client, 1_000)
        rules = ("--cron", LEAP_DAY, "--keep-last", "2", "--copy-to", "offsite")
        run(cluster, "policies", "create", "nightly", *rules, *options)
        back_up(cluster)
        good_id = back_up(cluster)

        client.database(DATABASE).write([delete(rid) for rid in rids[240:]])
        later_ids = [back_up(cluster) for _ in range(3)]
        [loss] = until(lambda: read_losses(cluster), 30, "the loss is reported")
        assert (loss["severity"], loss["subject"]) == ("error", f"nightly/{DATABASE}")
        assert "from 1,000 to 240 records" in loss["summary"]
        if not options:
            wait_for_snapshots(repositories, {good_id, *later_ids[-2:]})
        until(lambda: good_id in list_pinned(offsite), 30, "the copy is pinned")

        run(cluster, *shlex.split(loss["command"])[1:], "--yes")
        assert contents(client).keys() == set(rids)
        repaired_id = back_up(cluster)
        until(lambda: not read_losses(cluster), 30, "the alarm ends")

        client.drop_database(DATABASE)
        back_up(cluster)
        [loss] = until(lambda: read_losses(cluster), 30, "the dropped database is reported")
        assert "had 1,000 records, but is missing" in loss["summary"]
        assert "--replace" not in loss["command"]
        assert list_pinned(cluster.repository) == {repaired_id}
        run(cluster, "snapshots", "pin", repaired_id, "--reason", "audit")
        refusal = quiesce("snapshots", "unpin", repaired_id, "--coordinator", cluster.coordinator_address)
        assert "This removes all 2 pins" in refusal.error
        assert "Accepted the loss" in run(cluster, "snapshots", "unpin", repaired_id, "--yes")
        assert not read_losses(cluster)
        run(cluster, *shlex.split(loss["command"])[1:], "--yes")
        assert contents(client).keys() == set(rids)
