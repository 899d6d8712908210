"""Hosts that have only IPv6 addresses, and public addresses that no network interface has."""

import contextlib
import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, refused, user_environment
from dev.harness.cluster import without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import AddressNotLocal
from tests.support.deployment.hosts import run_through

_FETCH = "import sys, urllib.request as web; web.build_opener(web.ProxyHandler({})).open(sys.argv[1], timeout=10)"


@contextlib.contextmanager
def enter_ipv6_machine(directory: Path) -> Iterator[list[str]]:
    """Yield a wrapper that runs commands on a machine whose only address is ::1, with the names `db1` and `db2`."""
    hosts = directory / "hosts"
    hosts.write_text("::1 localhost db1 db2\n")
    steps = [
        "ip link set lo up",
        "ip address del 127.0.0.1/8 dev lo",
        f"mount --bind {shlex.quote(str(hosts))} /etc/hosts",
    ]
    command = ["unshare", "--net", "--mount", "sh", "-c", " && ".join([*steps, "echo ready", "cat"])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("network namespaces with IPv6 are not allowed here")
        yield ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--wd", "env", f"XDG_CONFIG_HOME={directory}"]


@pytest.mark.long
def test_cluster_works_with_names_that_have_only_ipv6_addresses(tmp_path: Path) -> None:
    with without_test_certificate(), enter_ipv6_machine(tmp_path) as machine, contextlib.ExitStack() as daemons:

        def start(*arguments: object) -> None:
            daemon = Daemon(
                list(map(str, arguments)), tmp_path / "log", through=machine, environment=user_environment()
            )
            daemon.start()
            daemons.callback(daemon.kill)

        def responds(url: str) -> bool:
            command = [*machine, sys.executable, "-c", _FETCH, url]
            return subprocess.run(command, check=False, capture_output=True).returncode == 0

        def run(*arguments: object) -> None:
            answer = run_through(machine, *arguments)
            assert answer.code == 0, f"{answer.error}\n{(tmp_path / 'log').read_text()}"

        shop = tmp_path / "shop"
        (tmp_path / "log").touch()
        run(
            "init",
            "shop",
            "--host",
            "db1",
            "--host",
            "db2:7201",
            "--repository",
            tmp_path / "backups",
            "--directory",
            shop,
        )
        # The chart serves its probes on 0.0.0.0, and puts brackets around the address of the coordinator's pod.
        start("node", "--config", shop / "db1/node.toml", "--data", tmp_path / "1", "--metrics", "0.0.0.0:9101")
        start("node", "--config", shop / "db2-7201/node.toml", "--data", tmp_path / "2", "--metrics", "db2:9102")
        spool = ("--spool-directory", tmp_path / "spool")
        start("coordinator", "--config", shop / "db1/coordinator.toml", "--advertise", "[::1]:7100", *spool)
        start("web", "--listen", "db1:2480", "--insecure", "--name", "db1")
        for url in ("http://[::1]:9101/readyz", "http://db2:9102/readyz", "http://db1:2480/"):
            until(lambda url=url: responds(url), 60, url, every_s=0.5)
        run("backup")
        run("drill")
        doctor = run_through(machine, "doctor", "--config", shop / "db1/coordinator.toml", "--output", "json")
        severities = {check["check"]: check["severity"] for check in json.loads(doctor.output)["checks"]}
        assert severities["host connections"] == severities["host ports"] == "ok"


def test_public_address_gets_its_cause_and_remedy(tmp_path: Path) -> None:
    environment = user_environment() | {"XDG_CONFIG_HOME": str(tmp_path)}
    # This address is reserved for documentation. The daemon only tries to bind it.
    init = ["init", "shop", "--host", "203.0.113.7", "--repository", str(tmp_path / "backups")]
    assert quiesce(*init, directory=tmp_path, environment=environment).code == 0
    for daemon, option in (("node", "--data"), ("coordinator", "--spool-directory")):
        config = str(tmp_path / "shop" / "203.0.113.7" / f"{daemon}.toml")
        answer = quiesce(daemon, "--config", config, option, str(tmp_path / daemon))
        refused(answer, AddressNotLocal, "no network interface", 'listen = "0.0.0.0:', "advertise")
