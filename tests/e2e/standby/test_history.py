"""The history and the undo continue across a failover and a switchover, with real processes."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, wait_until_restorable
from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.standby import keep_policies_paused, open_standby, read_newest_status, wait_for_standby
from quiesce import AsyncCoordinator
from quiesce.errors import NameInUse, PromotionNotArchived, ReadOnlyCluster, UndoConflict, UnknownStatement
from quiesce.records.changes import format_statement_id
from quiesce_cli.web.history import fetch_history
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.support.e2e.people import DATABASE
from tests.support.e2e.shop import Shop

pytestmark = pytest.mark.promise("P20", fault="a standby is promoted between a statement and its undo")


def set_field(cluster: Cluster, assignment: str) -> str:
    """Change the first person, and return the id of the statement."""
    with cluster.client() as client:
        [statement_id] = (
            client.database(DATABASE).command(f"UPDATE Person SET {assignment} WHERE number = 0").statement_ids
        )
    return format_statement_id(statement_id)


def read_person(cluster: Cluster) -> Any:
    with cluster.client() as client:
        [person] = client.database(DATABASE).query("SELECT FROM Person WHERE number = 0")
    return person


def run_json(cluster: Cluster, *words: str) -> Any:
    """Return the result of a command, without the messages before it."""
    return json.loads(Shop(cluster).run(*words, "--output", "json").splitlines()[-1])


def read_history(cluster: Cluster, *options: str) -> Any:
    return run_json(cluster, "history", "--database", DATABASE, *options)


def list_ids(history: Any) -> list[str]:
    return [statement["id"] for statement in history["statements"]]


def undo(cluster: Cluster, *ids: str) -> Any:
    """Return the id of the undo, or None if it had nothing to do."""
    return run_json(cluster, "undo", *ids, "--yes")["recovery"]["report"]["statement_id"]


async def fetch_history_page(cluster: Cluster) -> Any:
    async with AsyncCoordinator(cluster.coordinator_address, **get_daemon_credentials()) as coordinator:
        return await fetch_history(coordinator.snapshot_records, DATABASE, {})


@pytest.mark.long
def test_history_and_undo_continue_across_two_promotions(primary: Cluster, standby: Cluster, tmp_path: Path) -> None:
    original = read_person(primary)
    direct = ("--repository", str(primary.repository))
    wrong_name = set_field(primary, "name = 'wrong'")
    wrong_city = set_field(primary, "city = 'wrong'")
    wait_for_standby(primary, standby)

    # A failover. The old primary accepts one more write, and archives it later.
    primary.coordinator.stop()
    keep_policies_paused(standby)
    Shop(standby).run("standby", "promote", "--force", "--yes")
    lost = set_field(primary, "name = 'lost'")
    primary.coordinator.start()
    primary.wait_for_coordinators()
    assert list_ids(read_history(primary))[-1] == lost
    for history in (read_history(standby), read_history(standby, *direct)):
        assert list_ids(history) == [wrong_name, wrong_city]
        assert "--resume" in history["warnings"][0]
    refused(Shop(standby).try_run("undo", lost, "--yes"), UnknownStatement)
    first_undo = undo(standby, wrong_city)

    # These writes are before the new primary's archive and first snapshot. Together they leave no trace in the record.
    early_ids = [set_field(standby, f"name = '{name}'") for name in ("early", "wrong")]
    refused(Shop(standby).try_run("undo", wrong_name, "--yes"), PromotionNotArchived)
    Shop(standby).run("policies", "update", CONTINUOUS_POLICY, "--resume")
    refused(Shop(standby).try_run("undo", wrong_name, "--yes"), UndoConflict, early_ids[1])
    wait_until_restorable(standby)

    with open_standby(tmp_path / "back", str(primary.repository), size=1) as back:
        token = run_json(standby, "standby", "demote", "--allow-undeclared", "--yes")["token"]
        Shop(back).run("standby", "promote", "--after", token)
        assert undo(back, wrong_city) is None
        later_undos = [undo(back, statement_id) for statement_id in reversed([wrong_name, *early_ids])]
        assert read_person(back).document() == original.document()

        expected = [wrong_name, wrong_city, first_undo, *early_ids, *later_undos]
        assert list_ids(read_history(back)) == list_ids(read_history(back, *direct)) == expected
        assert list_ids(asyncio.run(fetch_history_page(back))) == expected[::-1]
        versions = read_history(back, "--record", str(original.rid))
        assert [version["statement_id"] for version in versions["versions"]] == [None, *expected]
        assert not versions["warnings"]
        old_id = read_newest_status(primary).cluster_id
        assert list_ids(read_history(back, *direct, "--source-cluster", old_id)) == [wrong_name, wrong_city, lost]


@pytest.mark.long
def test_restore_point_seeds_a_standby_and_outlives_the_promotion(primary: Cluster, tmp_path: Path) -> None:
    set_field(primary, "name = 'marked'")
    Shop(primary).run("restore-points", "create", "seed")
    set_field(primary, "name = 'later'")
    with open_standby(tmp_path / "standby", str(primary.repository), "seed", size=1) as standby:
        shop = Shop(standby)
        for name in ("first", "second"):
            Shop(primary).run("restore-points", "create", name)
        set_field(primary, "name = 'latest'")
        wait_for_standby(primary, standby)
        for name_argument in (["on-standby"], []):
            refused(shop.try_run("restore-points", "create", *name_argument), ReadOnlyCluster)

        primary.kill()
        shop.run("standby", "promote", "--force", "--yes")
        shop.run("policies", "update", CONTINUOUS_POLICY, "--resume", "--wait")
        refused(shop.try_run("restore-points", "create", "seed"), NameInUse)
        shop.run("restore-points", "create", "promoted")
        listed = run_json(standby, "restore-points", "list")["restore_points"]
        assert [point["name"] for point in listed] == ["seed", "first", "second", "promoted"]
        query = ("--database", DATABASE, "-c", "SELECT name FROM Person WHERE number = 0")
        assert "marked" in shop.run("console", "--at", "seed", *query)
        assert len(list_ids(read_history(standby, "--since", "seed"))) == 2
