"""Scheduled backups stop for many reasons. Each time the heartbeat stops, the webhook is called, and both recover.

All rounds share one production site, with a daily policy and with hourly ones. The test sets the wall clock of the
coordinators forward. So it checks the real limits of one hour and of six hours, and does not wait for them.
"""

import json
import shutil
import signal
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from dev.harness.daemon import Daemon
from dev.harness.waiting import PATIENCE, until
from quiesce.text import clock_ms
from quiesce_coordinator.health.conditions import INCOMPLETE_REPORT_KINDS, ConditionKind
from quiesce_core.repository.keys.keys import CLUSTER_LABEL, create_repository, generate_key
from quiesce_core.server.certificates import issue_certificate
from tests.e2e.conditions.condition_cases import add_startup_code, get_host, list_daemons
from tests.support.e2e.people import make_database
from tests.support.e2e.production import NAME, POLICY, Production, open_empty_site
from tests.support.http_receiver import HttpReceiver, running_receiver
from tests.support.wrong_clocks import build_wrong_clock_code

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.xdist_group("stopped-backups")]

HOUR_S = 3_600
DAY_S = 86_400
# These policies have a repository of the same name in a directory.
DIRECTORY_POLICIES = ("unmounted", "exchanged", "unwritable", "damaged")
HOURLY_POLICIES = ("healthy", "paused", "deleted", "dropped", *DIRECTORY_POLICIES)
# The last part of the time for an alarm passes for real.
_DELIVERY_S = 120
# The test waits so long for a heartbeat that must not come. A slow machine cannot make this fail.
_SILENCE_S = 15
# This is in effect the timeout for restarting the coordinators, because their certificates must outlast the restart.
# The test cannot choose the moment of expiry afterwards, since the nodes use the real clock.
_CERTIFICATE_LIFETIME_S = 45
# Python runs this at the start of the coordinators. They notice a change of the clock soon, and end alerts at once.
_ADJUSTABLE_CLOCK = build_wrong_clock_code("int(pathlib.Path({offset_file!r}).read_bytes())")
_ADJUSTABLE_CLOCK += """
from quiesce_coordinator.health import alerts
from quiesce_coordinator.scheduling import scheduler

scheduler.MAX_PAUSE_S = 3
alerts.RESOLVE_MS = 1_000
"""


