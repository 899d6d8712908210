"""A cluster of real node processes and a coordinator on this machine, for tests and benchmarks."""

import contextlib
import functools
import itertools
import os
import socket
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Self

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import Client
from quiesce.addresses import INTERNAL_PORT_OFFSET
from quiesce.client import Coordinator
from quiesce.client.blocking.coordinator import Backups, Snapshots
from quiesce.errors import AwaitingReplacement, MembershipChangeRefused, QuiesceError, list_error_classes
from quiesce.rpc import tls
from quiesce.rpc.credentials import Credentials
from quiesce.v1 import node_pb2
from quiesce_core.base.leases import LEARNER_BACKUP_LEVEL, is_in_service
from quiesce_core.server import signed_tokens
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.daemon_certificate import get_daemon_credentials

CREDENTIAL_VARIABLES = ("QUIESCE_CERTIFICATES", "QUIESCE_CA", "QUIESCE_TOKEN")
# An election then starts after 4 to 8 s without a leader. With the shipped timeout it starts after 1 to 2 s, and a busy
# machine can stall a process for that long.
STABLE_ELECTION_TIMEOUT = "4s"
_PORTS_PER_PROCESS = 500


def use_test_certificate(directory: Path) -> None:
    """Give this process, and all processes that it starts, one certificate: connections are encrypted from now on."""
    create_authority(directory)
    issue_certificate(directory, "tests", directory / "tests", days=2)
    # Daemons and commands sign their tokens. The client library cannot, so it gets one that outlasts the tests.
    token = signed_tokens.sign_token(directory / "tests" / "tls.crt", directory / "tests" / "tls.key", ttl_s=86_400)
    values = (str(directory / "tests"), str(directory / "ca.crt"), token)
    os.environ.update(zip(CREDENTIAL_VARIABLES, values, strict=True))


def without_test_certificate() -> contextlib.AbstractContextManager[None]:
    """Forget the certificate. Without a context, connections are plain text then."""
    return set_variables(**dict.fromkeys(CREDENTIAL_VARIABLES))


@contextlib.contextmanager
def set_variables(**values: str | None) -> Iterator[None]:
    """Set environment variables during the block; None removes one. Changes of other variables outlast the block."""

    def assign(assignments: Mapping[str, str | None]) -> None:
        for name, value in assignments.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    old_values = {name: os.environ.get(name) for name in values}
    assign(values)
    try:
        yield
    finally:
        assign(old_values)


def free_ports(count: int) -> list[int]:
    """Return ports that no process listens on, below those that the kernel gives to outgoing connections.

    Otherwise an outgoing connection could take the port of a killed node.
    """
    first = free_port_range(count)
    return list(range(first, first + count))


def free_port_range(count: int) -> int:
    """Return the first of `count` such ports in a row. The internal ports that belong to them are free, too."""
    ports = _reserve_ports()
    first = 0
    for port in itertools.islice(ports, _PORTS_PER_PROCESS):
        if not _is_free(port):
            first = 0
            continue
        first = first if 0 < first < port else port
        if port - first + 1 == count:
            return first
    raise RuntimeError(f"this process has no {count} free ports in a row")


def reserve_loopback_subnet() -> str:
    """Return the first three numbers of loopback addresses that no other test uses, such as `127.46.225`.

    All of 127.0.0.0/8 is this machine, so daemons at these addresses can use the default ports. The subnet is derived
    from a port, because no other caller gets the same port.
    """
    return "127.{}.{}".format(*divmod(free_port_range(1), 256))


@functools.cache
def _reserve_ports() -> Iterator[int]:
    """Yield, in a cycle, ports that no other process of the harness hands out.

    A free port is bound only later, by a daemon. So each process locks a block, by listening on its first port.
    """
    for lock_port in range(12_000, 12_000 + INTERNAL_PORT_OFFSET, _PORTS_PER_PROCESS):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", lock_port)):
            yield from itertools.cycle(range(lock_port + 1, lock_port + _PORTS_PER_PROCESS))


def _is_free(port: int) -> bool:
    with socket.socket() as public, socket.socket() as internal, contextlib.suppress(OSError):
        public.bind(("127.0.0.1", port))
        internal.bind(("127.0.0.1", port + INTERNAL_PORT_OFFSET))
        return True
    return False


