"""The directory that `quiesce init` writes for each host. Its content belongs into /etc/quiesce of that host."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from quiesce.addresses import (
    format_members,
    parse_node_address,
    split_address,
    to_client_address,
    to_internal_address,
)
from quiesce.errors import InvalidConfiguration
from quiesce_core.base.durable_files import fsync, write_user_file
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository.keys.kit_file import KitAlarms
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.daemon_certificate import AUTHORITY

CERTIFICATES_DIRECTORY = "certs"
CERTIFICATE_DAYS = 365
KEY_FILE = "repository.key"
_DATA_DIRECTORY = "/var/lib/quiesce/node"
_NODE_PORT = 7101
# One coordinator works, and the other one takes over if it fails.
_COORDINATORS = 2
_MAX_HOSTS = 7


@dataclass(frozen=True, slots=True)
class Host:
    """A machine with one node. `directory_name` is the name of its directory in the output of `quiesce init`."""

    node_id: int
    node_address: str
    directory_name: str

    @property
    def coordinator_address(self) -> str:
        """The address of its coordinator, one port below the node. Empty: the host has none."""
        name, _, port = to_client_address(self.node_address).rpartition(":")
        return f"{name}:{int(port) - 1}" if self.node_id <= _COORDINATORS else ""


def parse_hosts(texts: Sequence[str]) -> list[Host]:
    """Return the hosts for the values of `--host`: `HOST` or `HOST:PORT`. IPv6 addresses need brackets.

    Raises:
        InvalidConfiguration: a value is malformed, there are too many, or two daemons would have the same address.
    """
    if len(texts) > _MAX_HOSTS:
        raise InvalidConfiguration(detail=f"--host: there are {len(texts)}; a cluster has {_MAX_HOSTS} at most")
    hosts: list[Host] = []
    used_addresses: set[str] = set()
    for node_id, text in enumerate(texts, 1):
        has_port = ":" in text.rpartition("]")[2]
        address = parse_node_address("--host", text if has_port else f"{text}:{_NODE_PORT}")
        directory_name = text.strip().replace("[", "").replace("]", "").replace(":", "-")
        host = Host(node_id, address, directory_name)
        if "/" in text or directory_name.startswith(".") or directory_name == CERTIFICATES_DIRECTORY:
            raise InvalidConfiguration(detail=f"--host: `{text}` is not HOST or HOST:PORT")
        if to_client_address(address).startswith(("0.0.0.0:", "[::]:")) or host.coordinator_address.endswith(":0"):
            raise InvalidConfiguration(detail=f"--host: other hosts cannot connect to `{text}`")
        for daemon_address in filter(
            None, (to_client_address(address), to_internal_address(address), host.coordinator_address)
        ):
            if daemon_address.lower() in used_addresses:
                detail = f"--host: two daemons would use {daemon_address}. A coordinator uses the port below its node's"
                raise InvalidConfiguration(detail=detail)
            used_addresses.add(daemon_address.lower())
        hosts.append(host)
    return hosts


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """What all hosts of a cluster share.

    Args:
        name: the name of the cluster.
        hosts: all hosts. Empty: the cluster runs on Kubernetes.
        repositories: the addresses by name, with the default repository.
        keys: the keys of the repositories. Empty: all repositories are plain.
        alarms: for the coordinators.
        await_restore: the nodes get their data from a snapshot.
        staging: a restore leaves out the users.
        standby: after the restore, the cluster follows the archive.
        standby_heartbeat: the coordinators' setting of this name.
        helm_values: the operator's values for the chart, as YAML.
    """

    name: str
    hosts: Sequence[Host]
    repositories: Mapping[str, str]
    keys: Sequence[str]
    alarms: KitAlarms
    await_restore: bool = False
    staging: bool = False
    standby: bool = False
    standby_heartbeat: str = ""
    helm_values: str = ""

    @property
    def node_addresses(self) -> str:
        """The addresses of the nodes for clients, separated by commas."""
        return ",".join(to_client_address(host.node_address) for host in self.hosts)

    @property
    def coordinator_addresses(self) -> str:
        """The addresses of the coordinators, separated by commas."""
        return ",".join(filter(None, (host.coordinator_address for host in self.hosts)))


def write_host_directory(directory: Path, plan: ClusterPlan, host: Host) -> None:
    """Write the files of a host. `directory` has the certificate authority, and gets the directory of the host.

    Raises:
        OSError, FileUnusable: a file cannot be written.
    """
    host_directory = directory / host.directory_name
    authority = directory / CERTIFICATES_DIRECTORY
    files = {"node.toml": _format_node_config(plan, host)}
    daemon_names = [f"node-{host.node_id}"]
    if host.coordinator_address:
        files["coordinator.toml"] = _format_coordinator_config(plan, host)
        files["web.env"] = (
            f"QUIESCE_CLUSTER={plan.node_addresses}\nQUIESCE_COORDINATOR={plan.coordinator_addresses}\n"
            f"QUIESCE_CA=/etc/quiesce/{AUTHORITY}\n"
        )
        daemon_names.append(f"coordinator-{host.node_id}")
    if plan.keys:
        files[KEY_FILE] = "".join(f"{key}\n" for key in plan.keys)
    for name, text in files.items():
        write_user_file(host_directory / name, text.encode(), secret=True)
    host_name, _ = split_address(to_client_address(host.node_address))
    for name in daemon_names:
        # `quiesce certs` expects the issued certificates beside the authority.
        issue_certificate(authority, name, authority / name, days=CERTIFICATE_DAYS, hosts=[host_name])
        for path in sorted((authority / name).iterdir()):
            write_user_file(host_directory / CERTIFICATES_DIRECTORY / name / path.name, path.read_bytes(), secret=True)
    write_user_file(host_directory / AUTHORITY, (authority / AUTHORITY).read_bytes())
    # The operator's copy may keep these modes, and `quiesce web` runs as another user than the daemons.
    for path, mode in ((host_directory / AUTHORITY, 0o644), (host_directory, 0o755)):
        path.chmod(mode)
        fsync(path)


def _format_node_config(plan: ClusterPlan, host: Host) -> str:
    first_start: dict[str, object] = {
        "cluster_name": plan.name,
        "members": format_members({member.node_id: member.node_address for member in plan.hosts}),
        "repository": plan.repositories[DEFAULT_REPOSITORY],
    }
    first_start |= {"await_restore": True} if plan.await_restore else {}
    first_start |= {"staging": True} if plan.staging else {}
    return "\n".join(
        (
            f"# Node {host.node_id} of cluster {plan.name}, from `quiesce init`. All keys: docs/reference/settings.md",
            *_format_toml_pairs({"node_id": host.node_id, "data": _DATA_DIRECTORY}),
            *_format_daemon_settings(plan, f"node-{host.node_id}", host.node_address),
            "",
            "# For the first start. If the repository has snapshots of the cluster, a node without data waits for",
            "# `quiesce restore --at end`. These lines can stay, but `join` replaces `members`.",
            *_format_toml_pairs(first_start),
            "",
        )
    )


def _format_coordinator_config(plan: ClusterPlan, host: Host) -> str:
    other_repositories = dict(plan.repositories)
    default_repository = other_repositories.pop(DEFAULT_REPOSITORY)
    alarms = {"webhook": plan.alarms.webhook} if plan.alarms.webhook else {}
    alarms |= {f"heartbeats.{policy}": url for policy, url in plan.alarms.heartbeats.items()}
    if plan.standby_heartbeat:
        alarms["standby_heartbeat"] = plan.standby_heartbeat
    return "\n".join(
        (
            f"# A coordinator of cluster {plan.name}, from `quiesce init`. All keys: docs/reference/settings.md",
            *_format_daemon_settings(plan, f"coordinator-{host.node_id}", host.coordinator_address),
            *_format_toml_pairs({"cluster": plan.node_addresses, "repository": default_repository}),
            # Not a table: a key that is added at the end of the file would belong to it.
            *_format_toml_pairs({f"repositories.{name}": address for name, address in other_repositories.items()}),
            "",
            "# The alarms `webhook` and `heartbeats.POLICY`: docs/guide/monitoring.md. Change them on all",
            "# coordinators, and in the recovery kit: see `quiesce repository kit write --help`.",
            *_format_toml_pairs(alarms),
            "",
        )
    )


def _format_daemon_settings(plan: ClusterPlan, daemon_name: str, address: str) -> list[str]:
    settings = {"listen": _choose_listen_address(address), "advertise": address}
    settings["certificates"] = f"{CERTIFICATES_DIRECTORY}/{daemon_name}"
    settings |= {"key_file": KEY_FILE} if plan.keys else {}
    return _format_toml_pairs({**settings, "log_format": "json"})


def _choose_listen_address(address: str) -> str:
    name, _, port = address.rpartition(":")
    try:
        ip_address(name.strip("[]"))
    except ValueError:
        # On its own machine, a name often means a loopback address.
        return f"0.0.0.0:{port}"
    return address


def _format_toml_pairs(values: Mapping[str, object]) -> list[str]:
    # JSON's texts, numbers and booleans are valid TOML.
    return [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in values.items()]