class WallClock:
    """The wall clock of the coordinators. `offset_file` says by how many seconds it is ahead."""

    def __init__(self, offset_file: Path) -> None:
        self.offset_file = offset_file
        offset_file.write_text("0")

    def advance_to(self, unix_s: int) -> None:
        new_file = self.offset_file.with_suffix(".new")
        new_file.write_text(str(unix_s - int(time.time())))
        new_file.replace(self.offset_file)

    def advance_to_due_time(self, interval_s: int) -> int:
        """Advance to the time at which policies with this interval are due next, and return it."""
        due_s = ((int(time.time()) + int(self.offset_file.read_text())) // interval_s + 1) * interval_s
        self.advance_to(due_s)
        return due_s


@dataclass(frozen=True)
class WatchedSite:
    """A production site whose coordinators report to `receiver`."""

    production: Production
    receiver: HttpReceiver
    mounts: Path
    clock: WallClock

    def restart_coordinators(self) -> None:
        for coordinator in list_daemons(self.production, "coordinator"):
            coordinator.stop()
        self.production.start(*list_daemons(self.production, "coordinator"))

    def create_directory_repository(self, name: str) -> None:
        key_file = get_host(self.production, 1).config / "repository.key"
        create_repository(str(self.mounts / name), {CLUSTER_LABEL: key_file.read_text().split()[0]}, clock_ms())

    def create_hourly_policy(self, name: str) -> None:
        repository = ("--repository", name) if name in DIRECTORY_POLICIES else ()
        database = ("--database", name) if name == "dropped" else ()
        self.production.run("policies", "create", name, "--every", "1h", *repository, *database)

    def count_heartbeats(self, policies: Collection[str]) -> dict[str, int]:
        return {policy: self.receiver.heartbeats.count(f"/ping/{policy}") for policy in policies}

    def list_alerts(self, kind: ConditionKind, subject: str) -> list[dict[str, Any]]:
        """Return the received alerts of a condition, oldest first."""
        alerts = [alert for report in self.receiver.reports for alert in report["alerts"]]
        return [alert for alert in alerts if (alert["labels"]["kind"], alert["labels"]["subject"]) == (kind, subject)]

    def is_firing(self, kind: ConditionKind, subject: str) -> bool:
        statuses = {alert["fingerprint"]: alert["status"] for alert in self.list_alerts(kind, subject)}
        return "firing" in statuses.values()

    def is_free_of(self, problems: Collection[tuple[ConditionKind, str]]) -> bool:
        """Return whether neither coordinator reports one of these conditions, each given as its kind and subject."""
        for number in (1, 2):
            address = f"{self.production.subnet}.{number}:7100"
            report = json.loads(self.production.try_run("status", "--coordinator", address, "--output", "json").output)
            if any((condition["kind"], condition["subject"]) in problems for condition in report["conditions"]):
                return False
        return True

    def wait_until_idle(self) -> None:
        """Wait until a coordinator answers, and no policy has a backup that runs."""

        def is_idle() -> bool:
            answer = self.production.try_run("policies", "--output", "json")
            return not answer.code and not any(policy["running"] for policy in json.loads(answer.output)["policies"])

        until(is_idle, 60, "no backup of a policy runs", every_s=1)

    def wait_for_backups(self, heartbeat_counts: dict[str, int], interval_s: int) -> None:
        """Wait until these policies have more heartbeats, by their next due time, and no alert about them is left."""
        policies = heartbeat_counts.keys()

        def have_heartbeats() -> bool:
            return all(count > heartbeat_counts[policy] for policy, count in self.count_heartbeats(policies).items())

        conditions = [(ConditionKind.CLUSTER_UNREACHABLE, "")]
        for kind in (ConditionKind.SNAPSHOT_TOO_OLD, ConditionKind.NO_SNAPSHOT, ConditionKind.POLICY_MISSING):
            conditions += [(kind, policy) for policy in policies]
        self.wait_until_idle()
        if not have_heartbeats():
            self.clock.advance_to_due_time(interval_s)
            until(have_heartbeats, 60 * len(policies), "the heartbeats return")
            self.wait_until_idle()
        problems = [*conditions, (ConditionKind.STATE_UNKNOWN, "")]
        until(lambda: self.is_free_of(problems), 30, "both coordinators see the snapshots")
        until(lambda: not any(self.is_firing(*condition) for condition in conditions), 30, "the alerts end")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedSite]:
    directory = tmp_path_factory.mktemp("stopped-backups")
    with running_receiver() as receiver, open_empty_site(directory, stable_leader=False) as production:
        production.create(schedule=("--every", "1d"))
        site = WatchedSite(production, receiver, directory / "mnt", WallClock(directory / "clock-offset"))
        lines = [f'webhook = "{receiver.url}/hook"']
        lines += [f'heartbeats.{name} = "{receiver.url}/ping/{name}"' for name in (POLICY, *HOURLY_POLICIES)]
        for name in DIRECTORY_POLICIES:
            site.create_directory_repository(name)
            lines.append(f'repositories.{name} = "{site.mounts / name}"')
        for host in (get_host(production, 1), get_host(production, 2)):
            host.daemons["coordinator"].stop()
            file = host.config / "coordinator.toml"
            file.write_text(file.read_text() + "\n".join(lines) + "\n")
            add_startup_code(host, "coordinator", _ADJUSTABLE_CLOCK.format(offset_file=str(site.clock.offset_file)))
        production.start(*list_daemons(production, "coordinator"))
        site.wait_for_backups({POLICY: 0}, DAY_S)
        yield site


# --- Faults. The code after `yield` is the remedy.


@contextmanager
def pause_policy(site: WatchedSite) -> Iterator[None]:
    site.production.run("policies", "update", "paused", "--pause")
    yield
    site.production.run("policies", "update", "paused", "--resume")


@contextmanager
def delete_policy(site: WatchedSite) -> Iterator[None]:
    site.production.run("policies", "delete", "deleted", "--yes")
    yield
    site.create_hourly_policy("deleted")


@contextmanager
def drop_database(site: WatchedSite) -> Iterator[None]:
    site.production.run("databases", "drop", "dropped", "--yes")
    yield
    site.production.run("databases", "create", "dropped")


