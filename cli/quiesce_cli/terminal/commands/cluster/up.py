"""quiesce up: runs a whole cluster on one machine.

In the cluster directory, `cluster.json` stores the layout: the addresses and repositories. `node-<id>/` contains a
node's data, `certs/` the certificates, and `logs/` the daemons' output. `repository/` is the default location for
snapshots, and `accounts.key` a copy of the accounts key. `quiesce restore --data` creates such a directory too.

The command also creates an administrator and saves a token in a context, so that the user's other commands and
applications can use the cluster immediately. It serves the status page itself, with that token for login codes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from click.core import ParameterSource

from quiesce.addresses import join_address, split_address, to_client_address, to_internal_address
from quiesce.client import AsyncClient
from quiesce.client.admin import to_status_protos
from quiesce.contexts import LOCAL, ClusterContext, read_contexts, read_unselected_context
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S, SLOW_POLL_S
from quiesce.errors import (
    AddressInUse,
    AwaitingReplacement,
    DirectoryInUse,
    FileUnusable,
    InvalidConfiguration,
    NodeRepairing,
    PeersUnreachable,
    QuiesceError,
)
from quiesce.text import clock_ms, format_amount
from quiesce.v1.conditions_pb2 import GetHealthRequest, HealthReport
from quiesce.v1.node_pb2 import NodeRole, NodeStatus, ServingState
from quiesce_cli.context_file import write_contexts
from quiesce_cli.terminal.child_command import QUIESCE_COMMAND
from quiesce_cli.terminal.commands.access.administrators import obtain_admin_token
from quiesce_cli.terminal.commands.cluster.status_page import (
    create_login_codes,
    open_local_page_socket,
    serve_local_page,
)
from quiesce_cli.terminal.commands.cluster.web import public_url_option
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.options import DIRECTORY, FIRST_PORT, count_option
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.repository_options import NEW_REPOSITORY
from quiesce_cli.terminal.supervisor import COORDINATOR, Supervisor
from quiesce_cli.terminal.target import resolve_addresses
from quiesce_core.base.leases import find_drain_lease, is_in_service
from quiesce_core.base.network import list_listener_hosts
from quiesce_core.base.paths import parse_named_repositories
from quiesce_core.base.waiting import poll_until, run_periodically, run_until_first_completes
from quiesce_core.repository.keys.accounts_key import enable_accounts_key, synchronize_key_files
from quiesce_core.repository.storage.storage import check_repository_user
from quiesce_core.server.daemon_certificate import AUTHORITY, allow_plain_text, get_daemon_credentials, use_certificates
from quiesce_core.server.server import open_listening_socket
from quiesce_node.offline.cluster_layout import (
    ClusterLayout,
    build_layout,
    lock_cluster_directory,
    read_layout,
    write_layout,
)

if TYPE_CHECKING:
    from quiesce_cli.web.origins import PublicUrl

_CERTIFICATES_DIRECTORY = "certs"
_ADMIN_USER = "admin"
# The certificates are renewed on every start.
_CERTIFICATE_DAYS = 825
_DEFAULT_PORT = 7100
# It exists only if the command runs in the source tree.
_SAMPLE_EXPORT = Path("examples/world-3.2.49.json.gz")


@click.command(name="up")
@click.option(
    "--data",
    type=DIRECTORY,
    metavar="DIR",
    default="quiesce-data",
    show_default=True,
    help="Data directory. If it already contains a cluster, that cluster is started.",
)
@count_option("--nodes", type=click.IntRange(1, 7), default=3, help="Number of nodes in a new cluster.")
@click.option(
    "--first-port",
    type=FIRST_PORT,
    metavar="PORT",
    default=7100,
    show_default=True,
    help="Coordinator port for a new cluster. Nodes listen on PORT+1, PORT+2 and so on, and use their own port plus "
    "10000 for peer traffic.",
)
@click.option(
    "--repository",
    type=NEW_REPOSITORY,
    metavar="ADDRESS",
    help="Repository to store snapshots in (default: the previously used repository, or DIR/repository).",
)
@click.option(
    "--repositories",
    type=NAME_OR_FILE,
    metavar="LIST",
    help="Repositories to add, as NAME=ADDRESS,… They are saved in DIR/cluster.json for later starts.",
)
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65_525),
    metavar="PORT",
    help="Serve Prometheus metrics. The coordinator uses PORT, and the nodes use PORT+1, PORT+2 and so on.",
)
@click.option(
    "--insecure", is_flag=True, help="Disable TLS and authentication. Anyone who can reach the ports gets full access."
)
@public_url_option
@click.pass_context
def start_local_cluster(
    ctx: click.Context,
    data: Path,
    nodes: int,
    first_port: int,
    repository: str | None,
    repositories: str | None,
    host: str,
    metrics_port: int | None,
    insecure: bool,
    public_url: PublicUrl | None,
) -> None:
    """Start a cluster and a coordinator on this machine. Ctrl-C stops all processes.

    $ quiesce up --data shop --nodes 3

    If the directory already contains a cluster, for example a restored one, that cluster is started.

    The status page is served at 127.0.0.1:7180, or on a free port if that port is in use. In a terminal, this command
    prints a code that logs you in to the page once.
    """
    output = ctx.find_object(Output) or Output()
    # Other users of this machine must not read the records.
    os.umask(0o077)

    existing_layout = read_layout(data)
    layout = existing_layout or build_layout(
        data, host=host, first_port=first_port, nodes=nodes, repository=repository or ""
    )
    if existing_layout is not None:
        _check_options_match_layout(ctx, existing_layout)
    if repository is not None:
        layout = msgspec.structs.replace(layout, repository=repository)
    if repositories is not None:
        # Policies refer to the saved repositories, so they must stay.
        added = parse_named_repositories("--repositories", repositories)
        layout = msgspec.structs.replace(layout, repositories=layout.repositories | added)

    for address in (layout.repository, *layout.repositories.values()):
        check_repository_user(address)

    with contextlib.ExitStack() as stack:
        with _explain_running_cluster(output):
            if not data.exists():
                # Locking creates the directory, so check the ports first to leave nothing behind on failure. For an
                # existing directory, lock first, so that a running cluster is not reported as a port conflict.
                check_addresses_free(layout, metrics_port)
            stack.enter_context(lock_cluster_directory(data))
            check_addresses_free(layout, metrics_port)
        if layout != existing_layout:
            write_layout(data, layout)
        if message := enable_accounts_key(data):
            output.print_message(message)
        if insecure:
            allow_plain_text()
        certificates = None if insecure else _issue_certificates(data / _CERTIFICATES_DIRECTORY, layout)
        children = build_daemon_commands(data, layout, metrics_port, certificates)
        asyncio.run(
            _run_cluster(output, data, layout, children, certificates, public_url, is_new=existing_layout is None)
        )


@contextlib.contextmanager
def _explain_running_cluster(output: Output) -> Iterator[None]:
    """If the directory or a port is in use, point out the usual cause, which is an earlier `quiesce up`."""
    try:
        yield
    except QuiesceError as error:
        if isinstance(error, DirectoryInUse | AddressInUse):
            output.print_message(
                "A cluster may already be running on this machine: check with `quiesce status`. To start a second "
                "cluster, specify a new --data directory and a different --first-port, such as 7200."
            )
        raise


def _issue_certificates(directory: Path, layout: ClusterLayout) -> Path:
    """Issue new certificates for all daemons, creating the certificate authority if needed. Return `directory`."""
    # Imported here because a node that awaits a restore imports this module, and should start quickly.
    from quiesce_core.server.certificates import create_authority, issue_certificate

    if not (directory / AUTHORITY).exists():
        create_authority(directory)
    addresses = {f"node-{node_id}": address for node_id, address in layout.members.items()}
    addresses[COORDINATOR] = layout.coordinator
    for name, address in addresses.items():
        listen_host, _ = split_address(to_client_address(address))
        hosts = list_listener_hosts(listen_host)
        issue_certificate(directory, name, directory / name, days=_CERTIFICATE_DAYS, hosts=hosts)
    # This process also connects to the nodes, so it borrows the coordinator's certificate.
    use_certificates(directory / COORDINATOR)
    return directory


def _check_options_match_layout(ctx: click.Context, layout: ClusterLayout) -> None:
    """Reject --nodes, --first-port or --host if the value differs from the existing cluster's layout."""
    explicit_options = {name for name in ctx.params if ctx.get_parameter_source(name) is not ParameterSource.DEFAULT}
    host, port = split_address(layout.coordinator)
    fixed_settings = {
        "nodes": (ctx.params["nodes"], len(layout.members)),
        "first_port": (ctx.params["first_port"], port),
        "host": (ctx.params["host"].strip("[]"), host),
    }
    for name, (requested, actual) in fixed_settings.items():
        if name in explicit_options and requested != actual:
            option = f"--{name.replace('_', '-')}"
            detail = (
                f"the cluster in {ctx.params['data']} was created with {option} {actual}, which cannot be changed. "
                f"Omit {option} to start it. To use {option} {requested}, pass it to `quiesce restore` or "
                "`quiesce up` with a new --data directory"
            )
            raise InvalidConfiguration(detail=detail)


