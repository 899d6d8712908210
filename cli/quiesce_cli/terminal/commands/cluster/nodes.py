"""quiesce nodes: lists and drains the nodes of a cluster, and changes its membership."""

import shlex
import socket
import time
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

import click

from quiesce.addresses import parse_node_address
from quiesce.client import Client
from quiesce.client.admin import to_status_protos
from quiesce.durations import POLL_S, WARNING_INTERVAL_S
from quiesce.errors import (
    AwaitingReplacement,
    InvalidConfiguration,
    InvalidRequest,
    MembershipChangeRefused,
    NodeRepairing,
    NoLeader,
    NoRouteToNode,
    QuiesceError,
    UnknownNode,
)
from quiesce.text import (
    escape_to_single_line,
    format_amount,
    format_exact_duration,
    format_node_ids,
    format_rfc3339,
    format_size,
)
from quiesce.v1.node_pb2 import Member, MemberList, NodeRole, NodeStatus, ReplicaLease, StateTransferStatus
from quiesce_cli.node_report import NodeReport, build_node_reports, list_receiving_nodes
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.commands.cluster.check import check_node
from quiesce_cli.terminal.commands.cluster.salvage import salvage_data
from quiesce_cli.terminal.completion import complete_nodes
from quiesce_cli.terminal.formatting import get_os_user_name
from quiesce_cli.terminal.options import DURATION, ParsedValue, RunbookGroup, add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import MutatingCommand, cluster_option, get_long_timeout_s
from quiesce_coordinator.health.state import get_cluster_levels
from quiesce_core.base.leases import find_drain_lease
from quiesce_node.levels import describe_level, explain_blocked_level

_node_id_argument = click.argument("node_id", shell_complete=complete_nodes, type=click.IntRange(min=1))


