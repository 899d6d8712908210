"""`kill -9` of one node or all nodes: soon there is a leader, and each acknowledged write was applied once."""

from collections.abc import Iterator

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import PATIENCE
from quiesce import Client
from quiesce.records import create
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, person


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with the default election timeout."""
    with Cluster(tmp_path_factory.mktemp("cluster"), stable_leader=False) as running:
        yield running


@pytest.mark.long
def test_new_leader_serves_soon_after_leader_crash(cluster: Cluster, people: Client) -> None:
    writers = hammer(people)
    advanced(writers, 20)
    leader = cluster.leader()
    cluster.nodes[leader].kill()
    with cluster.client() as fresh:
        fresh.database(DATABASE).write([create(person(1), class_name="Person")], timeout=5 * PATIENCE)
    assert cluster.leader() != leader
    advanced(writers)
    for writer in writers:
        writer.end()
        assert writer.failures == []
    check_all(writers, contents(people))
    cluster.nodes[leader].start()
    cluster.wait_until_serving()
    check_all(writers, contents(people))


@pytest.mark.long
def test_nothing_acknowledged_is_lost_when_all_nodes_die_at_once(cluster: Cluster, people: Client) -> None:
    writers = hammer(people)
    advanced(writers, 20)
    cluster.kill()
    for writer in writers:
        writer.ended.set()
    cluster.start()
    for writer in writers:
        writer.end()
    before = contents(people)
    check_all(writers, before)
    cluster.kill()
    cluster.start()
    with cluster.client() as fresh:
        assert contents(fresh) == before


@pytest.mark.long
def test_restarted_node_catches_up(cluster: Cluster, people: Client) -> None:
    away = cluster.followers()[0]
    cluster.nodes[away].kill()
    writers = hammer(people)
    advanced(writers, 20)
    for writer in writers:
        writer.end()
        assert writer.failures == []
    cluster.nodes[away].start()
    cluster.wait_until_serving()
    others = [node for node in cluster.members if node != away]
    cluster.nodes[others[0]].kill()
    check_all(writers, contents(people))
