"""The configuration of a node daemon: one list of keys for the file, the flags and the environment."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from quiesce.addresses import (
    parse_address,
    parse_cluster_name,
    parse_members,
    parse_node_address,
    parse_node_id,
    to_client_address,
)
from quiesce.errors import InvalidConfiguration
from quiesce.text import DAY_MS, format_size
from quiesce_core.base.paths import parse_optional_repository
from quiesce_core.daemon.configuration import (
    DURATION,
    FLAG,
    LOG_KEYS,
    SECURITY_KEYS,
    SIZE,
    ConfigKey,
    make_duration_parser,
    make_integer_parser,
    parse_boolean,
    parse_directory,
    parse_seconds,
    parse_size_setting,
    parse_text,
    parse_values,
    resolve_certificates_directory,
)

DEFAULT_BASE_PORT = 7100
# A slower sender would look like one that hangs.
_MIN_RATE = 1 << 18
_MIN_MEMORY_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The configuration after parsing. `KEYS` describes the keys of the same names."""

    node_id: int
    data: Path
    listen: str
    advertise: str
    # Empty: no metrics endpoint.
    metrics: str
    # Empty: the values come from the data directory or from a restore.
    members: Mapping[int, str]
    cluster_name: str
    # Addresses of members of the cluster that a new node joins; empty: it does not join a cluster.
    join: tuple[str, ...]
    # Whether a new node asks for a vote.
    promote: bool
    # None: backups never choose this node.
    backup_priority: int | None
    await_restore: bool
    exit_if_lost: bool
    staging: bool
    # The address at which a new node looks for snapshots of its cluster. Empty: it does not look.
    repository: str
    # None: no TLS and no users.
    certificates: Path | None
    # None: the variable QUIESCE_KEY_FILE decides.
    key_file: Path | None
    insecure: bool
    log_format: str
    log_level: str
    # Milliseconds.
    election_timeout: int
    require_leader_within: float
    max_requests: int
    max_scans: int
    scan_stall: float
    max_lag_entries: int
    checkpoint_rate: int
    # Bytes. None: the default, which depends on the size of the disk.
    log_retention: int | None
    cache_size: int
    # 0: the default, which depends on the number of processors.
    restore_workers: int
    # Bytes. None: the default, which depends on the size of the disk.
    disk_reserve: int | None
    # Bytes. None: half of the reserve, 512 MiB at most.
    disk_ballast: int | None
    # Bytes. None: the default, which depends on the size of the disk.
    change_log_limit: int | None
    # Milliseconds.
    scrub_period: int
    self_repair: bool
    drain_grace: float


def _parse_path(key: str, value: object) -> Path:
    if isinstance(value, Path):
        return value
    return parse_directory(key, str(value))


def _parse_optional_address(key: str, value: object) -> str:
    return parse_address(key, parse_text(key, value)) if value else ""


def _parse_optional_node_address(key: str, value: object) -> str:
    return parse_node_address(key, parse_text(key, value)) if value else ""


def _parse_optional_members(key: str, value: object) -> Mapping[int, str]:
    return parse_members(key, value) if value else {}


def _parse_join_addresses(key: str, value: object) -> tuple[str, ...]:
    parts = value if isinstance(value, list | tuple) else parse_text(key, value).split(",") if value else ()
    return tuple(dict.fromkeys(to_client_address(parse_node_address(key, parse_text(key, part))) for part in parts))


def _parse_cluster_name(key: str, value: object) -> str:
    name = parse_text(key, value)
    return parse_cluster_name(key, name) if name else ""


def _parse_backup_priority(key: str, value: object) -> int | None:
    return None if value == "never" else make_integer_parser(-1000, 1000)(key, value)


def _parse_rate(key: str, value: object) -> int:
    """Return a rate in bytes per second; 0: no limit."""
    bytes_per_s: int = parse_size_setting(key, value)
    if 0 < bytes_per_s < _MIN_RATE:
        raise InvalidConfiguration(detail=f"{key}: {value} is less than {format_size(_MIN_RATE)} per second")
    return bytes_per_s


def _parse_change_log_limit(key: str, value: object) -> int | None:
    limit_bytes = _parse_optional_size(key, value)
    if limit_bytes == 0:
        raise InvalidConfiguration(detail=f"{key}: it must be more than 0")
    return limit_bytes


def _parse_memory_size(key: str, value: object) -> int:
    size_bytes: int = parse_size_setting(key, value)
    if size_bytes < _MIN_MEMORY_BYTES:
        raise InvalidConfiguration(detail=f"{key}: {value} is less than {format_size(_MIN_MEMORY_BYTES)}")
    return size_bytes


def _parse_log_retention(key: str, value: object) -> int | None:
    return None if value == "" else _parse_memory_size(key, value)


def _parse_optional_size(key: str, value: object) -> int | None:
    return None if value == "" else parse_size_setting(key, value)


