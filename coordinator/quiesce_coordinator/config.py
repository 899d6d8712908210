"""The configuration of a coordinator: one list of keys for the file, the flags and the environment."""

from __future__ import annotations

import os
import re
import socket
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from quiesce.addresses import join_address, split_address
from quiesce.errors import InvalidConfiguration, UnsupportedAddress
from quiesce.text import DAY_MS
from quiesce_coordinator.jobs.backup.timeouts import MAX_LEASE_MS, MIN_LEASE_MS, JobTimeouts
from quiesce_coordinator.policies.spec import is_policy_name
from quiesce_core.base.paths import (
    DEFAULT_REPOSITORY,
    parse_named_repositories,
    parse_optional_repository,
    resolve_local_path,
    strip_profile,
)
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
    parse_optional_directory,
    parse_size_setting,
    parse_values,
    resolve_certificates_directory,
)

_HTTP_SCHEMES = ("http://", "https://")
_MAX_URL_CHARACTERS = 4_096


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """The configuration after parsing. `KEYS` describes the keys of the same names."""

    listen: str
    # Empty: the value of `listen`.
    advertise: str
    cluster: Sequence[str]
    # Empty: no metrics endpoint.
    metrics: str
    # The address for reports of conditions. It may contain a secret. Empty: no reports.
    webhook: str
    # The address that is called after each snapshot, by the name of the policy. It may contain a secret.
    heartbeats: Mapping[str, str]
    # The address that a healthy standby calls regularly. It may contain a secret. Empty: none.
    standby_heartbeat: str
    external_alarms: bool
    databases_without_backup: Sequence[str]
    # The addresses of all repositories that this coordinator and its nodes use, by name. They have no profiles.
    repositories: Mapping[str, str]
    # For each of these addresses, the address with its profile.
    profiled_addresses: Mapping[str, str]
    # The directory for all temporary files, including the nodes of restore drills.
    spool_directory: Path
    # The maximum total bytes of the files of imports and exports.
    spool_limit: int
    max_imports_exports: int
    timeouts: JobTimeouts
    garbage_grace_ms: int
    # The maximum bytes per second of all copies to other repositories together; 0: no limit.
    copy_rate_limit: int
    # Each byte in the repositories of policies is read once in this time; 0: never.
    scrub_period_ms: int
    # None: no TLS.
    certificates: Path | None
    insecure: bool
    # None: the variable QUIESCE_KEY_FILE decides.
    key_file: Path | None
    log_format: str
    log_level: str

    @property
    def own_address(self) -> str:
        """The address at which clients reach this coordinator."""
        return self.advertise or self.listen

    @property
    def own_name(self) -> str:
        """It stays the same after a restart, so that the coordinator need not wait until its own lease ends."""
        return f"{socket.gethostname()} {self.own_address}"


def _parse_scrub_period(key: str, value: object) -> int:
    return 0 if str(value) in ("0", "0s", "off") else make_duration_parser(1_000, 365 * DAY_MS)(key, value)


def _parse_address(key: str, value: object) -> str:
    # Unlike the address of a node, this one may have port 0: any free port.
    try:
        return join_address(*split_address(str(value).strip()))
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{key}: {error}") from None


def _parse_optional_address(key: str, value: object) -> str:
    return _parse_address(key, value) if str(value).strip() else ""


def _parse_list(_key: str, value: object) -> tuple[str, ...]:
    entries = value if isinstance(value, list | tuple) else str(value).split(",")
    return tuple(filter(None, (str(entry).strip() for entry in entries)))


def _parse_addresses(key: str, value: object) -> tuple[str, ...]:
    if not (addresses := tuple(dict.fromkeys(_parse_address(key, entry) for entry in _parse_list(key, value)))):
        raise InvalidConfiguration(detail=f"{key}: the address is missing")
    return addresses


