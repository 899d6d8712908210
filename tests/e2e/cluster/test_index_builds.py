"""Indexes over many records are built while clients write and nodes die."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.errors import DuplicateKey
from quiesce.limits import INDEX_BUILD_BATCH_RECORDS
from quiesce_node.store.store import Store
from tests.support.e2e.people import DATABASE, check_all, contents, hammer, make_database


@pytest.mark.long
def test_an_index_is_built_while_clients_write_and_the_leader_dies(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster, cluster.client() as client, ThreadPoolExecutor() as threads:
        make_database(client, 30 * INDEX_BUILD_BATCH_RECORDS)
        writers = hammer(client, 2)

        def build() -> bool:
            """Create the index, and kill the leader meanwhile. Return False if the build ended first."""
            leader = cluster.leader()
            made = threads.submit(client.database(DATABASE).create_index, "Person", ["name"], unique=True)

            def begun() -> bool:
                return made.done() or any(index.build.entries for index in client.raw.get_definition(DATABASE).indexes)

            until(begun, 30, "the first step")
            cluster.nodes[leader].kill()
            store = Store(cluster.data(leader) / "store")
            interrupted = bool(store.state.databases[DATABASE].building_indexes)
            store.close()
            cluster.nodes[leader].start()
            assert made.result(60) == "Person.name"
            return interrupted

        database = client.database(DATABASE)
        for _ in range(5):
            if build():
                break
            database.drop_index("Person.name")
        else:
            pytest.fail("the leader always died after the build")
        for writer in writers:
            writer.end()
        check_all(writers, contents(client))
        [[found]] = database.lookup("Person.name", [["Person 7"]])
        assert found["number"] == 7

        # Half of the writers' records have this value.
        with pytest.raises(DuplicateKey, match=r"Duplicate key true in unique index `Person\.seen`"):
            database.command("CREATE INDEX Person.seen UNIQUE METADATA {ignoreNullValues: true}")
        assert {index.name for index in client.raw.get_definition(DATABASE).indexes} == {"Person.number", "Person.name"}

        cluster.wait_until_serving()
        cluster.stop()
        for node in cluster.members:
            answer = quiesce("nodes", "check", str(cluster.data(node)))
            assert answer.code == 0, answer.output + answer.error
