"""All kinds of changes reach a standby while processes die and stall on both sites."""

import json
import random
import time
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on, wait_until_restorable
from dev.harness.cluster import Cluster
from dev.harness.standby import open_standby, wait_for_indexes, wait_for_standby
from quiesce import Client
from quiesce.records import create
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from tests.support.e2e.people import DATABASE, LONG_PAUSE_S, advanced, check_all, contents, hammer, make_database
from tests.support.e2e.second_site import compute_content_id
from tests.support.e2e.shop import Shop
from tests.support.sampling import EXHAUSTIVE

_ROUNDS = 5 if EXHAUSTIVE else 1


def change_graph_and_schema(primary: Cluster, client: Client, name: str) -> None:
    """The indexes are large enough to be built in steps."""
    make_database(client, 2_500, database=name)
    for statement in (
        "CREATE VERTEX V SET n = 1",
        "CREATE VERTEX V SET n = 2",
        "CREATE EDGE E FROM (SELECT FROM V) TO (SELECT FROM V)",
        "DELETE VERTEX V WHERE n = 2",
        "CREATE PROPERTY Person.name STRING",
        "CREATE INDEX unique_names ON Person (name) UNIQUE",
        "CREATE INDEX last_names ON Person (name) DICTIONARY",
        "DELETE FROM Person WHERE number < 50",
    ):
        client.database(name).command(statement)
    wait_until_restorable(primary)
    history = json.loads(Shop(primary).run("history", "--database", name, "--output", "json"))
    Shop(primary).run("undo", history["statements"][-1]["id"], "--yes")


def import_and_recover(primary: Cluster, client: Client, name: str) -> None:
    run = Shop(primary).run
    run("export", name, f"{name}.json.gz")
    run("import", f"{name}.json.gz", "--database", f"{name}_imported")
    run("backup", "--label", name)
    # More than the follower sends in one message. It costs the three nodes two seconds of processor time.
    client.database(name).write([create({"text": "x" * 5 * 2**20}, class_name="V")] * 2, timeout=120)
    run("recover", name, "--database", name, "--replace", "--yes")


def disturb(clusters: tuple[Cluster, Cluster], source: random.Random) -> None:
    """On each site, kill the coordinator and a node, and suspend the leader."""
    for cluster in clusters:
        time.sleep(2 * source.random())
        cluster.coordinator.kill()
        source.choice(list(cluster.nodes.values())).kill()
        cluster.start()
        leader = cluster.nodes[cluster.leader()]
        leader.pause()
        time.sleep(3 * source.random())
        leader.resume()


def compare_sites(primary: Cluster, standby: Cluster) -> None:
    Shop(primary).run("backup")
    wait_for_standby(primary, standby)
    wait_for_indexes(standby)
    standby.stop()
    for node in standby.nodes:
        Shop(standby).run("nodes", "check", str(standby.data(node)))
        content_id = compute_content_id(standby.data(node))
        assert content_id == find_snapshot(open_repository(primary.repository), "latest").content_id
    standby.start()


@pytest.mark.timeout(400 * _ROUNDS)
@pytest.mark.promise("P21", fault="nodes and coordinators are killed and suspended on both sites")
@pytest.mark.long
def test_standby_has_the_content_id_of_its_primary(tmp_path: Path) -> None:
    source = random.Random(57)
    with Cluster(tmp_path / "primary") as primary, primary.client() as client:
        make_database(client)
        turn_on(primary)
        with open_standby(tmp_path / "standby", str(primary.repository)) as standby:
            for number in range(_ROUNDS):
                client.database(DATABASE).command("DELETE FROM Person")
                writers = hammer(client, 1, LONG_PAUSE_S)
                try:
                    for change in (change_graph_and_schema, import_and_recover):
                        change(primary, client, f"round{number}")
                        disturb((standby, primary), source)
                        advanced(writers)
                finally:
                    writers[0].end()
                compare_sites(primary, standby)
                with standby.client() as reader:
                    check_all(writers, contents(reader))