def _answers(address: str) -> bool:
    """Return whether a daemon answers a health check. Its port accepts connections before that."""
    with open_blocking_channel(address) as channel, contextlib.suppress(grpc.RpcError):
        health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10)
        return True
    return False


def open_blocking_channel(address: str, *more_options: tuple[str, str], ca: Path | None = None) -> grpc.Channel:
    """Return a channel for blocking calls that trusts `ca`, or else the certificate of the tests."""
    options = [("grpc.ssl_target_name_override", tls.DNS_NAME), ("grpc.use_local_subchannel_pool", 1), *more_options]
    options.append(("grpc.enable_http_proxy", 0))
    if authority := ca or get_daemon_credentials()["ca"]:
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(Path(authority).read_bytes()), options=options)
    return grpc.insecure_channel(address, options=options)


class RunningCluster:
    """Reaches and observes real daemons, whether options (`Cluster`) or the files of `quiesce init` configure them."""

    # By node id.
    members: dict[int, str]
    nodes: dict[int, Daemon]
    coordinators: list[Daemon]
    # All addresses, with commas. Clients find the leading coordinator.
    coordinator_address: str

    @property
    def credentials(self) -> Credentials:
        """Credentials with all rights."""
        return get_daemon_credentials()

    @property
    def addresses(self) -> str:
        return ",".join(self.members.values())

    def client(self, *, timeout_s: float = 30.0) -> Client:
        return Client(self.addresses, timeout=timeout_s, **self.credentials)

    @contextlib.contextmanager
    def backups(self, *, timeout_s: float = 30.0) -> Iterator[Backups]:
        with Coordinator(self.coordinator_address, timeout=timeout_s, **self.credentials) as coordinator:
            yield coordinator.backups

    @contextlib.contextmanager
    def snapshots(self) -> Iterator[Snapshots]:
        with Coordinator(self.coordinator_address, **self.credentials) as coordinator:
            yield coordinator.snapshots

    def status(self, node: int, client: Client) -> node_pb2.NodeStatus | None:
        """Return what a node says of itself; None where it does not answer."""
        with contextlib.suppress(QuiesceError):
            return client.admin.status(self.members[node]).proto
        return None

    def wait_until_serving(self, timeout_s: float = 60) -> None:
        """Wait until every running node serves, and all agree on a leader."""
        with self.client(timeout_s=2) as client:

            def all_serve() -> bool:
                self.check_alive()
                running = [node for node, daemon in self.nodes.items() if daemon.running]
                states = [self.status(node, client) for node in running]
                known = [state for state in states if state is not None]
                return (
                    len(known) == len(running)
                    and all(map(is_in_service, known))
                    and len({state.leader_id for state in known}) == 1
                    and known[0].leader_id != 0
                )

            until(all_serve, timeout_s, "every node serves, and has the same leader")

    def wait_until_lost(self, node: int) -> type[QuiesceError]:
        """Wait until a node waits for `quiesce nodes replace`, and return the error that has stopped it."""
        with self.client(timeout_s=2) as client:

            def fetch_cause() -> str:
                assert self.nodes[node].running, self.nodes[node].tail()
                try:
                    client.admin.status(self.members[node])
                except QuiesceError as error:
                    if type(error) is AwaitingReplacement:
                        return error.fields["cause"]
                return ""

            cause = until(fetch_cause, 60, f"node {node} waits for its replacement")
        return next(kind for kind in list_error_classes() if kind.name == cause)

    def check_alive(self) -> None:
        """Fail if a daemon has ended by itself, and show the end of its log."""
        coordinators = (("coordinator", daemon) for daemon in self.coordinators)
        for name, daemon in [*coordinators, *((f"node {n}", d) for n, d in self.nodes.items())]:
            code = daemon.exit_code
            if code is not None and code >= 0:
                raise AssertionError(f"{name} ended with code {code}:\n{daemon.tail()}")

    def leader(self) -> int:
        """Return the id of the leader. Wait for an election if necessary."""
        with self.client() as client:
            return until(lambda: client.admin.members().leader_id, 30, "a leader")

    def followers(self) -> list[int]:
        leader = self.leader()
        return [node for node in self.members if node != leader]


