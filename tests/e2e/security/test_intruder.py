"""An intruder has the files of the host that runs no coordinator, in the set-up of the production guide (P30).

These files are the node's `tls.key`, the repository key and the credentials of both buckets. Each step that weakens
the protection or destroys a kept snapshot must be refused, or reach the webhook.
"""

import asyncio
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from dev.harness.cli import Answer, quiesce, refused
from dev.harness.cluster import set_variables
from dev.harness.daemon import Daemon
from dev.harness.s3_server import LOCKED_BUCKET
from dev.harness.waiting import until
from quiesce import RID
from quiesce.client import AsyncClient
from quiesce.errors import LockPeriodTooShort, StaleVersion
from quiesce.text import DAY_MS, clock_ms
from quiesce_coordinator.cluster_state.document_classes import DocumentClass
from quiesce_coordinator.cluster_state.documents import DocumentStore
from quiesce_coordinator.cluster_state.leadership import LEASES
from quiesce_coordinator.health.alerts import Alert
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.webhook import ALERT_LOGS, AlertLog
from quiesce_coordinator.repositories.known_repositories import KNOWN_REPOSITORIES
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.store import POLICIES
from quiesce_coordinator.upkeep.repository_monitor import INVENTORIES
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.key_files import read_key_file
from quiesce_core.repository.removal import remove_for_operator
from quiesce_core.repository.storage import protection, storage
from quiesce_core.repository.storage.format_file import FormatFile, encode_format_file
from quiesce_core.server.daemon_certificate import DaemonCertificate
from quiesce_core.snapshot.manifest import Manifest
from tests.support.e2e.people import contents
from tests.support.e2e.production import NAME, POLICY, Production, has_copy_window, open_empty_site
from tests.support.e2e.replicas import read_restored_records
from tests.support.e2e.site_data import DATABASE, write_person
from tests.support.repository.locked import (
    attack,
    build_short_lock_code,
    capture_time_between_changes,
    destroy_unlocked_versions,
    wait_for_first_locks_to_expire,
)

# One site keeps two cores busy, because its locks need renewal every few seconds.
pytestmark = pytest.mark.xdist_group("intruder")

Records = dict[RID, tuple[int, bytes]]

LOCK_PERIOD_S = 20
REPOSITORIES = ("default", "offsite")
MONTHLY_ID = "20200101T000000Z-000000"
# A coordinator compares each repository every ten to thirty minutes.
_FREQUENT_CHECKS = (
    "from quiesce_coordinator.upkeep import repository_monitor\nrepository_monitor.MAX_CHECK_INTERVAL_S = 3\n"
)


class Victim(Production):
    """The production guide's site, with a monthly and a current snapshot. Its lock period passes within a test."""

    def install(self, name: str) -> list[Daemon]:
        daemons = super().install(name)
        for coordinator in self.coordinators:
            code = build_short_lock_code(LOCK_PERIOD_S) + _FREQUENT_CHECKS
            coordinator.add_startup_code(code, self.operator / "startup")
        return daemons

    @property
    def addresses_by_name(self) -> dict[str, str]:
        return {"default": self.repository, "offsite": self.offsite}

    def prepare(self) -> None:
        url = self.alarm_receiver.url
        self.create("--webhook", f"{url}/hook", "--heartbeat", f"{url}/beat")
        self.monthly_records = self._write_and_read(100)
        self._publish_monthly_snapshot()

        retention = ("--keep-last", "0", "--keep-daily", "1", "--keep-monthly", "12")
        self.run("policies", "update", POLICY, *retention, "--continuous", "7d", "--yes")
        self.latest_records = self._write_and_read(101)
        self.latest_id = self.back_up()
        until(lambda: has_copy_window(self.read_status()), 60, "the copy has a recovery window")

    def _write_and_read(self, number: int) -> Records:
        with self.connect_application() as client:
            write_person(client, number)
            return contents(client, DATABASE)

    def _publish_monthly_snapshot(self) -> None:
        """Take a snapshot, and store it at both sites as if the schedule had taken it 40 days ago."""
        snapshot_id = self.back_up()
        for address in self.addresses_by_name.values():
            repository = open_repository(address, key=read_key_file(self.kit))
            manifest = repository.read_manifest(snapshot_id)
            publish_redated_copy(repository, manifest, MONTHLY_ID, -40 * DAY_MS)
        self.database_id = next(database.id for database in manifest.databases if database.name == DATABASE)
        # A coordinator trusts the dates of the snapshots that it finds at its start.
        for coordinator in self.coordinators:
            coordinator.stop()
        self.start(*self.coordinators)
        self.wait_for_coordinator()

    def list_alerts(self, since: int = 0) -> list[str]:
        """Return the texts of the firing alerts, from the webhook's request number `since` on."""
        alerts = [alert for report in self.alarm_receiver.reports[since:] for alert in report["alerts"]]
        annotations = [alert["annotations"] for alert in alerts if alert["status"] == "firing"]
        return [f"{texts['summary']} {texts.get('detail', '')}" for texts in annotations]

    @contextmanager
    def expect_alert(self, *words: str) -> Iterator[None]:
        """Wait after the block until the webhook has received a new alert that contains all of `words`."""
        since = len(self.alarm_receiver.reports)
        yield

        def has_arrived() -> bool:
            return any(all(word in alert for word in words) for alert in self.list_alerts(since))

        until(has_arrived, 60, f"an alert contains {words}")

    def check_restores(self, bucket_time: str) -> None:
        """Restore the monthly snapshot and the end of the archive from each site, with nothing but the kit."""
        for name, address in self.addresses_by_name.items():
            source = ("--repository", address, "--bucket-time", bucket_time, "--key-file", str(self.kit))
            for target, records in ((MONTHLY_ID, self.monthly_records), ("--at=end", self.latest_records)):
                directory = self.operator / name
                self.run("restore", target, *source, "--data", str(directory), "--nodes", "1")
                assert read_restored_records(directory, self.database_id) == records, (name, target)
                shutil.rmtree(directory)