async def _run_cluster(
    output: Output,
    directory: Path,
    layout: ClusterLayout,
    children: dict[str, list[str]],
    certificates: Path | None,
    public_url: PublicUrl | None,
    *,
    is_new: bool,
) -> None:
    """Run the daemons until they stop or a signal arrives, and serve the status page once they are ready.

    `children` maps each process name to its command line.
    """
    processes = Supervisor(children, directory / "logs", output.print_message)
    output.print_message(f"Starting {format_amount(len(layout.members), 'nodes')} and a coordinator in {directory}")
    page = asyncio.create_task(
        _announce_and_serve_page(output, directory, layout, certificates, processes, public_url, is_new=is_new)
    )
    # The daemons stop after the page, which needs them to finish its requests and to revoke its sessions' tokens.
    # They also stop if the task fails because the cluster did not start.
    page.add_done_callback(lambda _: processes.stop())

    def handle_signal() -> None:
        if page.done():
            processes.stop()
        else:
            page.cancel()
        output.print_message("Stopping. Press Ctrl-C again to force.")

    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signal_number, handle_signal)
    try:
        await run_until_first_completes(processes.run(), watch_accounts_key(output))
    finally:
        page.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await page
    output.print_message("All processes have stopped.")


async def watch_accounts_key(output: Output) -> None:
    """Bring back a lost accounts key while one of its two files still has it, and report each problem once."""
    last_message = ""

    async def check_files() -> None:
        nonlocal last_message
        try:
            message = await asyncio.to_thread(synchronize_key_files)
        except FileUnusable as error:
            message = f"Warning: a restore may not be able to bring back the users. {error.message()}"
        if message not in ("", last_message):
            output.print_message(message)
        last_message = message

    await run_periodically(check_files, SLOW_POLL_S)


