"""Checks of the machine of a daemon, also before its first start. They read the configuration as the daemon does."""

from __future__ import annotations

import contextlib
import ctypes
import os
import pwd
import re
import resource
import socket
import stat
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, fields
from itertools import chain
from pathlib import Path
from statistics import median

from quiesce import reasons
from quiesce.addresses import is_loopback, is_same_or_successor, split_address, to_client_address, to_internal_address
from quiesce.errors import FileUnusable, InvalidConfiguration, NotAuthenticated, QuiesceError, is_error
from quiesce.limits import CONNECTIONS, RESERVED_FILES
from quiesce.rpc.tls import DNS_NAME, read_file
from quiesce.text import clock_ms, format_duration, format_size, format_time
from quiesce_cli.terminal.commands.cluster.coordinator import start_coordinator
from quiesce_cli.terminal.commands.cluster.node import start_node
from quiesce_cli.terminal.doctor import DoctorCheck, Problem, make_error, make_warning
from quiesce_cli.terminal.health_check import is_service_reachable
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from quiesce_core.server.certificates import read_certificate_info, read_daemon_expiry
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY
from quiesce_core.server.expiry import EXPIRY_WARNING_MS
from quiesce_core.server.server import check_address_free
from quiesce_core.server.signed_tokens import sign_token, verify_token
from quiesce_node.config import parse_node_config

_CONNECT_TIMEOUT_S = 2.0
# Each write waits for an fsync on a majority of the nodes.
_SLOW_FSYNC_S = 0.02
_FSYNC_SAMPLES = 20
_FSYNC_LIMIT_S = 2.0
_VOLATILE_FILE_SYSTEMS = frozenset(("ramfs", "tmpfs"))
_NETWORK_FILE_SYSTEMS = frozenset(
    ("9p", "ceph", "cifs", "fuse.glusterfs", "fuse.sshfs", "lustre", "nfs", "nfs4", "smb3")
)
# The answer of adjtimex(2) if no program synchronizes the clock.
_TIME_ERROR = 5


@dataclass(frozen=True, slots=True)
class HostedDaemon:
    """A daemon of this machine: the part of its configuration that the checks need. The fields are keys of the file."""

    listen: str
    metrics: str
    certificates: Path | None
    insecure: bool = False
    # Only of a node.
    node_id: int = 0
    data: Path | None = None
    members: Mapping[int, str] = field(default_factory=dict)
    join: Sequence[str] = ()
    disk_reserve: int | None = None
    # Only of a coordinator.
    cluster: Sequence[str] = ()
    repositories: Mapping[str, str] = field(default_factory=dict)
    # The whole configuration, after parsing.
    settings: object = None

    @property
    def name(self) -> str:
        """The name for messages."""
        return f"node {self.node_id}" if self.node_id else "the coordinator"

    @property
    def listen_addresses(self) -> list[str]:
        """All addresses on which it listens."""
        service_addresses = (
            [to_client_address(self.listen), to_internal_address(self.listen)] if self.node_id else [self.listen]
        )
        return [*service_addresses, *([self.metrics] if self.metrics else [])]

    @property
    def peer_addresses(self) -> list[str]:
        """The addresses of other nodes, as far as the configuration names them."""
        return [*(address for node, address in self.members.items() if node != self.node_id), *self.join, *self.cluster]

    def has_started(self) -> bool:
        """Return whether the data directory belongs to a node already."""
        with contextlib.suppress(OSError):
            return self.data is not None and (self.data / "identity.json").exists()
        return True

    def find_running_pid(self) -> int:
        """Return the id of the process that uses the data directory; 0 if there is none, or for a coordinator."""
        return find_lock_owner_pid(self.data / "lock") if self.data is not None else 0


def read_daemon_config(file: Path) -> HostedDaemon:
    """Return the daemon of a configuration file.

    Raises:
        InvalidConfiguration: the daemon would refuse the file.
    """
    try:
        is_node = "node_id" in tomllib.loads(file.read_text())
    except (OSError, ValueError) as error:
        raise InvalidConfiguration(detail=f"{file}: {error}") from None
    command = start_node if is_node else start_coordinator
    options = command.make_context(command.name, ["--config", str(file)]).params
    config = parse_node_config(options) if is_node else parse_coordinator_config(options)
    values = {
        daemon_field.name: getattr(config, daemon_field.name)
        for daemon_field in fields(HostedDaemon)
        if hasattr(config, daemon_field.name)
    }
    return HostedDaemon(**values, settings=config)


