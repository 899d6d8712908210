"""The host checks of `quiesce doctor --config`: ports, connectivity, clock, limits, disks, TLS and permissions.

They parse the configuration exactly as the daemon does, and also work before the daemon's first start.
"""

import asyncio
import contextlib
import ctypes
import os
import pwd
import re
import resource
import shlex
import socket
import stat
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, fields
from itertools import chain, islice, permutations
from pathlib import Path
from statistics import median

from quiesce.addresses import (
    is_loopback,
    is_same_or_successor,
    join_address,
    split_address,
    to_client_address,
    to_internal_address,
)
from quiesce.caching import cache_once
from quiesce.durations import QUICK_TIMEOUT_S
from quiesce.errors import (
    AddressInUse,
    AddressNotLocal,
    CannotListen,
    FileUnusable,
    InvalidConfiguration,
    NotAuthenticated,
)
from quiesce.limits import CONNECTIONS, RESERVED_FILES
from quiesce.rpc.tls import read_file
from quiesce.text import clock_ms, format_duration, format_size, format_time
from quiesce_cli.terminal.commands.cluster.coordinator import start_coordinator
from quiesce_cli.terminal.commands.cluster.node import start_node
from quiesce_cli.terminal.doctor import DoctorCheck, Problem, make_error, make_warning
from quiesce_cli.terminal.doctor.handshakes import find_rejecting_nodes, try_internal_handshake, try_local_call
from quiesce_cli.terminal.health_check import is_service_reachable
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.health.conditions import Severity
from quiesce_core.base.network import WILDCARD_HOSTS
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from quiesce_core.base.permissions import describe_ownership, lookup_user_name, walk_tree
from quiesce_core.daemon.ports import find_loopback_host
from quiesce_core.repository.storage.storage import FORMAT
from quiesce_core.server.certificates import read_daemon_expiry
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY, DaemonCertificate
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.server import check_address_free
from quiesce_core.server.signed_tokens import sign_token, verify_token
from quiesce_node.config import parse_node_config
from quiesce_node.data_directory import IDENTITY_FILE, REPLACED_DIRECTORY

# Each write waits for an fsync on a majority of the nodes.
_SLOW_FSYNC_S = 0.02
_FSYNC_SAMPLES = 20
_FSYNC_LIMIT_S = 2.0
_VOLATILE_FILE_SYSTEMS = frozenset(("ramfs", "tmpfs"))
_NETWORK_FILE_SYSTEMS = frozenset(
    ("9p", "ceph", "cifs", "fuse.glusterfs", "fuse.sshfs", "lustre", "nfs", "nfs4", "smb3")
)
# The return value of adjtimex(2) if the clock is not synchronized.
_TIME_ERROR = 5
_MAX_LISTED_PATHS = 5
_COMMON_AUTHORITY_REMEDY = "Give all daemons the same ca.crt, and certificates that lead to a root in that file."


@dataclass(frozen=True, slots=True)
class HostedDaemon:
    """The settings of a local daemon that the checks need. Field names match the keys in its configuration file."""

    listen: str
    metrics: str
    certificates: Path | None
    insecure: bool = False
    key_file: Path | None = None
    # Node settings. A coordinator has `node_id` 0.
    node_id: int = 0
    data: Path | None = None
    members: Mapping[int, str] = field(default_factory=dict)
    join: Sequence[str] = ()
    disk_reserve: int | None = None
    # Coordinator settings.
    cluster: Sequence[str] = ()
    repositories: Mapping[str, str] = field(default_factory=dict)
    # The whole configuration, after parsing.
    settings: object = None

    @property
    def name(self) -> str:
        """The daemon's name in messages."""
        return f"node {self.node_id}" if self.node_id else "the coordinator"

    @property
    def listen_addresses(self) -> list[str]:
        """All addresses that the daemon listens on."""
        addresses = (
            [to_client_address(self.listen), to_internal_address(self.listen)] if self.node_id else [self.listen]
        )
        if self.metrics:
            addresses.append(self.metrics)
        return addresses

    @property
    def peer_addresses(self) -> list[str]:
        """The addresses of the other nodes listed in the configuration."""
        return [*(address for node, address in self.members.items() if node != self.node_id), *self.join, *self.cluster]

    def has_started(self) -> bool:
        """Return whether a node has initialized the data directory. Assume it has if the directory is unreadable."""
        with contextlib.suppress(OSError):
            return self.data is not None and (self.data / "identity.json").exists()
        return True

    def find_running_pid(self) -> int:
        """Return the id of the process that uses the data directory; 0 if there is none, or for a coordinator."""
        return find_lock_owner_pid(self.data / "lock") if self.data is not None else 0