def _index_profiled_addresses(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the configured addresses by their form without a profile. A repository can have only one profile."""
    profiled_addresses: dict[str, str] = {}
    for name, address in addresses.items():
        if (earlier_address := profiled_addresses.setdefault(strip_profile(address), address)) != address:
            detail = f"repositories: {name}: {address} is the same repository as {earlier_address}. Use one profile"
            raise InvalidConfiguration(detail=detail)
    return profiled_addresses


def parse_secret_url(key: str, value: object) -> str:
    """Return the address in a value, or in the file that it names. No error may show the address, or parts of it."""
    text = str(value).strip()
    if not text:
        return ""
    try:
        if not text.startswith(_HTTP_SCHEMES):
            with resolve_local_path(text).open() as file:
                # The path may name a device, which could be endless.
                text = file.read(_MAX_URL_CHARACTERS).strip()
        url = urlsplit(text)
        valid = text.startswith(_HTTP_SCHEMES) and url.hostname and url.port != 0 and "@" not in url.netloc
    except OSError as error:
        raise InvalidConfiguration(detail=f"{key}: the file cannot be read: {error.strerror}") from None
    except (ValueError, UnsupportedAddress):
        valid = False
    if not valid or re.search(r"[^!-~]", text):
        raise InvalidConfiguration(detail=f"{key}: it must be an address with http or https, or a file with one")
    return text


def parse_heartbeats(key: str, value: object) -> dict[str, str]:
    """Return the addresses in a table, or in a text such as `nightly=URL,hourly=FILE`, by the name of the policy."""
    if isinstance(value, Mapping):
        pairs = [(str(name), url) for name, url in value.items()]
    else:
        parts = [part.partition("=") for part in str(value).split(",") if part.strip()]
        pairs = [(name.strip(), url) for name, _, url in parts]
    urls: dict[str, str] = {}
    for name, url in pairs:
        # The error does not show the name. If the name was forgotten, this is the secret address.
        if not is_policy_name(name) or name in urls or not str(url).strip():
            raise InvalidConfiguration(detail=f"{key}: it must name each policy once, with its URL: POLICY=URL,…")
        urls[name] = parse_secret_url(f"{key}: {name}", url)
    return urls


KEYS = (
    ConfigKey("listen", _parse_address, "127.0.0.1:7100", "Address to listen on.", "HOST:PORT"),
    ConfigKey(
        "advertise", _parse_optional_address, "",
        "Address for clients and other coordinators (default: --listen).", "HOST:PORT",
    ),
    ConfigKey("metrics", _parse_optional_address, "", "Address for Prometheus metrics (default: none).", "HOST:PORT"),
    ConfigKey("webhook", parse_secret_url, "",
        "URL for alerts, such as missed backups, or a file with it.", "URL"),
    ConfigKey("heartbeats", parse_heartbeats, "", "URLs to call after each snapshot: POLICY=URL,…", "LIST"),
    ConfigKey("standby_heartbeat", parse_secret_url, "",
        "URL that a healthy standby calls every 30 s, or a file with it.", "URL", rare=True),
    ConfigKey("external_alarms", parse_boolean, False,
        "No webhook or heartbeat is needed, for example with Prometheus.", FLAG, rare=True),
    ConfigKey("databases_without_backup", _parse_list, "", "Databases that need no policy.", "NAME,…", rare=True),
    ConfigKey(
        "cluster", _parse_addresses, "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
        "Nodes of the cluster. The coordinator finds the others.", "HOST:PORT,…",
    ),
    ConfigKey("repository", parse_optional_repository, "",
        "Default repository for snapshots. All nodes need access to it.", "ADDRESS"),
    ConfigKey("repositories", parse_named_repositories, "", "Other repositories: NAME=ADDRESS,…", "LIST"),
    ConfigKey(
        "spool_directory", parse_optional_directory, "",
        "Directory for restore drills, recoveries, imports and exports (default: a temporary one).", "DIR",
    ),
    ConfigKey("spool_limit", parse_size_setting, "16GiB",
        "Maximum total size of the files of imports and exports.", SIZE, rare=True),
    ConfigKey("max_imports_exports", make_integer_parser(0, 64), 4, "Maximum number of imports and exports at a time.",
        rare=True),
    ConfigKey(
        "lease", make_duration_parser(MIN_LEASE_MS, MAX_LEASE_MS), "30s",
        "A drained replica returns to service after this time, even if the coordinator dies.", DURATION,
    ),
    ConfigKey("stall_timeout", make_duration_parser(1_000, DAY_MS), "2m",
        "Maximum time without progress of a backup or repository.", DURATION, rare=True),
    ConfigKey(
        "garbage_grace", make_duration_parser(3_600_000, 365 * DAY_MS), "24h",
        "Time that unused objects stay in the repository.", DURATION, rare=True,
    ),
    ConfigKey("copy_rate_limit", parse_size_setting, "0",
        "Maximum bytes per second of all copies (default: no limit).", SIZE, rare=True),
    ConfigKey(
        "scrub_period", _parse_scrub_period, "7d",
        "Time in which all bytes in the repositories of policies are read once. 0 or off: none are read.", rare=True,
    ),
    *SECURITY_KEYS,
    *LOG_KEYS,
)  # fmt: skip


def parse_coordinator_config(values: Mapping[str, object]) -> CoordinatorConfig:
    """Return the configuration for these values. Keys that are missing or None get their defaults.

    Raises:
        InvalidConfiguration: a value is malformed. The error names its key.
    """
    parsed = parse_values(KEYS, values)
    default_repository = {DEFAULT_REPOSITORY: parsed["repository"]} if parsed["repository"] else {}
    addresses = default_repository | parsed["repositories"]
    return CoordinatorConfig(
        listen=parsed["listen"],
        advertise=parsed["advertise"],
        metrics=parsed["metrics"],
        webhook=parsed["webhook"],
        heartbeats=parsed["heartbeats"],
        standby_heartbeat=parsed["standby_heartbeat"],
        external_alarms=parsed["external_alarms"],
        databases_without_backup=parsed["databases_without_backup"],
        cluster=parsed["cluster"],
        repositories={name: strip_profile(address) for name, address in addresses.items()},
        profiled_addresses=_index_profiled_addresses(addresses),
        spool_directory=parsed["spool_directory"] or _get_default_spool_directory(parsed["listen"]),
        spool_limit=parsed["spool_limit"],
        max_imports_exports=parsed["max_imports_exports"],
        timeouts=JobTimeouts(lease_ms=parsed["lease"], stall_ms=parsed["stall_timeout"]),
        garbage_grace_ms=parsed["garbage_grace"],
        copy_rate_limit=parsed["copy_rate_limit"],
        scrub_period_ms=parsed["scrub_period"],
        certificates=resolve_certificates_directory(parsed),
        insecure=parsed["insecure"],
        key_file=parsed["key_file"],
        log_format=parsed["log_format"],
        log_level=parsed["log_level"],
    )


def _get_default_spool_directory(listen: str) -> Path:
    # No other coordinator on this machine uses it.
    name = listen.replace(":", "-").replace("[", "").replace("]", "")
    return Path(tempfile.gettempdir()) / f"quiesce-spool-{os.geteuid()}-{name}"
