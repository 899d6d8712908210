"""The node's settings. `KEYS` defines each one for the configuration file, the command line and the environment."""

import re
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
    RATE,
    SECURITY_KEYS,
    SIZE,
    ConfigKey,
    make_duration_parser,
    make_integer_parser,
    parse_boolean,
    parse_directory,
    parse_rate_setting,
    parse_seconds,
    parse_size_setting,
    parse_text,
    parse_values,
    resolve_certificates_directory,
)

DEFAULT_BASE_PORT = 7100
# In bytes per second. A slower state transfer would be mistaken for a stalled one.
_MIN_RATE = 1 << 18
_MIN_MEMORY_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The parsed configuration. Each field is described by the entry with the same name in `KEYS`."""

    node_id: int
    data: Path
    listen: str
    advertise: str
    # Empty if the metrics endpoint is disabled.
    metrics: str
    # If these two are empty, their values come from the data directory or from a restore.
    members: Mapping[int, str]
    cluster_name: str
    # Member addresses of the existing cluster that a new node joins, if any.
    join: tuple[str, ...]
    # Whether a new node asks to become a voter.
    promote: bool
    # None if backups must never choose this node.
    backup_priority: int | None
    await_restore: bool
    exit_if_lost: bool
    staging: bool
    standby: bool
    # The repository in which a new node looks for snapshots of its cluster. Empty to skip the check.
    repository: str
    # Empty if a new cluster starts without users.
    first_admin_token_hash: str
    # None disables TLS and user accounts.
    certificates: Path | None
    # None falls back to the environment variable QUIESCE_KEY_FILE.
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
    # In bytes. None selects a default based on the disk size.
    log_retention: int | None
    cache_size: int
    # 0 selects a default based on the number of CPUs.
    restore_workers: int
    # In bytes. None selects a default based on the disk size.
    disk_reserve: int | None
    # In bytes. None selects half of the reserve, up to 512 MiB.
    disk_ballast: int | None
    # In bytes. None selects a default based on the disk size.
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
    """Parse a list or a comma-separated string into client addresses, without duplicates."""
    if not value:
        return ()
    parts = value if isinstance(value, list | tuple) else parse_text(key, value).split(",")
    addresses = (to_client_address(parse_node_address(key, parse_text(key, part))) for part in parts)
    return tuple(dict.fromkeys(addresses))


def _parse_cluster_name(key: str, value: object) -> str:
    name = parse_text(key, value)
    return parse_cluster_name(key, name) if name else ""


def _parse_token_hash(key: str, value: object) -> str:
    token_hash = parse_text(key, value).lower()
    if token_hash and re.fullmatch(r"[0-9a-f]{64}", token_hash) is None:
        # The message omits the value, which may be the token itself.
        raise InvalidConfiguration(detail=f"{key}: the value must be a SHA-256 hash, as 64 hexadecimal digits")
    return token_hash


def _parse_backup_priority(key: str, value: object) -> int | None:
    return None if value == "never" else make_integer_parser(-1000, 1000)(key, value)


def _parse_rate(key: str, value: object) -> int:
    """Parse a rate in bytes per second, where 0 means unlimited."""
    bytes_per_s: int = parse_rate_setting(key, value)
    if 0 < bytes_per_s < _MIN_RATE:
        raise InvalidConfiguration(detail=f"{key}: {value} is below the minimum of {format_size(_MIN_RATE)} per second")
    return bytes_per_s


def _parse_change_log_limit(key: str, value: object) -> int | None:
    limit_bytes = _parse_optional_size(key, value)
    if limit_bytes == 0:
        raise InvalidConfiguration(detail=f"{key}: the value must be greater than 0")
    return limit_bytes


def _parse_memory_size(key: str, value: object) -> int:
    size_bytes: int = parse_size_setting(key, value)
    if size_bytes < _MIN_MEMORY_BYTES:
        raise InvalidConfiguration(detail=f"{key}: {value} is below the minimum of {format_size(_MIN_MEMORY_BYTES)}")
    return size_bytes


def _parse_log_retention(key: str, value: object) -> int | None:
    return None if value == "" else _parse_memory_size(key, value)


def _parse_optional_size(key: str, value: object) -> int | None:
    return None if value == "" else parse_size_setting(key, value)


KEYS = (
    ConfigKey("node_id", parse_node_id, None, "Unique id of this node. Never reuse an id within a cluster.", "ID"),
    ConfigKey("data", _parse_path, None, "Data directory. Created if it does not exist.", "DIR"),
    ConfigKey(
        "listen", _parse_optional_node_address, "",
        "Address to listen on. Peer traffic uses PORT+10000; override it with HOST:PORT@PEER_PORT.  "
        "[default: 127.0.0.1:<7100+id>]",
        "HOST:PORT",
    ),
    ConfigKey(
        "advertise", _parse_optional_node_address, "",
        "Address that clients and other nodes use to reach this node (default: --listen).", "HOST:PORT",
    ),
    ConfigKey(
        "metrics", _parse_optional_address, "",
        "Serve Prometheus metrics on this address (default: disabled).", "HOST:PORT",
    ),
    ConfigKey(
        "members", _parse_optional_members, "",
        "Initial members of a new cluster, including this node.", "ID=HOST:PORT,…",
    ),
    ConfigKey("cluster_name", _parse_cluster_name, "", "Name of a new cluster. Must be the same on all nodes.", "NAME"),
    ConfigKey(
        "join", _parse_join_addresses, "",
        "Join the cluster at these addresses. The node then waits for `quiesce nodes add`.", "HOST:PORT,…",
    ),
    ConfigKey("promote", parse_boolean, False, "After joining, become a voter as soon as possible.", FLAG),
    ConfigKey(
        "backup_priority", _parse_backup_priority, 0,
        "Backups prefer the node with the highest priority. Use `never` to exclude this node.", rare=True,
    ),
    ConfigKey("await_restore", parse_boolean, False, "If the node has no data, wait for `quiesce restore`.", FLAG),
    ConfigKey(
        "exit_if_lost", parse_boolean, False,
        "Exit if the node's data is lost or damaged, instead of waiting for `quiesce nodes replace`.", FLAG, rare=True,
    ),
    ConfigKey(
        "staging", parse_boolean, False,
        "Treat every restore into this node as `quiesce restore --staging`.", FLAG, rare=True,
    ),
    ConfigKey(
        "standby", parse_boolean, False,
        "This site is a standby. If the node has no data, accept only `quiesce restore --standby`.", FLAG, rare=True,
    ),
    ConfigKey(
        "repository", parse_optional_repository, "",
        "Repository to check when the node starts without data. If it contains snapshots of this cluster, wait for "
        "`quiesce restore` instead of creating an empty cluster.",
        "ADDRESS", rare=True,
    ),
    ConfigKey(
        "first_admin_token_hash", _parse_token_hash, "",
        "SHA-256 hash of a token. A new cluster creates the user `first-admin` with this token, only once. A restored "
        "cluster ignores this setting.",
        "HASH", rare=True,
    ),
    *SECURITY_KEYS,
    *LOG_KEYS,
    ConfigKey(
        "election_timeout", make_duration_parser(200, 60_000), "1s",
        "How long to wait for the leader before starting an election. The actual timeout is randomized, up to twice "
        "this value.",
        DURATION, rare=True,
    ),
    ConfigKey(
        "require_leader_within", parse_seconds, "0s",
        "Exit if no leader is found within this time after startup (default: keep trying).", DURATION, rare=True,
    ),
    ConfigKey(
        "max_requests", make_integer_parser(1, 1_000_000), 4096,
        "Maximum number of concurrent client requests.", rare=True,
    ),
    ConfigKey(
        "max_scans", make_integer_parser(1, 10_000), 64,
        "Maximum number of concurrent scans and queries. They also count towards --max-requests.", rare=True,
    ),
    ConfigKey(
        "scan_stall", parse_seconds, "60s",
        "Cancel a scan or query if its client stops reading for this long.", DURATION, rare=True,
    ),
    ConfigKey(
        "max_lag_entries", make_integer_parser(1, 1_000_000_000), 10_000,
        "Refuse to drain a node while a voter lags by more than this many log entries.", rare=True,
    ),
    ConfigKey(
        "checkpoint_rate", _parse_rate, "32MiB",
        "Bandwidth limit, in bytes per second, for sending a full copy of the store to other nodes.", RATE, rare=True,
    ),
    ConfigKey(
        "log_retention", _parse_log_retention, "",
        "Maximum disk space for the Raft log that is kept so that lagging or offline nodes can catch up.  "
        "[default: a quarter of the file system]",
        SIZE, rare=True,
    ),
    ConfigKey("cache_size", _parse_memory_size, "64MiB", "Size of the store's block cache.", SIZE, rare=True),
    ConfigKey(
        "restore_workers", make_integer_parser(0, 64), 0,
        "Number of processes that load a snapshot during a restore. 0 means one per CPU, up to 8.", rare=True,
    ),
    ConfigKey(
        "disk_reserve", _parse_optional_size, "",
        "Amount of disk space to keep free.  [default: 1GiB, or 5 % of a small disk]", SIZE,
    ),
    ConfigKey(
        "disk_ballast", _parse_optional_size, "",
        "Size of the ballast file, which the node deletes to free space when its disk is full.  "
        "[default: half of the disk reserve, up to 512MiB]",
        SIZE, rare=True,
    ),
    ConfigKey(
        "change_log_limit", _parse_change_log_limit, "",
        "Maximum size of the change log. Beyond it, the oldest changes are deleted even if they are not archived.  "
        "[default: a tenth of the disk, up to 8GiB]",
        SIZE, rare=True,
    ),
    ConfigKey(
        "scrub_period", make_duration_parser(1_000, 365 * DAY_MS), "7d",
        "Maximum time for the background scrub to detect corruption. It reads the entire store twice per period.",
        DURATION, rare=True,
    ),
    ConfigKey(
        "self_repair", parse_boolean, True,
        "Automatically replace a damaged or diverged store with a copy from the other nodes.", FLAG, rare=True,
    ),
    ConfigKey(
        "drain_grace", parse_seconds, "5s",
        "How long to wait for running requests when an operator drains or stops the node.", DURATION, rare=True,
    ),
)  # fmt: skip


def parse_node_config(values: Mapping[str, object]) -> NodeConfig:
    """Parse and validate raw settings. Settings that are missing or None get their defaults.

    Raises:
        InvalidConfiguration: a setting is missing or malformed, or conflicts with another setting.
    """
    parsed = parse_values(KEYS, values)
    node_id = parsed["node_id"]
    members = parsed["members"]
    if members and node_id not in members:
        raise InvalidConfiguration(detail=f"members: node {node_id} (node_id) is missing. Add this node to the list")

    parsed["listen"] = parsed["listen"] or parse_node_address("listen", f"127.0.0.1:{DEFAULT_BASE_PORT + node_id}")
    parsed["advertise"] = parsed["advertise"] or members.get(node_id) or parsed["listen"]
    if members and members[node_id] != parsed["advertise"]:
        raise InvalidConfiguration(
            detail=f"advertise: {parsed['advertise']} does not match this node's address in members "
            f"({members[node_id]})"
        )
    if parsed["standby"] and not parsed["join"]:
        # An empty cluster would be a second primary too.
        parsed["await_restore"] = True
    parsed["certificates"] = resolve_certificates_directory(parsed)
    return NodeConfig(**parsed)
