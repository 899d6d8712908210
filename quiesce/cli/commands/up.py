"""quiesce up: runs a whole cluster on one machine.

`cluster.json` in the directory describes the cluster. `node-<id>/` contains the data of a node, `certs/` the
certificates, `logs/` the output of the processes, and `repository/` the snapshots, unless they go to another
repository. `quiesce restore` creates the same directory.

The command also creates an administrator, and puts its token into a context. So all other commands and programs of this
user can use the cluster at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import secrets
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import msgspec
from click.core import ParameterSource

from quiesce.addresses import internal_address
from quiesce.cli.options import DIRECTORY, FIRST_PORT, REPOSITORY, used_address
from quiesce.cli.output import Output
from quiesce.cli.supervisor import COORDINATOR, Processes
from quiesce.cli.texts import user_name
from quiesce.client import AsyncClient, Backups
from quiesce.client.connections import split_addresses
from quiesce.contexts import LOCAL, ClusterContext, read_contexts, write_contexts
from quiesce.durable_files import write_durably
from quiesce.errors import (
    DirectoryInUse,
    DirectoryNotEmpty,
    FileUnusable,
    InvalidConfiguration,
    PeersUnreachable,
    QuiesceError,
)
from quiesce.paths import named_repositories
from quiesce.rpc.access import token_id
from quiesce.rpc.server import bound_socket
from quiesce.rpc.tls import AUTHORITY, ignore_contexts, use_certificates
from quiesce.text import amount
from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.node_pb2 import NodeRole, NodeStatus, ServingState

_CERTIFICATES, _ADMIN = "certs", "admin"
# They are renewed at each start.
_CERTIFICATE_DAYS = 825
_DEFAULT_PORT = "7100"


@click.command(name="up")
@click.option(
    "--data",
    type=DIRECTORY,
    metavar="DIR",
    default="quiesce-data",
    show_default=True,
    help="Directory of the cluster. An existing cluster is started again.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 7),
    metavar="COUNT",
    default=3,
    show_default=True,
    help="Number of nodes in a new cluster.",
)
@click.option(
    "--first-port",
    type=FIRST_PORT,
    metavar="PORT",
    default=7100,
    show_default=True,
    help="Port of the coordinator. The nodes use the next ports, and 10,000 more for each other.",
)
@click.option(
    "--repository",
    type=REPOSITORY,
    metavar="ADDRESS",
    help="Repository for snapshots (default: in the directory of the cluster).",
)
@click.option(
    "--repositories",
    metavar="LIST",
    help="Other repositories: NAME=ADDRESS,… They stay until the option is used again.",
)
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65_525),
    metavar="PORT",
    help="Port of the coordinator's Prometheus metrics. The nodes use the next ports (default: no metrics).",
)
@click.option("--insecure", is_flag=True, help="No TLS and no users: everybody who reaches the ports has all rights.")
@click.pass_context
def command(
    ctx: click.Context,
    data: Path,
    nodes: int,
    first_port: int,
    repository: str | None,
    repositories: str | None,
    host: str,
    metrics_port: int | None,
    insecure: bool,
) -> None:
    """Start a cluster and a coordinator on this machine. Ctrl-C stops all processes.

    $ quiesce up --data shop --nodes 3

    If the directory already contains a cluster, for example a restored one, that cluster is started.
    """
    output = ctx.find_object(Output) or Output()
    # Other users of this machine must not read the records.
    os.umask(0o077)
    found = read_layout(data)
    layout = found or new_layout(data, host=host, first_port=first_port, nodes=nodes, repository=repository or "")
    if found is not None:
        _check_same(ctx, found)
    if repositories is not None:
        layout = msgspec.structs.replace(layout, repositories=named_repositories("--repositories", repositories))
    if not data.exists():
        # If a port is in use, the command must not create the directory.
        check_addresses(layout, metrics_port)
    with locked(data):
        check_addresses(layout, metrics_port)
        if layout != found:
            write_layout(data, layout)
        (data / "logs").mkdir(exist_ok=True)
        # The context of an earlier cluster may have the same addresses.
        ignore_contexts()
        certificates = None if insecure else _issue_certificates(data / _CERTIFICATES, layout)
        children = commands(data, layout, metrics_port, certificates)
        asyncio.run(_run(output, data, layout, children, certificates, new=found is None))


def _issue_certificates(directory: Path, layout: ClusterFile) -> Path:
    """Create the authority of a cluster, if it has none, and new certificates for all daemons. Return the directory."""
    # Imported here, because a node that waits for a restore imports this module, and should start quickly.
    from quiesce.certificates import create_authority, issue

    if not (directory / AUTHORITY).exists():
        create_authority(directory)
    for name in (*(f"node-{node_id}" for node_id in layout.members), COORDINATOR):
        issue(directory, name, directory / name, days=_CERTIFICATE_DAYS)
    # This command also calls the nodes.
    use_certificates(directory / COORDINATOR)
    return directory


def _check_same(ctx: click.Context, found: ClusterFile) -> None:
    """Refuse options that contradict the cluster in the directory."""
    asked = {name for name in ctx.params if ctx.get_parameter_source(name) is not ParameterSource.DEFAULT}
    port = int(found.coordinator.rpartition(":")[2])
    contradictions = {
        "nodes": (ctx.params["nodes"], len(found.members)),
        "first_port": (ctx.params["first_port"], port),
        "repository": (ctx.params["repository"], found.repository),
        "host": (ctx.params["host"], found.coordinator.rpartition(":")[0]),
    }
    for name, (wanted, there) in contradictions.items():
        if name in asked and wanted != there:
            option = f"--{name.replace('_', '-')}"
            detail = f"{option} {wanted} contradicts the cluster in this directory, which has {there}. Omit the option"
            raise InvalidConfiguration(detail=detail)


async def _run(
    output: Output,
    directory: Path,
    layout: ClusterFile,
    children: dict[str, list[str]],
    certificates: Path | None,
    *,
    new: bool,
) -> None:
    processes = Processes(children, directory / "logs", output.message)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, _stop, output, processes)
    output.message(f"Starting {amount(len(layout.members), 'nodes')} and a coordinator in {directory}")
    greeting = asyncio.create_task(_greet(output, processes, directory, layout, certificates, new=new))
    try:
        await processes.run()
    finally:
        greeting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await greeting
    output.message("All processes have stopped.")


def _stop(output: Output, processes: Processes) -> None:
    processes.stop()
    # This fails if the reader of the output has ended.
    output.message("Stopping. Press Ctrl-C again to force.")


async def _greet(
    output: Output,
    processes: Processes,
    directory: Path,
    layout: ClusterFile,
    certificates: Path | None,
    *,
    new: bool,
) -> None:
    try:
        leader = await wait_ready(layout)
        async with AsyncClient(list(layout.members.values()), timeout_s=READY_WITHIN_S, name="quiesce up") as client:
            cluster_id = (await client.admin.members()).cluster_id
        access = await _make_context(layout, cluster_id, certificates)
    except BaseException:
        processes.stop()
        raise
    facts = {
        "cluster_id": cluster_id,
        "cluster_name": layout.cluster_name,
        "members": {str(node_id): address for node_id, address in layout.members.items()},
        "coordinator": layout.coordinator,
        "repository": layout.repository,
        "repositories": layout.repositories,
        "leader_id": leader,
        "pids": processes.pids,
        "directory": str(directory),
        **access,
    }
    output.result(facts, _welcome(layout, leader, access, new=new))


async def _make_context(layout: ClusterFile, cluster_id: str, certificates: Path | None) -> dict[str, str]:
    """Put the addresses, and the token of an administrator, into the user's context for this cluster.

    Return the name of the context. If the administrator is new, also return its name and password.
    """
    port, nodes = layout.coordinator.rpartition(":")[2], ",".join(layout.members.values())
    name, contexts = LOCAL if port == _DEFAULT_PORT else f"{LOCAL}-{port}", read_contexts()
    before = contexts.contexts.get(name)
    made = {"context": name}
    context = ClusterContext(nodes, layout.coordinator, cluster_id)
    if certificates is not None:
        async with AsyncClient(nodes, timeout_s=READY_WITHIN_S, name="quiesce up") as client:
            known = {user.name: {token.id for token in user.tokens} for user in await client.users.list()}
            if not known:
                made |= {"user": _ADMIN, "password": secrets.token_urlsafe(12)}
                await client.users.create(_ADMIN, password=made["password"], roles=[ROLE_ADMIN])
                known[_ADMIN] = set()
            token = before.token if before is not None else ""
            if not any(token_id(token) in tokens for tokens in known.values()) and _ADMIN in known:
                token = (await client.users.create_token(_ADMIN, description=f"quiesce up, {user_name()}")).token
        context = msgspec.structs.replace(context, ca=str(certificates / AUTHORITY), token=token)
    if context != before:
        contexts.contexts[name] = context
        write_contexts(contexts)
    return made


def _welcome(layout: ClusterFile, leader: int, access: dict[str, str], *, new: bool) -> str:
    lines = ["", f"Cluster {layout.cluster_name} is ready. Node {leader} is the leader."]
    lines += [f"  node {node_id}       {address}" for node_id, address in layout.members.items()]
    lines += [f"  coordinator  {layout.coordinator}", f"  snapshots    {layout.repository}"]
    lines += [f"  {name:11}  {address}" for name, address in layout.repositories.items()] + [""]
    if "password" in access:
        lines += [f"The password of its administrator `{access['user']}`, shown only now: {access['password']}", ""]
    lines.append("Next, in another terminal:")
    # This applies to one terminal. The current context may be another cluster, and others may be using it.
    if _used("cluster") != (nodes := ",".join(layout.members.values())):
        lines.append(f"  export QUIESCE_CLUSTER={nodes}")
    if _used("coordinator") != layout.coordinator:
        lines.append(f"  export QUIESCE_COORDINATOR={layout.coordinator}")
    lines += [
        "  quiesce nodes",
        "  quiesce import examples/world-3.2.34.json.gz --database world" if new else "  quiesce databases",
        *(["  quiesce backup"] if len(layout.members) > 1 else []),
        "",
        "Press Ctrl-C here to stop all processes.",
    ]
    return "\n".join(lines)


def _used(name: str) -> str:
    """Return the addresses that other commands use now."""
    return used_address(click.get_current_context(), name)


CLUSTER_FILE = "cluster.json"
LOCK_FILE = "up.lock"
# Files that may remain if an earlier start died.
_OURS = frozenset((LOCK_FILE, f"{CLUSTER_FILE}.part"))


class ClusterFile(msgspec.Struct, frozen=True, omit_defaults=True, rename={"cluster_name": "cluster_id"}):
    """The contents of `cluster.json`. The id of the cluster is in the directories of the nodes."""

    cluster_name: str
    members: dict[int, str]
    coordinator: str
    repository: str
    # Other repositories, by name.
    repositories: dict[str, str] = {}

    @property
    def addresses(self) -> list[str]:
        """All addresses on which the processes listen."""
        return [*self.members.values(), self.coordinator]


def new_layout(
    directory: Path, *, host: str, first_port: int, nodes: int, repository: str, name: str = ""
) -> ClusterFile:
    """Return the layout of a new cluster. The coordinator gets the first port, and the nodes get the ports after it."""
    return ClusterFile(
        cluster_name=name or f"local-{secrets.token_hex(4)}",
        members={node_id: f"{host}:{first_port + node_id}" for node_id in range(1, nodes + 1)},
        coordinator=f"{host}:{first_port}",
        repository=repository or str(directory / "repository"),
    )


def read_layout(directory: Path) -> ClusterFile | None:
    """Return the layout of the cluster in a directory; None if the directory is missing or empty.

    Raises:
        DirectoryNotEmpty: the directory has other files and no cluster.
        FileUnusable: its cluster.json cannot be read, or is damaged.
    """
    file = directory / CLUSTER_FILE
    try:
        found = msgspec.json.decode(file.read_bytes(), type=ClusterFile)
        split_addresses(found.addresses)
    except FileNotFoundError:
        if directory.is_dir() and any(entry.name not in _OURS for entry in directory.iterdir()):
            raise DirectoryNotEmpty(path=directory) from None
        return None
    except OSError as error:
        raise FileUnusable(file=file, detail=error.strerror or error) from None
    except (msgspec.DecodeError, QuiesceError) as error:
        raise FileUnusable(file=file, detail=f"it does not describe a cluster: {error}") from None
    return found


def write_layout(directory: Path, layout: ClusterFile) -> None:
    """Write `cluster.json` atomically: after a crash the directory contains the whole cluster or none."""
    write_durably(directory / CLUSTER_FILE, msgspec.json.format(msgspec.json.encode(layout), indent=2) + b"\n")


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock a directory for this process. The lock ends with the process, even if the process is killed.

    Raises:
        DirectoryInUse: another process has the lock.
        FileUnusable: the directory cannot be created or written.
    """
    lock = directory / LOCK_FILE
    try:
        directory.mkdir(parents=True, exist_ok=True)
        stream = lock.open("a")
    except OSError as error:
        raise FileUnusable(file=directory, detail=error.strerror or error) from None
    with stream:
        try:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DirectoryInUse(path=directory, lock=lock) from None
        yield


