"""The files and daemons of a recorded site. record_site.py writes a site, and the tests open it.

A site is an archive in `sites/`, named after the release that wrote it. Never change or delete one.

    shop/                  the output of `quiesce init`: the authority, and each host's configuration and keys
    data-1/ to data-3/     the nodes' data directories, after `kill -9`. The store of node 3 is far behind its log
    repository/, offsite/  the encrypted repository with its archive, and its copy
    local/                 a restored cluster that `quiesce up` has run
    config/                the contexts file
    safe/                  the recovery kit, a personal key, snapshot files and the policy file
    expected.json          what the release answered, and the tokens
"""

import json
import os
import shutil
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from dev.harness.daemon import Daemon

SITES = Path(__file__).resolve().parent / "sites"
EXPECTED_FILE = "expected.json"
PASSWORD = "correct horse battery"
NODE_IDS = (1, 2, 3)
# `quiesce init` configures a coordinator on the first two hosts.
COORDINATOR_IDS = (1, 2)


class Site:
    """The paths and addresses of a site. Its hosts are the first loopback addresses of `subnet`."""

    def __init__(self, root: Path, subnet: str) -> None:
        self.root = root
        self.subnet = subnet
        self.hosts = {node: f"{subnet}.{node}" for node in NODE_IDS}
        self.node_addresses = ",".join(f"{host}:7101" for host in self.hosts.values())
        self.coordinator_addresses = ",".join(f"{self.hosts[node]}:7100" for node in COORDINATOR_IDS)
        self.local_host = f"{subnet}.9"
        self.authority = root / "shop" / "certs"
        self.repository = root / "repository"
        self.offsite = root / "offsite"
        self.local = root / "local"
        self.safe = root / "safe"
        self.kit = self.safe / "recovery-kit.toml"
        self.personal_key = self.safe / "auditor.key"
        self.policy_file = self.safe / "policies.yaml"
        # It is also the passphrase of the encrypted snapshot file.
        self.password_file = self.safe / "password"
        self.contexts_file = root / "config" / "quiesce" / "contexts.json"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUIESCE")}
        self.environment["XDG_CONFIG_HOME"] = str(root / "config")

    @property
    def init_options(self) -> list[str]:
        """The options of `quiesce init` that say where the hosts and the repositories are."""
        hosts = [f"--host={host}" for host in self.hosts.values()]
        return [*hosts, f"--repository={self.repository}", f"--repositories=offsite={self.offsite}"]

    def get_host_directory(self, node: int) -> Path:
        return self.root / "shop" / self.hosts[node]

    def get_data_directory(self, node: int) -> Path:
        return self.root / f"data-{node}"

    def create_daemon(self, name: str, arguments: Sequence[str]) -> Daemon:
        """Return a process of this version that is not started yet. The recorder overrides this."""
        return Daemon(arguments, self.root / f"{name}.log", directory=self.root, environment=self.environment)

    def create_nodes(self) -> list[Daemon]:
        nodes = []
        for node in NODE_IDS:
            config = self.get_host_directory(node) / "node.toml"
            arguments = ["node", f"--config={config}", f"--data={self.get_data_directory(node)}"]
            nodes.append(self.create_daemon(f"node-{node}", arguments))
        return nodes

    def create_coordinators(self) -> list[Daemon]:
        coordinators = []
        for node in COORDINATOR_IDS:
            config = self.get_host_directory(node) / "coordinator.toml"
            coordinators.append(self.create_daemon(f"coordinator-{node}", ["coordinator", f"--config={config}"]))
        return coordinators


@contextmanager
def running(*daemons: Daemon) -> Iterator[None]:
    """Start daemons, and end them with `kill -9` after the block. An error in the block gets the ends of their logs."""
    with ExitStack() as stack:
        for daemon in daemons:
            daemon.start()
            stack.callback(daemon.kill)
        try:
            yield
        except Exception as error:
            for daemon in daemons:
                error.add_note(f"--- {daemon.log.name}\n{daemon.tail(8)}")
            raise


def read_expected(version: str) -> Mapping[str, Any]:
    """Return the content of a site's `expected.json`."""
    with tarfile.open(SITES / f"{version}.tar.xz") as archive:
        file = archive.extractfile(EXPECTED_FILE)
        assert file is not None
        expected: Mapping[str, Any] = json.load(file)
    return expected


def assert_preserved(actual: Any, recorded: Any, path: str = "") -> None:
    """Check that `actual` has all recorded values. A dictionary may have more keys, because messages gain fields."""
    if isinstance(recorded, dict):
        assert recorded.keys() <= actual.keys(), path
        for key, value in recorded.items():
            assert_preserved(actual[key], value, f"{path}/{key}")
    elif isinstance(recorded, list):
        assert len(actual) == len(recorded), path
        for index, value in enumerate(recorded):
            assert_preserved(actual[index], value, f"{path}/{index}")
    else:
        assert actual == recorded, path


def unpack_site(version: str, root: Path) -> tuple[Site, Mapping[str, Any]]:
    """Unpack a site, and return it with the content of `expected.json`.

    The absolute paths in the files that an operator would edit after a move are changed to `root`.
    """
    shutil.unpack_archive(SITES / f"{version}.tar.xz", root)
    expected = read_expected(version)
    site = Site(root, expected["subnet"])
    for file in (*root.glob("shop/*/*.toml"), site.contexts_file, site.local / "cluster.json"):
        file.write_text(file.read_text().replace(expected["root"], str(root)))
    return site, expected
