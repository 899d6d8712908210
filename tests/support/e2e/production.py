"""The production fixture: what an operator gets from `quiesce init`, with every feature switched on.

Three hosts run three nodes and two coordinators, each started from its own configuration file. The cluster has TLS,
users, two databases, an encrypted and locked bucket, and a copy on a second server with other credentials.
Test each new feature on it. A host is a loopback address with a directory that stands for its file system.
"""

import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import STABLE_ELECTION_TIMEOUT, RunningCluster, reserve_loopback_subnet
from dev.harness.daemon import Daemon
from dev.harness.s3_server import LOCKED_BUCKET, S3Server, running_s3
from dev.harness.waiting import until
from quiesce import Client
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.tls import RELOAD_INTERVAL_S
from quiesce_core.base.store_timeouts import TEST_VARIABLE
from quiesce_core.server.daemon_certificate import DaemonCertificate
from tests.support.e2e.people import make_database
from tests.support.http_receiver import HttpReceiver, running_receiver

NAME = "shop"
POLICY = "nightly"
DATABASES = ("orders", "people")
# A daily schedule that is due half a day from now. `--every 1d` is due at midnight UTC, also in the middle of a test.
DAILY = ("--cron", f"0 {(time.gmtime().tm_hour + 12) % 24} * * *")
_OFFSITE_CREDENTIALS = ("offsite-tests", "another secret that only tests use")


class Host:
    """A machine. `daemons` are those that have a configuration file, by the names `node` and `coordinator`."""

    def __init__(self, address: str, root: Path, environment: dict[str, str]) -> None:
        self.address = address
        self.root = root
        self.config = root / "etc" / "quiesce"
        self.data = root / "var" / "lib" / "quiesce" / "node"
        self.environment = {**environment, "XDG_CONFIG_HOME": str(root), "TMPDIR": str(root / "tmp")}
        self.daemons: dict[str, Daemon] = {}

    def localize_paths(self, text: str) -> str:
        """Return a command or a configuration with the paths of this host."""
        for path in ("/etc/quiesce", "/var/lib/quiesce"):
            text = text.replace(path, f"{self.root}{path}")
        return text

    def install(self, source: Path) -> None:
        """Copy a directory of `quiesce init` to /etc/quiesce."""
        shutil.copytree(source, self.config)
        for directory in (self.data.parent, self.root / "tmp"):
            directory.mkdir(parents=True)
        for file in sorted(self.config.glob("*.toml"), reverse=True):
            file.write_text(self.localize_paths(file.read_text()))
            log = self.root.with_name(f"{self.address}-{file.stem}.log")
            arguments = [file.stem, "--config", str(file)]
            self.daemons[file.stem] = Daemon(arguments, log, directory=self.root, environment=self.environment)

    def kill(self) -> None:
        for daemon in self.daemons.values():
            daemon.kill()


