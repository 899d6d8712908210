"""quiesce nodes: shows the nodes of a cluster, drains them, and changes the members."""

from __future__ import annotations

import shlex
import socket
import time
from collections.abc import Mapping
from typing import Any

import click

from quiesce.addresses import parse_node_address
from quiesce.cli.completion import complete_nodes
from quiesce.cli.options import DURATION, TIMEOUT_S, ChangingCommand, ParsedValue, cluster_option, yes_option
from quiesce.cli.output import Output, pass_output
from quiesce.cli.texts import user_name
from quiesce.client import Client
from quiesce.errors import InvalidConfiguration, InvalidRequest, MembershipChangeRefused, QuiesceError, UnknownNode
from quiesce.facts import certificate_expires_soon, cluster_level, fields, why_held_back
from quiesce.text import clock_ms, exact_duration_text, one_line, size_text, time_text
from quiesce.v1.node_pb2 import Member, MemberList, NodeRole, NodeStatus, ReplicaLease

_NODE_ID = click.argument("node_id", shell_complete=complete_nodes, type=click.IntRange(min=1))


@click.group(name="nodes", invoke_without_command=True)
@cluster_option
@click.pass_context
def command(ctx: click.Context, cluster: str) -> None:
    """Show, add, remove and drain nodes. Without a subcommand: list.

    $ quiesce nodes
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_nodes, cluster=cluster)


@command.command(name="list")
@cluster_option
@pass_output
def list_nodes(output: Output, cluster: str) -> None:
    """List the nodes and their states.

    $ quiesce nodes list --output wide

    LAG is the number of log entries that a node has not applied yet.
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        statuses, listed = client.admin.statuses(), client.admin.members()
    answers = [status for _, status in statuses if isinstance(status, NodeStatus)]
    commit = max((status.commit_index for status in answers), default=0)
    facts = [_facts(member, status, commit) for member, status in statuses]
    columns = ("id", "address", "role", "serving", ">lag", "version", ">log", ">free disk")
    rows = [_row(fact) for fact in facts]
    wide = ["log", "free disk"]
    leases = {status.lease.epoch: status.lease for status in answers if status.HasField("lease")}
    level, supported = cluster_level(statuses)
    found = {
        "cluster_id": listed.cluster_id,
        "cluster_name": listed.cluster_name or listed.cluster_id,
        "ancestors": [ancestor.cluster_id for ancestor in listed.ancestors],
        "nodes": facts,
        "removed": list(listed.removed_node_ids),
        "level": level.level,
    }
    output.table(columns, rows, found, wide=wide)
    if not output.json:
        if why := why_held_back(level, supported, (member.node_id for member, _ in statuses)):
            output.message(why)
        for lease in leases.values():
            who, why = one_line(lease.owner), one_line(lease.reason)
            state = "serves, and has a checkpoint for" if lease.keep_serving else "is drained for"
            output.message(f"Node {lease.node_id} {state} {who}: {why}")
        for member, status in statuses:
            if isinstance(status, QuiesceError):
                output.message(f"Node {member.node_id} at {member.address} does not answer: {status}")
            elif member.node_id in status.diverged_nodes:
                output.message(f"Node {member.node_id} has diverged. Replace it: docs/guide/verification.md")
            elif status.disk.full:
                free, kept = (size_text(size) for size in (status.disk.free_bytes, status.disk.reserve_bytes))
                output.message(f"Node {member.node_id} has a full disk: {free} free, {kept} reserved.")
            elif certificate_expires_soon(status, clock_ms()):
                expires = time_text(status.certificate_expires_ms)
                output.message(f"The certificate of node {member.node_id} expires at {expires}. Renew it.")