KEYS = (
    ConfigKey("node_id", parse_node_id, None, "Id of this node. Never use an id twice in a cluster.", "ID"),
    ConfigKey("data", _parse_path, None, "Data directory. The node creates it.", "DIR"),
    ConfigKey(
        "listen", _parse_optional_node_address, "",
        "Address to listen on. Nodes use PORT+10000, or PORT of HOST:PORT@PORT.  [default: 127.0.0.1:<7100+id>]",
        "HOST:PORT",
    ),
    ConfigKey("advertise", _parse_optional_node_address, "", "Address for clients and nodes (default: --listen).",
        "HOST:PORT"),
    ConfigKey("metrics", _parse_optional_address, "", "Address for Prometheus metrics (default: none).", "HOST:PORT"),
    ConfigKey("members", _parse_optional_members, "", "All nodes of a new cluster, with this one.", "ID=HOST:PORT,…"),
    ConfigKey("cluster_name", _parse_cluster_name, "", "Name of a new cluster, the same on all its nodes.", "NAME"),
    ConfigKey("join", _parse_join_addresses, "", "Join a cluster, after `quiesce nodes add`.", "HOST:PORT,…"),
    ConfigKey("promote", parse_boolean, False, "After joining, become a voter as soon as possible.", FLAG),
    ConfigKey("backup_priority", _parse_backup_priority, 0,
        "Backups prefer the node with the highest priority. With `never`, they do not choose this node.", rare=True),
    ConfigKey("await_restore", parse_boolean, False, "If there is no data, wait for `quiesce restore`.", FLAG),
    ConfigKey("exit_if_lost", parse_boolean, False,
        "If the data is lost or damaged, exit instead of waiting for a replacement.", FLAG, rare=True),
    ConfigKey("staging", parse_boolean, False, "Every restore into this node is one with --staging.", FLAG, rare=True),
    ConfigKey(
        "repository", parse_optional_repository, "",
        "If there is no data, but this repository has snapshots of the cluster, wait for `quiesce restore`.", "ADDRESS",
        rare=True,
    ),
    *SECURITY_KEYS,
    *LOG_KEYS,
    ConfigKey(
        "election_timeout", make_duration_parser(200, 60_000), "1s",
        "A node that does not hear from the leader starts an election after one to two times this duration.", DURATION,
        rare=True,
    ),
    ConfigKey(
        "require_leader_within", parse_seconds, "0s",
        "Exit after this time without a leader (default: continue to try).", DURATION, rare=True,
    ),
    ConfigKey("max_requests", make_integer_parser(1, 1_000_000), 4096,
        "Maximum number of client requests at a time.", rare=True),
    ConfigKey("max_scans", make_integer_parser(1, 10_000), 64, "Maximum number of scans and queries among them.",
        rare=True),
    ConfigKey(
        "scan_stall", parse_seconds, "60s",
        "End a scan or query if its client reads nothing for this time.", DURATION, rare=True,
    ),
    ConfigKey(
        "max_lag_entries", make_integer_parser(1, 1_000_000_000), 10_000,
        "Drain no node while a voter is more log entries behind than this.", rare=True,
    ),
    ConfigKey(
        "checkpoint_rate", _parse_rate, "32MiB",
        "Maximum bytes per second that this node sends to nodes that need the whole store.", SIZE, rare=True,
    ),
    ConfigKey(
        "log_retention", _parse_log_retention, "",
        "Size of the log that is kept, on disk and in memory, for nodes that are behind or down.  "
        "[default: 256MiB, or less on a small disk]",
        SIZE, rare=True,
    ),
    ConfigKey("cache_size", _parse_memory_size, "64MiB", "Memory for blocks of the store.", SIZE, rare=True),
    ConfigKey("restore_workers", make_integer_parser(0, 64), 0,
        "Processes that load a snapshot. 0: one for each processor, at most 4.", rare=True),
    ConfigKey(
        "disk_reserve", _parse_optional_size, "",
        "Free space that the node keeps on its disk.  [default: 1GiB, or 5 % of a small disk]", SIZE,
    ),
    ConfigKey(
        "disk_ballast", _parse_optional_size, "",
        "Size of a file that the node removes if its disk is full.  [default: 512MiB, or half of a smaller reserve]",
        SIZE, rare=True,
    ),
    ConfigKey(
        "change_log_limit", _parse_change_log_limit, "",
        "Size of the change log above which its oldest changes are lost.  [default: 8GiB, or a tenth of the disk]",
        SIZE, rare=True,
    ),
    ConfigKey(
        "scrub_period", make_duration_parser(1_000, 365 * DAY_MS), "7d",
        "Time within which the scrub finds damage in the store. It reads the store twice in this time.", DURATION,
        rare=True,
    ),
    ConfigKey("self_repair", parse_boolean, True,
        "Replace a damaged or diverged store with a copy from the other nodes.", FLAG, rare=True),
    ConfigKey("drain_grace", parse_seconds, "5s",
        "Time for running calls to finish when an operator drains or stops the node.", DURATION, rare=True),
)  # fmt: skip


def parse_node_config(values: Mapping[str, object]) -> NodeConfig:
    """Return the configuration for these values. Keys that are missing or None get their defaults.

    Raises:
        InvalidConfiguration: a key is missing, malformed, or contradicts another one. The error names it.
    """
    parsed = parse_values(KEYS, values)
    node_id = parsed["node_id"]
    members = parsed["members"]
    if members and node_id not in members:
        raise InvalidConfiguration(detail=f"members: node {node_id} (node_id) is missing")
    parsed["listen"] = parsed["listen"] or parse_node_address("listen", f"127.0.0.1:{DEFAULT_BASE_PORT + node_id}")
    parsed["advertise"] = parsed["advertise"] or members.get(node_id) or parsed["listen"]
    if members and members[node_id] != parsed["advertise"]:
        raise InvalidConfiguration(
            detail=f"advertise: {parsed['advertise']} is not this node's address in members, {members[node_id]}"
        )
    parsed["certificates"] = resolve_certificates_directory(parsed)
    return NodeConfig(**parsed)