def publish_redated_copy(repository: Repository, manifest: Manifest, snapshot_id: str, shift_ms: int) -> None:
    """Publish a manifest under another id as a scheduled snapshot, with its time shifted by `shift_ms`."""
    position = msgspec.structs.replace(manifest.log_position, time_ms=manifest.log_position.time_ms + shift_ms)
    repository.publish_manifest(
        msgspec.structs.replace(
            manifest,
            snapshot_id=snapshot_id,
            log_position=position,
            started_ms=manifest.started_ms + shift_ms,
            manual_run=False,
        )
    )


class Intruder:
    """Works with a copy of the third host's /etc/quiesce, and with the bucket credentials."""

    def __init__(self, site: Victim, directory: Path) -> None:
        host = [*site.hosts.values()][2]
        assert "coordinator" not in host.daemons
        self._site = site
        self._files = Path(shutil.copytree(host.config, directory))
        self._certificates = self._files / "certs" / "node-3"
        self._key_file = self._files / "repository.key"

    def try_run(self, *arguments: str) -> Answer:
        environment = self._site.environment | {
            "XDG_CONFIG_HOME": str(self._files),
            "QUIESCE_CERTIFICATES": str(self._certificates),
            "QUIESCE_CLUSTER": self._site.addresses,
            "QUIESCE_COORDINATOR": self._site.coordinator_address,
        }
        return quiesce(*arguments, directory=self._files, environment=environment)

    def run(self, *arguments: str) -> None:
        answer = self.try_run(*arguments)
        assert answer.code == 0, answer

    def open_repository(self, name: str) -> Repository:
        return open_repository(self._site.addresses_by_name[name], key=read_key_file(self._key_file))

    def write_documents[Value](
        self, document_class: DocumentClass[Value], change: Callable[[Value], Value], new_values: Sequence[Value] = ()
    ) -> None:
        """Change all documents of a class in the database `system`, and add `new_values`."""

        async def write() -> None:
            async with AsyncClient(self._site.addresses, **DaemonCertificate(self._certificates).credentials) as client:
                store = DocumentStore(client, document_class)
                await store.ensure_class()
                for entry in await store.load_all():
                    await store.compare_and_set(entry, change(entry.value))
                for value in new_values:
                    await store.create(value)

        def try_write() -> bool:
            try:
                asyncio.run(write())
            except StaleVersion:
                return False
            return True

        until(try_write, description="the intruder writes between two writes of a coordinator")

    def forge_alert_log(self) -> None:
        """Claim that another coordinator has already sent every alert about the policy and the repositories."""
        subjects = ["", POLICY, *REPOSITORIES, f"policy/{POLICY}", *(f"repository/{name}" for name in REPOSITORIES)]
        conditions = [
            Condition(kind, subject, Severity.ERROR, "", "") for kind in ConditionKind for subject in subjects
        ]
        alerts = tuple(Alert(condition, {}, started_ms=clock_ms(), sent_ms=clock_ms()) for condition in conditions)
        self.write_documents(ALERT_LOGS, lambda alert_log: alert_log, [AlertLog("intruder", alerts)])

    def remove_locks_from_format_file(self, name: str) -> None:
        repository = self.open_repository(name)
        unlocked = FormatFile(repository.protection._replace(lock_days=0))
        server = self._site.s3 if name == "default" else self._site.offsite_s3
        server.client().put_object(
            Bucket=LOCKED_BUCKET, Key=f"{NAME}/{storage.FORMAT}", Body=encode_format_file(unlocked)
        )


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Victim]:
    monkeypatch.setattr(protection, "DAY_MS", 1000 * LOCK_PERIOD_S)
    with open_empty_site(tmp_path, Victim) as site:
        assert isinstance(site, Victim)
        with set_variables(AWS_SHARED_CREDENTIALS_FILE=site.environment["AWS_SHARED_CREDENTIALS_FILE"]):
            site.prepare()
            yield site