@contextmanager
def move_away(path: Path) -> Iterator[None]:
    """Remove a file or a directory during the block. Whatever has its name at the end is deleted."""
    moved_path = path.rename(path.with_name(f"{path.name}.moved"))
    yield
    shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    moved_path.rename(path)


@contextmanager
def unmount_repository(site: WatchedSite) -> Iterator[None]:
    with move_away(site.mounts / "unmounted"):
        (site.mounts / "unmounted").mkdir(exist_ok=True)
        yield


@contextmanager
def exchange_repository(site: WatchedSite) -> Iterator[None]:
    with move_away(site.mounts / "exchanged"):
        site.create_directory_repository("exchanged")
        yield


@contextmanager
def refuse_manifests(site: WatchedSite) -> Iterator[None]:
    # Not by permissions, which root ignores.
    with move_away(site.mounts / "unwritable" / "snapshots"):
        (site.mounts / "unwritable" / "snapshots").touch()
        yield


@contextmanager
def damage_format_file(site: WatchedSite) -> Iterator[None]:
    with move_away(site.mounts / "damaged" / "format.json"):
        (site.mounts / "damaged" / "format.json").write_bytes(bytes(100))
        yield


@contextmanager
def expire_coordinator_certificates(site: WatchedSite) -> Iterator[None]:
    def issue_certificates(days: Any) -> None:
        for directory in site.production.operator.parent.glob("*/etc/quiesce/certs/coordinator-*"):
            issue_certificate(site.production.operator / NAME / "certs", directory.name, directory, days=days)

    def count_outages(coordinator: Daemon) -> int:
        return coordinator.log.read_text().count(ConditionKind.CLUSTER_UNREACHABLE)

    coordinators = list_daemons(site.production, "coordinator")
    counts = {daemon: count_outages(daemon) for daemon in coordinators}
    issue_certificates(_CERTIFICATE_LIFETIME_S / DAY_S)
    # The coordinators' clock is hours ahead, so the new certificates have already expired for them. A running daemon
    # refuses such a renewal, and loads it only when it restarts.
    site.restart_coordinators()
    # A coordinator that has never read the policies raises another alarm, which `start_coordinators_without_cluster`
    # tests. If this wait times out, the certificates expired during the restart.
    until(
        lambda: site.is_free_of({(kind, "") for kind in INCOMPLETE_REPORT_KINDS}),
        _CERTIFICATE_LIFETIME_S / PATIENCE,
        "both coordinators read the policies before their certificates expire",
    )
    until(lambda: all(count_outages(daemon) > counts[daemon] for daemon in coordinators), 60, "the certificates expire")
    yield
    issue_certificates(365)


@contextmanager
def kill_majority(site: WatchedSite) -> Iterator[None]:
    nodes = list_daemons(site.production, "node")[:2]
    for node in nodes:
        node.kill()
    yield
    site.production.start(*nodes)


@contextmanager
def freeze_nodes(site: WatchedSite) -> Iterator[None]:
    for node in list_daemons(site.production, "node"):
        node.pause()
    yield
    for node in list_daemons(site.production, "node"):
        node.resume()


@contextmanager
def start_coordinators_without_cluster(site: WatchedSite) -> Iterator[None]:
    site.production.kill()
    site.production.start(*list_daemons(site.production, "coordinator"))
    yield
    site.production.start(*list_daemons(site.production, "node"))


@contextmanager
def kill_everything(site: WatchedSite) -> Iterator[None]:
    site.production.kill()
    yield
    site.production.start()


@contextmanager
def kill_bucket_server(site: WatchedSite) -> Iterator[None]:
    site.production.s3.kill()
    yield
    site.production.s3.start()


@contextmanager
def freeze_bucket_server(site: WatchedSite) -> Iterator[None]:
    site.production.s3.send_signal(signal.SIGSTOP)
    yield
    site.production.s3.send_signal(signal.SIGCONT)


@contextmanager
def exchange_keys(site: WatchedSite) -> Iterator[None]:
    with ExitStack() as stack:
        for host in site.production.hosts.values():
            stack.enter_context(move_away(host.config / "repository.key"))
            (host.config / "repository.key").write_text(f"{generate_key()}\n")
        site.restart_coordinators()
        yield
    site.restart_coordinators()