@command.command(name="level", cls=ChangingCommand)
@click.option(
    "--hold/--rise", "hold", default=None, help="Hold the level, or let it rise again. Default: only show it."
)
@cluster_option
@pass_output
def show_level(output: Output, hold: bool | None, cluster: str) -> None:
    """Show the level of the cluster, hold it, or let it rise.

    $ quiesce nodes level --hold

    The level rises by itself after all nodes were upgraded. Then the nodes cannot return to the previous version. To
    keep this possible, hold the level before the upgrade.
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        if hold is not None:
            client.admin.hold_level(hold)
        statuses = client.admin.statuses()
    found, supported = cluster_level(statuses)
    highest = max(supported.values(), default=0)
    rises = f", and rises to {highest} now" if highest > found.level else ""
    output.result(
        {"level": found.level, "held": found.held, "supported": supported},
        why_held_back(found, supported, (member.node_id for member, _ in statuses))
        or f"The cluster has level {found.level}{rises}.",
    )


def _row(facts: Mapping[str, Any]) -> list[object]:
    head = [str(facts[name]) for name in ("id", "address", "role", "serving")]
    if "error" in facts:
        return [*head, "-", "-", "-", "-"]
    sizes = [size_text(facts[name]) for name in ("log_bytes", "disk_free_bytes")]
    return [*head, facts["lag"], facts["version"], *sizes]


def _facts(member: Member, status: NodeStatus | QuiesceError, commit: int) -> dict[str, Any]:
    facts = {"id": member.node_id, **fields(member, "address", "learner")}
    if isinstance(status, QuiesceError):
        return facts | {"role": "?", "serving": "unreachable", "error": status.reason()}
    facts |= fields(status, "role", "serving", "applied_index", "term", "log_bytes")
    if member.learner:
        facts["role"] = "learner"
    return facts | {
        # The nodes answer one after another, so a later answer may be ahead of `commit`.
        "lag": max(commit - status.applied_index, 0),
        "disk_free_bytes": status.disk.free_bytes,
        "disk_full": status.disk.full,
        "version": status.version or "-",
    }


@command.command(cls=ChangingCommand)
@_NODE_ID
@click.option(
    "--for",
    "ttl_ms",
    type=DURATION,
    required=True,
    help="Duration of the lease, for example 10m. The node serves again after it.",
)
@click.option("--reason", default="maintenance", show_default=True, help="Reason, shown by `quiesce nodes`.")
@cluster_option
@pass_output
def drain(output: Output, node_id: int, ttl_ms: int, reason: str, cluster: str) -> None:
    """Drain a node for a limited time. It refuses clients, but still stores and votes.

    $ quiesce nodes drain 2 --for 10m --reason "new disk"
    """
    owner = f"{user_name()}@{socket.gethostname()}"
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        lease = client.admin.drain(node_id, owner, reason, ttl_ms)
    facts = {"node_id": node_id, "epoch": lease.epoch, "ttl_ms": ttl_ms, "owner": owner, "reason": reason}
    output.result(
        facts,
        f"Node {node_id} is drained for at most {exact_duration_text(ttl_ms)} (epoch {lease.epoch}).\n"
        f"To end this earlier: quiesce nodes undrain {node_id}",
    )


@command.command(cls=ChangingCommand)
@_NODE_ID
@cluster_option
@pass_output
def undrain(output: Output, node_id: int, cluster: str) -> None:
    """Return a drained node to service.

    $ quiesce nodes undrain 2
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        lease = _lease_of(client, node_id)
        if lease is not None:
            client.admin.undrain(lease.epoch, fence=lease.fence)
    if lease is None:
        output.result({"node_id": node_id, "epoch": None}, f"Node {node_id} is not drained.")
    else:
        output.result({"node_id": node_id, "epoch": lease.epoch}, f"Node {node_id} returns to service.")


def _lease_of(client: Client, node_id: int) -> ReplicaLease | None:
    """Return the lease under which a node is drained, or None. The leader has its latest state."""
    client.admin.members()
    for _, status in client.admin.statuses():
        if isinstance(status, NodeStatus) and status.role == NodeRole.NODE_ROLE_LEADER:
            lease = status.lease
            held = status.HasField("lease") and lease.node_id == node_id and not lease.keep_serving
            return lease if held else None
    raise InvalidRequest(detail="the cluster has no leader now, and only the leader can end a lease. Try again later")