def _connect_nodes(layout: ClusterLayout, timeout_s: float) -> AsyncClient:
    addresses = list(layout.members.values())
    return AsyncClient(
        addresses, timeout=timeout_s, name="quiesce up", follow_primary=False, **get_daemon_credentials()
    )


async def _announce_and_serve_page(
    output: Output,
    directory: Path,
    layout: ClusterLayout,
    certificates: Path | None,
    processes: Supervisor,
    public_url: PublicUrl | None,
    *,
    is_new: bool,
) -> None:
    """Wait for the cluster to start, save its context, print how to use it, and serve its page until cancelled."""
    leader = await wait_until_ready(layout)
    async with _connect_nodes(layout, READY_TIMEOUT_S) as client:
        cluster_id = (await client.admin.members()).cluster_id
    context, access = await _store_cluster_context(layout, cluster_id, certificates)

    with open_local_page_socket() as listener:
        page_address = join_address(*listener.getsockname())
        page_url = str(public_url or f"http://{page_address}/")
        json_form = {
            "cluster_id": cluster_id,
            "cluster_name": layout.cluster_name,
            "members": {str(node_id): address for node_id, address in layout.members.items()},
            "coordinator": layout.coordinator,
            "repository": layout.repository,
            "repositories": layout.repositories,
            "status_page": page_url,
            "leader_id": leader,
            "pids": processes.pids,
            "directory": str(directory),
            **access,
        }
        output.print_result(json_form, _format_welcome(output, layout, leader, access, page_url, is_new=is_new))

        # This process has a daemon's rights, which the web server must not get.
        credentials = get_daemon_credentials() | {"token": context.token}
        if public_url is not None:
            output.print_message(f"The proxy must pass requests on to http://{page_address}")
        codes = create_login_codes(output, page_url, page_address, credentials)
        if codes is not None:
            codes.print_code()
        await serve_local_page(listener, layout, credentials, codes, public_url)