def find_lock_owner_pid(file: Path) -> int:
    """Return the id of the process that has locked a file with flock(2); 0 if there is none. It does not lock it."""
    try:
        file_stat = file.stat()
        locks = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return 0
    inode_key = f"{os.major(file_stat.st_dev):02x}:{os.minor(file_stat.st_dev):02x}:{file_stat.st_ino}"
    return next((int(parts[4]) for parts in map(str.split, locks) if parts[1] == "FLOCK" and parts[5] == inode_key), 0)


# --- ports


def check_ports(daemon: HostedDaemon) -> Iterator[Problem]:
    """Find addresses that another process uses, or that do not belong to this machine."""
    if daemon.find_running_pid():
        return
    refused: dict[str, list[str]] = {}
    for address in daemon.listen_addresses:
        try:
            check_address_free(address)
        except QuiesceError as error:
            if not is_error(error, reasons.address_in_use):
                raise
            if not daemon.node_id and is_service_reachable(address, "quiesce.v1.Backups"):
                # It is the coordinator itself.
                return
            refused.setdefault(error.fields["detail"], []).append(address)
    for detail, addresses in refused.items():
        yield make_error(
            f"{daemon.name[0].upper()}{daemon.name[1:]} cannot listen on {', '.join(addresses)}: {detail}",
            "Stop the process that uses the port (`ss -ltnp` shows it), or change the address in the configuration.",
        )


def check_connections(daemon: HostedDaemon) -> Iterator[Problem]:
    """Find other nodes to which this machine cannot connect."""
    addresses = {to_client_address(address) for address in daemon.peer_addresses}
    addresses |= {to_internal_address(address) for address in daemon.members.values()} if daemon.node_id else set()
    peers = sorted(addresses - set(daemon.listen_addresses))
    with ThreadPoolExecutor(max(len(peers), 1)) as pool:
        errors = dict(zip(peers, pool.map(_try_connect, peers), strict=True))
    if refused := [address for address, error in errors.items() if isinstance(error, ConnectionRefusedError)]:
        yield make_warning(
            f"Nothing listens at {', '.join(refused)}",
            "Start these nodes. If they run, a firewall refuses the connection.",
        )
    for address, error in errors.items():
        if isinstance(error, socket.gaierror):
            yield make_error(f"The host name in {address} is not known", "Correct it, or add it to the DNS.")
        elif error is not None and address not in refused:
            yield make_error(
                f"No connection to {address}: {error.strerror or error}",
                "Open this port in the firewalls between the two machines.",
            )


def _try_connect(address: str) -> OSError | None:
    host, port = split_address(address)
    try:
        socket.create_connection((host, port), _CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error
    return None


# --- clock and limits


def check_clock(_: Sequence[HostedDaemon]) -> Iterator[Problem]:
    """Find out whether a program synchronizes the clock."""
    if _read_clock_sync_state() == _TIME_ERROR:
        yield make_warning(
            "No program synchronizes the clock of this machine", "Install chrony, or another NTP client."
        )


def _read_clock_sync_state() -> int:
    """Call adjtimex(2) without a change."""
    return int(ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512)))


def check_open_files(daemon: HostedDaemon) -> Iterator[Problem]:
    """Find out whether the daemon may open enough files. It raises the soft limit itself."""
    needed = CONNECTIONS + RESERVED_FILES
    if pid := daemon.find_running_pid():
        limit = _read_open_files_limit(pid)
        subject = daemon.name
    else:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        subject = "a process of this session"
    if limit != resource.RLIM_INFINITY and limit < needed:
        yield make_warning(
            f"{subject[0].upper()}{subject[1:]} may open only {limit:,} files, "
            f"and needs {needed:,} for all its clients",
            "Set LimitNOFILE=65536 in the systemd unit, or `ulimits` of the container.",
        )


def _read_open_files_limit(pid: int) -> int:
    """Return the maximum number of open files of a process. If it has just ended, there is no limit."""
    with contextlib.suppress(OSError, StopIteration):
        lines = Path(f"/proc/{pid}/limits").read_text().splitlines()
        hard = next(line for line in lines if line.startswith("Max open files")).split()[4]
        return resource.RLIM_INFINITY if hard == "unlimited" else int(hard)
    return resource.RLIM_INFINITY


# --- disks