@command.command(name="transfer-leader", cls=ChangingCommand)
@click.argument("node_id", shell_complete=complete_nodes, type=click.IntRange(min=0), default=0)
@cluster_option
@pass_output
def transfer_leader(output: Output, node_id: int, cluster: str) -> None:
    """Make a node the leader. The default is the follower with the newest log.

    $ quiesce nodes transfer-leader 3
    """
    with Client(cluster, timeout_s=TIMEOUT_S) as client:
        leader = client.admin.transfer_leadership(node_id)
    output.result({"leader_id": leader}, f"Node {leader} is the leader.")


# Leadership may have to move first, and the new leader must then hear from the other nodes.
_CHANGE_TIMEOUT_S = 15.0
_LOOK_S = 0.5
# After this time without progress, `add --promote` says what it waits for.
_STALLED_S = 10.0


def _node_at(text: str) -> tuple[int, str]:
    """Parse a node's id and its address, such as `4=host:port`. Raises ValueError."""
    node, equals, address = text.partition("=")
    if not equals or not node.isascii() or not node.isdigit() or not int(node):
        raise ValueError(f"`{text}` is not a node's id and its address, like 4=10.0.0.4:7101")
    try:
        return int(node), parse_node_address(f"node {node}", address)
    except InvalidConfiguration as error:
        raise ValueError(error.fields["detail"]) from None


_NODE_AT = click.argument("node", type=ParsedValue("node=host:port", _node_at), metavar="ID=HOST:PORT")


@command.command(cls=ChangingCommand)
@_NODE_AT
@click.option("--promote", is_flag=True, help="Wait until the node has caught up, then make it a voter.")
@click.option("--wait", "wait_ms", type=DURATION, default="1h", show_default=True, help="Maximum wait of --promote.")
@cluster_option
@pass_output
def add(output: Output, node: tuple[int, str], promote: bool, wait_ms: int, cluster: str) -> None:
    """Add a node with a new id. It replicates the log and serves reads, but has no vote until it is promoted.

    $ quiesce nodes add 4=10.0.0.4:7101 --promote

    Start the node before or after this command, with --join. You can repeat the command. If you interrupt it while it
    waits, the node remains added.
    """
    node_id, address = node
    with Client(cluster, timeout_s=_CHANGE_TIMEOUT_S) as client:
        answer = client.admin.add_node(node_id, address)
        start = _start(node_id, address, answer)
        facts = {"node_id": node_id, "address": address, "start": start}
        added = f"Node {node_id} added at {address}. Start it there with an empty data directory:\n  {start}"
        if not promote:
            output.result({**facts, "learner": True}, f"{added}\nTo make it a voter: quiesce nodes promote {node_id}")
            return
        output.message(added, **facts)
        _promote_when_caught_up(output, client, node_id, time.monotonic() + wait_ms / 1000)
    output.result({**facts, "learner": False}, f"Node {node_id} has caught up, and is now a voter.")


def _start(node_id: int, address: str, members: MemberList) -> str:
    """Return the command that starts a new node."""
    others = ",".join(member.address for member in members.members if member.node_id != node_id)
    words = ["--node-id", str(node_id), "--data", f"node-{node_id}", "--listen", address, "--join", others]
    return shlex.join(["quiesce", "node", *words])


def _promote_when_caught_up(output: Output, client: Client, node_id: int, until_s: float) -> None:
    done, since_s = -1, time.monotonic()
    with output.progress(f"Node {node_id} catching up", unit="entries") as progress:
        while True:
            try:
                client.admin.promote_node(node_id)
            except MembershipChangeRefused as error:
                # The error contains the node's progress only if waiting helps.
                if "match_index" not in error.fields or time.monotonic() >= until_s:
                    raise
                before, done = done, int(error.fields["match_index"])
                progress.update(done, int(error.fields["last_index"]))
                if done != before:
                    since_s = time.monotonic()
                elif time.monotonic() - since_s >= _STALLED_S:
                    # The node may not run, or cannot be reached.
                    output.message(f"Still waiting: {error.fields['detail']}.")
                    since_s = time.monotonic()
            else:
                return
            time.sleep(_LOOK_S)