def read_daemon_config(file: Path) -> HostedDaemon:
    """Parse a node or coordinator configuration file.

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
    """Return the id of the process that holds an flock(2) lock on `file`, or 0. This does not take the lock."""
    try:
        file_stat = file.stat()
        locks = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return 0
    inode_key = f"{os.major(file_stat.st_dev):02x}:{os.minor(file_stat.st_dev):02x}:{file_stat.st_ino}"
    # A line looks like `1: FLOCK ADVISORY WRITE <pid> <major>:<minor>:<inode> 0 EOF`.
    for parts in map(str.split, locks):
        if parts[1] == "FLOCK" and parts[5] == inode_key:
            return int(parts[4])
    return 0


def to_local_address(listen_address: str) -> str:
    """Return an address at which this machine reaches a listener. It may have no IPv4 address for `0.0.0.0`."""
    host, port = split_address(listen_address)
    return join_address(find_loopback_host(), port) if host in WILDCARD_HOSTS else listen_address


def _capitalize_first(text: str) -> str:
    return text[0].upper() + text[1:]


# --- ports


def check_ports(daemon: HostedDaemon) -> Iterator[Problem]:
    """Report listen addresses that are in use or do not belong to this machine, unless the daemon is running."""
    if daemon.find_running_pid():
        return
    addresses_by_problem: dict[tuple[str, str], list[str]] = {}
    for address in daemon.listen_addresses:
        try:
            check_address_free(address)
        except CannotListen as error:
            may_be_coordinator = isinstance(error, AddressInUse) and not daemon.node_id
            if may_be_coordinator and is_service_reachable(to_local_address(address), "quiesce.v1.Backups"):
                # The coordinator itself is listening on this port.
                return
            addresses_by_problem.setdefault((error.fields["detail"], _suggest_address(error)), []).append(address)
    for (detail, remedy), addresses in addresses_by_problem.items():
        yield make_error(f"{_capitalize_first(daemon.name)} cannot listen on {', '.join(addresses)}: {detail}", remedy)


def _suggest_address(error: CannotListen) -> str:
    if isinstance(error, AddressInUse):
        return "Stop the process that uses the port (`ss -ltnp` shows it), or change the address in the configuration."
    if isinstance(error, AddressNotLocal):
        return (
            'If this is a public address behind NAT, set `listen = "0.0.0.0:PORT"`, and keep the address in '
            "`advertise`. Otherwise, correct the address."
        )
    return "Change the address in the configuration."


def check_connections(daemon: HostedDaemon) -> Iterator[Problem]:
    """Try a TCP connection to each configured peer in parallel, and report the failures.

    A refused connection is only a warning, because the peer may not have been started yet.
    """
    addresses = {to_client_address(address) for address in daemon.peer_addresses}
    if daemon.node_id:
        # This daemon is a node rather than a coordinator, so it also needs the other nodes' internal ports.
        addresses |= {to_internal_address(address) for address in daemon.members.values()}
    peers = sorted(addresses - set(daemon.listen_addresses))
    with ThreadPoolExecutor(max(len(peers), 1)) as pool:
        errors = dict(zip(peers, pool.map(_try_connect, peers), strict=True))

    refused = [address for address, error in errors.items() if isinstance(error, ConnectionRefusedError)]
    if refused:
        yield make_warning(
            f"Connection refused by {', '.join(refused)}",
            "Start these nodes. If they are already running, check whether a firewall is rejecting the connection.",
        )
    for address, error in errors.items():
        if isinstance(error, socket.gaierror):
            yield make_error(f"Cannot resolve the host name in {address}", "Correct the name, or add it to DNS.")
        elif error is not None and address not in refused:
            yield make_error(
                f"Cannot connect to {address}: {error.strerror or error}",
                "Open this port in the firewalls between the two machines.",
            )


def _try_connect(address: str) -> OSError | None:
    host, port = split_address(address)
    try:
        socket.create_connection((host, port), QUICK_TIMEOUT_S).close()
    except OSError as error:
        return error
    return None


# --- clock and limits


def check_clock(_: Sequence[HostedDaemon]) -> Iterator[Problem]:
    """Warn if the system clock is not synchronized."""
    if _read_clock_sync_state() == _TIME_ERROR:
        yield make_warning("This machine's clock is not synchronized", "Install chrony or another NTP client.")


def _read_clock_sync_state() -> int:
    """Return the clock state from a read-only adjtimex(2) call."""
    return int(ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512)))


def check_open_files(daemon: HostedDaemon) -> Iterator[Problem]:
    """Warn if the hard limit on open files is too low. The daemon raises the soft limit itself."""
    needed = CONNECTIONS + RESERVED_FILES
    if pid := daemon.find_running_pid():
        limit = _read_open_files_limit(pid)
        subject = daemon.name
    else:
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        subject = "a process started from this session"
    if limit != resource.RLIM_INFINITY and limit < needed:
        yield make_warning(
            f"{_capitalize_first(subject)} may open only {limit:,} files, "
            f"but needs {needed:,} to serve the maximum number of clients",
            "Set LimitNOFILE=65536 in the systemd unit, or raise the container's `ulimits`.",
        )


def _read_open_files_limit(pid: int) -> int:
    """Return a process's hard limit on open files, or RLIM_INFINITY if the process has just exited."""
    with contextlib.suppress(OSError, StopIteration):
        lines = Path(f"/proc/{pid}/limits").read_text().splitlines()
        hard = next(line for line in lines if line.startswith("Max open files")).split()[4]
        return resource.RLIM_INFINITY if hard == "unlimited" else int(hard)
    return resource.RLIM_INFINITY


