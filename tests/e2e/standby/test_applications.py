"""Applications follow the primary through switchovers and failovers, with real processes."""

import itertools
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from dev.harness.archiving import wait_until_restorable
from dev.harness.cluster import Cluster
from dev.harness.standby import read_newest_status, seed_standby, wait_for_standby
from dev.harness.waiting import until
from quiesce import Client, Coordinator, create
from quiesce.errors import ClusterReplaced, OutcomeUnknown, ReadOnlyCluster
from tests.support.e2e.people import DATABASE, contents
from tests.support.e2e.shop import Shop

pytestmark = pytest.mark.promise("P21")


def connect(*clusters: Cluster) -> Client:
    """Return a client whose timeout outlasts a switchover, and which repeats no attempt on a busy machine."""
    addresses = [cluster.addresses for cluster in clusters]
    return Client(addresses, timeout=120, **clusters[0].credentials)


def write_number(client: Client, number: int, timeout_s: float | None = None) -> None:
    """The class has no unique index, which would hide a write that is applied twice."""
    client.database(DATABASE).write([create({"number": number}, class_name="V")], timeout=timeout_s)


def read_numbers(client: Client) -> list[int]:
    return sorted(record["number"] for record in client.database(DATABASE).scan(class_name="V"))


@contextmanager
def keep_writing(client: Client) -> Iterator[list[int]]:
    """Write in three threads, and provide the acknowledged numbers. Any error of a write fails the test."""
    acknowledged: list[int] = []
    numbers = itertools.count()
    stopped = threading.Event()

    def write_until_stopped(use_sql: bool) -> None:
        while not stopped.wait(0.05):
            number = next(numbers)
            if use_sql:
                client.database(DATABASE).command("INSERT INTO V SET number = ?", [number])
            else:
                write_number(client, number)
            acknowledged.append(number)

    with ThreadPoolExecutor(3) as pool:
        writers = [pool.submit(write_until_stopped, use_sql) for use_sql in (False, False, True)]
        try:
            yield acknowledged
        finally:
            stopped.set()
            for writer in writers:
                writer.result()


def switch_over(old: Cluster, new: Cluster, acknowledged: list[int]) -> None:
    token = json.loads(Shop(old).run("standby", "demote", "--allow-undeclared", "--yes", "--output", "json"))["token"]
    Shop(new).run("standby", "promote", "--after", token)
    goal = len(acknowledged) + 20
    until(lambda: len(acknowledged) >= goal, 30, "the application writes again")


@contextmanager
def suspend_node(cluster: Cluster) -> Iterator[None]:
    cluster.nodes[1].pause()
    try:
        yield
    finally:
        cluster.nodes[1].resume()


@pytest.mark.long
def test_one_client_writes_through_two_switchovers(primary: Cluster, standby: Cluster, tmp_path: Path) -> None:
    class RebuiltSite(Cluster):
        def assign_address(self, node: int) -> str:
            return primary.members[node]

    with ExitStack() as stack:
        application = stack.enter_context(connect(standby, primary))
        # It never sees the second cluster, so it must recognize the third one by its lineage.
        idle = stack.enter_context(connect(primary))
        write_number(idle, -1)
        with keep_writing(application) as acknowledged:
            switch_over(primary, standby, acknowledged)
            primary.kill()
            wait_until_restorable(standby)
            options = {"repository": str(primary.repository)}
            back = stack.enter_context(
                RebuiltSite(tmp_path / "back", size=1, await_restore=True, coordinator_options=options)
            )
            seed_standby(back)
            switch_over(standby, back, acknowledged)
        write_number(idle, -2)
        assert application.cluster_id == idle.cluster_id == read_newest_status(back).cluster_id
        assert read_numbers(application) == [-2, -1, *sorted(acknowledged)]


@pytest.mark.long
@pytest.mark.promise("P21", fault="the old primary hangs during a failover, and returns")
def test_clients_leave_a_hanging_primary_which_then_refuses_reads(primary: Cluster, standby: Cluster) -> None:
    both_sites = [primary.addresses, standby.addresses]
    with Client(both_sites, timeout=30, **primary.credentials) as application, connect(primary) as left_behind:
        write_number(application, 1)
        application.users.create("web", roles=["reader"])
        token = application.users.create_token("web").token
        events = left_behind.database(DATABASE).watch(progress=True)
        next(events)
        wait_for_standby(primary, standby)
        # Without its coordinator, the old primary is not fenced.
        primary.coordinator.stop()
        with suspend_node(primary):
            with pytest.raises(OutcomeUnknown):
                write_number(application, 2, timeout_s=1)
            Shop(standby).run("standby", "promote", "--force", "--yes")
            write_number(application, 3)
        assert read_numbers(application) == [1, 3]
        write_number(left_behind, 4)
        with connect(primary, standby) as newcomer:
            assert read_numbers(newcomer) == [1, 3]

        primary.start()
        with pytest.raises(ClusterReplaced, match=application.cluster_id):
            list(events)
        with pytest.raises(ClusterReplaced):
            contents(left_behind)
        assert contents(left_behind, stale=True)
        # The new primary may have revoked a user's token.
        with Client(primary.addresses, token=token) as user, pytest.raises(ClusterReplaced):
            contents(user, stale=True)
        primary.wait_for_coordinators()
        with Coordinator(primary.coordinator_address, token=token) as user, pytest.raises(ClusterReplaced):
            user.snapshot_records.get_history(DATABASE)

        # Its coordinator still works.
        wait_until_restorable(primary)
        assert "replaced it." in " ".join(Shop(primary).try_run("status").output.split())
        standby.kill()
        Shop(primary).run("standby", "cancel-demotion", "--force", "--yes")
        write_number(left_behind, 5)
        assert read_numbers(left_behind)[-2:] == [4, 5]


def test_timeout_during_a_demotion_does_not_block_the_client(primary: Cluster) -> None:
    with primary.client() as client:
        write_number(client, 1)
        Shop(primary).run("standby", "demote", "--allow-undeclared", "--yes")
        with suspend_node(primary), pytest.raises(OutcomeUnknown):
            write_number(client, 2, timeout_s=1)
        with pytest.raises(ReadOnlyCluster):
            write_number(client, 3)
        Shop(primary).run("standby", "cancel-demotion")
        write_number(client, 4)
        assert read_numbers(client) == [1, 4]