@command.command(cls=ChangingCommand)
@_NODE_ID
@cluster_option
@pass_output
def promote(output: Output, node_id: int, cluster: str) -> None:
    """Make an added node a voter. It must have caught up.

    $ quiesce nodes promote 4
    """
    with Client(cluster, timeout_s=_CHANGE_TIMEOUT_S) as client:
        client.admin.promote_node(node_id)
    output.result({"node_id": node_id, "learner": False}, f"Node {node_id} is now a voter.")


@command.command(cls=ChangingCommand)
@_NODE_ID
@click.option("--force", is_flag=True, help="Also remove a running node that the cluster needs.")
@yes_option
@cluster_option
@pass_output
def remove(output: Output, node_id: int, force: bool, cluster: str) -> None:
    """Remove a node from the cluster for good. Its id cannot be used again.

    $ quiesce nodes remove 2

    If the node is the leader, another node becomes the leader first. The command is refused if the remaining nodes that
    answer would be no majority. To remove a running node, they must be one more than a majority, or you need --force.
    """
    with Client(cluster, timeout_s=_CHANGE_TIMEOUT_S) as client:
        output.confirm(lambda: _removal_text(node_id, client.admin.members()))
        answer = client.admin.remove_node(node_id, force=force)
    left = sorted(member.node_id for member in answer.members)
    output.result(
        {"node_id": node_id, "members": left, "removed": list(answer.removed_node_ids)},
        f"Node {node_id} removed. Remaining nodes: {', '.join(map(str, left))}. If the removed node runs, it stops by "
        "itself. Delete its data directory.",
    )


def _removal_text(node_id: int, answer: MemberList) -> str:
    """Return what the removal of a node means, for `Output.confirm`.

    Raises:
        UnknownNode: the cluster never had this node.
    """
    if node_id in answer.removed_node_ids:
        return ""
    addresses = {member.node_id: member.address for member in answer.members}
    if node_id not in addresses:
        raise UnknownNode(node_id=node_id, known=", ".join(map(str, addresses)))
    voters = [member.node_id for member in answer.members if not member.learner and member.node_id != node_id]
    spare = (len(voters) - 1) // 2 or "None"
    return (
        f"This removes node {node_id} at {addresses[node_id]} for good. Its copy of the data becomes useless. "
        f"Remaining voters: {', '.join(map(str, voters)) or 'none'}. {spare} of them may fail."
    )


@command.command(cls=ChangingCommand)
@_NODE_AT
@click.option("--force", is_flag=True, help="Do not check that the node answers at the new address.")
@cluster_option
@pass_output
def address(output: Output, node: tuple[int, str], force: bool, cluster: str) -> None:
    """Change the address of a node that was moved. The node must run at the new address.

    $ quiesce nodes address 2=10.0.0.9:7101
    """
    node_id, there = node
    with Client(cluster, timeout_s=_CHANGE_TIMEOUT_S) as client:
        if not force:
            _check_address(client, node_id, there)
        client.admin.change_node_address(node_id, there)
    output.result({"node_id": node_id, "address": there}, f"Node {node_id} now has the address {there}.")


def _check_address(client: Client, node_id: int, address: str) -> None:
    """Check that a member answers at its new address. With a wrong address, the other nodes could not reach it.

    Raises:
        MembershipChangeRefused: it does not answer there, or another node does.
    """
    if all(member.node_id != node_id for member in client.admin.members().members):
        # The cluster refuses the change, and names its nodes.
        return
    try:
        found = client.admin.status(address, timeout_s=TIMEOUT_S)
    except QuiesceError:
        detail = f"node {node_id} does not answer at {address}"
    else:
        if (found.node_id, found.cluster_id) == (node_id, client.cluster_id):
            return
        detail = f"{address} is the address of node {found.node_id} of cluster {found.cluster_id}"
    raise MembershipChangeRefused(detail=f"{detail}. Start node {node_id} there first, or pass --force")
