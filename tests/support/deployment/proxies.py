"""Runs real nginx and HAProxy from the text of a configuration, as an ordinary user, in a temporary directory."""

import contextlib
import csv
import os
import signal
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dev.harness.cli import token_environment
from dev.harness.cluster import free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import program
from dev.harness.waiting import until

# Replaces /etc/nginx/nginx.conf, and changes only the paths and the user. All limits keep nginx's defaults.
_NGINX_MAIN_CONFIG = """\
daemon off;
{user}
pid nginx.pid;
error_log stderr notice;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    include site.conf;
}}
"""


@dataclass(frozen=True)
class ProxyAccess:
    """The ports of a proxy, and what a user needs to connect: the root of the proxy's certificate, and a token."""

    ca: Path
    token: str
    node_port: int
    coordinator_port: int

    @property
    def node_address(self) -> str:
        return f"localhost:{self.node_port}"

    @property
    def coordinator_address(self) -> str:
        return f"localhost:{self.coordinator_port}"

    @property
    def credentials(self) -> dict[str, Any]:
        """The arguments for `Client` and `Coordinator`."""
        return {"ca": self.ca, "token": self.token, "verify_host": True}

    @property
    def environment(self) -> dict[str, str]:
        """The variables for a `quiesce` command."""
        return token_environment(self.ca, self.token) | {
            "QUIESCE_VERIFY_HOST": "true",
            "QUIESCE_CLUSTER": self.node_address,
            "QUIESCE_COORDINATOR": self.coordinator_address,
        }


@dataclass(frozen=True)
class Nginx:
    """A running nginx."""

    daemon: Daemon
    directory: Path

    def read_access_log(self) -> str:
        return (self.directory / "access.log").read_text()

    def reload(self) -> None:
        """Read the configuration and the certificates again, and wait until the old worker accepts no connections."""

        def count_retired_workers() -> int:
            return self.daemon.log.read_text().count("gracefully shutting down")

        retired_before = count_retired_workers()
        os.kill(self.daemon.pid, signal.SIGHUP)
        until(lambda: count_retired_workers() > retired_before, 10, "nginx reloads")


@dataclass(frozen=True)
class HAProxy:
    """A running HAProxy."""

    statistics_port: int

    def fetch_servers(self) -> dict[int, dict[str, str]]:
        """Return the statistics of the servers `node-N` by N. For example, `stot` counts the sessions of a server."""
        with socket.create_connection(("127.0.0.1", self.statistics_port)) as connection:
            connection.sendall(b"show stat quiesce 4 -1\n")
            with connection.makefile() as lines:
                return {int(row["svname"].removeprefix("node-")): row for row in csv.DictReader(lines)}

    def wait_until_up(self, nodes: set[int]) -> None:
        """Wait until exactly these nodes pass the health check."""

        def list_healthy_nodes() -> set[int]:
            return {node for node, row in self.fetch_servers().items() if row["status"] == "UP"}

        until(lambda: list_healthy_nodes() == nodes, 20, f"{nodes} are up")


@contextlib.contextmanager
def run_nginx(site_config: str, directory: Path) -> Iterator[Nginx]:
    """Run nginx during the block. `site_config` is the content of its `http` block, like a file in conf.d/."""
    executable = program("nginx", "Debian's package nginx")
    directory.mkdir(parents=True, exist_ok=True)
    # The workers of root would become `nobody`, who cannot enter the temporary directory.
    user = "user root;" if os.geteuid() == 0 else ""
    (directory / "nginx.conf").write_text(_NGINX_MAIN_CONFIG.format(user=user))
    (directory / "site.conf").write_text(site_config)
    arguments = ["-e", "stderr", "-p", str(directory), "-c", "nginx.conf"]
    daemon = Daemon(arguments, directory / "nginx.log", program=[executable])
    with _run_proxy(daemon, "start worker process "):
        yield Nginx(daemon, directory)


@contextlib.contextmanager
def run_haproxy(config: str, directory: Path) -> Iterator[HAProxy]:
    """Run HAProxy during the block. `config` is its whole configuration file."""
    executable = program("haproxy", "Debian's package haproxy")
    directory.mkdir(parents=True, exist_ok=True)
    [statistics_port] = free_ports(1)
    path = directory / "haproxy.cfg"
    path.write_text(f"{config}\nglobal\n    stats socket 127.0.0.1:{statistics_port}\n")
    daemon = Daemon(["-W", "-db", "-f", str(path)], directory / "haproxy.log", program=[executable])
    with _run_proxy(daemon, "Loading success"):
        yield HAProxy(statistics_port)


@contextlib.contextmanager
def _run_proxy(daemon: Daemon, ready_message: str) -> Iterator[None]:
    """Run a proxy during the block. It logs `ready_message` once it listens on all its ports."""

    def is_ready() -> bool:
        assert daemon.running, daemon.tail()
        return ready_message in daemon.log.read_text()

    daemon.log.unlink(missing_ok=True)
    daemon.start()
    try:
        until(is_ready, 10, "the proxy listens")
        yield
    finally:
        daemon.stop()