@click.group(
    name="nodes",
    cls=RunbookGroup,
    runbook_commands=("level", "release-space", "resolve-tie", "salvage"),
    invoke_without_command=True,
)
@cluster_option
@click.pass_context
def nodes_group(ctx: click.Context, cluster: str) -> None:
    """List, add, replace, remove, drain and check nodes. Lists the nodes by default.

    $ quiesce nodes
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_nodes, cluster=cluster)


nodes_group.add_command(check_node)
nodes_group.add_command(salvage_data)


@nodes_group.command(name="list")
@cluster_option
@pass_output
def list_nodes(output: Output, cluster: str) -> None:
    """List the nodes and their states.

    $ quiesce nodes list --output wide

    LAG is the number of log entries that a node has not applied yet. SCRUBBED is when the node last checked its whole
    store and found no damage.
    """
    client = connect_cluster(cluster)
    statuses = to_status_protos(client.admin.statuses())
    member_list = client.admin.members().proto
    nodes = build_node_reports(statuses)
    columns: list[Column[NodeReport]] = [
        Column("id", "node_id", str),
        Column("address"),
        Column("role"),
        Column("serving"),
        Column("lag", right=True),
        Column("version", "status", lambda status: status.version),
        Column("log", "status", lambda status: format_size(status.log_bytes), right=True, wide=True),
        Column("free disk", "status", lambda status: format_size(status.disk.free_bytes), right=True, wide=True),
        Column("scrubbed", "status", lambda status: format_rfc3339(status.scrub.completed_ms), wide=True),
    ]
    output.print_rows(nodes, columns, member_list, nodes=nodes)
    if not output.json:
        for note in _iter_notes(statuses):
            output.print_message(escape_to_single_line(note))


def _describe_stopped_node(node_id: int, refusal: QuiesceError, *, has_tie: bool) -> str:
    if refusal.fields.get("lost_entries"):
        return f"Node {node_id} has writes that the cluster has lost. See docs/runbooks/node-damaged.md"
    remedy = "Resolve the tie first" if has_tie else f"Replace it: quiesce nodes replace {node_id}"
    return f"Node {node_id} stopped with {refusal.fields['cause']}. {remedy}"


def _iter_notes(statuses: Sequence[tuple[Member, NodeStatus | QuiesceError]]) -> Iterator[str]:
    """Yield the messages printed below the node table.

    They explain why the cluster's feature level cannot be raised, which nodes are drained or being backed up, and
    which nodes have problems. `statuses` pairs each member with its status or the request's error.
    """
    level, supported = get_cluster_levels(statuses)
    if reason := explain_blocked_level(level, supported, [member.node_id for member, _ in statuses]):
        yield reason

    reachable_statuses = [status for _, status in statuses if isinstance(status, NodeStatus)]
    # Every node reports the cluster's leases, but a lagging node may report leases that have ended.
    newest = max(reachable_statuses, key=lambda status: status.applied_index, default=NodeStatus())
    for lease in (newest.maintenance_lease, newest.backup_lease):
        if lease.node_id:
            state = "holds a checkpoint for" if lease.keep_serving else "is drained for"
            yield f"Node {lease.node_id} {state} {lease.owner}: {lease.reason}"

    has_tie = any(status.repair.tied_nodes for status in reachable_statuses)
    receiver_ids = list_receiving_nodes(statuses)
    for member, status in statuses:
        if isinstance(status, QuiesceError) and isinstance(status, NodeRepairing):
            yield status.message()
        elif member.node_id in receiver_ids:
            yield f"Node {member.node_id} is receiving a copy of the store. To see its progress: quiesce status"
        elif isinstance(status, QuiesceError) and isinstance(status, AwaitingReplacement):
            yield _describe_stopped_node(member.node_id, status, has_tie=has_tie)
        elif isinstance(status, NoRouteToNode):
            yield status.message()
        elif isinstance(status, QuiesceError):
            yield f"Node {member.node_id} at {member.address} is unreachable: {status}"
        elif problem := _describe_store_problem(status):
            yield f"Node {member.node_id} {problem}"


def _describe_store_problem(status: NodeStatus) -> str:
    """Return what is wrong with a node's store or disk, as the predicate of a sentence, or an empty string."""
    if status.data_deleted:
        return "has lost its data directory, and may have the last copy of the data. See docs/runbooks/node-lost.md"
    if status.scrub.damage:
        return "is damaged. See docs/runbooks/node-damaged.md"
    if status.node_id in status.diverged_nodes:
        return "has diverged. See docs/runbooks/node-damaged.md"
    if status.repair.tied_nodes:
        others = format_node_ids(status.repair.tied_nodes)
        return f"is tied with {others}: their data differs. See docs/runbooks/node-damaged.md"
    if status.disk.full:
        free = format_size(status.disk.free_bytes)
        reserved = format_size(status.disk.reserve_bytes)
        return f"has a full disk: {free} free, {reserved} reserved."
    return ""


class _LevelCommand(MutatingCommand):
    def needs_selected_context(self, ctx: click.Context) -> bool:
        return ctx.params["hold"] is not None


@nodes_group.command(name="level", cls=_LevelCommand)
@click.option(
    "--hold/--rise",
    "hold",
    default=None,
    help="Keep the current data format version (--hold), or allow automatic format upgrades again (--rise).",
)
@cluster_option
@pass_output
def show_or_hold_level(output: Output, hold: bool | None, cluster: str) -> None:
    """Show or freeze the cluster level (data format version).

    $ quiesce nodes level --hold

    The level is raised automatically once all nodes have been upgraded. After that, the nodes cannot be downgraded to
    the previous version. To keep a downgrade possible, run this command with --hold before you upgrade.
    """
    client = connect_cluster(cluster)
    if hold is not None:
        client.admin.hold_level(hold)
    statuses = to_status_protos(client.admin.statuses())
    level, supported = get_cluster_levels(statuses)
    text = describe_level(level, supported, [member.node_id for member, _ in statuses])
    output.print_result(level, text, supported=supported)