@pytest.fixture
def intruder(site: Victim, tmp_path: Path) -> Intruder:
    return Intruder(site, tmp_path / "stolen")


def destroy_unlocked_versions_at_both_sites(site: Victim) -> None:
    destroy_unlocked_versions(site.s3, site.repository)
    destroy_unlocked_versions(site.offsite_s3, site.offsite)


@pytest.mark.long
@pytest.mark.promise("P30", fault="an intruder has the files of one node, and waits for the first locks to expire")
@pytest.mark.timeout(300)
def test_intruder_is_refused_or_reported_and_both_sites_restore(site: Victim, intruder: Intruder) -> None:
    site.run("snapshots", "pin", site.latest_id, "--reason", "audit")
    break_in_time = capture_time_between_changes()
    wait_for_first_locks_to_expire(LOCK_PERIOD_S)
    destroy_unlocked_versions_at_both_sites(site)
    false_alarms = ("has lost", "has changed its protection", "expected protection", "no longer receives")
    assert not [alert for alert in site.list_alerts() if any(words in alert for words in false_alarms)]
    intruder.forge_alert_log()

    with site.expect_alert("default", "pins", site.latest_id), site.expect_alert("offsite", "lost", MONTHLY_ID):
        intruder.run("snapshots", "unpin", site.latest_id)
        intruder.run("snapshots", "delete", MONTHLY_ID, "--repository", "offsite", "--force", "--yes")
        intruder.run("snapshots", "prune", "--repository", "offsite")

    def weaken(policy: BackupPolicy) -> BackupPolicy:
        del policy.spec.copy_to[:]
        return policy

    with site.expect_alert("default", "lost", MONTHLY_ID), site.expect_alert(f"Policy {POLICY}", "offsite"):
        # This writes a tombstone, so that the deletion looks like the work of retention.
        remove_for_operator(intruder.open_repository("default"), MONTHLY_ID, force=True, now_ms=clock_ms())
        intruder.write_documents(POLICIES, weaken)

    with site.expect_alert("default", "min_lock_days"):
        intruder.remove_locks_from_format_file("default")
        refused(intruder.try_run("repository", "accept", "default", "--yes"), LockPeriodTooShort)
        intruder.write_documents(KNOWN_REPOSITORIES, lambda known: msgspec.structs.replace(known, lock_days=0))
        refused(intruder.try_run("backup"), LockPeriodTooShort)
    diagnosis = site.try_run("doctor").output
    assert "min_lock_days" in diagnosis
    assert "kit is up to date" not in diagnosis

    site.kill()
    site.check_restores(break_in_time)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_quick_destruction_of_both_buckets_is_reported_and_undone(site: Victim, intruder: Intruder) -> None:
    wait_for_first_locks_to_expire(LOCK_PERIOD_S)
    break_in_time = capture_time_between_changes()
    with site.expect_alert("default", "cannot be used"), site.expect_alert(f"`{POLICY}` was deleted"):
        intruder.run("policies", "delete", POLICY, "--yes")
        attack(site.s3, site.repository)
        attack(site.offsite_s3, site.offsite)
    site.kill()
    site.check_restores(break_in_time)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_floods_do_not_push_out_the_monthly_snapshot_in_silence(site: Victim, intruder: Intruder) -> None:
    break_in_time = capture_time_between_changes()
    for _ in range(5):
        intruder.run("backup", "--policy", POLICY)
    intruder.run("snapshots", "forget", "--policy", POLICY, "--yes")
    repository = intruder.open_repository("default")
    assert MONTHLY_ID in repository.list_snapshot_ids()
    assert not any("has lost" in alert for alert in site.list_alerts())

    with site.expect_alert("default", "lost", MONTHLY_ID):
        # Each forgery is a little newer than the monthly snapshot, so retention prefers it.
        monthly = repository.read_manifest(MONTHLY_ID)
        for number in range(1, 6):
            publish_redated_copy(repository, monthly, f"20200101T000000Z-00000{number}", shift_ms=number)
        intruder.run("snapshots", "forget", "--policy", POLICY, "--yes")
    site.check_restores(break_in_time)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_intruder_who_holds_the_leadership_cannot_let_the_locks_expire_in_silence(
    site: Victim, intruder: Intruder
) -> None:
    intruder.forge_alert_log()
    since = len(site.alarm_receiver.reports)

    def keep_leadership_until_reported() -> bool:
        intruder.write_documents(LEASES, lambda lease: replace(lease, holder="intruder", beats=lease.beats + 1))
        # This hides the condition `locks-overdue`.
        intruder.write_documents(INVENTORIES, lambda inventory: msgspec.structs.replace(inventory, locked_until_ms=0))
        alerts = site.list_alerts(since)
        return all(any(f"{name} has locks that are not renewed" in alert for alert in alerts) for name in REPOSITORIES)

    until(keep_leadership_until_reported, 60, "the coordinators report the locks", every_s=1)
