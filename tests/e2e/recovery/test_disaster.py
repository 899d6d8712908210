"""After the permanent loss of a majority, the surviving node becomes a new cluster with all the writes in its log."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import ClusterAlive, DirectoryInUse, DirectoryNotEmpty, FileUnusable, LogRolledBack, WrongCluster
from quiesce.internal.v1.peer_pb2 import LogEntry
from quiesce_node.data_directory import read_identity
from quiesce_node.offline.salvage import Survivor, read_survivor
from quiesce_node.store.store import Store
from tests.support.e2e.people import DATABASE, advanced, contents, hammer, make_database
from tests.support.nodes.entries import scan_cluster

_NUMBER = re.compile(rb'"number": ?(\d+)')


@pytest.fixture
def daemons() -> Iterator[list[Daemon]]:
    """The daemons that a test starts beside its cluster. They end with the test."""
    started: list[Daemon] = []
    yield started
    for daemon in started:
        daemon.stop()


def node(daemons: list[Daemon], data: Path, node_id: int, address: str, *more: str) -> Daemon:
    daemon = Daemon(
        ["node", "--node-id", str(node_id), "--data", str(data), "--listen", address, *more],
        data.with_name(f"{data.name}.log"),
    )
    daemons.append(daemon)
    daemon.start()
    return daemon


def numbers_in(survivor: Survivor) -> set[int]:
    """Return the numbers of the people in a stopped node's store and in its unapplied log entries."""
    tail = b"".join(
        operation.create.body
        for entry in survivor.entries
        if entry.data
        for command in LogEntry.FromString(entry.data).commands
        for operation in command.write.operations
    )
    found = {int(number) for number in _NUMBER.findall(tail)}
    store = Store(survivor.store.parent) if survivor.store else None
    if store is not None:
        with store.open_view() as view:
            for cluster in view.list_class_clusters(DATABASE, "Person"):
                for batch in scan_cluster(view, DATABASE, cluster):
                    found.update(int(_NUMBER.search(record.body)[1]) for record in batch)
        store.close()
    return found


def people_of(client: Client) -> set[int]:
    return {int(_NUMBER.search(body)[1]) for _, body in contents(client).values()}


@pytest.mark.timeout(240)
@pytest.mark.long
def test_salvage_recovers_from_loss_of_majority_under_load(tmp_path: Path, daemons: list[Daemon]) -> None:
    new = tmp_path / "new"
    cluster = Cluster(tmp_path, stable_leader=False)
    with cluster, cluster.client(timeout_s=10) as client:
        make_database(client, people=500)
        writers = hammer(client)
        advanced(writers, 20)
        leader = cluster.leader()
        survivor, kept, burnt = sorted(cluster.nodes, key=lambda node_id: (node_id == leader, node_id))
        old = cluster.data(survivor)
        address = cluster.members[survivor]
        refused = quiesce("nodes", "salvage", str(old), "--data", str(new), "--yes")
        assert refused.failure is DirectoryInUse, refused
        for lost in (burnt, kept):
            cluster.nodes[lost].kill()
        shutil.rmtree(cluster.data(burnt))
        for writer in writers:
            writer.end()
        acknowledged = {number for writer in writers for number in writer.acknowledged}
        cluster.coordinator.stop()
        cluster.nodes[survivor].kill()

        looked = quiesce("nodes", "salvage", str(old), "--dry-run", "--output", "json")
        facts = json.loads(looked.output)
        made = quiesce("nodes", "salvage", str(old), "--data", str(new), "--yes", "--output", "json")
        assert made.code == 0, made.error
        salvaged = json.loads(made.output.splitlines()[-1])["salvaged"]
        assert salvaged["last_index"] == facts["last_index"] > facts["committed_index"] - 1
        shutil.copytree(old, tmp_path / "copy")
        here = numbers_in(read_survivor(tmp_path / "copy"))
        assert len(acknowledged - here) < len(acknowledged), "the test shows nothing"

        node(daemons, new, survivor, address)
        with Client(address, timeout=30) as after:
            assert people_of(after) == here, "all that the log held is there, and nothing else"
            # Clients of the old cluster are refused, and so is its other node.
            with pytest.raises(WrongCluster):
                contents(client)
            cluster.nodes[kept].start()
            until(lambda: cluster.status(kept, client), 30, "the old node answers")
            time.sleep(3)
            with cluster.client() as stale:
                assert stale.admin.status(cluster.members[kept]).leader_id == 0
            assert people_of(after) == here

            for node_id, port in zip((7, 8), free_ports(8)[6:], strict=True):
                further = f"127.0.0.1:{port}"
                node(daemons, tmp_path / f"new-{node_id}", node_id, further, "--join", address)
                wanted = ("nodes", "add", f"{node_id}={further}", "--promote", "--cluster", address)
                added = quiesce(*wanted, timeout_s=90)
                assert added.code == 0, added.error
        # It survives the loss of its first node.
        daemons[0].kill()
        with Client(further, timeout=30) as after:
            assert people_of(after) == here


