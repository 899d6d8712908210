"""Generates the per-host directories of `quiesce init`.

Each directory contains the configuration files, certificates and repository keys for one machine. The operator
copies its contents to /etc/quiesce on that machine.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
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
# One coordinator is active, and the second takes over if the first fails.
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
        """The coordinator's address, one port below the node's, or an empty string if this host runs no coordinator."""
        name, _, port = to_client_address(self.node_address).rpartition(":")
        return f"{name}:{int(port) - 1}" if self.node_id <= _COORDINATORS else ""


def parse_hosts(texts: Sequence[str]) -> list[Host]:
    """Parse the `--host` values and assign node ids, starting at 1.

    Each value is `HOST` or `HOST:PORT`. IPv6 addresses must be in brackets.

    Raises:
        InvalidConfiguration: a value is malformed, there are too many, or two daemons would have the same address.
    """
    if len(texts) > _MAX_HOSTS:
        raise InvalidConfiguration(detail=f"--host: too many hosts ({len(texts)}); the maximum is {_MAX_HOSTS}")

    hosts: list[Host] = []
    used_addresses: set[str] = set()
    for node_id, text in enumerate(texts, 1):
        has_port = ":" in text.rpartition("]")[2]
        address = parse_node_address("--host", text if has_port else f"{text}:{_NODE_PORT}")
        directory_name = text.strip().replace("[", "").replace("]", "").replace(":", "-")
        host = Host(node_id, address, directory_name)

        # The host name becomes a subdirectory of the output directory, so it must be safe to use as one.
        if "/" in text or directory_name.startswith(".") or directory_name == CERTIFICATES_DIRECTORY:
            raise InvalidConfiguration(detail=f"--host: `{text}` is not HOST or HOST:PORT")
        is_wildcard = to_client_address(address).startswith(("0.0.0.0:", "[::]:"))
        # A coordinator listens one port below its node, so node port 1 would give it port 0.
        if is_wildcard or host.coordinator_address.endswith(":0"):
            raise InvalidConfiguration(detail=f"--host: other hosts cannot connect to `{text}`")

        daemon_addresses = (to_client_address(address), to_internal_address(address), host.coordinator_address)
        # The coordinator address is empty on hosts that run only a node.
        for daemon_address in filter(None, daemon_addresses):
            if daemon_address.lower() in used_addresses:
                raise InvalidConfiguration(
                    detail=f"--host: two daemons would use {daemon_address}. Choose different ports, and note that a "
                    "coordinator listens on its node's port minus 1"
                )
            used_addresses.add(daemon_address.lower())
        hosts.append(host)
    return hosts


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """The cluster-wide settings from which `quiesce init` generates configuration files.

    Args:
        name: the cluster name.
        hosts: all hosts, or none if the cluster runs on Kubernetes.
        repositories: maps repository names to addresses, including the default repository.
        keys: the repository encryption keys. Empty if no repository is encrypted.
        alarms: the webhook and heartbeat URLs for the coordinators.
        await_restore: whether the nodes wait to be restored from a snapshot.
        staging: whether this is a staging cluster, which is restored without users.
        standby: whether the cluster follows the archive after the restore.
        standby_heartbeat: the value of the coordinator setting `standby_heartbeat`.
        helm_values: the operator's own Helm chart values, as YAML.
        first_admin_token_hash: the hash of the first administrator's token. Empty if the cluster is restored.
        min_lock_days: the lock period of each locked repository, by name.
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
    first_admin_token_hash: str = ""
    min_lock_days: Mapping[str, int] = field(default_factory=dict)

    @property
    def node_addresses(self) -> str:
        """The nodes' client addresses, separated by commas."""
        return ",".join(to_client_address(host.node_address) for host in self.hosts)

    @property
    def coordinator_addresses(self) -> str:
        """The addresses of the coordinators, separated by commas."""
        return ",".join(filter(None, (host.coordinator_address for host in self.hosts)))