@nodes_group.command("drain", cls=MutatingCommand)
@_node_id_argument
@click.option(
    "--for",
    "ttl_ms",
    type=DURATION,
    required=True,
    help="How long to keep the node out of service, for example 10m.",
)
@click.option(
    "--reason", default="maintenance", show_default=True, help="Reason for draining the node, shown by `quiesce nodes`."
)
@cluster_option
@pass_output
def drain_node(output: Output, node_id: int, ttl_ms: int, reason: str, cluster: str) -> None:
    """Take a node out of service for a limited time.

    $ quiesce nodes drain 2 --for 10m --reason "new disk"

    A drained node does not serve clients, but it still replicates writes and counts towards the quorum. Backups
    continue. If a backup has drained another node, that node returns to service.
    """
    owner = f"{get_os_user_name()}@{socket.gethostname()}"
    lease = connect_cluster(cluster).admin.acquire_lease(node_id, owner, reason, ttl_ms / 1000).proto
    output.print_result(
        lease,
        f"Node {node_id} is drained for at most {format_exact_duration(ttl_ms)} (epoch {lease.epoch}).\n"
        f"To return it to service sooner: quiesce nodes undrain {node_id}",
    )


@nodes_group.command("undrain", cls=MutatingCommand)
@_node_id_argument
@cluster_option
@pass_output
def undrain_node(output: Output, node_id: int, cluster: str) -> None:
    """Return a drained node to service.

    $ quiesce nodes undrain 2

    A backup that is reading the node continues at low priority.
    """
    client = connect_cluster(cluster)
    lease = _fetch_drain_lease(client, node_id)
    if lease is None:
        output.print_result({"node_id": node_id, "epoch": None}, f"Node {node_id} is not drained.")
    else:
        client.admin.release_lease(lease.epoch)
        output.print_result({"node_id": node_id, "epoch": lease.epoch}, f"Node {node_id} is returning to service.")


def _fetch_drain_lease(client: Client, node_id: int) -> ReplicaLease | None:
    """Return the lease under which a node is drained, or None. Uses the leader's status, which is the most recent."""
    client.admin.members()
    for _, status in to_status_protos(client.admin.statuses()):
        if isinstance(status, NodeStatus) and status.role == NodeRole.NODE_ROLE_LEADER:
            return find_drain_lease(status, node_id)
    raise InvalidRequest(detail=f"cannot undrain node {node_id} while the cluster has no leader. Try again later")


@nodes_group.command("release-space", cls=MutatingCommand)
@_node_id_argument
@cluster_option
@pass_output
def release_space(output: Output, node_id: int, cluster: str) -> None:
    """Free the disk space held by open reads and checkpoints.

    $ quiesce nodes release-space 2

    A node keeps old versions of its data on disk while scans, queries, exports or backups are reading them. This
    command discards those versions, which interrupts those operations. They continue on another node if they can,
    and fail otherwise. A state transfer whose checkpoint is released restarts from the beginning.
    """
    response = connect_cluster(cluster).admin.release_space(node_id).proto
    views = response.views
    checkpoints = response.checkpoints
    if views or checkpoints:
        text = (
            f"Node {node_id} released {format_amount(views, 'views')} and {format_amount(checkpoints, 'checkpoints')}."
        )
        if checkpoints:
            text += " If a state transfer was using a released checkpoint, it restarts from the beginning."
    else:
        text = f"No views or checkpoints are holding space on node {node_id}."
    output.print_result(response, text)


@nodes_group.command("resolve-tie", cls=MutatingCommand)
@_node_id_argument
@add_yes_option
@cluster_option
@pass_output
def resolve_tie(output: Output, node_id: int, cluster: str) -> None:
    """Name the correct node when replicas are in a tie.

    $ quiesce nodes resolve-tie 2

    In a tie, replicas differ and no majority agrees. The nodes that differ from NODE_ID replace their data with a copy
    of its data, and keep their old stores for 24 hours. The command needs no quorum, and does not affect later ties. To
    find out which node is correct, see docs/runbooks/node-damaged.md.
    """
    client = connect_cluster(cluster)
    output.confirm_change(lambda: _describe_tie_resolution(client, node_id))
    overruled_nodes = client.admin.resolve_tie(node_id)
    output.print_result(
        {"node_id": node_id, "overruled_nodes": overruled_nodes},
        f"The data on {format_node_ids(overruled_nodes)} will be replaced with the data of node {node_id}. "
        "To follow the repair: quiesce status",
    )


