"""Coordinator settings. `KEYS` defines each one once, for the configuration file, the flags and the environment."""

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
from quiesce.text import DAY_MS, parse_retention_ms
from quiesce_coordinator.jobs.backup.steps import MIN_LEASE_MS, JobTimeouts
from quiesce_coordinator.scheduling.spec import is_policy_name
from quiesce_core.base.leases import MAX_LEASE_MS
from quiesce_core.base.paths import (
    DEFAULT_REPOSITORY,
    parse_named_repositories,
    parse_optional_repository,
    resolve_local_path,
    split_named_values,
    strip_profile,
)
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
    parse_optional_directory,
    parse_rate_setting,
    parse_size_setting,
    parse_values,
    resolve_certificates_directory,
)
from quiesce_core.repository.storage.format_file import MAX_LOCK_DAYS

_HTTP_SCHEMES = ("http://", "https://")
_MAX_URL_CHARACTERS = 4_096


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """The parsed coordinator settings. `KEYS` contains the defaults and the help texts."""

    listen: str
    # If empty, `listen` is advertised.
    advertise: str
    cluster: Sequence[str]
    # Empty disables the metrics endpoint.
    metrics: str
    # The URL that receives alerts, or empty. It may contain a secret.
    webhook: str
    # The URL to call after each snapshot, by policy name. The URLs may contain secrets.
    heartbeats: Mapping[str, str]
    # The URL that a healthy standby calls periodically, or empty. It may contain a secret.
    standby_heartbeat: str
    external_alarms: bool
    databases_without_backup: Sequence[str]
    # All repositories that this coordinator and its nodes use. Maps each name to the address without its profile.
    repositories: Mapping[str, str]
    # Maps each address in `repositories` to the configured address, which includes the profile.
    profiled_addresses: Mapping[str, str]
    # The shortest acceptable object lock period for each name in `repositories`. 0 if no locks are required.
    min_lock_days: Mapping[str, int]
    # The directory for all temporary files, including the data of restore drill nodes.
    spool_directory: Path
    # The maximum total size of import and export files, in bytes.
    spool_limit: int
    max_imports_exports: int
    timeouts: JobTimeouts
    garbage_grace_ms: int
    # The combined bandwidth limit for copies to other repositories, in bytes per second. 0 means unlimited.
    copy_rate_limit: int
    # The scrub reads all data in the policies' repositories once per period. 0 disables it.
    scrub_period_ms: int
    # None disables TLS.
    certificates: Path | None
    insecure: bool
    # If None, the QUIESCE_KEY_FILE environment variable is used.
    key_file: Path | None
    log_format: str
    log_level: str

    @property
    def own_address(self) -> str:
        """The address at which clients reach this coordinator."""
        return self.advertise or self.listen

    @property
    def own_name(self) -> str:
        """The coordinator's name. It is stable, so a restarted coordinator need not wait out its own lease."""
        return f"{socket.gethostname()} {self.own_address}"


def _parse_scrub_period(key: str, value: object) -> int:
    if str(value) in ("0", "0s", "off"):
        return 0
    parse_duration = make_duration_parser(1_000, 365 * DAY_MS)
    return parse_duration(key, value)


def _parse_address(key: str, value: object) -> str:
    # Unlike a node, a coordinator may use port 0, which selects any free port.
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
    addresses = [_parse_address(key, entry) for entry in _parse_list(key, value)]
    if not addresses:
        raise InvalidConfiguration(detail=f"{key}: at least one address is required")
    return tuple(dict.fromkeys(addresses))


def _index_profiled_addresses(addresses: Mapping[str, str]) -> dict[str, str]:
    """Map each address without its profile to the configured address. A repository can have only one profile."""
    profiled_addresses: dict[str, str] = {}
    for name, address in addresses.items():
        earlier_address = profiled_addresses.setdefault(strip_profile(address), address)
        if earlier_address != address:
            detail = (
                f"repositories: {name}: {address} is the same repository as {earlier_address}. "
                "Use the same profile for both"
            )
            raise InvalidConfiguration(detail=detail)
    return profiled_addresses


def parse_secret_url(key: str, value: object) -> str:
    """Parse a setting that is either a URL or the path of a file that contains one.

    The URL may contain a secret, so error messages must not include any part of it.
    """
    text = str(value).strip()
    if not text:
        return ""
    try:
        if not text.startswith(_HTTP_SCHEMES):
            with resolve_local_path(text).open() as file:
                # Limit the read, because the path could be a device such as /dev/zero.
                text = file.read(_MAX_URL_CHARACTERS).strip()
        url = urlsplit(text)
        valid = text.startswith(_HTTP_SCHEMES) and url.hostname and url.port != 0 and "@" not in url.netloc
    except OSError as error:
        raise InvalidConfiguration(detail=f"{key}: could not read the file: {error.strerror}") from None
    except ValueError, UnsupportedAddress:
        valid = False
    # A URL must consist of printable ASCII characters, without spaces.
    if not valid or re.search(r"[^!-~]", text):
        raise InvalidConfiguration(detail=f"{key}: expected an http or https URL, or a file that contains one")
    return text


def _parse_min_lock_days(key: str, value: object) -> dict[str, int]:
    """Return the lock periods by repository name, from a table or a string such as `default=14,offsite=30`."""
    parse_days = make_integer_parser(0, MAX_LOCK_DAYS)
    days_by_name: dict[str, int] = {}
    for name, days in split_named_values(value):
        if days == "" or name in days_by_name:
            raise InvalidConfiguration(detail=f"{key}: expected NAME=DAYS,… with each repository listed only once")
        days_by_name[name] = parse_days(f"{key}: {name}", days)
    return days_by_name