# --- disks


def check_disks(daemons: Sequence[HostedDaemon]) -> Iterator[Problem]:
    """Report data directories whose disk is unsuitable, nearly full, slow, or shared with a backup repository."""
    for daemon in daemons:
        if daemon.data is None:
            continue
        directory = _find_existing_ancestor(daemon.data)
        yield from _check_file_system(daemon.data, find_file_system_type(directory))
        yield from _check_free_space(daemon, directory)
        yield from _check_fsync_latency(daemon.data, measure_fsync_s(directory))
        for other in daemons:
            for address in filter(_is_local_directory, other.repositories.values()):
                repository_device = _find_existing_ancestor(Path(address)).stat().st_dev
                if repository_device == directory.stat().st_dev:
                    yield make_warning(
                        f"The repository {address} is on the same disk as {daemon.data}, so a disk failure would "
                        "destroy both",
                        "Move the repository to another machine or to a bucket. See docs/guide/repositories.md",
                    )


def _is_local_directory(repository_address: str) -> bool:
    return repository_address.startswith("/")


def _check_file_system(data_directory: Path, file_system_type: str) -> Iterator[Problem]:
    if file_system_type in _VOLATILE_FILE_SYSTEMS:
        yield make_error(
            f"{data_directory} is in memory ({file_system_type}), and will be lost on reboot",
            "Set `data` to a directory on a disk.",
        )
    elif file_system_type in _NETWORK_FILE_SYSTEMS:
        yield make_warning(
            f"{data_directory} is on a network file system ({file_system_type})",
            "Use a local disk. A file server can be a single point of failure, and adds latency to every write.",
        )
    elif file_system_type == "overlay":
        yield make_error(
            f"{data_directory} is in the container's own file system, and will be lost when the container is removed",
            "Mount a volume at this path.",
        )