async def _store_cluster_context(
    layout: ClusterLayout, cluster_id: str, certificates: Path | None
) -> tuple[ClusterContext, dict[str, str]]:
    """Save the cluster's addresses in a context, along with an admin token if the cluster uses TLS.

    A context is a named connection profile, which lets later commands reach this cluster without logging in. Its
    previous token is reused if it still belongs to an unlocked user. Otherwise this creates a token in the cluster,
    and an admin user too if needed.

    Returns:
        The context, and details for the welcome message: the `context` name, plus `user` and `password` if a user was
        created.
    """
    _, port = split_address(layout.coordinator)
    nodes = ",".join(layout.members.values())
    name = LOCAL if port == _DEFAULT_PORT else f"{LOCAL}-{port}"
    contexts = read_contexts()
    previous = contexts.contexts.get(name)
    access = {"context": name}
    context = ClusterContext(nodes, layout.coordinator, cluster_id)

    if certificates is not None:
        token = previous.token if previous is not None else ""
        password = secrets.token_urlsafe(12)
        async with _connect_nodes(layout, READY_TIMEOUT_S) as client:
            admin = await obtain_admin_token(
                client, token, command="up", user_name=_ADMIN_USER, roles=["admin"], password=password
            )
        if admin is not None:
            token = admin.token
            if admin.is_new_user:
                access.update(user=admin.user_name, password=password)
        context = msgspec.structs.replace(context, ca=str(certificates / AUTHORITY), token=token)

    if context != previous:
        contexts.contexts[name] = context
        write_contexts(contexts)
    return context, access


def _format_welcome(
    output: Output, layout: ClusterLayout, leader: int, access: dict[str, str], page_url: str, *, is_new: bool
) -> str:
    """Format the startup message: the addresses, a new administrator's password, and commands to try next.

    `access` contains the name of the saved `context`, plus `user` and `password` if an administrator was created.
    """
    lines = ["", f"Cluster {layout.cluster_name} is ready. Node {leader} is the leader."]
    lines += [f"  node {node_id}       {address}" for node_id, address in layout.members.items()]
    lines += [f"  coordinator  {layout.coordinator}", f"  snapshots    {layout.repository}"]
    lines += [f"  {name:11}  {address}" for name, address in layout.repositories.items()]
    lines += [f"  status page  {page_url}", ""]
    if "password" in access and output.is_terminal:
        lines += [f"Password for administrator `{access['user']}` (shown only once): {access['password']}", ""]
    elif "password" in access:
        # Pipes and files usually end up in logs that other people can read.
        lines += [f"To log in to the status page, first set a password: quiesce users password {access['user']}", ""]

    lines.append("Next, in another terminal:")
    suggests_sample = is_new and _SAMPLE_EXPORT.exists()
    commands = ["nodes", f"import {_SAMPLE_EXPORT} --database world" if suggests_sample else "databases"]
    if len(layout.members) > 1:
        commands.append("backup")
    name = access["context"]
    # This command does not switch the current context, which other terminals and scripts may be using.
    is_current = read_contexts().current_name == name and read_unselected_context() is None
    context_option = "" if is_current and _is_default_cluster(layout) else f" --context {name}"
    lines += [f"  quiesce {command}{context_option}" for command in commands]
    if not is_current:
        lines += ["", f"To use this cluster without --context, select its context: quiesce context use {name}"]
    lines += ["", "Press Ctrl-C here to stop all processes."]
    return "\n".join(lines)


def _is_default_cluster(layout: ClusterLayout) -> bool:
    """Return whether commands without options reach this cluster. Environment variables can name another one."""
    ctx = click.get_current_context()
    addresses = [resolve_addresses(ctx, "cluster"), resolve_addresses(ctx, "coordinator")]
    return addresses == [",".join(layout.members.values()), layout.coordinator]


def check_addresses_free(layout: ClusterLayout, metrics_port: int | None = None) -> None:
    """Check that all client, peer and metrics addresses are available and distinct.

    Raises:
        CannotListen: an address is in use, or does not belong to this machine.
    """
    addresses = [*layout.addresses, *map(to_internal_address, layout.members.values())]
    if metrics_port:
        addresses += [build_metrics_address(layout, metrics_port, node_id) for node_id in (0, *layout.members)]
    with contextlib.ExitStack() as sockets:
        for address in addresses:
            sockets.enter_context(open_listening_socket(address))


def build_metrics_address(layout: ClusterLayout, metrics_port: int, node_id: int) -> str:
    """Return the metrics address of a node, or of the coordinator if `node_id` is 0."""
    return join_address(split_address(layout.coordinator)[0], metrics_port + node_id)


READY_TIMEOUT_S = 60.0


async def wait_until_ready(layout: ClusterLayout) -> int:
    """Wait until the coordinator and all nodes that can start are ready. Return the leader's id.

    Raises:
        PeersUnreachable: this took longer than READY_TIMEOUT_S.
    """
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            leader = await _wait_for_nodes(layout)
            await poll_until(lambda: _is_coordinator_ready(layout), POLL_S)
    except TimeoutError:
        raise PeersUnreachable(members=", ".join(layout.addresses), seconds=f"{READY_TIMEOUT_S:g}") from None
    return leader