class Production(RunningCluster):
    """A site with hosts and the machine of an operator, and two S3 servers elsewhere. At first the site is empty."""

    # Outside of the site. Only a cluster that is given its URL calls it.
    alarm_receiver: HttpReceiver

    def __init__(self, directory: Path, s3: S3Server, offsite_s3: S3Server) -> None:
        self.s3 = s3
        self.offsite_s3 = offsite_s3
        self.repository = s3.address(NAME, bucket=LOCKED_BUCKET)
        self.offsite = f"{offsite_s3.address(NAME, bucket=LOCKED_BUCKET)}&profile=offsite"
        self.hosts: dict[str, Host] = {}
        self.operator = directory / "site" / "operator"
        self.operator.mkdir(parents=True)
        # What survives the site: the kit, and what the application has.
        self.kit = directory / "safe" / "kit.toml"
        self.application_ca = directory / "ca.crt"
        self.application_token = ""
        self.subnet = reserve_loopback_subnet()
        credentials = directory / "credentials"
        credentials.write_text(s3.format_profile("default") + offsite_s3.format_profile("offsite"))
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("QUIESCE", "AWS"))
        }
        self.environment[TEST_VARIABLE] = os.environ.get(TEST_VARIABLE, "")
        self.environment |= {"AWS_SHARED_CREDENTIALS_FILE": str(credentials), "XDG_CONFIG_HOME": str(self.operator)}

    @property
    def daemons(self) -> list[Daemon]:
        return [daemon for host in self.hosts.values() for daemon in host.daemons.values()]

    @property
    def credentials(self) -> Credentials:
        """Those of a daemon of the cluster that was installed last."""
        return DaemonCertificate(min([*self.hosts.values()][-1].config.rglob("tls.crt")).parent).credentials

    def format_host_options(self, *numbers: int) -> list[str]:
        """Return `--host` for the hosts with these numbers in the subnet."""
        return [f"--host={self.subnet}.{number}" for number in numbers]

    def try_run(self, *arguments: str, **variables: str) -> Answer:
        """Run `quiesce` as the operator."""
        environment = self.environment | variables
        return quiesce(*arguments, directory=self.operator, environment=environment, timeout_s=120)

    def run(self, *arguments: str, **variables: str) -> str:
        """Run `quiesce` as the operator, and return its output. It must succeed."""
        answer = self.try_run(*arguments, **variables)
        assert answer.code == 0, "\n".join(
            [*arguments, f"exit code {answer.code}", answer.output, answer.error, *self._format_logs()]
        )
        return answer.output

    def run_json(self, *arguments: str) -> Any:
        """Run `quiesce` as the operator, and return its result."""
        return json.loads(self.run(*arguments, "--output", "json").splitlines()[-1])

    def read_status(self) -> Any:
        """Return the result of `quiesce status`, also if it shows errors."""
        return json.loads(self.try_run("status", "--output", "json").output)

    def _format_logs(self) -> list[str]:
        return [f"--- {daemon.log.name}\n{daemon.tail(5)}" for daemon in self.daemons]

    def create(self, *init_options: str, schedule: tuple[str, str] = DAILY, locked: bool = True) -> None:
        """Install the cluster, with data, an application's user and a policy. It has no snapshot yet."""
        repositories = ("--repository", self.repository, "--repositories", f"offsite={self.offsite}")
        locks = ("--lock-days", "1") if locked else ()
        self.run("init", NAME, *self.format_host_options(1, 2, 3), *repositories, *locks, *init_options)
        self.kit.parent.mkdir()
        shutil.move(self.operator / NAME / "recovery-kit.toml", self.kit)
        self.deploy(NAME)
        self.wait_for_coordinator()
        self.run("policies", "create", POLICY, *schedule, "--keep-last", "5", "--copy-to", "offsite")
        self.run("users", "create", "application", "--role", "developer", "--no-password")
        self.application_token = self.run("users", "tokens", "create", "application").strip()
        shutil.copy(self.operator / NAME / "certs" / "ca.crt", self.application_ca)
        with self.connect_application() as client:
            for database in DATABASES:
                make_database(client, people=20, database=database)

    def deploy(self, name: str) -> None:
        """Install an output of `quiesce init`, and start its daemons."""
        self.start(*self.install(name))

    def install(self, name: str) -> list[Daemon]:
        """Copy the directories in an output of `quiesce init` to new hosts, and return their daemons."""
        directories = sorted(file.parent for file in (self.operator / name).glob("*/node.toml"))
        hosts = [Host(path.name, self.operator.parent / path.name, self.environment) for path in directories]
        for host, directory in zip(hosts, directories, strict=True):
            host.install(directory)
            self.hosts[host.address] = host
        self.members = {node: f"{host.address}:7101" for node, host in enumerate(hosts, 1)}
        self.nodes = {node: host.daemons["node"] for node, host in enumerate(hosts, 1)}
        coordinator_hosts = [host for host in hosts if "coordinator" in host.daemons]
        self.coordinators = [host.daemons["coordinator"] for host in coordinator_hosts]
        self.coordinator_address = ",".join(f"{host.address}:7100" for host in coordinator_hosts)
        return [daemon for host in hosts for daemon in host.daemons.values()]

    def start(self, *daemons: Daemon) -> None:
        """Start daemons, or all of them. Like systemd, wait until each one answers or has ended."""
        pending = {
            daemon: daemon.log.stat().st_size if daemon.log.exists() else 0 for daemon in daemons or self.daemons
        }
        for daemon in pending:
            daemon.start()

        def have_started() -> bool:
            new_logs = ((daemon, daemon.log.read_bytes()[offset:]) for daemon, offset in pending.items())
            events = (b'"listening', b'"waiting for', b'"joining')
            return all(any(event in log for event in events) or not daemon.running for daemon, log in new_logs)

        until(have_started, 30, "the daemons start")

    def wait_for_coordinator(self) -> None:
        """Wait until the cluster of the current context serves, and has a coordinator."""
        until(lambda: self.try_run("policies").code == 0, 30, "a coordinator answers")

    def restart(self) -> None:
        """Kill all daemons, and start them again."""
        self.kill()
        self.start()
        self.wait_for_coordinator()

    def back_up(self) -> str:
        """Run the policy, wait for the copy, and return the id of the snapshot."""
        snapshot_id: str = self.run_json("backup", "--policy", POLICY)["snapshot"]["id"]
        until(lambda: snapshot_id in self.run("snapshots", "--repository", "offsite"), 60, "the copy is made")
        return snapshot_id

    def connect_application(self, *host_numbers: int) -> Client:
        """Return a client with the token and the `ca.crt` that the application got at first."""
        addresses = [f"{self.subnet}.{number}:7101" for number in host_numbers or (1, 2, 3)]
        return Client(addresses, ca=self.application_ca, token=self.application_token, timeout=30)

    def kill(self) -> None:
        for host in self.hosts.values():
            host.kill()

    def lose_site(self) -> None:
        """Delete all hosts and the machine of the operator."""
        self.kill()
        self.hosts.clear()
        shutil.rmtree(self.operator.parent)
        self.operator.mkdir(parents=True)