def write_host_directory(directory: Path, plan: ClusterPlan, host: Host) -> None:
    """Write one host's configuration files, repository keys and newly issued certificates.

    They go into a subdirectory of `directory`, which must already contain the certificate authority.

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
        # Issue the certificate next to the authority, where `quiesce certs` expects it, then copy it to the host.
        issue_certificate(authority, name, authority / name, days=CERTIFICATE_DAYS, hosts=[host_name])
        for path in sorted((authority / name).iterdir()):
            write_user_file(host_directory / CERTIFICATES_DIRECTORY / name / path.name, path.read_bytes(), secret=True)
    write_user_file(host_directory / AUTHORITY, (authority / AUTHORITY).read_bytes())

    # `quiesce web` runs as a different user than the daemons, but must read the CA certificate. The operator may
    # preserve these permissions when copying the directory.
    for path, mode in ((host_directory / AUTHORITY, 0o644), (host_directory, 0o755)):
        path.chmod(mode)
        fsync(path)


def _format_node_config(plan: ClusterPlan, host: Host) -> str:
    """Return the contents of a host's `node.toml`."""
    first_start: dict[str, object] = {
        "cluster_name": plan.name,
        "members": format_members({member.node_id: member.node_address for member in plan.hosts}),
        "repository": plan.repositories[DEFAULT_REPOSITORY],
    }
    if plan.first_admin_token_hash:
        first_start["first_admin_token_hash"] = plan.first_admin_token_hash
    if plan.await_restore:
        first_start["await_restore"] = True
    if plan.staging:
        first_start["staging"] = True
    if plan.standby:
        first_start["standby"] = True
    restore_command = "quiesce restore --standby" if plan.standby else "quiesce restore --at end"
    return "\n".join(
        (
            f"# Node {host.node_id} of cluster {plan.name}, from `quiesce init`. All keys: docs/reference/settings.md",
            *_format_toml_pairs({"node_id": host.node_id, "data": _DATA_DIRECTORY}),
            *_format_daemon_settings(plan, f"node-{host.node_id}", host.node_address),
            "",
            "# Settings for the first start. If the repository contains snapshots of this cluster, a node without data",
            f"# waits for `{restore_command}`. You can keep these lines, but remove `members` if you set `join`.",
            *_format_toml_pairs(first_start),
            "",
        )
    )


def _format_coordinator_config(plan: ClusterPlan, host: Host) -> str:
    """Return the contents of a host's `coordinator.toml`."""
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
            # Use dotted keys, because a TOML table would capture any setting that is later appended to the file.
            *_format_toml_pairs({f"repositories.{name}": address for name, address in other_repositories.items()}),
            *_format_toml_pairs({f"min_lock_days.{name}": days for name, days in plan.min_lock_days.items()}),
            "",
            "# For the alarms `webhook` and `heartbeats.POLICY`, see docs/guide/monitoring.md. If you change them,",
            "# update all coordinators and the recovery kit: see `quiesce repository kit write --help`.",
            *_format_toml_pairs(alarms),
            "",
        )
    )


def _format_daemon_settings(plan: ClusterPlan, daemon_name: str, address: str) -> list[str]:
    settings = {"listen": _choose_listen_address(address), "advertise": address}
    settings["certificates"] = f"{CERTIFICATES_DIRECTORY}/{daemon_name}"
    if plan.keys:
        settings["key_file"] = KEY_FILE
    return _format_toml_pairs({**settings, "log_format": "json"})


def _choose_listen_address(address: str) -> str:
    name, _, port = address.rpartition(":")
    try:
        ip_address(name.strip("[]"))
    except ValueError:
        # A machine often resolves its own host name to a loopback address, so listen on all interfaces.
        return f"0.0.0.0:{port}"
    return address


def _format_toml_pairs(values: Mapping[str, object]) -> list[str]:
    # JSON strings, numbers and booleans are valid TOML.
    return [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in values.items()]