@pytest.mark.long
@pytest.mark.timeout(120)
def test_salvage_survives_kill_and_rejects_live_cluster(tmp_path: Path, daemons: list[Daemon]) -> None:
    with Cluster(tmp_path) as cluster:
        with cluster.client() as client:
            make_database(client, people=200)
        away = cluster.followers()[0]
        cluster.nodes[away].kill()
        old = cluster.data(away)
        new = tmp_path / "new"
        refused = quiesce("nodes", "salvage", str(old), "--data", str(new), "--yes")
        assert refused.failure is ClusterAlive, refused
        assert not new.exists()
    command = [sys.executable, "-m", "quiesce_cli", "nodes", "salvage", str(old), "--data", str(new), "--yes"]
    for pause_s in (0.6, 0.8, 1.0, 1.2):
        # SIGKILL, at different steps.
        run = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        time.sleep(pause_s)
        run.kill()
        run.wait()
    if read_identity(new) is None:
        done = quiesce(*command[3:])
        assert done.code == 0, done.error
    again = quiesce(*command[3:])
    assert again.failure is DirectoryNotEmpty, again
    node(daemons, new, away, cluster.members[away])
    with Client(cluster.members[away], timeout=30) as client:
        assert people_of(client) == set(range(200))


@pytest.mark.long
@pytest.mark.timeout(120)
def test_rolled_back_directory_is_detected_and_excluded(tmp_path: Path) -> None:
    """Simulate restoring a virtual machine snapshot: the node loses log entries that it had acknowledged."""
    with Cluster(tmp_path) as cluster, cluster.client(timeout_s=30) as client:
        make_database(client, people=100)
        leader, (follower, _) = cluster.leader(), cluster.followers()
        data = cluster.data(follower)
        put_back = cluster.nodes[follower]
        put_back.kill()
        shutil.copytree(data, tmp_path / "copy")
        put_back.start()
        cluster.wait_until_serving()
        make_database(client, people=1000, database="later")
        committed = client.admin.status(leader).commit_index

        def is_acknowledged() -> bool:
            members = client.admin.status(leader).members
            return any(member.node_id == follower and (member.match_index or 0) >= committed for member in members)

        until(is_acknowledged, 30, "the leader knows that the follower has it")
        put_back.kill()
        shutil.rmtree(data)
        shutil.move(tmp_path / "copy", data)
        put_back.start()
        assert cluster.wait_until_lost(follower) is LogRolledBack, put_back.tail()
        put_back.stop()
        # The node stays excluded even after the leader restarts and forgets those acknowledgements.
        cluster.nodes[leader].kill()
        cluster.nodes[leader].start()
        client.create_database("after")
        put_back.start()
        assert cluster.wait_until_lost(follower) is LogRolledBack
        assert f"quiesce nodes replace {follower}" in put_back.tail()
        answer = quiesce("nodes", "replace", str(follower), "--yes", "--cluster", cluster.addresses)
        assert answer.code == 0, answer.error
        assert len(contents(client, "later")) == 1000


def test_unsalvageable_directories_are_rejected(tmp_path: Path) -> None:
    refused = quiesce("nodes", "salvage", str(tmp_path), "--dry-run")
    assert refused.failure is FileUnusable
    assert "not the data directory of a node" in refused.error
    missing = quiesce("nodes", "salvage", str(tmp_path / "nowhere"), "--dry-run")
    assert missing.code == 2
    assert list(tmp_path.iterdir()) == []
