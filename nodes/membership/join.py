"""Joins a new node to a running cluster: it waits until it is a member, and then starts with an empty store.

Later it can ask for a vote.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable

import structlog

from nodes.config import NodeConfig
from nodes.data_directory import DataDirectory, Identity, write_identity
from nodes.levels import check_supported
from nodes.raft import initialise_log
from nodes.state import ReplicatedState, membership
from quiesce.addresses import client_address, format_members, parse_node_address
from quiesce.client import AsyncClient
from quiesce.client.connections import Connection, Connections
from quiesce.client.connections import call as call_node
from quiesce.errors import (
    InvalidConfiguration,
    NodeIdTaken,
    NodeRemoved,
    PeersUnreachable,
    QuiesceError,
    WrongCluster,
)
from quiesce.snapshot.history import Lineage
from quiesce.v1 import node_pb2

_ASK_S = 2.0
_PAUSE_S = 0.5
_SAY_S = 10.0
_log = structlog.get_logger("join")


def check_join(config: NodeConfig) -> None:
    """Check the configuration of a node that joins.

    Raises:
        InvalidConfiguration: it sets options that the cluster decides, or names no other node.
    """
    for key, given in (("members", bool(config.members)), ("await_restore", config.await_restore)):
        if given:
            raise InvalidConfiguration(detail=f"join: it cannot be used together with {key}; remove one of them")
    if set(config.join) == {client_address(config.advertise)}:
        raise InvalidConfiguration(
            detail=f"join: {config.join[0]} is the address of this node; set the address of a member"
        )


def admitted(config: NodeConfig, answer: node_pb2.MemberList) -> Identity | None:
    """Return the identity of the new node from a member's answer, or None if it must wait.

    Only an answer of the leader counts. It has the progress of each node, and other members may not know the change
    yet.

    Raises:
        WrongCluster: it is not the cluster that the configuration names.
        NodeRemoved: the id belonged to a member that was removed.
        NodeBelowLevel: the cluster needs a newer version of this program.
        NodeIdTaken: a node with this id has taken part already.
        InvalidConfiguration: the node was added with a different address.
    """
    lineage = Lineage.reported(answer)
    if config.cluster_name not in ("", lineage.name, lineage.cluster_id):
        raise WrongCluster(actual=lineage.name, expected=config.cluster_name)
    if config.node_id in answer.removed_node_ids:
        raise NodeRemoved(node_id=config.node_id, cluster_id=answer.cluster_id)
    check_supported(answer.level)
    members = {member.node_id: member for member in answer.members}
    me = members.get(config.node_id)
    if me is None or not any(member.HasField("match_index") for member in members.values()):
        return None
    if not me.learner or me.match_index:
        # The node has lost entries that it acknowledged, and the leader relies on them.
        raise NodeIdTaken(
            node_id=config.node_id,
            detail=f"the node at {me.address} was already part of the cluster, but {config.data} has no data of it. "
            f"If its data is lost, remove it: quiesce nodes remove {config.node_id}",
        )
    addresses = {
        node: parse_node_address(f"node {node}", f"{member.address}@{member.internal_port}")
        for node, member in members.items()
    }
    added = addresses[config.node_id]
    if added != config.advertise:
        raise InvalidConfiguration(
            detail=f"advertise: it is {config.advertise}, but node {config.node_id} was added at {added}. "
            f"Start it with --advertise {added}, or run: quiesce nodes address {config.node_id}={config.advertise}"
        )
    return Identity.of(config.node_id, lineage, addresses)


async def join(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> Identity | None:
    """Wait until the node is a member, then create its data directory. Return None if stopped earlier.

    After a crash in between, the directory is created again. No other node relies on its content yet.

    Raises:
        PeersUnreachable: there was no leader within the required time.
        WrongCluster, NodeRemoved, NodeBelowLevel, NodeIdTaken, InvalidConfiguration: it cannot join.
        DirectoryNotEmpty: the data directory is not empty.
        DiskFailed: a disk operation failed.
    """
    waiting = asyncio.ensure_future(_wait(config, time.monotonic))
    stopped = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([waiting, stopped], return_when=asyncio.FIRST_COMPLETED)
        if not waiting.done():
            return None
        identity = waiting.result()
    finally:
        for task in (waiting, stopped):
            task.cancel()
        await asyncio.gather(waiting, stopped, return_exceptions=True)
    data.begin()
    # An empty log at index 0 is older than any log of a cluster. So the leader sends a checkpoint, which also names the
    # voters.
    initialise_log(data.raft, index=0, term=0, voters=())
    write_identity(data.path, identity)
    data.finished()
    _log.info("joined", cluster_id=identity.cluster_id, members=format_members(identity.members))
    return identity


async def _wait(config: NodeConfig, monotonic: Callable[[], float]) -> Identity:
    connections = Connections(Connection)
    started = said = monotonic()
    own = client_address(config.advertise)
    addresses = [address for address in config.join if address != own]
    led = False
    _log.info("joining", asking=", ".join(addresses), node=f"{config.node_id}={config.advertise}")
    try:
        while True:
            answers, errors = await _ask(connections, addresses)
            clusters = {answer.cluster_id for answer in answers}
            if len(clusters) > 1:
                raise InvalidConfiguration(
                    detail=f"join: the nodes belong to different clusters: {', '.join(clusters)}"
                )
            for answer in answers:
                led = led or bool(answer.leader_id)
                if (identity := admitted(config, answer)) is not None:
                    return identity
            # The leader may be a member that the configuration does not name.
            known = (member.address for answer in answers for member in answer.members)
            addresses = [address for address in dict.fromkeys([*config.join, *known]) if address != own]
            now = monotonic()
            if config.require_leader_within and not led and now - started >= config.require_leader_within:
                raise PeersUnreachable(members=", ".join(config.join), seconds=f"{config.require_leader_within:g}")
            if now - said >= _SAY_S:
                said = now
                _log.warning("still waiting to join", **_waits_for(config, answers, errors))
            await asyncio.sleep(_PAUSE_S)
    finally:
        await connections.close()


async def _ask(
    connections: Connections[Connection], addresses: Iterable[str]
) -> tuple[list[node_pb2.MemberList], list[QuiesceError]]:
    async def ask(address: str) -> node_pb2.MemberList | QuiesceError:
        try:
            return await call_node(
                connections.to(address).node.ListMembers,
                node_pb2.ListMembersRequest(),
                address=address,
                operation="asking for the members",
                timeout_s=_ASK_S,
            )
        except QuiesceError as error:
            return error

    found = await asyncio.gather(*map(ask, addresses))
    answers = [answer for answer in found if isinstance(answer, node_pb2.MemberList)]
    return answers, [error for error in found if isinstance(error, QuiesceError)]


async def become_voter(node_id: int, state: ReplicatedState, addresses: Iterable[str]) -> None:
    """Ask the leader for a vote until this node has one."""
    said = time.monotonic()
    async with AsyncClient(list(addresses)) as client:
        while not votes(node_id, state):
            try:
                await client.admin.promote_node(node_id)
            except QuiesceError as error:
                if time.monotonic() - said >= _SAY_S:
                    said = time.monotonic()
                    _log.warning("still waiting to become a voter", error=str(error))
            await asyncio.sleep(_PAUSE_S)


def votes(node_id: int, state: ReplicatedState) -> bool:
    """Return whether a node is a voter, as far as this node knows. Any thread."""
    held = state.membership
    return held is not None and node_id in membership.voters(held)


def _waits_for(config: NodeConfig, answers: list[node_pb2.MemberList], errors: list[QuiesceError]) -> dict[str, str]:
    """Return log fields that explain what the node waits for."""
    if not answers:
        return {"until": "a member answers", "error": str(errors[0]) if errors else "none was asked"}
    if not any(answer.leader_id for answer in answers):
        return {"until": "the cluster has a leader"}
    return {"until": f"the node is added: quiesce nodes add {config.node_id}={config.advertise}"}
