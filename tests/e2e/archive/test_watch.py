"""Watch on real nodes: through drains and kills, with users and statements, and at the limit of the change log."""

import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import RID, Client, create, delete, update
from quiesce.client.admin import to_status_protos
from quiesce.errors import ChangeLogOff, ChangesTrimmed, NotAllowed, NotAuthenticated, OutcomeUnknown
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.v1.node_pb2 import NodeStatus
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.people import DATABASE, contents, make_database, person
from tests.support.e2e.production import open_empty_site, turn_on_in_production

pytestmark = pytest.mark.timeout(600)


def turn_on_change_log(client: Client) -> None:
    assert connect_daemon_calls(client).set_change_log(enabled=True).enabled


class Follower:
    """A copy of a database, from a scan and a watch. It checks that each version follows the one before."""

    def __init__(self, client: Client) -> None:
        scan = client.database(DATABASE).scan()
        self.records = {record.rid: (record.version, record.body) for record in scan}
        assert scan.watch_token is not None
        self.position = scan.watch_token.position
        self.transactions = 0
        self._events = client.database(DATABASE).watch(after=scan.watch_token, progress=True)

    def follow(self, stop: threading.Event) -> None:
        time_s = 0.0
        for event in self._events:
            assert event.token.position >= self.position
            assert event.time.timestamp() >= time_s
            for changed in event.records:
                version, _ = self.records.pop(changed.rid, (0, b""))
                assert (version == 0) == (changed.action == "create")
                if changed.record is not None:
                    assert changed.record.version == version + 1
                    self.records[changed.rid] = version + 1, changed.record.body
            self.position, time_s = event.token.position, event.time.timestamp()
            self.transactions += not event.is_progress
            if stop.is_set():
                return


def write_until(client: Client, counter: RID, stop: threading.Event) -> None:
    created: list[RID] = []
    for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1_000)):
        counted = {"@class": "Person", **person(-1, count=number)}
        operations = [create(person(number), class_name="Person"), update(counter, counted)]
        if len(created) > 5:
            operations.append(delete(created.pop(0)))
        try:
            created.append(client.database(DATABASE).write(operations)[0].rid)
        except OutcomeUnknown:
            continue


@pytest.mark.long
def test_scan_then_watch_loses_nothing_under_drains_and_kills(tmp_path: Path) -> None:
    stop_writing = threading.Event()
    stop_following = threading.Event()
    with (
        Cluster(tmp_path, stable_leader=False) as cluster,
        cluster.client(timeout_s=90) as client,
        ThreadPoolExecutor(2) as threads,
    ):
        counter = make_database(client, people=50)[0]
        database = client.database(DATABASE)
        assert database.scan().watch_token is None
        with pytest.raises(ChangeLogOff):
            next(database.watch())
        turn_on_change_log(client)
        try:
            writing = threads.submit(write_until, client, counter, stop_writing)
            until(lambda: database.get([counter])[counter].version > 3 or writing.done(), 60, "the load runs")
            follower = Follower(client)
            following = threads.submit(follower.follow, stop_following)

            def wait_for_events() -> None:
                goal = follower.transactions + 10
                until(lambda: follower.transactions > goal or following.done() or writing.done(), 120, "events come")

            # The watch runs on one of them.
            for node_id, node in cluster.nodes.items():
                lease = client.admin.acquire_lease(node_id, owner="test", reason="test", ttl=600)
                wait_for_events()
                client.admin.release_lease(lease.epoch)
                node.kill()
                wait_for_events()
                node.start()
                cluster.wait_until_serving(120)
            stop_writing.set()
            writing.result()
            end = ChangePosition(database.get([counter]).log_index)
            until(lambda: follower.position > end or following.done(), 120, "an idle cluster reports progress")
        finally:
            stop_writing.set()
            stop_following.set()
        following.result()
        assert follower.records == contents(client)


@pytest.mark.long
def test_change_log_stays_within_the_lowest_limit_without_a_coordinator(tmp_path: Path) -> None:
    """foundationdb#11908: a reader did not notice that its log was trimmed."""
    with Cluster(tmp_path, node_options={"change-log-limit": "4MiB"}) as cluster, cluster.client() as client:
        cluster.coordinator.kill()
        follower = cluster.nodes[cluster.followers()[0]]
        follower.kill()
        follower.arguments[follower.arguments.index("4MiB")] = "1MiB"
        follower.start()
        make_database(client)
        turn_on_change_log(client)
        database = client.database(DATABASE)
        token = next(database.watch(progress=True)).token
        for number in range(30):
            database.write([create(person(number, text="x" * 100_000), class_name="Person")])

        def is_trimmed_everywhere() -> bool:
            statuses = [status for _, status in to_status_protos(client.admin.statuses())]
            return all(
                isinstance(status, NodeStatus)
                and 0 < status.change_log.bytes <= status.change_log.limit_bytes == 1 << 20
                for status in statuses
            )

        until(is_trimmed_everywhere, 120, "all nodes have trimmed their change logs")
        with pytest.raises(ChangesTrimmed):
            next(database.watch(after=token))


@pytest.mark.long
def test_watch_names_users_and_statements_and_needs_the_right(tmp_path: Path) -> None:
    with open_empty_site(tmp_path) as site:
        site.create()
        refused(site.try_run("databases", "watch", "--database", DATABASE), ChangeLogOff, "--continuous")
        turn_on_in_production(site)
        site.run("users", "create", "auditor", "--role", "reader", "--database", "orders", "--no-password")
        limited_token = site.run("users", "tokens", "create", "auditor").strip()
        with site.connect_application() as client:
            database = client.database(DATABASE)
            events = database.watch(progress=True)
            start = next(events).token
            database.write([create(person(number), class_name="Person") for number in range(100, 700)])
            (updated,) = database.command("UPDATE Person SET seen = true").statement_ids
            script = "BEGIN; DELETE FROM Person LIMIT 1; INSERT INTO Person SET name = 'Ada'; COMMIT"
            (committed,) = database.command(script).statement_ids
            seen = list(itertools.islice((event for event in events if not event.is_progress), 4))
            assert [event.statement_id for event in seen[1:]] == [updated, updated, committed]
            assert {event.user for event in seen} == {"application"}
            with pytest.raises(NotAllowed):
                next(connect_daemon_calls(client).watch_all())
            with pytest.raises(NotAllowed):
                connect_daemon_calls(client).set_change_log(enabled=False)

            site.restart()
            after = ("databases", "watch", "--database", DATABASE, "--limit", "1", "--after")
            text = site.run(*after, str(seen[2].token))
            assert f"statement {format_statement_id(committed)} by application, token {seen[3].token}" in text
            assert '"name":"Ada"' in text
            printed = json.loads(site.run(*after, str(start), "--output", "json").splitlines()[-1])
            assert (printed["token"], len(printed["records"])) == (str(seen[0].token), 600)
            refused(site.try_run(*after, str(start), QUIESCE_TOKEN=limited_token), NotAllowed, DATABASE)

            events = database.watch(progress=True)
            next(events)
            site.run("users", "delete", "application", "--yes")
            with pytest.raises(NotAuthenticated):
                list(events)
