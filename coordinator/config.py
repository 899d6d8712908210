"""The configuration of a coordinator: one list of keys for the file, the flags and the environment."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from coordinator.backup.model import MAX_BUDGET_MS, MAX_LEASE_MS, MIN_LEASE_MS, JobTimeouts
from quiesce.daemon.configuration import (
    DURATION,
    LOG_KEYS,
    SECURITY_KEYS,
    SIZE,
    Key,
    milliseconds,
    optional_directory,
    parse_values,
    protection,
    size,
    whole,
)
from quiesce.errors import InvalidConfiguration, UnsupportedAddress
from quiesce.paths import DEFAULT_REPOSITORY, configured_repository, local_path, named_repositories
from quiesce.text import DAY_MS

_HTTP = ("http://", "https://")
_URL_CHARACTERS = 4_096


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """The configuration after parsing. `KEYS` describes the keys of the same names."""

    listen: str
    # Empty: the value of `listen`.
    advertise: str
    cluster: Sequence[str]
    # Empty: no metrics endpoint.
    metrics: str
    # The address for reports about backups. It may contain a secret. Empty: no reports.
    webhook: str
    # The addresses of all repositories that this coordinator and its nodes use, by name.
    repositories: Mapping[str, str]
    # The directory for the temporary nodes of drills.
    drill_directory: Path
    # The directory for files of imports and exports, the maximum of their total bytes, and the maximum number of
    # transfers at a time.
    transfer_directory: Path
    transfer_limit: int
    transfers: int
    timeouts: JobTimeouts
    garbage_grace_ms: int
    # The maximum bytes per second of all copies to other repositories together; 0: no limit.
    copy_rate_limit: int
    # None: no TLS.
    certificates: Path | None
    log_format: str
    log_level: str


def _address(key: str, value: object) -> str:
    host, _, port = str(value).strip().rpartition(":")
    if not host or not port.isdigit() or int(port) > 65_535:
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not host:port")
    return f"{host}:{port}"


def _optional_address(key: str, value: object) -> str:
    return _address(key, value) if str(value).strip() else ""


def _addresses(key: str, value: object) -> tuple[str, ...]:
    listed = value if isinstance(value, list | tuple) else str(value).split(",")
    found = tuple(dict.fromkeys(_address(key, item) for item in listed if str(item).strip()))
    if not found:
        raise InvalidConfiguration(detail=f"{key}: the address is missing")
    return found


def _repository(key: str, value: object) -> str:
    return configured_repository(key, value) if value != "" else ""


def _budget(key: str, value: object) -> int:
    return milliseconds(1, MAX_BUDGET_MS)(key, value) if str(value).strip() else 0


def _webhook(key: str, value: object) -> str:
    """Return the address in a value, or in the file that it names. No error may show the address, or parts of it."""
    text = str(value).strip()
    if not text:
        return ""
    try:
        if not text.startswith(_HTTP):
            with local_path(text).open() as file:
                # The path may name a device, which could be endless.
                text = file.read(_URL_CHARACTERS).strip()
        place = urlsplit(text)
        valid = text.startswith(_HTTP) and place.hostname and place.port != 0 and "@" not in place.netloc
    except OSError as error:
        raise InvalidConfiguration(detail=f"{key}: the file cannot be read: {error.strerror}") from None
    except (ValueError, UnsupportedAddress):
        valid = False
    if not valid or re.search(r"[^!-~]", text):
        raise InvalidConfiguration(detail=f"{key}: it must be an address with http or https, or a file with one")
    return text


_wait = milliseconds(1_000, DAY_MS)
KEYS = (
    Key("listen", _address, "127.0.0.1:7100", "Address to listen on.", "HOST:PORT"),
    Key(
        "advertise", _optional_address, "",
        "Address for clients and other coordinators (default: --listen).", "HOST:PORT",
    ),
    Key("metrics", _optional_address, "", "Address for Prometheus metrics (default: none).", "HOST:PORT"),
    Key("webhook", _webhook, "", "URL for reports of failed and missed backups, or a file with it.", "URL"),
    Key(
        "cluster", _addresses, "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
        "Nodes of the cluster. The coordinator finds the others.", "HOST:PORT,…",
    ),
    Key("repository", _repository, "", "Default repository for snapshots. All nodes need access to it.", "ADDRESS"),
    Key("repositories", named_repositories, "", "Other repositories: NAME=ADDRESS,…", "LIST"),
    Key("drill_directory", optional_directory, "", "Directory for restore drills (default: a temporary one).", "DIR"),
    Key(
        "transfer_directory", optional_directory, "",
        "Directory for files of imports and exports (default: a temporary one).", "DIR",
    ),
    Key("transfer_limit", size, "16GiB", "Maximum total size of the files of imports and exports.", SIZE, rare=True),
    Key("transfers", whole(0, 64), 2, "Maximum number of imports and exports at a time.", rare=True),
    Key(
        "lease", milliseconds(MIN_LEASE_MS, MAX_LEASE_MS), "30s",
        "A drained replica returns to service after this time, even if the coordinator dies.", DURATION,
    ),
    Key(
        "latency_budget", _budget, "",
        "Slow backups down if the p99 latency of client calls exceeds this (default: no limit).", DURATION,
    ),
    Key("drain_timeout", _wait, "60s", "Maximum time until a replica is drained.", DURATION, rare=True),
    Key("checkpoint_timeout", _wait, "60s", "Maximum time to create a checkpoint.", DURATION, rare=True),
    Key("stall_timeout", _wait, "2m", "Maximum time without progress of a snapshot.", DURATION, rare=True),
    Key("publish_timeout", _wait, "10m", "Maximum time to lock and to publish a snapshot.", DURATION, rare=True),
    Key(
        "recover_timeout", _wait, "20s",
        "If a node is down, wait for this time before another replica is tried.", DURATION, rare=True,
    ),
    Key("attempts", whole(1, 10), 3, "Maximum number of replicas that a backup tries.", rare=True),
    Key(
        "garbage_grace", milliseconds(3_600_000, 365 * DAY_MS), "24h",
        "Time that unused objects stay in the repository.", DURATION, rare=True,
    ),
    Key("copy_rate_limit", size, "0", "Maximum bytes per second of all copies (default: no limit).", SIZE, rare=True),
    *SECURITY_KEYS,
    *LOG_KEYS,
)  # fmt: skip


def coordinator_config(values: Mapping[str, object]) -> CoordinatorConfig:
    """Return the configuration for these values. Keys that are missing or None get their defaults.

    Raises:
        InvalidConfiguration: a value is malformed. The error names its key.
    """
    parsed = parse_values(KEYS, values)
    timeouts = JobTimeouts(
        lease_ms=parsed["lease"],
        latency_budget_ms=parsed["latency_budget"],
        drain_ms=parsed["drain_timeout"],
        checkpoint_ms=parsed["checkpoint_timeout"],
        stall_ms=parsed["stall_timeout"],
        publish_ms=parsed["publish_timeout"],
        recover_ms=parsed["recover_timeout"],
        attempts=parsed["attempts"],
    )
    default = {DEFAULT_REPOSITORY: parsed["repository"]} if parsed["repository"] else {}
    return CoordinatorConfig(
        listen=parsed["listen"],
        advertise=parsed["advertise"],
        metrics=parsed["metrics"],
        webhook=parsed["webhook"],
        cluster=parsed["cluster"],
        repositories=default | parsed["repositories"],
        drill_directory=parsed["drill_directory"] or default_drill_directory(parsed["listen"]),
        transfer_directory=parsed["transfer_directory"] or _default_transfer_directory(parsed["listen"]),
        transfer_limit=parsed["transfer_limit"],
        transfers=parsed["transfers"],
        timeouts=timeouts,
        garbage_grace_ms=parsed["garbage_grace"],
        copy_rate_limit=parsed["copy_rate_limit"],
        certificates=protection(parsed),
        log_format=parsed["log_format"],
        log_level=parsed["log_level"],
    )


# Not beside the code that uses the directories: the command would import that code before `quick_imports`.
def default_drill_directory(listen: str) -> Path:
    """Return the default directory for drills: named after the listen address, among the system's temporary files."""
    name = listen.replace(":", "-").replace("[", "").replace("]", "")
    return Path(tempfile.gettempdir()) / f"quiesce-drills-{os.geteuid()}-{name}"


def _default_transfer_directory(listen: str) -> Path:
    # No other coordinator on this machine uses it.
    return Path(tempfile.gettempdir()) / f"quiesce-transfers-{os.geteuid()}-{listen.rpartition(':')[2]}"
