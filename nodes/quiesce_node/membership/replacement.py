"""The daemon's side of `quiesce nodes replace`.

A node whose data is lost or beyond repair waits to be replaced. It then rejoins as its own successor: an empty node
with a new id at the same address. The command only talks to the leader, because a node without data cannot
authenticate users. The waiting daemon polls the members, and changes nothing until the cluster has removed its old id.
See docs/decisions/0192.

The process restarts itself before and after waiting, so that the failed node leaves no threads, ports or open files.
"""

import asyncio
import json
import os
import threading
import time
from dataclasses import replace
from typing import NoReturn

import structlog

from quiesce.addresses import is_same_or_successor, to_client_address
from quiesce.client.connections import ConnectionPool
from quiesce.durations import POLL_S, STOP_TIMEOUT_S
from quiesce.errors import (
    AwaitingReplacement,
    AwaitingRestore,
    ClusterAlreadyExists,
    DamagedLog,
    DamagedStore,
    DirectoryLost,
    LogRolledBack,
    QuiesceError,
    WritesLost,
    build_error_from_reason,
)
from quiesce.v1.node_pb2 import MemberList
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.daemon.process import restart_process
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.server import RpcServer
from quiesce_node.config import NodeConfig
from quiesce_node.data_directory import DataDirectory, NodeIdentity, read_intact_identity
from quiesce_node.membership.join import build_identity_if_added, create_joined_node, fetch_member_lists
from quiesce_node.serving.calls import start_rejecting_server

# This environment variable carries the cause across the restart. Unlike a file, it does not outlive the process, so a
# later start tries the data again, for example after an operator has mounted the right disk.
_CAUSE_VARIABLE = "QUIESCE_REPLACEMENT_CAUSE"
_CAUSES = (DamagedStore, DamagedLog, LogRolledBack, WritesLost, DirectoryLost, ClusterAlreadyExists)
_log = structlog.get_logger("replacement")


def adopt_successor_id(config: NodeConfig) -> NodeConfig:
    """Return the configuration for the node in the data directory, which may be a successor of the configured one."""
    identity = _find_identity(config)
    if identity is None or identity.node_id == config.node_id:
        return config
    if not is_same_or_successor(identity.node_id, config.node_id):
        return config
    # The successor is not one of the initial members, so their addresses are only used to find the cluster.
    return replace(config, node_id=identity.node_id, members={}, join=_list_peer_addresses(config))


def can_await_replacement(config: NodeConfig, error: BaseException) -> bool:
    """Return whether the node should wait to be replaced after `error`, which requires a known peer to poll."""
    if not isinstance(error, _CAUSES) or config.exit_if_lost:
        return False
    return bool(_list_peer_addresses(_add_reported_members(config, error)))


def _add_reported_members(config: NodeConfig, cause: QuiesceError) -> NodeConfig:
    """Add the members that an error names, because a sole initial member has no other in its configuration."""
    addresses = cause.fields.get("member_addresses")
    return replace(config, join=(*config.join, *addresses.split(","))) if addresses else config


async def is_replaced(config: NodeConfig) -> bool:
    """Return whether a node that was removed has a successor at its address."""
    async with ConnectionPool(get_daemon_credentials()) as connections:
        member_lists, _ = await fetch_member_lists(connections, _list_peer_addresses(config), is_polling=False)
    return any(_find_successor_id(config, member_list) for member_list in member_lists)


def restart_to_await_replacement(cause: QuiesceError) -> NoReturn:
    """Restart this process. `take_replacement_cause` then returns the cause."""
    os.environ[_CAUSE_VARIABLE] = json.dumps({"reason": cause.reason, "fields": cause.fields})
    restart_process()


def restart_after_fatal_error(config: NodeConfig, loop: asyncio.AbstractEventLoop, error: BaseException) -> None:
    """Restart to await replacement, if that can fix `error`. If this function returns, the caller must exit.

    May be called from any thread. The restart itself always happens on the main thread.
    """
    if not isinstance(error, QuiesceError) or not can_await_replacement(config, error):
        return
    if threading.current_thread() is threading.main_thread():
        restart_to_await_replacement(error)
    loop.call_soon_threadsafe(restart_to_await_replacement, error)
    time.sleep(STOP_TIMEOUT_S)