def _describe_tie_resolution(client: Client, node_id: int) -> str:
    """Return the confirmation prompt for naming the correct node. Raises UnknownNode."""
    tied_nodes = client.admin.status(node_id).proto.repair.tied_nodes
    others = format_node_ids(tied_nodes) if tied_nodes else "any node that is tied with it"
    return f"This declares that the data on node {node_id} is correct, and overwrites the data on {others}."


@nodes_group.command(name="transfer-leader", cls=MutatingCommand)
@click.argument("node_id", shell_complete=complete_nodes, type=click.IntRange(min=0), default=0)
@cluster_option
@pass_output
def transfer_leader(output: Output, node_id: int, cluster: str) -> None:
    """Transfer leadership to another node. NODE_ID defaults to the most up-to-date follower.

    $ quiesce nodes transfer-leader 3
    """
    leader = connect_cluster(cluster).admin.transfer_leadership(node_id)
    output.print_result({"leader_id": leader}, f"Node {leader} is the leader.")


def _parse_node_id_and_address(text: str) -> tuple[int, str]:
    """Parse a node's id and its address, such as `4=host:port`. Raises ValueError."""
    node, equals, address = text.partition("=")
    if not equals or not node.isascii() or not node.isdigit() or not int(node):
        raise ValueError(f"`{text}` must have the form ID=HOST:PORT, for example 4=10.0.0.4:7101")
    try:
        return int(node), parse_node_address(f"node {node}", address)
    except InvalidConfiguration as error:
        raise ValueError(error.fields["detail"]) from None


_node_address_argument = click.argument(
    "node", type=ParsedValue("node=host:port", _parse_node_id_and_address), metavar="ID=HOST:PORT"
)


@nodes_group.command("add", cls=MutatingCommand)
@_node_address_argument
@click.option("--promote", is_flag=True, help="Wait until the node has caught up, then make it a voter.")
@click.option(
    "--wait",
    "wait_ms",
    type=DURATION,
    default="1h",
    show_default=True,
    help="How long --promote waits while the node makes no progress.",
)
@cluster_option
@pass_output
def add_node(output: Output, node: tuple[int, str], promote: bool, wait_ms: int, cluster: str) -> None:
    """Add a node to the cluster.

    $ quiesce nodes add 4=10.0.0.4:7101 --promote

    The node id must not have been used before. The node joins as a learner: it replicates the log and serves reads,
    but does not vote until it is promoted. First start the node with --join, and then run this command.

    The command is safe to repeat. If you interrupt it while it is waiting, the node remains a member.
    """
    node_id, address = node
    client = connect_cluster(cluster, get_long_timeout_s())
    member_list = client.admin.add_node(node_id, address).proto
    start_command = _build_node_start_command(node_id, address, member_list)
    json_form = {"node_id": node_id, "address": address, "start": start_command}
    added_text = (
        f"Node {node_id} added at {address}. If it is not running yet, start it there with an empty data directory.\n"
        f"Use the same TLS and repository settings as on the other nodes.\n  {start_command}"
    )
    if not promote:
        output.print_result(
            {**json_form, "learner": True}, f"{added_text}\nTo make it a voter: quiesce nodes promote {node_id}"
        )
        return
    output.print_message(added_text, **json_form)
    _promote_when_caught_up(output, client, node_id, wait_ms / 1000)
    output.print_result({**json_form, "learner": False}, f"Node {node_id} has caught up, and is now a voter.")


def _build_node_start_command(node_id: int, address: str, members: MemberList) -> str:
    """Return the command that starts a new node."""
    join_addresses = ",".join(member.address for member in members.members if member.node_id != node_id)
    arguments = ["--node-id", str(node_id), "--data", f"node-{node_id}", "--listen", address, "--join", join_addresses]
    return shlex.join(["quiesce", "node", *arguments])


class _CatchUpProgress(NamedTuple):
    """How far a learner has come: in bytes while it receives the store, and otherwise in log entries."""

    title: str
    unit: str
    done: int
    total: int
    # Why the learner cannot vote yet.
    detail: str
    # Each checkpoint gets a progress display of its own.
    checkpoint_id: str = ""
    # The learner is verifying the store, which no number shows.
    is_installing: bool = False