def _check_free_space(daemon: HostedDaemon, directory: Path) -> Iterator[Problem]:
    free = read_free_bytes(directory)
    reserve = daemon.disk_reserve if daemon.disk_reserve is not None else compute_default_reserve_bytes(directory)
    if free < 2 * reserve:
        make_problem = make_error if free < reserve else make_warning
        yield make_problem(
            f"The disk for {daemon.data} has {format_size(free)} free, and the node reserves {format_size(reserve)}",
            "Free up space or use a larger disk. See docs/runbooks/disk-full.md",
        )


def _check_fsync_latency(data_directory: Path, latency_s: float) -> Iterator[Problem]:
    if latency_s > _SLOW_FSYNC_S:
        yield make_warning(
            f"An fsync in {data_directory} takes {format_duration(latency_s)}, which delays every write",
            "Use a dedicated SSD.",
        )


def _find_existing_ancestor(path: Path) -> Path:
    """Return the path, or the nearest directory above it that exists."""
    return next(candidate for candidate in (path, *path.parents) if candidate.exists())


def find_file_system_type(path: Path, mounts: str | None = None) -> str:
    """Return the file system type of a path, such as `ext4`. `mounts` defaults to the text of /proc/self/mountinfo."""
    if mounts is None:
        mounts = Path("/proc/self/mountinfo").read_text()
    innermost_mount_point = ""
    file_system_type = ""
    for line in mounts.splitlines():
        mount_fields, _, file_system_fields = line.partition(" - ")
        mount_point = mount_fields.split()[4].replace("\\040", " ")
        # A later mount hides an earlier one at the same mount point.
        if path.is_relative_to(mount_point) and len(mount_point) >= len(innermost_mount_point):
            innermost_mount_point = mount_point
            file_system_type = file_system_fields.split()[0]
    return file_system_type


def measure_fsync_s(directory: Path) -> float:
    """Return the median time of a small write with fsync in a directory, in seconds; 0 if it is not writable.

    The test file is anonymous, so nothing is left behind.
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


def check_certificates(daemons: Sequence[HostedDaemon]) -> Iterator[Problem]:
    """Report daemons that are exposed without TLS, whose certificates are unusable, or that would reject each other."""
    usable_directories = {}
    for daemon in daemons:
        if daemon.certificates is not None:
            problems = list(_check_certificate(daemon, daemon.certificates))
            yield from problems
            if all(problem.severity is not Severity.ERROR for problem in problems):
                usable_directories[daemon.name] = daemon.certificates
        elif not is_loopback(to_client_address(daemon.listen)):
            yield make_warning(
                f"Anyone who can connect to {daemon.name} has all rights", "Enable TLS. See docs/guide/security.md"
            )

    for caller, server in permutations(usable_directories, 2):
        try:
            _verify_token_exchange(usable_directories[caller], usable_directories[server])
        except NotAuthenticated as error:
            text = f"The certificate of {caller} would be rejected by {server}: {error.fields['detail']}"
            yield make_error(text, _COMMON_AUTHORITY_REMEDY)


def _check_certificate(daemon: HostedDaemon, directory: Path) -> Iterator[Problem]:
    """Report a certificate that is unusable, misnamed, about to expire, or rejected by a running node."""
    path = directory / CERTIFICATE
    expiry = CertificateExpiry()
    try:
        expiry = read_daemon_expiry(directory)
        certificate = _load_working_certificate(directory)
    except (FileUnusable, NotAuthenticated) as error:
        file = error.fields.get("file", path)
        text = f"The certificate of {daemon.name} cannot be used: {file}: {error.fields['detail']}"
        yield make_error(text, _format_renewal_remedy(daemon, expiry))
        return

    remedy = _format_renewal_remedy(daemon, expiry)
    node_name = re.fullmatch(r"node-(\d+)", expiry.certificate_name)
    # A replacement node (a successor) has a new id, but may keep using its predecessor's certificate.
    if daemon.node_id and node_name and not is_same_or_successor(daemon.node_id, int(node_name[1])):
        yield make_error(f"{path} belongs to {expiry.certificate_name}, but this is {daemon.name}", remedy)
    if expiry.needs_new_authority(clock_ms()):
        expires_at = format_time(expiry.authority_expires_ms)
        yield make_warning(f"The authority that issued {path} expires at {expires_at}", remedy)
    elif expiry.needs_new_certificate(clock_ms()):
        yield make_warning(f"{path} expires at {format_time(expiry.certificate_expires_ms)}", remedy)

    peers = sorted({to_client_address(address) for address in daemon.peer_addresses})
    for address, rejection in asyncio.run(find_rejecting_nodes(certificate, peers, QUICK_TIMEOUT_S)).items():
        text = f"The certificates of {daemon.name} and {address} do not work together: {rejection.fields['detail']}"
        yield make_error(text, _COMMON_AUTHORITY_REMEDY)


def _load_working_certificate(directory: Path) -> DaemonCertificate:
    """Load a daemon's certificate, and try it as a cluster would use it. Raises FileUnusable or NotAuthenticated."""
    # The token is checked first, because a failed handshake says less about its cause.
    _verify_token_exchange(directory, directory)
    certificate = DaemonCertificate(directory)
    if failure := try_internal_handshake(certificate):
        raise FileUnusable(file=directory / CERTIFICATE, detail=f"the TLS handshake between nodes fails: {failure}")
    if failure := asyncio.run(try_local_call(certificate)):
        raise FileUnusable(file=directory / CERTIFICATE, detail=f"a trial call failed: {failure}")
    return certificate