def check_disks(daemons: Sequence[HostedDaemon]) -> Iterator[Problem]:
    """Find data directories on unsuitable or slow disks, or on the disk that also has the backups."""
    for daemon in daemons:
        if daemon.data is None:
            continue
        directory = _find_existing_ancestor(daemon.data)
        yield from _check_file_system(daemon.data, find_file_system_type(directory))
        yield from _check_free_space(daemon, directory)
        yield from _check_fsync_latency(daemon.data, measure_fsync_s(directory))
        for other in daemons:
            for address in other.repositories.values():
                if (
                    address.startswith("/")
                    and _find_existing_ancestor(Path(address)).stat().st_dev == directory.stat().st_dev
                ):
                    yield make_warning(
                        f"The repository {address} is on the same disk as {daemon.data}: both can be lost at once",
                        "Put the repository on another machine, or into a bucket: docs/guide/repositories.md",
                    )


def _check_file_system(data_directory: Path, file_system_type: str) -> Iterator[Problem]:
    if file_system_type in _VOLATILE_FILE_SYSTEMS:
        yield make_error(
            f"{data_directory} is in memory ({file_system_type}), and is lost at a restart",
            "Set `data` to a directory on a disk.",
        )
    elif file_system_type in _NETWORK_FILE_SYSTEMS:
        yield make_warning(
            f"{data_directory} is on a network file system ({file_system_type})",
            "Use a local disk. Otherwise all nodes can fail with one server, and each write waits for the network.",
        )
    elif file_system_type == "overlay":
        yield make_error(
            f"{data_directory} is in the container itself, and is lost with it", "Mount a volume at this path."
        )


def _check_free_space(daemon: HostedDaemon, directory: Path) -> Iterator[Problem]:
    free = read_free_bytes(directory)
    reserve = daemon.disk_reserve if daemon.disk_reserve is not None else compute_default_reserve_bytes(directory)
    if free < 2 * reserve:
        yield (make_error if free < reserve else make_warning)(
            f"The disk of {daemon.data} has {format_size(free)} free, and the node reserves {format_size(reserve)}",
            "Free some space, or use a larger disk: docs/runbooks/disk-full.md",
        )


def _check_fsync_latency(data_directory: Path, latency_s: float) -> Iterator[Problem]:
    if latency_s > _SLOW_FSYNC_S:
        yield make_warning(
            f"An fsync on the disk of {data_directory} takes {format_duration(latency_s)}, "
            "and each write waits for one",
            "Use an SSD that no other program loads.",
        )


def _find_existing_ancestor(path: Path) -> Path:
    """Return the path, or the nearest directory above it that exists."""
    return next(candidate for candidate in (path, *path.parents) if candidate.exists())


def find_file_system_type(path: Path, mounts: str | None = None) -> str:
    """Return the type of the file system of a path, such as `ext4`. `mounts` is the text of /proc/self/mountinfo."""
    lines = (mounts if mounts is not None else Path("/proc/self/mountinfo").read_text()).splitlines()
    innermost_mount = ("", "")
    for line in lines:
        before, _, after = line.partition(" - ")
        mount_point = before.split()[4].replace("\\040", " ")
        # A later mount hides an earlier one at the same place.
        if path.is_relative_to(mount_point) and len(mount_point) >= len(innermost_mount[0]):
            innermost_mount = mount_point, after.split()[0]
    return innermost_mount[1]


def measure_fsync_s(directory: Path) -> float:
    """Return the median time of a small write with fsync in a directory, in seconds; 0 if it is not writable.

    The file has no name, so nothing is left behind.
    """
    durations_s: list[float] = []
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            deadline_s = time.monotonic() + _FSYNC_LIMIT_S
            while len(durations_s) < _FSYNC_SAMPLES and time.monotonic() < deadline_s:
                began_s = time.monotonic()
                file.write(bytes(4096))
                os.fsync(file.fileno())
                durations_s.append(time.monotonic() - began_s)
    except OSError:
        return 0.0
    return median(durations_s)


# --- certificates and permissions