def _promote_when_caught_up(output: Output, client: Client, node_id: int, patience_s: float) -> None:
    """Retry promoting a learner until it has caught up with the leader's log, and show its progress.

    Raises the cluster's refusal if waiting cannot help, or if the learner has made no progress for `patience_s`.
    """
    steps = _iter_promotion_attempts(output, client, node_id, patience_s)
    for (title, unit, _), phase in groupby(steps, key=lambda step: (step.title, step.unit, step.checkpoint_id)):
        with output.show_progress(title, unit=unit) as display:
            for step in phase:
                display.update(step.done, step.total)


def _iter_promotion_attempts(
    output: Output, client: Client, node_id: int, patience_s: float
) -> Iterator[_CatchUpProgress]:
    """Try to promote a learner until that succeeds, and yield its progress after each refusal."""
    previous_done = 0
    progressed_at_s = time.monotonic()
    explained_at_s = progressed_at_s
    while True:
        try:
            client.admin.promote_node(node_id)
        except NoLeader:
            # A state transfer continues without a leader. The client has already waited for one, so do not pause.
            if time.monotonic() - progressed_at_s >= patience_s:
                raise
            output.print_message("Still waiting: the cluster has no leader. See `quiesce status`.")
            continue
        except QuiesceError as error:
            # The error contains the node's progress only if waiting helps.
            if not (isinstance(error, MembershipChangeRefused) and "match_index" in error.fields):
                raise
            step = _measure_catch_up(client, node_id, error)
            now_s = time.monotonic()
            if step.is_installing or step.done > previous_done:
                progressed_at_s = now_s
            previous_done = step.done
            if now_s - progressed_at_s >= patience_s:
                raise
            if now_s - max(progressed_at_s, explained_at_s) >= WARNING_INTERVAL_S:
                output.print_message(f"Still waiting: {step.detail}.")
                explained_at_s = now_s
        else:
            return
        yield step
        # The interval is fixed, because each attempt also updates the progress bar.
        time.sleep(POLL_S)


def _measure_catch_up(client: Client, node_id: int, refusal: QuiesceError) -> _CatchUpProgress:
    """Return the progress of a learner whose promotion was refused because it is behind."""
    transfer = _fetch_state_transfer(client, node_id)
    detail = transfer.obstacle or refusal.fields["detail"]
    if transfer.needed_free_bytes:
        needed = format_size(transfer.needed_free_bytes)
        detail = f"node {node_id} needs {needed} of free disk space, but has {format_size(transfer.free_bytes)}"
    if transfer.total_bytes:
        return _CatchUpProgress(
            f"Node {node_id} receiving the store from node {transfer.sender_id}",
            "bytes",
            transfer.received_bytes,
            transfer.total_bytes,
            detail,
            transfer.checkpoint_id,
            transfer.installing,
        )
    match_index = int(refusal.fields["match_index"])
    last_index = int(refusal.fields["last_index"])
    return _CatchUpProgress(f"Node {node_id} catching up", "entries", match_index, last_index, detail)


def _fetch_state_transfer(client: Client, node_id: int) -> StateTransferStatus:
    """Return the leader's account of the state transfer to a node. It is empty if there is none, or no leader."""
    try:
        status = client.admin.status(client.admin.members().leader_id).proto
    except QuiesceError:
        return StateTransferStatus()
    return next((transfer for transfer in status.state_transfers if transfer.node_id == node_id), StateTransferStatus())


