"""etcd members on loopback, with their own fsync on the same disk as Quiesce's."""

import secrets
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import grpc

from dev.benchmarks.etcd.client import TIMEOUT_S, build_token_metadata, protos, services
from dev.benchmarks.go_programs import build_etcd_program, read_etcd_version
from dev.harness.cluster import free_ports, open_blocking_channel
from quiesce_core.server.certificates import create_authority, issue_certificate

QUOTA_BYTES = 8 << 30


def require_etcd() -> str:
    """Build etcd's programs if necessary, and return their version.

    Raises:
        ProgramMissing: they cannot be built.
    """
    for name in ("etcd", "etcdctl", "etcdutl"):
        build_etcd_program(name)
    return read_etcd_version()


class EtcdCluster:
    """A context manager; three new members, or one that is restored from `snapshot`.

    With `is_secure`, the members use mutual TLS, and clients need TLS with `ca`, and `token`. Otherwise both are empty.
    """

    def __init__(self, directory: Path, *, snapshot: Path | None = None, is_secure: bool = False) -> None:
        size = 1 if snapshot else 3
        ports = free_ports(3 * size)
        self._directory = directory
        self._snapshot = snapshot
        self._client_ports = ports[:size]
        self._peer_ports = ports[size : 2 * size]
        self._http_ports = ports[2 * size :]
        self._scheme = "https" if is_secure else "http"
        self.ca = str(directory / "ca.crt") if is_secure else ""
        self.token = ""
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def addresses(self) -> Sequence[str]:
        return [f"127.0.0.1:{port}" for port in self._client_ports]

    @property
    def pids(self) -> Sequence[int]:
        return [process.pid for process in self._processes]

    def get_data_directory(self, member: int) -> Path:
        return self._directory / f"m{member}"

    def _format_url(self, port: int) -> str:
        return f"{self._scheme}://127.0.0.1:{port}"

    def _initial(self) -> str:
        return ",".join(f"m{n}={self._format_url(port)}" for n, port in enumerate(self._peer_ports))

    def _identity(self, member: int) -> list[str]:
        return [
            f"--name=m{member}",
            f"--data-dir={self.get_data_directory(member)}",
            f"--initial-advertise-peer-urls={self._format_url(self._peer_ports[member])}",
            f"--initial-cluster={self._initial()}",
            "--initial-cluster-token=quiesce-benchmark",
        ]

    def __enter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        if self._snapshot is not None:
            restore = [str(build_etcd_program("etcdutl")), "snapshot", "restore", str(self._snapshot)]
            subprocess.run([*restore, *self._identity(0)], check=True, capture_output=True, timeout=300)
        security_options = self._prepare_security() if self.ca else []
        try:
            for member, port in enumerate(self._client_ports):
                with (self._directory / f"m{member}.log").open("ab") as log:
                    self._processes.append(
                        subprocess.Popen(
                            [
                                build_etcd_program("etcd"), *self._identity(member), *security_options,
                                "--log-level=error", "--initial-cluster-state=new",
                                f"--listen-peer-urls={self._format_url(self._peer_ports[member])}",
                                f"--listen-client-urls={self._format_url(port)}",
                                # If HTTP shared the port, gRPC over TLS would pass through Go's slower HTTP server.
                                f"--listen-client-http-urls={self._format_url(self._http_ports[member])}",
                                f"--advertise-client-urls={self._format_url(port)}",
                                f"--quota-backend-bytes={QUOTA_BYTES}",
                            ],
                            stdout=log, stderr=subprocess.STDOUT,
                        )
                    )  # fmt: skip
            leader = self.leader_address(timeout_s=60)
            if self.ca:
                self.token = self._enable_authentication(leader)
        except BaseException:
            self._stop()
            raise
        return self

    def _prepare_security(self) -> list[str]:
        """Issue a certificate of the kind that Quiesce's nodes have, and return the options of a secure member."""
        directory = self._directory / "certificate"
        create_authority(self._directory)
        issue_certificate(self._directory, "etcd", directory, days=2)
        return [
            f"--cert-file={directory / 'tls.crt'}",
            f"--key-file={directory / 'tls.key'}",
            f"--peer-cert-file={directory / 'tls.crt'}",
            f"--peer-key-file={directory / 'tls.key'}",
            f"--peer-trusted-ca-file={self.ca}",
            "--peer-client-cert-auth",
            # These tokens are the fastest, because a member only looks them up. It would verify a JWT in every call.
            "--auth-token=simple",
        ]

    def _enable_authentication(self, leader: str) -> str:
        """Return a token of the user `root`, whose calls are the cheapest because no key ranges are checked."""
        password = secrets.token_hex()
        with self._open_channel(leader) as channel:
            auth = services.AuthStub(channel)
            auth.UserAdd(protos.AuthUserAddRequest(name="root", password=password), timeout=TIMEOUT_S)
            auth.UserGrantRole(protos.AuthUserGrantRoleRequest(user="root", role="root"), timeout=TIMEOUT_S)
            auth.AuthEnable(protos.AuthEnableRequest(), timeout=TIMEOUT_S)
            response = auth.Authenticate(protos.AuthenticateRequest(name="root", password=password), timeout=TIMEOUT_S)
        return str(response.token)

    def _open_channel(self, address: str) -> grpc.Channel:
        return open_blocking_channel(address, ca=Path(self.ca)) if self.ca else grpc.insecure_channel(address)

    def leader_address(self, *, timeout_s: float = 10) -> str:
        """Return the client address of the leader; wait for one, and for every member to know it."""
        metadata = build_token_metadata(self.token)
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            found = []
            for address in self.addresses:
                with self._open_channel(address) as channel:
                    maintenance = services.MaintenanceStub(channel)
                    try:
                        status = maintenance.Status(protos.StatusRequest(), timeout=2, metadata=metadata)
                    except grpc.RpcError:
                        break
                    found.append((status.header.member_id, status.leader, address))
            leaders = {leader for _, leader, _ in found}
            if len(found) == len(self.addresses) and len(leaders) == 1 and leaders != {0}:
                return next(address for member, leader, address in found if member == leader)
            time.sleep(0.05)
        raise TimeoutError(f"etcd has no leader within {timeout_s:g} s; see {self._directory}/m*.log")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()

    def _stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
