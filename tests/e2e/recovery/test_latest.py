"""`recover latest` never loses archived writes, and every result says where its data comes from."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import refused
from quiesce import Coordinator
from quiesce.errors import LatestLosesWrites
from tests.support.e2e.shop import Shop, open_shop

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

RECOVER = ("recover", "latest", "--database", "shop")


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with open_shop(tmp_path) as shop:
        yield shop


def test_printed_commands_recover_the_later_writes_or_the_snapshot(shop: Shop) -> None:
    with shop.cluster.client() as client, Coordinator(shop.cluster.coordinator_address) as coordinator:
        database = client.database("shop")

        def insert(count: int) -> None:
            database.command("INSERT INTO Item CONTENT :items", {"items": [{"n": n} for n in range(count)]})

        def check_commands(mistake: str, *options: str) -> None:
            shop.run("console", "--database", "shop", "--yes", "-c", mistake)
            connection = ("--coordinator", shop.cluster.coordinator_address)
            answer = shop.try_run(*RECOVER, *connection, *options, "--yes")
            refused(answer, LatestLosesWrites)
            before, snapshot = map(shlex.split, re.findall(r"`quiesce (recover [^`]+)`", answer.error))
            assert before[-len(options) - 2 :] == snapshot[-len(options) - 2 :] == [*options, *connection]
            assert shop.run(*shlex.split(re.findall(r"`quiesce (history [^`]+)`", answer.error)[0]))
            assert "100 records" in shop.run(*snapshot, "--dry-run")
            assert "Recovered 500 records" in shop.run(*before, "--yes")

        database.command("CREATE CLASS Item")
        insert(100)
        shop.back_up()
        plan = coordinator.recoveries.run("latest", "shop", replace=True, dry_run=True).wait().recovery.request
        insert(400)
        with pytest.raises(LatestLosesWrites):
            coordinator.recoveries.run(
                plan.snapshot_id, "shop", replace=True, protects_later_writes=plan.protects_later_writes
            ).wait()
        with pytest.raises(LatestLosesWrites):
            coordinator.recoveries.run("", "shop", replace=True).wait()

        check_commands("DROP CLASS Item", "--class", "Item", "--where", "'a' = \"a\"" + " OR n = 1" * 300)
        check_commands("UPDATE Item SET n = -1", "--replace")
        check_commands("DROP DATABASE shop")
        assert "Recovered 100 records" in shop.run(*RECOVER, "--as", "copy", "--yes")


def test_results_state_their_origin(shop: Shop) -> None:
    shop.insert("a", wait=False)
    shop.back_up()
    snapshot = json.loads(shop.run("snapshots", "show", "latest", "--output", "json"))
    in_shop = ("--database", "shop")
    restore = ("restore", "latest", "--repository", shop.address, "--data", "restored", "--dry-run")
    commands = {
        (*RECOVER, "--as", "copy", "--dry-run"): "recovery",
        ("snapshots", "diff", "latest", *in_shop): "before",
        ("snapshots", "save", "latest", "shop.snapshot", "--overwrite"): "",
        ("export", "shop", "shop.json.gz", "--snapshot", "latest", "--overwrite"): "",
        ("drill",): "drill",
        restore: "",
    }
    for command, key in commands.items():
        repository = shop.address if command is restore else "default"
        result: dict[str, Any] = json.loads(shop.run(*command, "--output", "json").splitlines()[-1])
        origin = (result[key] if key else result)["origin"]
        assert (origin["repository"], origin["snapshot_id"]) == (repository, snapshot["id"])
        assert origin["time_ms"] == snapshot["log_position"]["time_ms"]
        line = f"cluster {origin['cluster_name']} ({snapshot['cluster_id'][:8]}), repository {repository}"
        answer = shop.try_run(*command)
        assert line in (answer.output if key == "drill" else answer.error), command

    shop.insert("b", wait=False)
    for command in (
        ("console", "--snapshot", "latest", *in_shop, "-c", "SELECT FROM Row"),
        ("undo", "--since", snapshot["id"], *in_shop, "--yes"),
    ):
        answer = shop.try_run(*command)
        assert "), repository default." in answer.error
        assert "repository" not in answer.output