def check_certificates(daemon: HostedDaemon) -> Iterator[Problem]:
    """Find certificates that other daemons or clients will refuse."""
    if daemon.certificates is None:
        if not is_loopback(to_client_address(daemon.listen)):
            yield make_warning(f"Everybody who reaches {daemon.name} has all rights", "Use TLS: docs/guide/security.md")
        return
    certificate = daemon.certificates / CERTIFICATE
    name = f"node-{daemon.node_id}" if daemon.node_id else "coordinator"
    remedy = f"Issue it again (`quiesce certs issue {name}`), and copy all three files to {daemon.certificates}."
    try:
        details, expiry = read_certificate_info(certificate), read_daemon_expiry(daemon.certificates)
        if expiry.authority_ends_first and expiry.chain_expires_ms < clock_ms() + EXPIRY_WARNING_MS:
            remedy = "Replace the authority with `quiesce certs rotate`: docs/guide/security.md"
        verify_token(sign_token(certificate, daemon.certificates / KEY), read_file(daemon.certificates / AUTHORITY))
    except (FileUnusable, NotAuthenticated) as error:
        file = error.fields.get("file", certificate)
        yield make_error(f"The certificate of {daemon.name} cannot be used: {file}: {error.fields['detail']}", remedy)
        return
    if DNS_NAME not in details.dns_names:
        yield make_error(f"{certificate} is not valid for the DNS name `{DNS_NAME}`", remedy)
    node_name = re.fullmatch(r"node-(\d+)", details.name)
    if daemon.node_id and node_name and not is_same_or_successor(daemon.node_id, int(node_name[1])):
        yield make_error(f"{certificate} belongs to {details.name}, and this is {daemon.name}", remedy)
    if expiry.chain_expires_ms < clock_ms() + EXPIRY_WARNING_MS:
        link = f"The authority of {certificate}" if expiry.authority_ends_first else certificate
        yield make_warning(f"{link} expires at {format_time(expiry.chain_expires_ms)}", remedy)


def check_permissions(daemon: HostedDaemon) -> Iterator[Problem]:
    """Find files that the daemon cannot use, or that others can read. The owner of its files shows its user."""
    owned_paths = [path for path in (daemon.data, daemon.certificates) if path is not None and path.exists()]
    uid = owned_paths[0].stat().st_uid if owned_paths else os.geteuid()
    if daemon.certificates is not None and (key := daemon.certificates / KEY).exists():
        if key.stat().st_mode & stat.S_IROTH:
            yield make_error(f"All users of this machine can read {key}, which gives all rights", f"chmod 600 {key}")
        if not _has_permission(key, uid, stat.S_IRUSR):
            yield make_error(
                f"User {_lookup_user_name(uid)} cannot read {key}", f"chown {_lookup_user_name(uid)} {key}"
            )
    # As root, systemd creates the data directory at the first start, for the user of the unit.
    writable_paths = [daemon.data] if daemon.data is not None and (daemon.data.exists() or os.geteuid()) else []
    for path in [
        *writable_paths,
        *(Path(address) for address in daemon.repositories.values() if address.startswith("/")),
    ]:
        if not _has_permission(directory := _find_existing_ancestor(path), uid, stat.S_IWUSR):
            yield make_error(
                f"User {_lookup_user_name(uid)} cannot write to {directory}",
                f"Mount the file system if it is missing, then: chown {_lookup_user_name(uid)} {directory}",
            )


def _has_permission(path: Path, uid: int, owner_bit: int) -> bool:
    """Return whether a user has a right to a path. `owner_bit` is the bit of the owner. Root may do everything."""
    file_stat = path.stat()
    if uid in (0, file_stat.st_uid):
        return uid == 0 or bool(file_stat.st_mode & owner_bit)
    with contextlib.suppress(KeyError):
        account = pwd.getpwuid(uid)
        if file_stat.st_gid in os.getgrouplist(account.pw_name, account.pw_gid):
            return bool(file_stat.st_mode & owner_bit >> 3)
    return bool(file_stat.st_mode & owner_bit >> 6)


def _lookup_user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _apply_to_each_daemon(
    check: Callable[[HostedDaemon], Iterator[Problem]],
) -> Callable[[Sequence[HostedDaemon]], Iterator[Problem]]:
    return lambda daemons: chain.from_iterable(map(check, daemons))


# Each gets all daemons of the machine.
HOST_CHECKS = (
    DoctorCheck(
        "host ports", _apply_to_each_daemon(check_ports), "The ports are free, or the daemon itself uses them."
    ),
    DoctorCheck("host connections", _apply_to_each_daemon(check_connections), "This machine reaches the other nodes."),
    DoctorCheck("host clock", check_clock, "The clock is synchronized."),
    DoctorCheck("host limits", _apply_to_each_daemon(check_open_files), "The daemon may open enough files."),
    DoctorCheck("host disks", check_disks, "The disk is local and quick, and has enough free space."),
    DoctorCheck("host certificates", _apply_to_each_daemon(check_certificates), "Certificate, key and authority fit."),
    DoctorCheck(
        "host permissions", _apply_to_each_daemon(check_permissions), "The daemon can use its files, and others cannot."
    ),
)