async def _wait_for_nodes(layout: ClusterLayout) -> int:
    """Poll until there is a leader and all nodes are ready, except removed or damaged ones. Return the leader's id."""
    async with _connect_nodes(layout, QUICK_TIMEOUT_S) as client:
        return await poll_until(lambda: _find_leader_once_ready(client, layout), POLL_S)


async def _find_leader_once_ready(client: AsyncClient, layout: ClusterLayout) -> int:
    """Return the leader's id if the cluster is ready, and otherwise 0."""
    try:
        statuses = to_status_protos(await client.admin.statuses())
        # Some of the nodes that `quiesce up` started may have been removed from the cluster since.
        removed_ids = (await client.admin.members()).removed_node_ids
    except QuiesceError:
        return 0
    ready_nodes = {
        status.node_id: status for _, status in statuses if isinstance(status, NodeStatus) and _is_node_ready(status)
    }
    leaders = [node for node, status in ready_nodes.items() if status.role == NodeRole.NODE_ROLE_LEADER]
    # Do not wait for damaged nodes. A startup timeout would stop the cluster, which has to be running to repair or
    # replace them.
    damaged_ids = {
        member.node_id for member, status in statuses if isinstance(status, AwaitingReplacement | NodeRepairing)
    }
    expected_ids = layout.members.keys() - {*removed_ids, *damaged_ids}
    return leaders[0] if leaders and expected_ids <= ready_nodes.keys() else 0


def _is_node_ready(status: NodeStatus) -> bool:
    # A drained replica counts as ready. Either a lease from before the restart will expire, or the replica has
    # diverged and needs the running cluster for its repair.
    has_lease = find_drain_lease(status, status.node_id) is not None
    is_drained = has_lease or status.serving == ServingState.SERVING_STATE_DRAINED
    return is_in_service(status) or is_drained


async def _is_coordinator_ready(layout: ClusterLayout) -> bool:
    """Return whether the coordinator has reached the nodes, and no longer reports the errors of a starting cluster."""
    # Imported here because a node that awaits a restore imports this module, and should start quickly.
    from quiesce_coordinator.cluster_state.leadership import TTL_MS
    from quiesce_coordinator.health.conditions import INCOMPLETE_REPORT_KINDS
    from quiesce_coordinator.health.report import ask_coordinators

    # Without a refresh, the status page would show the report that the coordinator built before the nodes' election.
    report = await ask_coordinators(layout.coordinator, get_daemon_credentials(), GetHealthRequest(refresh=True))
    if not isinstance(report, HealthReport):
        return False
    # The report has no cluster id as long as no node answers the coordinator.
    if not report.cluster_id:
        return False

    # Acquiring the leader lease takes at most its TTL. An older error is real, and the status page must show it.
    startup_errors = [condition for condition in report.conditions if condition.kind in INCOMPLETE_REPORT_KINDS]
    return all(clock_ms() - error.since_ms > TTL_MS for error in startup_errors)


def build_daemon_commands(
    directory: Path, layout: ClusterLayout, metrics_port: int | None = None, certificates: Path | None = None
) -> dict[str, list[str]]:
    """Return the command line of each daemon, by process name. Without `certificates`, the daemons run without TLS."""

    def build_shared_arguments(name: str, port_offset: int) -> list[str]:
        metrics = ["--metrics", build_metrics_address(layout, metrics_port, port_offset)] if metrics_port else []
        security = ["--certificates", str(certificates / name)] if certificates else ["--insecure"]
        return [*metrics, *security]

    members = ",".join(f"{node_id}={address}" for node_id, address in layout.members.items())
    children = {}
    for node_id, address in layout.members.items():
        name = f"node-{node_id}"
        node_arguments = ["--node-id", str(node_id), "--data", str(directory / name), "--listen", address]
        cluster_arguments = ["--members", members, "--cluster-name", layout.cluster_name]
        children[name] = [
            *QUIESCE_COMMAND,
            "node",
            *node_arguments,
            *cluster_arguments,
            # Keep the ballast file (reserved disk space) small: the nodes share one disk and are often short-lived.
            *("--disk-ballast", "16MiB"),
            *build_shared_arguments(name, node_id),
        ]

    named_repositories = ",".join(f"{name}={address}" for name, address in layout.repositories.items())
    cluster_addresses = ",".join(layout.members.values())
    children[COORDINATOR] = [
        *QUIESCE_COMMAND,
        "coordinator",
        *("--listen", layout.coordinator, "--cluster", cluster_addresses, "--repository", layout.repository),
        *(["--repositories", named_repositories] if named_repositories else []),
        *("--spool-directory", str(directory / "spool")),
        *build_shared_arguments(COORDINATOR, 0),
    ]
    return children