def check_addresses(layout: ClusterFile, metrics_port: int | None = None) -> None:
    """Check that all addresses are free and different, with those for metrics.

    Raises:
        AddressInUse: an address is in use, or does not belong to this machine.
    """
    addresses = [*layout.addresses, *map(internal_address, layout.members.values())]
    if metrics_port:
        addresses += [metrics_address(layout, metrics_port, number) for number in (0, *layout.members)]
    with contextlib.ExitStack() as bound:
        for address in addresses:
            bound.enter_context(bound_socket(address))


def metrics_address(layout: ClusterFile, metrics_port: int, number: int) -> str:
    """Return where a node serves its metrics; number 0: the coordinator."""
    return f"{layout.coordinator.rpartition(':')[0]}:{metrics_port + number}"


READY_WITHIN_S = 60.0
_POLL_S = 0.2


async def wait_ready(layout: ClusterFile, *, within_s: float = READY_WITHIN_S) -> int:
    """Wait until the coordinator answers and every remaining node serves. Return the leader's id.

    Raises:
        PeersUnreachable: this took longer than `within_s` seconds.
    """
    try:
        async with asyncio.timeout(within_s):
            leader = await _nodes_ready(layout)
            await _coordinator_ready(layout)
    except TimeoutError:
        raise PeersUnreachable(members=", ".join(layout.addresses), seconds=f"{within_s:g}") from None
    return leader