@nodes_group.command("replace", cls=MutatingCommand)
@_node_id_argument
@click.option("--address", metavar="HOST:PORT", default="", help="Address of the new node (default: the old address).")
@click.option(
    "--wait",
    "wait_ms",
    type=DURATION,
    default="1h",
    show_default=True,
    help="How long to wait while the new node makes no progress.",
)
@add_yes_option
@cluster_option
@pass_output
def replace_node(output: Output, node_id: int, address: str, wait_ms: int, cluster: str) -> None:
    """Replace a node that has lost its data.

    $ quiesce nodes replace 3

    Start the node with its existing configuration and certificate, either before or after running this command. The
    node gets a new id, moves any old data aside, copies the current data from the leader, and becomes a voter unless
    it was a learner. The command is safe to interrupt and repeat.
    """
    client = connect_cluster(cluster, get_long_timeout_s())
    output.confirm_change(lambda: _describe_node_replacement(node_id, client.admin.members().proto))
    member_list = client.admin.replace_node(node_id, address).proto
    successor = _find_successor(node_id, member_list)
    json_form = {"node_id": successor.node_id, "replaced_node_id": node_id, "address": successor.address}
    start_text = (
        f"Node {successor.node_id} replaces node {node_id} at {successor.address}. "
        "Start its daemon if it is not running yet."
    )
    learner_ids = [replacement.successor_id for replacement in member_list.replacements if replacement.remains_learner]
    if successor.learner and successor.node_id in learner_ids:
        output.print_result(json_form, f"{start_text} It remains a learner, and catches up in the background.")
        return

    if successor.learner:
        output.print_message(start_text)
        try:
            _promote_when_caught_up(output, client, successor.node_id, wait_ms / 1000)
        except QuiesceError:
            output.print_message(
                f"Node {node_id} was removed, but node {successor.node_id} has not been promoted yet. "
                "Repeat this command to continue."
            )
            raise
    elif not _is_node_running(client, successor.node_id):
        # The successor is already a voter, so an earlier run finished. Do not report success while it is down.
        raise MembershipChangeRefused(
            detail=f"node {node_id} was already replaced by node {successor.node_id}, which is unreachable. If that "
            f"node is lost too, run `quiesce nodes replace {successor.node_id}`"
        )
    output.print_result(json_form, f"Node {successor.node_id} has replaced node {node_id}, and is a voter.")


def _describe_node_replacement(node_id: int, member_list: MemberList) -> str:
    """Return the confirmation prompt for replacing a node; empty if it is already removed. Raises UnknownNode."""
    removal = _describe_node_removal(node_id, member_list)
    if not removal:
        return ""
    return f"{removal} A node with a new id then takes its place."


def _find_successor(node_id: int, member_list: MemberList) -> Member:
    """Follow the chain of replacements from `node_id` to the current member. Raises MembershipChangeRefused."""
    successor_id = node_id
    for replacement in member_list.replacements:
        if replacement.node_id == successor_id:
            successor_id = replacement.successor_id
    for member in member_list.members:
        if member.node_id == successor_id:
            return member
    raise MembershipChangeRefused(
        detail=f"node {node_id} was already replaced by node {successor_id}, which is not a member"
    )


def _is_node_running(client: Client, node_id: int) -> bool:
    try:
        client.admin.status(node_id)
    except NoRouteToNode:
        # This says nothing about the node, so it must not lead to the advice to replace it.
        raise
    except QuiesceError:
        return False
    return True


@nodes_group.command("promote", cls=MutatingCommand)
@_node_id_argument
@cluster_option
@pass_output
def promote_node(output: Output, node_id: int, cluster: str) -> None:
    """Promote a learner to a voting member. The node must have caught up with the leader.

    $ quiesce nodes promote 4
    """
    connect_cluster(cluster, get_long_timeout_s()).admin.promote_node(node_id)
    output.print_result({"node_id": node_id, "learner": False}, f"Node {node_id} is now a voter.")


@nodes_group.command("backup-replica", cls=MutatingCommand)
@_node_id_argument
@click.option("--off", is_flag=True, help="Remove the mark, so that the learner serves reads again.")
@cluster_option
@pass_output
def set_backup_replica(output: Output, node_id: int, off: bool, cluster: str) -> None:
    """Reserve a learner for backups.

    $ quiesce nodes backup-replica 4

    A backup replica serves no clients. Backups read it instead of draining a voter, and the voters confirm each
    snapshot. If the backup replica is down, lags or has diverged, backups read a voter.
    """
    connect_cluster(cluster).admin.set_backup_replica(node_id, not off)
    if off:
        text = f"Node {node_id} is not a backup replica, and serves reads."
    else:
        text = f"Node {node_id} is a backup replica. It serves no clients, and backups prefer it."
    output.print_result({"node_id": node_id, "backup_replica": not off}, text)