def parse_heartbeats(key: str, value: object) -> dict[str, str]:
    """Return the heartbeat URLs by policy name, from a table or a string such as `nightly=URL,hourly=FILE`."""
    urls: dict[str, str] = {}
    for name, url in split_named_values(value):
        # Keep the name out of the error: if the user forgot `POLICY=`, then `name` holds the secret URL.
        if not is_policy_name(name) or name in urls or not str(url).strip():
            raise InvalidConfiguration(detail=f"{key}: expected POLICY=URL,… with each policy listed only once")
        urls[name] = parse_secret_url(f"{key}: {name}", url)
    return urls


KEYS = (
    ConfigKey("listen", _parse_address, "127.0.0.1:7100", "Address to listen on.", "HOST:PORT"),
    ConfigKey(
        "advertise", _parse_optional_address, "",
        "Address to advertise to clients and other coordinators (default: --listen).", "HOST:PORT",
    ),
    ConfigKey("metrics", _parse_optional_address, "",
        "Address to serve Prometheus metrics on (default: none).", "HOST:PORT"),
    ConfigKey("webhook", parse_secret_url, "",
        "URL to send alerts to, or a file that contains the URL.", "URL"),
    ConfigKey("heartbeats", parse_heartbeats, "",
        "Heartbeat URLs to call after each successful backup, as POLICY=URL,…", "LIST"),
    ConfigKey("standby_heartbeat", parse_secret_url, "",
        "URL that a healthy standby calls every 30 s, or a file that contains the URL.", "URL", rare=True),
    ConfigKey("external_alarms", parse_boolean, False,
        "Do not warn about a missing webhook or heartbeat. Use this if another system, such as Prometheus, sends "
        "your alerts.", FLAG, rare=True),
    ConfigKey("databases_without_backup", _parse_list, "",
        "Do not warn if these databases have no backup policy.", "NAME,…", rare=True),
    ConfigKey(
        "cluster", _parse_addresses, "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
        "Addresses of one or more cluster nodes. The remaining nodes are discovered automatically.", "HOST:PORT,…",
    ),
    ConfigKey("repository", parse_optional_repository, "",
        "Default repository for snapshots. All nodes need access to it.", "ADDRESS"),
    ConfigKey("repositories", parse_named_repositories, "", "Additional repositories, as NAME=ADDRESS,…", "LIST"),
    ConfigKey("min_lock_days", _parse_min_lock_days, "",
        "Refuse a repository that locks snapshots for fewer days, as NAME=DAYS,…", "LIST"),
    ConfigKey(
        "spool_directory", parse_optional_directory, "",
        "Working directory for restore drills, recoveries, imports and exports (default: a temporary directory).",
        "DIR",
    ),
    ConfigKey("spool_limit", parse_size_setting, "16GiB",
        "Maximum total size of temporary import and export files.", SIZE, rare=True),
    ConfigKey("max_imports_exports", make_integer_parser(0, 64), 4, "Maximum number of concurrent imports and exports.",
        rare=True),
    ConfigKey(
        "lease", make_duration_parser(MIN_LEASE_MS, MAX_LEASE_MS), "30s",
        "How long a replica stays out of service if the coordinator crashes while backing it up.", DURATION,
    ),
    ConfigKey("stall_timeout", make_duration_parser(1_000, DAY_MS), "2m",
        "Timeout for a backup or repository operation that makes no progress.", DURATION, rare=True),
    ConfigKey(
        "garbage_grace", make_duration_parser(3_600_000, 365 * DAY_MS, parse_retention_ms), "24h",
        "How long to keep unused objects in a repository before deleting them.", DURATION, rare=True,
    ),
    ConfigKey("copy_rate_limit", parse_rate_setting, "0",
        "Total bandwidth limit for copying to other repositories, in bytes per second (default: no limit).",
        RATE, rare=True),
    ConfigKey(
        "scrub_period", _parse_scrub_period, "7d",
        "How often to read all data in the policies' repositories to detect corruption. Use 0 or off to disable.",
        rare=True,
    ),
    *SECURITY_KEYS,
    *LOG_KEYS,
)  # fmt: skip


def parse_coordinator_config(values: Mapping[str, object]) -> CoordinatorConfig:
    """Parse and validate the raw settings. Settings that are missing or None get their default values.

    Raises:
        InvalidConfiguration: a value is malformed. The message includes the setting's name.
    """
    parsed = parse_values(KEYS, values)
    default_repository = {DEFAULT_REPOSITORY: parsed["repository"]} if parsed["repository"] else {}
    addresses = default_repository | parsed["repositories"]
    # A misspelled name would leave the intended repository without a minimum.
    if unknown_names := parsed["min_lock_days"].keys() - addresses.keys():
        detail = (
            f"min_lock_days: no repository is named `{min(unknown_names)}`. "
            f"Configured repositories: {', '.join(addresses) or 'none'}"
        )
        raise InvalidConfiguration(detail=detail)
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
        min_lock_days=dict.fromkeys(addresses, 0) | parsed["min_lock_days"],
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
    # The listen address makes the directory unique among the coordinators on this machine.
    name = listen.replace(":", "-").replace("[", "").replace("]", "")
    return Path(tempfile.gettempdir()) / f"quiesce-spool-{os.geteuid()}-{name}"