def _verify_token_exchange(caller_directory: Path, server_directory: Path) -> None:
    """Sign a token as one daemon, and verify it as another. Raises FileUnusable or NotAuthenticated."""
    token = sign_token(caller_directory / CERTIFICATE, caller_directory / KEY)
    verify_token(token, read_file(server_directory / AUTHORITY))


def _format_renewal_remedy(daemon: HostedDaemon, expiry: CertificateExpiry) -> str:
    if expiry.has_external_authority:
        return (
            f"Get a certificate from your authority, and install it in {daemon.certificates}. "
            "See docs/guide/security.md"
        )
    if expiry.needs_new_authority(clock_ms()):
        return "Replace the certificate authority with `quiesce certs rotate`. See docs/guide/security.md"
    name = f"node-{daemon.node_id}" if daemon.node_id else "coordinator"
    return f"Reissue the certificate (`quiesce certs issue {name}`), and copy all three files to {daemon.certificates}."


def check_permissions(daemon: HostedDaemon) -> Iterator[Problem]:
    """Report a private key that is world-readable or unreadable, and files that the daemon cannot use."""
    uid = _guess_daemon_user(daemon)

    key = None if daemon.certificates is None else daemon.certificates / KEY
    if key is not None and key.exists() and key.stat().st_mode & stat.S_IROTH:
        yield make_error(f"All users of this machine can read {key}, which grants all rights", f"chmod 600 {key}")
    for file in filter(None, (key, daemon.key_file)):
        if file.exists() and not _has_permission(file, uid, stat.S_IRUSR):
            user = lookup_user_name(uid)
            yield make_error(f"User {user} cannot read {file}", f"chown {user} {file}")

    # When running as root, skip a missing data directory: systemd creates it for the unit's user on the first start.
    if daemon.data is not None and (daemon.data.exists() or os.geteuid() != 0):
        yield from _check_directory_tree(daemon.data, uid, stat.S_IRUSR | stat.S_IWUSR)
    for address in filter(_is_local_directory, daemon.repositories.values()):
        # The objects in a repository are replaced or deleted, but never modified.
        yield from _check_directory_tree(Path(address), uid, stat.S_IRUSR)