@contextmanager
def run_endless_backup(site: WatchedSite) -> Iterator[None]:
    with site.production.connect_application() as client:
        make_database(client, people=10_000, database="large")
    job_id = site.production.run_json("backup", "--full", "--rate-limit", "2k", "--detach")["id"]
    yield
    # Drop it before the waiting policies back it up, or they would report that its records are lost.
    site.production.run("databases", "drop", "large", "--yes")
    site.production.run("jobs", "cancel", job_id)


@dataclass(frozen=True)
class Reason:
    """A fault, the policy that it stops, and the condition that the webhook must get. None: no coordinator lives."""

    fault: Callable[[WatchedSite], AbstractContextManager[None]]
    policy: str = POLICY
    kind: ConditionKind | None = ConditionKind.SNAPSHOT_TOO_OLD

    @property
    def subject(self) -> str:
        return "" if self.kind is ConditionKind.CLUSTER_UNREACHABLE else self.policy


def check_round(site: WatchedSite, reasons: Sequence[Reason], interval_s: int, healthy: Collection[str] = ()) -> None:
    """Cause faults at the same time, check the alarms, apply the remedies, and check the recovery.

    All policies of the round have this interval. The `healthy` ones must continue, without an alarm.
    """
    conditions = [(reason.kind, reason.subject) for reason in reasons if reason.kind]
    known_counts = {condition: len(site.list_alerts(*condition)) for condition in conditions}
    heartbeat_counts = site.count_heartbeats([reason.policy for reason in reasons])
    healthy_counts = site.count_heartbeats(healthy)
    try:
        # `closing` applies the remedies also after a failure. The next round needs them.
        with closing(ExitStack()) as faults:
            for reason in reasons:
                faults.enter_context(reason.fault(site))
            due_s = site.clock.advance_to_due_time(interval_s)
            time.sleep(_SILENCE_S)
            if healthy:
                site.wait_until_idle()
                assert all(site.count_heartbeats(healthy)[policy] > healthy_counts[policy] for policy in healthy)
            site.clock.advance_to(due_s + min(interval_s, 6 * HOUR_S) - _DELIVERY_S)
            until(
                lambda: all(site.is_firing(*condition) for condition in conditions),
                _DELIVERY_S / PATIENCE,
                f"the webhook gets {conditions}",
            )
            assert site.count_heartbeats(heartbeat_counts) == heartbeat_counts, "the heartbeats stop"
            for condition, count in known_counts.items():
                statuses = [alert["status"] for alert in site.list_alerts(*condition)[count:]]
                assert statuses in (["firing"], ["firing"] * 2), f"each coordinator reports {condition} once at most"
            assert not any(site.is_firing(ConditionKind.SNAPSHOT_TOO_OLD, policy) for policy in healthy)
    finally:
        site.wait_for_backups(heartbeat_counts, interval_s)


@pytest.mark.parametrize(
    "reason",
    [
        Reason(expire_coordinator_certificates),
        Reason(kill_majority),
        Reason(freeze_nodes),
        Reason(start_coordinators_without_cluster, kind=ConditionKind.CLUSTER_UNREACHABLE),
        Reason(kill_everything, kind=None),
        Reason(kill_bucket_server),
        Reason(freeze_bucket_server),
        Reason(exchange_keys),
        Reason(run_endless_backup),
    ],
    ids=lambda reason: reason.fault.__name__,
)
@pytest.mark.promise("P19", fault="faults that stop all backups")
def test_fault_of_the_site_raises_both_alarms(site: WatchedSite, reason: Reason) -> None:
    check_round(site, [reason], DAY_S)


def test_faults_of_single_policies_raise_both_alarms(site: WatchedSite) -> None:
    site.production.run("databases", "create", "dropped")
    for name in HOURLY_POLICIES:
        site.create_hourly_policy(name)
    site.wait_for_backups(dict.fromkeys(HOURLY_POLICIES, 0), HOUR_S)
    reasons = [
        Reason(pause_policy, "paused"),
        Reason(delete_policy, "deleted", ConditionKind.POLICY_MISSING),
        Reason(drop_database, "dropped"),
        Reason(unmount_repository, "unmounted"),
        Reason(exchange_repository, "exchanged"),
        Reason(refuse_manifests, "unwritable"),
        Reason(damage_format_file, "damaged"),
    ]
    check_round(site, reasons, HOUR_S, healthy=["healthy"])
