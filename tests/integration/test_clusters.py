"""The cluster in one process gives a client the same answers and errors as the cluster of real processes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, errors
from quiesce.records import create, update
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED, SERVING_STATE_SERVING
from tests.support.cluster import AnyCluster, InProcessCluster

CLUSTERS: dict[str, Callable[[Path], AnyCluster]] = {
    "in memory": lambda _: InProcessCluster(size=3),
    "in process": lambda directory: InProcessCluster(directory, size=3),
    "real processes": lambda directory: Cluster(directory),
}


@pytest.mark.parametrize("kind", CLUSTERS)
@pytest.mark.long
def test_clusters_conform(kind: str, tmp_path: Path) -> None:
    with CLUSTERS[kind](tmp_path) as cluster, cluster.client() as client:
        check_writes(client)
        check_index_build(client)
        check_watch(client)
        check_lease(cluster, client)
        successor = cluster.followers()[0]
        assert client.admin.transfer_leadership(successor) == successor
        assert client.database("shop").command("DELETE FROM Item WHERE code = 'a'").count == 1


def check_writes(client: Client) -> None:
    client.create_database("shop")
    shop = client.database("shop")
    for statement in ("CREATE CLASS Item", "CREATE PROPERTY Item.code STRING", "CREATE INDEX Item.code UNIQUE"):
        shop.command(statement)
    [written] = shop.write([create({"code": "a"}, class_name="Item")])
    rid = written.rid
    version = written.version
    with pytest.raises(errors.DuplicateKey):
        shop.write([create({"code": code}, class_name="Item") for code in "ba"])
    change = update(rid, {"@class": "Item", "code": "a", "price": 1}, expected_version=version)
    with client.raw.open_view("shop") as view:
        shop.write([change])
        assert next(view.get([rid])).version == version
    with pytest.raises(errors.StaleVersion):
        shop.write([change])
    assert [(record.rid, record["price"]) for record in shop.scan()] == [(rid, 1)]
    with pytest.raises(errors.UnknownDatabase):
        list(client.database("nowhere").scan())


def check_index_build(client: Client) -> None:
    """Use enough records to require several build steps and several scan messages."""
    shop = client.database("shop")
    shop.write([create({"number": number}, class_name="V") for number in range(5_000)])
    for statement in ("CREATE PROPERTY V.number INTEGER", "CREATE INDEX V.number UNIQUE"):
        shop.command(statement)
    assert [len(matches) for matches in shop.lookup("V.number", [[4_999], [5_000]])] == [1, 0]
    assert len(list(shop.scan(class_name="V"))) == 5_000


def check_watch(client: Client) -> None:
    with pytest.raises(errors.ChangeLogOff):
        next(client.database("shop").watch())


def check_lease(cluster: AnyCluster, client: Client) -> None:
    node, other = cluster.followers()
    lease = client.admin.acquire_lease(node, "owner", "reason", 600)
    until(lambda: client.admin.status(node).proto.serving == SERVING_STATE_DRAINED)
    with pytest.raises(errors.LeaseInUse):
        client.admin.acquire_lease(other, "owner", "reason", 600)
    assert [row["code"] for row in client.database("shop").query("SELECT FROM Item")] == ["a"]
    client.admin.release_lease(lease.epoch)
    until(lambda: client.admin.status(node).proto.serving == SERVING_STATE_SERVING)
    with pytest.raises(errors.LeaseLost):
        client.admin.renew_lease(lease.epoch, 600)