class Cluster(RunningCluster):
    """A context manager that starts `size` nodes and a coordinator, waits until they serve, and stops them on exit.

    `spare` is the number of nodes that may join later. If there are several `coordinators`, one is the leader.
    With `metrics`, every daemon serves its metrics. `repositories` names additional repositories in `directory`.
    Pass `stable_leader=False` to get the shipped election timeout, for benchmarks and for tests of elections.
    """

    def __init__(
        self,
        directory: Path,
        *,
        size: int = 3,
        spare: int = 0,
        coordinators: int = 1,
        metrics: bool = False,
        await_restore: bool = False,
        stable_leader: bool = True,
        node_options: Mapping[str, str] | None = None,
        coordinator_options: Mapping[str, str] | None = None,
        repositories: Sequence[str] = (),
    ) -> None:
        # The ports are assigned in this order: the first coordinator, the nodes (including spare ones), the other
        # coordinators, and finally one metrics port per daemon.
        node_count = size + spare
        daemon_count = node_count + coordinators
        ports = iter(free_ports(2 * daemon_count if metrics else daemon_count))
        coordinator_ports = [next(ports)]
        self._node_ports = {node: next(ports) for node in range(1, node_count + 1)}
        coordinator_ports += [next(ports) for _ in range(coordinators - 1)]

        # Maps each daemon's gRPC address to its metrics address.
        self.metrics: dict[str, str] = {}
        if metrics:
            for port in sorted([*coordinator_ports, *self._node_ports.values()]):
                self.metrics[f"127.0.0.1:{port}"] = f"127.0.0.1:{next(ports)}"

        self.directory = directory
        self.repository = directory / "repository"
        self.repository.mkdir(parents=True, exist_ok=True)
        self.await_restore = await_restore
        self._node_options = dict(node_options or {})
        if stable_leader:
            self._node_options.setdefault("election-timeout", STABLE_ELECTION_TIMEOUT)
        self.members = {node: self.assign_address(node) for node in range(1, size + 1)}
        listen = [f"127.0.0.1:{port}" for port in coordinator_ports]
        self.coordinator_address = ",".join(listen)
        self.name = uuid.uuid4().hex
        identity = {"cluster-name": self.name, "members": self._members_text()}
        arguments = ["--await-restore"] if await_restore else _flags(identity)
        self.nodes = {node: self._create_node(node, arguments) for node in self.members}
        places = ",".join(f"{name}={directory / name}" for name in repositories)
        defaults = {
            "cluster": self.addresses,
            "repository": str(self.repository),
            **({"repositories": places} if places else {}),
            **(coordinator_options or {}),
        }
        self.coordinators = [
            Daemon(
                ["coordinator", *_flags({"listen": address, **defaults}), *self._metrics_flags(address)],
                directory / f"coordinator-{number}.log",
            )
            for number, address in enumerate(listen, 1)
        ]
        self.coordinator = self.coordinators[0]

    def assign_address(self, node: int) -> str:
        """Return the address of a new node. The chaos test overrides this and `get_wrapper` to use its own network."""
        return f"127.0.0.1:{self._node_ports[node]}"

    def get_wrapper(self, node: int) -> Sequence[str]:
        """Return the command through which a node starts, such as `nsenter`."""
        return ()

    def prepare_address_options(self, node: int) -> Mapping[str, str]:
        """Return the options that tell a new node where to listen. `LinkedCluster` puts a relay in front of it."""
        return {"listen": self.members[node]}

    def _create_node(self, node: int, arguments: Sequence[str]) -> Daemon:
        address = self.members[node]
        options = _flags({"node-id": str(node), "data": str(self.data(node)), **self.prepare_address_options(node)})
        return Daemon(
            ["node", *options, *arguments, *self._metrics_flags(address), *_flags(self._node_options)],
            self.directory / f"node-{node}.log",
            through=self.get_wrapper(node),
        )

    def _members_text(self) -> str:
        return ",".join(f"{node}={address}" for node, address in self.members.items())

    def _metrics_flags(self, address: str) -> list[str]:
        return ["--metrics", self.metrics[address]] if address in self.metrics else []

    def data(self, node: int) -> Path:
        """Return the data directory of a node."""
        return self.directory / f"node-{node}"

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def start(self) -> None:
        """Start what does not run, and wait until it serves."""
        for daemon in [*self.nodes.values(), *self.coordinators]:
            if not daemon.running:
                daemon.start()
        if not self.await_restore:
            self.wait_until_serving()
            self.wait_for_coordinators()

    def joiner(self, node: int, *, address: str | None = None, join: str | None = None) -> Daemon:
        """Return a further node, not started, that joins this cluster; it may be that its id is not added yet."""
        self.members[node] = address or self.assign_address(node)
        self.nodes[node] = self._create_node(node, ["--join", join or self.addresses])
        return self.nodes[node]

    def grow(self, node: int, client: Client) -> None:
        """Add a further node, start it, and give it its vote as soon as it may have it."""
        daemon = self.joiner(node)
        client.admin.add_node(node, self.members[node])
        daemon.start()
        self.promote(node, client)

    def add_backup_replica(self, node: int) -> None:
        """Add a learner, mark it as a backup replica, start it, and wait until a backup would read it."""
        daemon = self.joiner(node)
        with self.client() as client:
            add_marked_learner(client, node, self.members[node])
        daemon.start()
        self.wait_until_serving()
        self.wait_until_preferred(node)

    def wait_until_preferred(self, node: int) -> None:
        """Wait until a backup would read a node."""

        def is_preferred() -> bool:
            with contextlib.suppress(QuiesceError):
                return backups.preview()[0].node_id == node
            return False

        with self.backups() as backups:
            until(is_preferred, 60, f"a backup would read node {node}")

    def promote(self, node: int, client: Client, timeout_s: float = 60) -> None:
        """Give a learner its vote as soon as it may have it."""

        def try_promote() -> bool:
            self.check_alive()
            with contextlib.suppress(MembershipChangeRefused):
                client.admin.promote_node(node)
                return True
            return False

        until(try_promote, timeout_s, f"node {node} has caught up")

    def shrink(self, node: int, client: Client) -> type[QuiesceError] | None:
        """Remove a node that runs, and return the error with which it ended."""
        client.admin.remove_node(node)
        daemon = self.nodes.pop(node)
        self.members.pop(node)
        return daemon.wait_for_failure()

    def stop(self) -> None:
        """Ask everything to end, the coordinator first, the nodes at once."""
        for daemons in (self.coordinators, [*self.nodes.values()]):
            with ThreadPoolExecutor(len(daemons)) as pool:
                list(pool.map(Daemon.stop, daemons))

    def kill(self) -> None:
        """Kill -9 of every process at once."""
        for daemon in [*self.coordinators, *self.nodes.values()]:
            daemon.kill()

    def wait_until_awaiting_restore(self, timeout_s: float = 30) -> None:
        """Wait until every node waits for a snapshot, and the coordinators take requests."""
        with self.client(timeout_s=2) as client:

            def all_await_restore() -> bool:
                self.check_alive()
                states = [self.status(node, client) for node in self.nodes]
                return all(
                    state is not None and state.serving == node_pb2.SERVING_STATE_AWAITING_RESTORE for state in states
                )

            until(all_await_restore, timeout_s, "every node awaits a restore")
        self.wait_for_coordinators()

    def wait_for_coordinators(self) -> None:
        """Wait until the coordinators take requests. Clients themselves wait until one of them leads."""

        def all_answer() -> bool:
            self.check_alive()
            return all(map(_answers, self.coordinator_address.split(",")))

        until(all_answer, 30, "the coordinators answer")


def add_marked_learner(client: Client, node: int, address: str) -> None:
    """Add a backup replica to the membership."""
    # A new cluster raises its level only while all members are connected, and the new member is not running yet.
    until(lambda: client.admin.members().proto.level.level >= LEARNER_BACKUP_LEVEL, 60, "the cluster level has risen")
    client.admin.add_node(node, address)
    client.admin.set_backup_replica(node)


def _flags(options: Mapping[str, str]) -> list[str]:
    """Return options for a command line. An empty value gives a flag."""
    return [word for name, value in options.items() for word in (f"--{name}", value) if word]