def _check_directory_tree(root: Path, uid: int, file_bits: int) -> Iterator[Problem]:
    """Report what the user cannot use in a directory tree. `file_bits` are the permissions that its files need."""
    user = lookup_user_name(uid)
    directory = _find_existing_ancestor(root)
    if not _has_permission(directory, uid, stat.S_IWUSR):
        yield make_error(
            f"User {user} cannot write to {directory}",
            f"Make sure that the file system is mounted, then run: chown {user} {directory}",
        )
        return

    denied_paths = [parent for parent in directory.parents if not _has_permission(parent, uid, stat.S_IXUSR)]
    if denied_paths:
        yield make_error(
            f"User {user} cannot reach {root}, because {describe_ownership(denied_paths[-1])}",
            f"Move the directory, or let the user enter its parent: chmod o+x {denied_paths[-1]}",
        )
    unusable = list(islice(_find_unusable_paths(root, uid, file_bits), _MAX_LISTED_PATHS + 1))
    if unusable:
        more = ", and more" if len(unusable) > _MAX_LISTED_PATHS else ""
        yield make_error(
            f"User {user} cannot use all files in {root}: {'; '.join(unusable[:_MAX_LISTED_PATHS])}{more}",
            f"chown -R {user} {shlex.quote(str(root))} && chmod -R u+rwX {shlex.quote(str(root))}",
        )


def _find_unusable_paths(root: Path, uid: int, file_bits: int) -> Iterator[str]:
    """Yield a description of each file and directory in a tree on which the user lacks a permission."""
    for path in walk_tree(root, [REPLACED_DIRECTORY]):
        # A running daemon removes files at any time. A directory that hides its files has been reported already.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            if not _has_permission(path, uid, stat.S_IRWXU if path.is_dir() else file_bits):
                yield describe_ownership(path)


def _has_permission(path: Path, uid: int, owner_bits: int) -> bool:
    """Return whether a user has permissions on a path. `owner_bits` selects them, such as `stat.S_IRUSR`."""
    file_stat = path.stat()
    if uid == 0:
        return True
    if uid == file_stat.st_uid:
        needed_bits = owner_bits
    elif file_stat.st_gid in _list_groups(uid):
        needed_bits = owner_bits >> 3
    else:
        needed_bits = owner_bits >> 6
    return file_stat.st_mode & needed_bits == needed_bits


@cache_once()
def _list_groups(uid: int) -> set[int]:
    # A process may have groups that its account lacks, such as the `fsGroup` of a pod.
    groups = {os.getegid(), *os.getgroups()} if uid == os.geteuid() else set()
    with contextlib.suppress(KeyError):
        account = pwd.getpwuid(uid)
        groups.update(os.getgrouplist(account.pw_name, account.pw_gid))
    return groups


def _guess_daemon_user(daemon: HostedDaemon) -> int:
    """Return the user of the running daemon, or the first owner other than root of its files, or the current user.

    Root is skipped, because it owns mount points and Kubernetes volumes, and whatever was created with `sudo`.
    """
    if pid := daemon.find_running_pid():
        with contextlib.suppress(OSError):
            return Path(f"/proc/{pid}").stat().st_uid
    repositories = map(Path, filter(_is_local_directory, daemon.repositories.values()))
    directories = [daemon.data, daemon.certificates, *repositories]
    for directory in filter(None, directories):
        for path in (directory, *(directory / name for name in (IDENTITY_FILE, KEY, FORMAT))):
            with contextlib.suppress(OSError):
                if uid := path.stat().st_uid:
                    return uid
    return os.geteuid()


def _apply_to_each_daemon(
    check: Callable[[HostedDaemon], Iterator[Problem]],
) -> Callable[[Sequence[HostedDaemon]], Iterator[Problem]]:
    return lambda daemons: chain.from_iterable(map(check, daemons))


# Each check receives the list of all daemons on this machine.
HOST_CHECKS = (
    DoctorCheck(
        "host ports", _apply_to_each_daemon(check_ports), "The ports are free, or in use by the daemon itself."
    ),
    DoctorCheck("host connections", _apply_to_each_daemon(check_connections), "The other nodes are reachable."),
    DoctorCheck("host clock", check_clock, "The clock is synchronized."),
    DoctorCheck("host limits", _apply_to_each_daemon(check_open_files), "The open file limit is high enough."),
    DoctorCheck("host disks", check_disks, "The disk is local and fast, and has enough free space."),
    DoctorCheck("host certificates", check_certificates, "A TLS handshake and a call with the certificate succeed."),
    DoctorCheck(
        "host permissions", _apply_to_each_daemon(check_permissions), "File ownership and permissions are correct."
    ),
)
