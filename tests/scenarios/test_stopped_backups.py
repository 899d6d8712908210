"""Scheduled backups stop for many reasons. Each time the heartbeat stops, the webhook is called, and both recover.

All rounds share one production site. Policies run every minute, so each round takes about two minutes. A backup must
take only some seconds, so the machine must not be overloaded.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from coordinator.health.conditions import ConditionKind
from quiesce.text import clock_ms
from quiesce_core.repository.keys import CLUSTER_LABEL, create_repository, generate_key
from quiesce_core.server.certificates import issue_certificate
from tests.http_receiver import HttpReceiver, running_receiver
from tests.scenarios.daemon import Daemon, until
from tests.scenarios.production import NAME, Production, open_empty_site

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.xdist_group("stopped-backups")]

INTERVAL_S = 60
# The policy that the faults of the whole site stop.
MINUTELY = "minutely"
# These policies have a repository of the same name in a directory.
DIRECTORY_POLICIES = ("unmounted", "exchanged", "unwritable", "damaged")
ROUND_POLICIES = ("paused", "deleted", "dropped", *DIRECTORY_POLICIES)


@dataclass(frozen=True)
class WatchedSite:
    """A production site whose coordinators report to `receiver`."""

    production: Production
    receiver: HttpReceiver
    mounts: Path

    def list_daemons(self, role: str) -> list[Daemon]:
        return [host.daemons[role] for host in self.production.hosts.values() if role in host.daemons]

    def restart_coordinators(self) -> None:
        for coordinator in self.list_daemons("coordinator"):
            coordinator.stop()
        self.production.start(*self.list_daemons("coordinator"))

    def create_directory_repository(self, name: str) -> None:
        key_file = next(iter(self.production.hosts.values())).config / "repository.key"
        create_repository(str(self.mounts / name), {CLUSTER_LABEL: key_file.read_text().split()[0]}, clock_ms())

    def create_policy(self, name: str) -> None:
        options = ("--repository", name) if name in DIRECTORY_POLICIES else ()
        options = ("--database", name) if name == "dropped" else options
        self.production.run("policies", "create", name, "--every", f"{INTERVAL_S}s", *options)

    def count_heartbeats(self, policy: str) -> int:
        return self.receiver.heartbeats.count(f"/ping/{policy}")

    def list_alerts(self, kind: ConditionKind, subject: str) -> list[dict[str, Any]]:
        """Return the received alerts of a condition, oldest first. Each one gets the field `received_s`."""
        return [
            alert | {"received_s": received_s}
            for received_s, body in zip(self.receiver.report_times_s, self.receiver.reports, strict=False)
            for alert in body["alerts"]
            if (alert["labels"]["kind"], alert["labels"]["subject"]) == (kind, subject)
        ]

    def is_firing(self, kind: ConditionKind, subject: str) -> bool:
        statuses = {alert["fingerprint"]: alert["status"] for alert in self.list_alerts(kind, subject)}
        return "firing" in statuses.values()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedSite]:
    directory = tmp_path_factory.mktemp("stopped-backups")
    with running_receiver() as receiver, open_empty_site(directory) as production:
        production.create()
        site = WatchedSite(production, receiver, directory / "mnt")
        lines = [f'webhook = "{receiver.url}/hook"']
        lines += [f'heartbeats.{name} = "{receiver.url}/ping/{name}"' for name in (MINUTELY, *ROUND_POLICIES)]
        for name in DIRECTORY_POLICIES:
            site.create_directory_repository(name)
            lines.append(f'repositories.{name} = "{site.mounts / name}"')
        for file in production.operator.parent.glob("*/etc/quiesce/coordinator.toml"):
            file.write_text(file.read_text() + "\n".join(lines) + "\n")
        site.restart_coordinators()
        production.wait_for_coordinator()
        site.create_policy(MINUTELY)
        production.run("policies", "run", MINUTELY, "--wait")
        yield site


# --- faults. The code after `yield` is the remedy.


@contextmanager
def pause_policy(site: WatchedSite) -> Iterator[None]:
    site.production.run("policies", "pause", "paused")
    yield
    site.production.run("policies", "resume", "paused")


@contextmanager
def delete_policy(site: WatchedSite) -> Iterator[None]:
    site.production.run("policies", "delete", "deleted", "--yes")
    yield
    site.create_policy("deleted")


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

    issue_certificates(10 / 86_400)
    yield
    issue_certificates(365)


@contextmanager
def kill_majority(site: WatchedSite) -> Iterator[None]:
    nodes = site.list_daemons("node")[:2]
    for node in nodes:
        node.kill()
    yield
    site.production.start(*nodes)


@contextmanager
def freeze_nodes(site: WatchedSite) -> Iterator[None]:
    for node in site.list_daemons("node"):
        node.pause()
    yield
    for node in site.list_daemons("node"):
        node.resume()


@contextmanager
def start_coordinators_without_cluster(site: WatchedSite) -> Iterator[None]:
    site.production.kill()
    site.production.start(*site.list_daemons("coordinator"))
    yield
    site.production.start(*site.list_daemons("node"))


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
def exchange_keys(site: WatchedSite) -> Iterator[None]:
    with ExitStack() as stack:
        for host in site.production.hosts.values():
            stack.enter_context(move_away(host.config / "repository.key"))
            (host.config / "repository.key").write_text(f"{generate_key()}\n")
        site.restart_coordinators()
        yield
    site.restart_coordinators()


@contextmanager
def forget_drained_node(site: WatchedSite) -> Iterator[None]:
    nodes = site.production.run_json("nodes")["nodes"]
    node_id = next(str(number) for number, node in enumerate(nodes, 1) if node["role"] == "follower")
    site.production.run("nodes", "drain", node_id, "--for", "1h")
    yield
    site.production.run("nodes", "undrain", node_id)


@contextmanager
def run_endless_backup(site: WatchedSite) -> Iterator[None]:
    job_id = site.production.run_json("backup", "--full", "--rate-limit", "1", "--detach")["id"]
    yield
    site.production.run("jobs", "cancel", job_id)


@dataclass(frozen=True)
class Reason:
    """A fault, the policy that it stops, and the condition that the webhook must get. None: no coordinator lives."""

    fault: Callable[[WatchedSite], AbstractContextManager[None]]
    policy: str = MINUTELY
    kind: ConditionKind | None = ConditionKind.SNAPSHOT_TOO_OLD

    @property
    def subject(self) -> str:
        return "" if self.kind is ConditionKind.CLUSTER_UNREACHABLE else self.policy


def wait_for_quiet_moment(site: WatchedSite, reasons: Sequence[Reason]) -> float:
    """Wait until all is well, and the runs of this minute have ended. Return when the next runs are due."""
    receiver = site.receiver

    def is_quiet() -> bool:
        now_s = time.time()
        minute_s = now_s - now_s % INTERVAL_S
        times_s = dict(zip(receiver.heartbeats, receiver.heartbeat_times_s, strict=False))
        policies = {MINUTELY, *(reason.policy for reason in reasons)}
        return (
            3 < now_s - minute_s < 40
            and all(times_s.get(f"/ping/{policy}", 0) > minute_s for policy in policies)
            and not any(reason.kind and site.is_firing(reason.kind, reason.subject) for reason in reasons)
        )

    until(is_quiet, INTERVAL_S, "all policies succeed, and their alerts have ended")
    return (time.time() // INTERVAL_S + 1) * INTERVAL_S


def check_round(site: WatchedSite, reasons: Sequence[Reason]) -> None:
    """Cause faults at the same time, check the alarms, apply the remedies, and check the recovery."""
    due_s = wait_for_quiet_moment(site, reasons)
    conditions = [(reason.kind, reason.subject) for reason in reasons if reason.kind]
    known_counts = {condition: len(site.list_alerts(*condition)) for condition in conditions}
    with ExitStack() as faults:
        for reason in reasons:
            faults.enter_context(reason.fault(site))
        heartbeat_counts = {reason.policy: site.count_heartbeats(reason.policy) for reason in reasons}
        # No assertion here: the remedies must be applied for the next round.
        while time.time() < due_s + INTERVAL_S and not (
            time.time() > due_s + INTERVAL_S / 2 and all(site.is_firing(*condition) for condition in conditions)
        ):
            time.sleep(0.2)
        alerts = {condition: site.list_alerts(*condition)[count:] for condition, count in known_counts.items()}
        later_counts = {policy: site.count_heartbeats(policy) for policy in heartbeat_counts}
    assert later_counts == heartbeat_counts, "the heartbeat stops"
    for condition, condition_alerts in alerts.items():
        print(condition, [f"{alert['received_s'] - due_s:+.0f} s" for alert in condition_alerts])
        assert condition_alerts, f"{condition} is reported within one interval after the due time"
        assert [alert["status"] for alert in condition_alerts] in (["firing"], ["firing"] * 2), "once per coordinator"
    until(
        lambda: all(site.count_heartbeats(policy) > count for policy, count in heartbeat_counts.items()),
        INTERVAL_S,
        "the heartbeats return",
    )
    until(lambda: not any(site.is_firing(*condition) for condition in conditions), 30, "the alerts end")


@pytest.mark.parametrize(
    "reason",
    [
        Reason(expire_coordinator_certificates),
        Reason(kill_majority),
        Reason(freeze_nodes),
        Reason(start_coordinators_without_cluster, kind=ConditionKind.CLUSTER_UNREACHABLE),
        Reason(kill_everything, kind=None),
        Reason(kill_bucket_server),
        Reason(exchange_keys),
        Reason(forget_drained_node),
        Reason(run_endless_backup),
    ],
    ids=lambda reason: reason.fault.__name__,
)
def test_fault_of_the_site_raises_both_alarms(site: WatchedSite, reason: Reason) -> None:
    check_round(site, [reason])


def test_faults_of_single_policies_raise_both_alarms(site: WatchedSite) -> None:
    site.production.run("databases", "create", "dropped")
    for name in ROUND_POLICIES:
        site.create_policy(name)
    reasons = [
        Reason(pause_policy, "paused"),
        Reason(delete_policy, "deleted", ConditionKind.POLICY_MISSING),
        Reason(drop_database, "dropped"),
        Reason(unmount_repository, "unmounted"),
        Reason(exchange_repository, "exchanged"),
        Reason(refuse_manifests, "unwritable"),
        Reason(damage_format_file, "damaged"),
    ]
    check_round(site, reasons)