async def _nodes_ready(layout: ClusterFile) -> int:
    async with AsyncClient(list(layout.members.values()), timeout_s=_POLL_S * 10, name="quiesce up") as client:
        while True:
            with contextlib.suppress(QuiesceError):
                statuses = [status for _, status in await client.admin.statuses()]
                serving = {s.node_id: s for s in statuses if isinstance(s, NodeStatus) and _serves(s)}
                leaders = [node for node, status in serving.items() if status.role == NodeRole.NODE_ROLE_LEADER]
                # Some of the nodes that `quiesce up` started may have been removed from the cluster since.
                gone = (await client.admin.members()).removed_node_ids
                if leaders and layout.members.keys() - set(gone) <= serving.keys():
                    return leaders[0]
            await asyncio.sleep(_POLL_S)


def _serves(status: NodeStatus) -> bool:
    # A replica may start drained, under a lease from before the restart. It is ready, because the lease will end.
    return status.serving == ServingState.SERVING_STATE_SERVING or status.HasField("lease")


async def _coordinator_ready(layout: ClusterFile) -> None:
    async with Backups(layout.coordinator, timeout_s=_POLL_S * 10) as backups:
        while True:
            with contextlib.suppress(QuiesceError):
                await backups.list(limit=1)
                return
            await asyncio.sleep(_POLL_S)


