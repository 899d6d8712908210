"""Snapshots that callers request beside a schedule, with real daemons, TLS and users."""

import itertools
import json
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from dev.harness.cli import Answer, quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Coordinator, create
from quiesce.errors import AmbiguousLabel, CoordinatorNotLeader, FileExists, Unavailable
from quiesce.text import clock_ms
from quiesce_core.repository import open_repository
from tests.support.e2e.backup import find_leading_coordinator
from tests.support.e2e.grpcurl import GrpcurlCall, create_token
from tests.support.e2e.people import DATABASE, make_database, person

MINUTE_MS = 60_000
SNAPSHOTS_PER_CALLER = 10
# No run is due during a test.
LEAP_DAY = "0 3 29 2 *"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(directory, coordinators=2, repositories=["offsite"]) as running:
        with running.client() as client:
            make_database(client, 100)
        yield running


def run(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce(*arguments, "--coordinator", cluster.coordinator_address)


def find_jitter_ms(policy_name: str, due_ms: int) -> int:
    """Return a jitter with which a policy that runs every minute is due in the second after `due_ms`."""
    offsets = ((jitter, zlib.crc32(policy_name.encode()) % (jitter + 1)) for jitter in itertools.count(MINUTE_MS))
    return next(jitter for jitter, offset in offsets if offset < MINUTE_MS and (offset - due_ms) % MINUTE_MS < 1_000)


class Caller:
    """A user who writes a record and then requests a snapshot, again and again. Only lost connections are retried."""

    def __init__(self, cluster: Cluster, name: str, first_number: int) -> None:
        self.cluster = cluster
        self.name = name
        self.token = create_token(cluster, name, "backup")
        # The number of the last record that was written before each request, by the label of the request.
        self.last_writes = {f"{name}-{count}": first_number + count for count in range(SNAPSHOTS_PER_CALLER)}
        self.snapshot_ids: dict[str, str] = {}
        self._addresses = itertools.cycle(cluster.coordinator_address.split(","))

    def run(self, request_snapshot: Callable[[Caller, str], str]) -> None:
        with self.cluster.client() as client:
            for label, number in self.last_writes.items():
                client.database(DATABASE).write([create(person(number), class_name="Person")])
                self.snapshot_ids[label] = until(lambda: request_snapshot(self, label), 120, label)  # noqa: B023

    def request_with_grpcurl(self, label: str) -> str:
        request = {"policy": "minutely", "label": label, "request_id": label}
        reply = GrpcurlCall(
            self.cluster, next(self._addresses), self.token, "quiesce.v1.Backups/Create", request
        ).finish()
        # grpcurl connects, asks for the service's description, and then calls. Each step words its errors differently.
        is_lost_before_call = "Failed to dial" in reply.error or "code = Unavailable" in reply.error
        is_lost_during_call = "Code: Unavailable" in reply.error and "ErrorInfo" not in reply.error
        if is_lost_before_call or is_lost_during_call:
            return ""
        assert reply.exit_code == 0, reply.error
        return str(reply.messages[-1]["job"]["snapshot_id"])

    def request_with_python(self, label: str) -> str:
        credentials = self.cluster.credentials | {"token": self.token}
        with Coordinator(self.cluster.coordinator_address, **credentials) as coordinator:
            try:
                return coordinator.backups.create(policy="minutely", label=label, request_id=label).wait().snapshot_id
            except Unavailable, CoordinatorNotLeader:
                return ""

    def request_with_command(self, label: str) -> str:
        environment = user_environment() | {
            "QUIESCE_TOKEN": self.token,
            "QUIESCE_CA": str(self.cluster.credentials["ca"]),
        }
        del environment["QUIESCE_CERTIFICATES"]
        options = ("--label", label, "--request-id", label, "--coordinator", self.cluster.coordinator_address)
        answer = quiesce("backup", *options, "--output", "json", environment=environment, timeout_s=120)
        if answer.code == Unavailable.exit_code:
            return ""
        assert answer.code == 0, answer.error
        return str(json.loads(answer.output.splitlines()[-1])["snapshot_id"])


@pytest.mark.promise("P26", fault="the leading coordinator is killed, and an operator drains a node")
@pytest.mark.timeout(400)
def test_each_request_gets_one_snapshot_beside_a_schedule_a_takeover_and_maintenance(cluster: Cluster) -> None:
    ways = (
        Caller.request_with_grpcurl,
        Caller.request_with_python,
        Caller.request_with_python,
        Caller.request_with_command,
    )
    callers = [Caller(cluster, f"caller{number}", 1_000 * number) for number in range(1, len(ways) + 1)]

    def wait_for_snapshots(count: int) -> None:
        def has_enough() -> bool:
            for future in futures:
                if future.done():
                    future.result()
            return sum(len(caller.snapshot_ids) for caller in callers) >= count

        until(has_enough, 200, f"{count} snapshots")

    with (
        Coordinator(cluster.coordinator_address, **cluster.credentials) as coordinator,
        cluster.client() as client,
        ThreadPoolExecutor(len(callers)) as pool,
    ):
        # The takeover alone lasts ten seconds, so the first run is due while the callers are busy.
        jitter_ms = find_jitter_ms("minutely", clock_ms() + 8_000)
        coordinator.policies.create("minutely", every=60, jitter=jitter_ms / 1000)
        futures = [pool.submit(caller.run, way) for caller, way in zip(callers, ways, strict=True)]
        wait_for_snapshots(6)
        drain = client.admin.acquire_lease(cluster.followers()[0], "operator", "maintenance", 3_600)
        wait_for_snapshots(12)
        cluster.coordinators[find_leading_coordinator(cluster)].kill()
        wait_for_snapshots(28)
        assert client.admin.status(drain.node_id).maintenance_lease == drain
        client.admin.release_lease(drain.epoch)
        wait_for_snapshots(len(callers) * SNAPSHOTS_PER_CALLER)

        due_runs = coordinator.policies.list_next_runs("minutely", count=100, since=datetime(2000, 1, 1, tzinfo=UTC))
        due_count = sum(due_run.proto.at_ms <= clock_ms() for due_run in due_runs)
        assert due_count

        def count_scheduled_snapshots() -> int:
            return sum(snapshot.requested_by == "(schedule)" for snapshot in coordinator.snapshots.list())

        until(lambda: count_scheduled_snapshots() >= due_count, 30, "every scheduled run has its snapshot")
        assert not any("no backup for" in event.text for event in coordinator.policies.get("minutely").events)
        coordinator.policies.delete("minutely")

        snapshots = coordinator.snapshots.list()
        for caller in callers:
            for label, number in caller.last_writes.items():
                [snapshot] = [snapshot for snapshot in snapshots if snapshot.label == label]
                assert (snapshot.id, snapshot.requested_by) == (caller.snapshot_ids[label], caller.name)
                restored = coordinator.snapshot_records.open(snapshot.id, DATABASE)
                assert list(restored.query(f"SELECT name FROM Person WHERE number = {number}")), label
    cluster.start()


@pytest.mark.long
def test_requested_snapshot_is_labelled_saved_copied_and_later_expires(cluster: Cluster, tmp_path: Path) -> None:
    policy_file = tmp_path / "policies.yaml"
    policy = {"name": "rare", "schedule": {"cron": LEAP_DAY}, "copy_to": ["offsite"], "retention": {"keep_last": 1}}
    policy_file.write_text(yaml.safe_dump({"policies": [policy]}))
    assert run(cluster, "policies", "apply", "-f", str(policy_file)).code == 0
    file = tmp_path / "before.snapshot"
    request = ("backup", "--policy", "rare", "--label", "before-migration", "--request-id", "migration-7")
    request += ("--keep-for", "1s")
    passphrase_file = tmp_path / "passphrase"
    passphrase_file.write_text("short")
    passphrase_file.chmod(0o600)
    refused = run(
        cluster, "backup", "--label", "refused", "--save", str(file), "--passphrase-file", str(passphrase_file)
    )
    assert "shorter than" in refused.error
    with cluster.backups() as backups:
        labels = [job.proto.backup.request.label for job in backups.list()]
    assert "refused" not in labels, "a mistake in the options of --save must not leave a snapshot"

    answer = run(cluster, *request, "--save", str(file))
    assert answer.code == 0, answer.error
    assert "kept for 1 s" in answer.output
    assert run(cluster, *request, "--save", str(file)).failure is FileExists
    assert run(cluster, *request).code == 0

    # The copy has the label too, and needs no cluster to show it.
    offsite = cluster.directory / "offsite"
    listing = ("snapshots", "--repository", str(offsite), "--label", "before-migration", "--output", "json")
    until(lambda: "before-migration" in quiesce(*listing).output, 60, "the snapshot is copied")
    [snapshot] = json.loads(quiesce(*listing).output)["snapshots"]
    assert snapshot["id"] in answer.output
    assert snapshot["requested_by"]
    with cluster.snapshots() as snapshots:
        assert [summary.id for summary in snapshots.list(label="before-migration")] == [snapshot["id"]]

    until(lambda: clock_ms() > int(snapshot["ended_ms"]) + 1_000, 10, "its --keep-for ends")
    assert run(cluster, "backup", "--policy", "rare").code == 0
    for repository in (cluster.repository, offsite):
        until(lambda: snapshot["id"] not in open_repository(repository).list_snapshot_ids(), 60, "it expires")  # noqa: B023
    count = quiesce("console", "--snapshot", str(file), "--database", DATABASE, script="SELECT count(*) FROM Person")
    assert count.code == 0, count.error


@pytest.mark.long
def test_script_that_runs_twice_recovers_nothing_by_its_label(cluster: Cluster) -> None:
    assert run(cluster, "policies", "create", "nightly", "--cron", LEAP_DAY, "--keep-last", "2").code == 0
    script = ("backup", "--policy", "nightly", "--label", "before-script", "--output", "json")
    first = json.loads(run(cluster, *script).output.splitlines()[-1])
    with cluster.client() as client:
        client.database(DATABASE).command("UPDATE Person SET name = 'broken'")
    second = json.loads(run(cluster, *script).output.splitlines()[-1])
    assert [job["backup"]["label_ambiguous"] for job in (first, second)] == [False, True]
    assert run(cluster, "backup", "--policy", "nightly").code == 0
    assert run(cluster, "snapshots", "forget", "--policy", "nightly", "--yes").code == 0

    options = ("--database", DATABASE, "--class", "Person", "--yes")
    assert run(cluster, "recover", "before-script", *options).failure is AmbiguousLabel
    answer = run(cluster, "recover", first["snapshot_id"], *options, "--on-conflict", "overwrite")
    assert answer.code == 0, answer.error
    with cluster.client() as client:
        assert not list(client.database(DATABASE).query("SELECT FROM Person WHERE name = 'broken'"))

    assert run(cluster, "snapshots", "delete", first["snapshot_id"], "--yes").code == 0
    assert run(cluster, "recover", "before-script", *options).failure is AmbiguousLabel
    answer = run(cluster, "backup", "--label", "before-script", "--keep-for", "1s")
    assert "is now ambiguous" in answer.error
    assert "before-script (ambiguous)" in answer.output
    repository = open_repository(cluster.repository)
    until(lambda: not any(name in answer.output for name in repository.list_snapshot_ids()), 60, "it expires")