def take_replacement_cause() -> QuiesceError | None:
    """Return why this process must wait for a replacement, or None. The next restart does not inherit the cause."""
    text = os.environ.pop(_CAUSE_VARIABLE, "")
    return build_error_from_reason(**json.loads(text)) if text else None


async def serve_until_replaced(config: NodeConfig, data: DataDirectory, server: RpcServer, cause: QuiesceError) -> None:
    """Reject all calls until an operator replaces this node, then prepare the data directory for its successor.

    The old data is moved aside. If the whole cluster turns out to need a restore, the directory is left unchanged.
    In both cases, the caller must then restart the process.

    Raises:
        DiskFailed, NodeBelowLevel: the successor cannot be created.
    """
    config = _add_reported_members(config, cause)
    _log.error("waiting for an operator to replace this node", cause=cause.name, error=str(cause))
    # Callers cannot be authenticated here, so they only get the name of the error, and the log indexes of any lost
    # writes. The details are in the log.
    lost_entries = f"{cause.fields['first']} to {cause.fields['last']}" if isinstance(cause, WritesLost) else ""
    await start_rejecting_server(
        server,
        lambda: AwaitingReplacement(address=config.advertise, cause=cause.name, lost_entries=lost_entries),
    )
    try:
        identity = await wait_for_successor(config, may_restore=isinstance(cause, DirectoryLost))
    finally:
        await server.stop()
    if identity is None:
        return
    if (old_data := data.set_aside_contents(identity.node_id)) is not None:
        _log.warning("the old data was moved aside; delete it once the new node is a voter", path=str(old_data))
    hit_failpoint("node.replace.set_aside")
    create_joined_node(data, identity)


async def wait_for_successor(config: NodeConfig, *, may_restore: bool) -> NodeIdentity | None:
    """Poll the members until this node's successor has been added, and return the successor's identity.

    With `may_restore`, return None if no member has data and at least one is waiting for a restore.
    """
    addresses = set(_list_peer_addresses(config))
    async with ConnectionPool(get_daemon_credentials()) as connections:
        while True:
            member_lists, errors = await fetch_member_lists(connections, addresses)
            for member_list in member_lists:
                if (identity := _build_successor_identity(config, member_list)) is not None:
                    return identity
                addresses.update(member.address for member in member_list.members)
            addresses.discard(to_client_address(config.advertise))
            if may_restore and not member_lists and any(isinstance(error, AwaitingRestore) for error in errors):
                _log.warning("the other nodes have lost their data too")
                return None
            # This is not `poll_until`, because None is one of its results.
            await asyncio.sleep(POLL_S)


def _build_successor_identity(config: NodeConfig, member_list: MemberList) -> NodeIdentity | None:
    if (successor_id := _find_successor_id(config, member_list)) is None:
        return None
    try:
        return build_identity_if_added(replace(config, node_id=successor_id, cluster_name=""), member_list)
    except QuiesceError as error:
        if isinstance(error, DirectoryLost):
            # This successor is from an earlier replacement. It is the node that lost its data, so wait for the next.
            return None
        raise


def _find_successor_id(config: NodeConfig, member_list: MemberList) -> int | None:
    """Return the id of this node's latest successor at the same address, or None. Other clusters are ignored."""
    identity = _find_identity(config)
    if identity is not None and identity.cluster_id:
        is_own_cluster = identity.cluster_id == member_list.cluster_id
    else:
        is_own_cluster = config.cluster_name in ("", member_list.cluster_name, member_list.cluster_id)
    if not is_own_cluster:
        return None
    successor_ids = (
        replacement.successor_id
        for replacement in member_list.replacements
        if is_same_or_successor(replacement.node_id, config.node_id)
        and replacement.successor_id not in member_list.removed_node_ids
        and replacement.address == config.advertise
    )
    return max(successor_ids, default=None)


def _list_peer_addresses(config: NodeConfig) -> tuple[str, ...]:
    identity = _find_identity(config)
    stored_members = {} if identity is None else identity.members
    addresses = map(to_client_address, (*config.join, *config.members.values(), *stored_members.values()))
    return tuple(sorted(set(addresses) - {to_client_address(config.advertise)}))


def _find_identity(config: NodeConfig) -> NodeIdentity | None:
    return read_intact_identity(config.data) or DataDirectory(config.data).read_identity_copy()