@contextmanager
def open_empty_site(
    directory: Path, site_class: type[Production] = Production, *, stable_leader: bool = True
) -> Iterator[Production]:
    """Run the S3 servers during the block. At its end, all daemons are killed. `stable_leader` is as for `Cluster`."""
    with running_s3(directory / "s3") as s3, running_s3(directory / "offsite", _OFFSITE_CREDENTIALS) as offsite_s3:
        site = site_class(directory, s3, offsite_s3)
        if stable_leader:
            site.environment["QUIESCE_NODE_ELECTION_TIMEOUT"] = STABLE_ELECTION_TIMEOUT
        try:
            with running_receiver() as site.alarm_receiver:
                yield site
        finally:
            site.kill()


def turn_on_in_production(site: Production) -> None:
    """Give the policy of a site continuous backup, and wait until the recovery window has begun."""
    site.run("policies", "update", POLICY, "--continuous", "7d")
    wait_for_site_archive(site)


def wait_for_certificate_reload() -> None:
    """Let the daemons' cached certificates expire. Unlike an operator, a test reaches the next step within a second."""
    time.sleep(RELOAD_INTERVAL_S)


def has_window(archive: dict[str, Any] | None) -> bool:
    """Return whether an archive in the JSON of `quiesce status` has times that can be restored."""
    return archive is not None and any(not period["gap"] for period in archive["periods"])


def has_copy_window(status: dict[str, Any]) -> bool:
    """Return whether the first archive copy in the JSON of `quiesce status` has a recovery window.

    If no coordinator responds in time, the command prints a fallback report, which has no archive or copies.
    """
    archive = status["archive"]
    return bool(archive and archive["copies"]) and has_window(archive["copies"][0])


def wait_for_site_archive(site: Production) -> None:
    """Wait until the recovery window of a site has all changes. No client may write meanwhile."""

    def is_complete() -> bool:
        archive = site.read_status()["archive"]
        return (
            bool(archive and archive["restorable"] == archive["archived"] and has_window(archive))
            and not archive["lag_ms"]
        )

    until(is_complete, 120, "the recovery window has all changes", every_s=0.5)