def commands(
    directory: Path, layout: ClusterFile, metrics_port: int | None = None, certificates: Path | None = None
) -> dict[str, list[str]]:
    """Return the command line of each process by its name. Metrics use `metrics_port` and the next ports."""

    def shared(name: str, number: int) -> list[str]:
        metrics = ["--metrics", metrics_address(layout, metrics_port, number)] if metrics_port else []
        return [*metrics, *(["--certificates", str(certificates / name)] if certificates else ["--insecure"])]

    quiesce = [sys.executable, "-m", "quiesce"]
    members = ",".join(f"{node_id}={address}" for node_id, address in layout.members.items())
    children = {}
    for node_id, address in layout.members.items():
        name = f"node-{node_id}"
        where = ["--node-id", str(node_id), "--data", str(directory / name), "--listen", address]
        cluster = ["--members", members, "--cluster-id", layout.cluster_name]
        children[name] = [*quiesce, "node", *where, *cluster, *shared(name, node_id)]
    cluster_addresses = ",".join(layout.members.values())
    children[COORDINATOR] = [
        *quiesce,
        "coordinator",
        *("--listen", layout.coordinator, "--cluster", cluster_addresses, "--repository", layout.repository),
        *(["--repositories", ",".join(map("=".join, layout.repositories.items()))] if layout.repositories else []),
        *("--drill-directory", str(directory / "drills")),
        *("--transfer-directory", str(directory / "transfers")),
        *shared(COORDINATOR, 0),
    ]
    return children