@nodes_group.command("remove", cls=MutatingCommand)
@_node_id_argument
@click.option(
    "--force", is_flag=True, help="Remove a running node even if the cluster could not tolerate a failure afterwards."
)
@add_yes_option
@cluster_option
@pass_output
def remove_node(output: Output, node_id: int, force: bool, cluster: str) -> None:
    """Permanently remove a node from the cluster. Its id cannot be reused.

    $ quiesce nodes remove 2

    If the node is the leader, leadership is transferred first. The command fails unless a majority of the remaining
    voters is reachable. If removing a running node would leave the cluster unable to tolerate a failure, you must add
    --force. A node counts as running until its host rejects connections, or it has been unreachable for 30 seconds.
    """
    client = connect_cluster(cluster, get_long_timeout_s())
    output.confirm_change(lambda: _describe_node_removal(node_id, client.admin.members().proto))
    member_list = client.admin.remove_node(node_id, force=force).proto
    remaining_ids = sorted(member.node_id for member in member_list.members)
    output.print_result(
        member_list,
        f"Node {node_id} removed. Remaining nodes: {', '.join(map(str, remaining_ids))}. If the removed node is "
        "still running, it will stop automatically. Its data directory cannot be reused.\n"
        "If others may get its disk, replace the keys that it holds. See docs/runbooks/key-leaked.md",
    )


def _describe_node_removal(node_id: int, member_list: MemberList) -> str:
    """Return the confirmation prompt for removing a node, or an empty string if it is already removed.

    Raises:
        UnknownNode: the node was never a member.
    """
    if node_id in member_list.removed_node_ids:
        return ""
    addresses = {member.node_id: member.address for member in member_list.members}
    if node_id not in addresses:
        raise UnknownNode(node_id=node_id, known=", ".join(map(str, addresses)))
    voters = [member.node_id for member in member_list.members if not member.learner and member.node_id != node_id]
    voter_ids = ", ".join(map(str, voters)) or "none"
    tolerated_failures = max((len(voters) - 1) // 2, 0)
    return (
        f"This permanently removes node {node_id} at {addresses[node_id]}. Its copy of the data cannot be reused. "
        f"Remaining voters: {voter_ids}. The cluster will tolerate {format_amount(tolerated_failures, 'failures')}."
    )


@nodes_group.command("address", cls=MutatingCommand)
@_node_address_argument
@click.option("--force", is_flag=True, help="Do not check that the node is reachable at the new address.")
@cluster_option
@pass_output
def change_node_address(output: Output, node: tuple[int, str], force: bool, cluster: str) -> None:
    """Change the address of a node. The node must already be running at the new address.

    $ quiesce nodes address 2=10.0.0.9:7101
    """
    node_id, new_address = node
    client = connect_cluster(cluster, get_long_timeout_s())
    if not force:
        _check_node_at_address(client, node_id, new_address)
    client.admin.change_node_address(node_id, new_address)
    output.print_result(
        {"node_id": node_id, "address": new_address}, f"Node {node_id} now has the address {new_address}."
    )


def _check_node_at_address(client: Client, node_id: int, address: str) -> None:
    """Check that a member responds at its new address, because a wrong address would cut it off from its peers.

    Raises:
        MembershipChangeRefused: the address is unreachable, or belongs to a different node.
    """
    if all(member.node_id != node_id for member in client.admin.members().members):
        # Let the cluster reject the unknown id, because its error lists the valid ids.
        return
    try:
        status = client.admin.status(address)
    except QuiesceError:
        raise MembershipChangeRefused(
            detail=f"node {node_id} is unreachable at {address} from this machine. Start node {node_id} there first. "
            "If it is running, and only this machine has no route to it, pass --force"
        ) from None
    if (status.node_id, status.cluster_id) != (node_id, client.cluster_id):
        detail = f"{address} is the address of node {status.node_id} of cluster {status.cluster_id}"
        raise MembershipChangeRefused(detail=f"{detail}. Start node {node_id} there first, or pass --force")
