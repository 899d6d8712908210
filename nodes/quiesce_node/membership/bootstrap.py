"""Bootstraps a new cluster: all initial members contact each other before any of them starts Raft.

A node that lost its data directory looks just like a node that is starting for the first time. The two must be told
apart, because the former has forgotten its votes and acknowledgements. So each initial member records on disk which
members it has responded to, and waits for a response from every other member (docs/decisions/0017).

During this handshake, the members identify the cluster by name, and agree on its random id (docs/decisions/0086).
"""

# ruff: noqa: N802
import asyncio
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from quiesce import __version__
from quiesce.addresses import format_members, to_client_address, to_internal_address
from quiesce.durations import FAST_POLL_S, QUICK_TIMEOUT_S, WARNING_INTERVAL_S
from quiesce.errors import (
    DirectoryLost,
    DiskFailed,
    InvalidConfiguration,
    InvalidRequest,
    NodeRemoved,
    NoLeader,
    PeersUnreachable,
    QuiesceError,
    WrongCluster,
    build_disk_error,
)
from quiesce.internal.v1.peer_pb2 import MeetRequest, MeetResponse, PeerHello
from quiesce.tasks import ask_all
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce_core.base.durable_files import sync_directory
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.server.calls import Context
from quiesce_core.server.server import RpcServer
from quiesce_core.snapshot.lineage import Lineage, generate_cluster_id
from quiesce_node.config import NodeConfig
from quiesce_node.data_directory import (
    BOOTSTRAP_FILE,
    BootstrapRecord,
    DataDirectory,
    NodeIdentity,
    read_bootstrap_record,
    write_bootstrap_record,
    write_identity,
)
from quiesce_node.membership.addresses import resolve_initial_members
from quiesce_node.membership.members import build_member_message
from quiesce_node.raft import initialise_log
from quiesce_node.raft.disk import check_not_rolled_back
from quiesce_node.raft.transport import IncomingCall, PeerServer, call_peer
from quiesce_node.serving.calls import start_rejecting_server
from quiesce_node.state.membership import MAX_VOTERS

_log = structlog.get_logger("new cluster")


def check_bootstrap_config(config: NodeConfig) -> None:
    """Check that the configuration contains all settings that a new node needs.

    Raises:
        InvalidConfiguration: `members` or `cluster_name` is missing, or there are too many members.
    """
    for key, value in (("members", config.members), ("cluster_name", config.cluster_name)):
        if not value:
            raise InvalidConfiguration(
                detail=f"{key}: this setting is required, because {config.data} contains no node data"
            )
    if len(config.members) > MAX_VOTERS:
        raise InvalidConfiguration(
            detail=f"members: {len(config.members)} nodes are listed, but the limit is {MAX_VOTERS} voting nodes"
        )


def create_initial_member(config: NodeConfig, data: DataDirectory) -> NodeIdentity:
    """Initialize an empty data directory for a member of a new cluster. After a crash, initialization starts over.

    Raises:
        InvalidConfiguration: `members` or `cluster_name` is missing.
        DirectoryNotEmpty: the directory contains other files.
        DiskFailed: the disk reported an error.
    """
    check_bootstrap_config(config)
    members = dict(config.members)
    # A single node can choose the cluster id now. Several nodes must agree on it first.
    cluster_id = generate_cluster_id() if len(members) == 1 else ""
    identity = NodeIdentity.from_lineage(config.node_id, Lineage(cluster_id, config.cluster_name), members, members)
    data.begin_initialization()
    initialise_log(data.raft, voters=sorted(members))
    if not cluster_id:
        write_bootstrap_record(data.path, BootstrapRecord(frozenset()))
    write_identity(data.path, identity)
    data.finish_initialization()
    _log.info("new node created", cluster_name=identity.cluster_name, members=format_members(members))
    return identity


def confirm_identity(config: NodeConfig, data: DataDirectory, identity: NodeIdentity) -> NodeIdentity:
    """Check that the configuration matches the node in the data directory, and that it may start. Return `identity`.

    The configured members are checked later, because the store contains more recent membership.

    Raises:
        NodeRemoved: the node was removed from its cluster.
        LogRolledBack: an earlier run found that acknowledged entries are missing from the log.
        WritesLost: an earlier run found that the cluster has lost entries that this node committed.
        InvalidConfiguration: the configuration specifies a different node, or a different cluster and addresses.
    """
    data.finish_initialization()
    if identity.node_id != config.node_id:
        raise InvalidConfiguration(
            detail=f"node_id: the value is {config.node_id}, but {data.path} belongs to node {identity.node_id}"
        )
    _check_cluster_name(config, identity)
    check_not_rolled_back(data.path)
    if identity.removed:
        raise NodeRemoved(node_id=identity.node_id, cluster_id=identity.cluster_id)
    return identity


def _check_cluster_name(config: NodeConfig, identity: NodeIdentity) -> None:
    """Compare the configured cluster name with the stored name.

    The setting is only needed to initialize an empty directory, so a mismatch alone is just a warning.
    """
    name = identity.lineage.name
    if config.cluster_name in ("", name, identity.cluster_id):
        return
    detail = f"cluster_name: the value is {config.cluster_name}, but {config.data} belongs to cluster {name}"
    known_addresses = identity.configured or identity.members
    if any(known_addresses.get(node, address) != address for node, address in config.members.items()):
        # Probably the wrong directory. The node would move the members of its cluster to the configured addresses.
        raise InvalidConfiguration(
            detail=f"{detail}, whose members have different addresses. Check the `data` and `cluster_name` settings"
        )
    if not identity.cluster_id:
        # The other initial members would wait for this node under the configured name.
        raise InvalidConfiguration(
            detail=f"{detail}, which has not started yet. To change the name, empty the data directory"
        )
    _log.warning(f"{detail}. The cluster keeps its name")


async def agree_on_cluster_id(
    config: NodeConfig,
    stored_identity: NodeIdentity,
    data: DataDirectory,
    server: RpcServer,
    peer_server: PeerServer,
    stop: asyncio.Event,
) -> NodeIdentity | None:
    """Agree on the cluster id with all other initial members, while rejecting client calls.

    Return the node's identity including the cluster id, or None if `stop` is set first.

    Raises:
        DirectoryLost: this node already participated in the cluster with a different data directory. The new
            directory is emptied, so that a node with a new id can use it.
        InvalidConfiguration: the members in the configuration do not match the data directory.
        PeersUnreachable: not all members responded within `require_leader_within`.
        DamagedStore, DiskFailed: the bootstrap record cannot be read or written.
    """
    # Use the configured addresses, because the operator may have corrected one since the last attempt.
    identity = replace(stored_identity, members=resolve_initial_members(stored_identity, config.members))
    bootstrap = Bootstrap(data.path, stored_identity)
    responder = BootstrapResponder(identity, bootstrap)
    peer_server.set_handlers(
        {PeerHello.METHOD_MEET: responder.handle_bootstrap_request}, "the node is waiting for the other initial members"
    )
    status_service = BootstrapNodeService(identity, to_client_address(config.advertise), __version__)
    node_pb2_grpc.add_NodeServicer_to_server(status_service, server.grpc)
    await start_rejecting_server(server, NoLeader)
    _log.info("listening, and waiting for all initial members", members=format_members(identity.members))

    try:
        polling = _poll_initial_members(identity, bootstrap, config.require_leader_within)
        await run_until_first_completes(polling, stop.wait(), responder.failed)
        if stop.is_set():
            return None
        agreed_identity = await asyncio.to_thread(bootstrap.commit_cluster_id)
        _log.info("the initial members have agreed on the cluster id", cluster_id=agreed_identity.cluster_id)
        return agreed_identity
    except QuiesceError as error:
        if isinstance(error, DirectoryLost):
            data.discard_contents()
        raise
    finally:
        await server.stop()


async def _poll_initial_members(identity: NodeIdentity, bootstrap: Bootstrap, require_within_s: float) -> None:
    """Send bootstrap requests to the other initial members until all of them report the same cluster id.

    Raises:
        PeersUnreachable: some members are still missing after `require_within_s` seconds (0 means no limit).
        DirectoryLost: a response shows that this node already participated with a different data directory.
    """
    started_at = warned_at = time.monotonic()
    other_ids = sorted(identity.members.keys() - {identity.node_id})
    causes: dict[int, str] = {}
    while bootstrap.missing_members:
        # Also ask members that already responded, because the one that proposes the id may have lost its data since.
        responses = await ask_all(other_ids, lambda node: _send_bootstrap_request(identity, node))
        for node, response in responses.items():
            if isinstance(response, QuiesceError):
                causes[node] = str(response)
            else:
                causes[node] = "it has not accepted the cluster id yet"
                bootstrap.process_response(node, response)
        if not bootstrap.missing_members:
            return

        now = time.monotonic()
        if require_within_s and now - started_at >= require_within_s:
            raise PeersUnreachable(
                members=_format_missing_members(identity.members, bootstrap), seconds=f"{require_within_s:g}"
            )
        if now - warned_at >= WARNING_INTERVAL_S:
            warned_at = now
            for node in sorted(bootstrap.missing_members):
                _log.warning(
                    "a new cluster starts when all initial members are running", missing=node, reason=causes[node]
                )
        # There is no backoff, because the cluster should form as soon as its last member starts.
        await asyncio.sleep(FAST_POLL_S)


async def _send_bootstrap_request(identity: NodeIdentity, node: int) -> MeetResponse:
    address = to_internal_address(identity.members[node])
    caller = PeerHello(cluster_id=identity.lineage.name, from_node_id=identity.node_id)
    request = MeetRequest(initial_member_ids=sorted(identity.members))
    return await call_peer(
        node, address, PeerHello.METHOD_MEET, caller, request, MeetResponse, timeout_s=QUICK_TIMEOUT_S
    )


def _format_missing_members(members: Mapping[int, str], bootstrap: Bootstrap) -> str:
    return format_members({node: members[node] for node in bootstrap.missing_members})


class Bootstrap:
    """One member's state in the bootstrap handshake. It may start Raft once all others report the same cluster id.

    Each member persists a response before sending it, and starts Raft only after all other members have responded.
    So if another member is already running Raft, this node must have sent it a response with its cluster id. If this
    data directory has no record of that response, it came from an earlier directory that was lost.

    The member with the lowest node id proposes the cluster id, and the others echo its latest proposal. A member
    never reverts to an earlier proposal, so two members cannot end up with different ids.
    """

    def __init__(self, directory: Path, identity: NodeIdentity) -> None:
        self._directory = directory
        self._identity = identity
        self._cluster_name = identity.lineage.name
        self._proposer = min(identity.members)
        self._record = read_bootstrap_record(directory) or BootstrapRecord(frozenset())
        # The id is only stored after all members agree. If it exists, the node crashed just before removing the record.
        self._finished = bool(identity.cluster_id)
        self._cluster_id = identity.cluster_id
        if not self._cluster_id and identity.node_id == self._proposer:
            self._cluster_id = next(iter(self._record.cluster_ids), generate_cluster_id())
        # The cluster id that each member last reported to this process.
        self._reported_ids: dict[int, str] = {}
        # Responses are recorded on worker threads. A late one must not recreate the file after bootstrap has finished.
        self._lock = threading.Lock()

    @property
    def missing_members(self) -> set[int]:
        """The other members that have not yet reported the cluster id that this node would accept."""
        if self._finished:
            return set()
        other_ids = self._identity.members.keys() - {self._identity.node_id}
        return {node for node in other_ids if not self._cluster_id or self._reported_ids.get(node) != self._cluster_id}

    def record_and_build_response(self, caller_id: int) -> MeetResponse:
        """Persist the response to `caller_id`, then return it. May be called from any thread.

        Raises:
            DiskFailed: the record could not be written, so no response may be sent.
        """
        with self._lock:
            cluster_id = self._cluster_id
            cluster_ids = dict.fromkeys(filter(None, (*self._record.cluster_ids, cluster_id)))
            record = BootstrapRecord(self._record.answered | {caller_id}, tuple(cluster_ids))
            if not self._finished and record != self._record:
                write_bootstrap_record(self._directory, record)
                self._record = record
            return MeetResponse(has_met_all=self._finished, cluster_id=cluster_id)

    def process_response(self, member: int, response: MeetResponse) -> None:
        """Record the cluster id in another member's response, and adopt it if that member is the proposer.

        Raises:
            DirectoryLost: the member has finished bootstrapping, but this directory has no record of responding to it.
        """
        cluster_id = response.cluster_id
        was_reported = cluster_id in self._record.cluster_ids
        if response.has_met_all and not (member in self._record.answered and was_reported):
            raise DirectoryLost(
                node_id=self._identity.node_id, cluster_id=self._cluster_name, witness=member, path=self._directory
            )
        self._reported_ids[member] = cluster_id
        if member == self._proposer:
            self._cluster_id = cluster_id

    def commit_cluster_id(self) -> NodeIdentity:
        """Persist the agreed cluster id, and return the updated identity. The node may then start Raft.

        Raises:
            DiskFailed: the disk reported an error.
        """
        with self._lock:
            identity = replace(self._identity, cluster_id=self._cluster_id)
            write_identity(self._directory, identity)
            try:
                (self._directory / BOOTSTRAP_FILE).unlink()
            except OSError as error:
                raise build_disk_error("remove", self._directory / BOOTSTRAP_FILE, error) from error
            sync_directory(self._directory)
            self._finished = True
            return identity


class BootstrapResponder:
    """Responds to the bootstrap requests of the other initial members. It never votes or acknowledges entries."""

    def __init__(self, identity: NodeIdentity, bootstrap: Bootstrap) -> None:
        self._identity = identity
        self._bootstrap = bootstrap
        # Receives the exception if a response could not be persisted.
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def handle_bootstrap_request(self, call: IncomingCall) -> MeetResponse:
        """Respond to the handshake (`Meet` on the wire) that a new cluster's members exchange before starting Raft.

        First check that the caller is configured for the same cluster: same name, same initial members, and itself
        one of them. Then record on disk that we responded to it, and return the cluster id as far as we know it, and
        whether we have finished the handshake.

        The record detects a lost data directory. No member can finish without our response, so if one has finished
        and we have no record of responding, this node has lost its data, and may have forgotten its Raft votes.
        """
        identity = self._identity
        cluster_name = identity.lineage.name
        initial_members = sorted(identity.members)
        caller = call.caller
        request = await call.read_request(MeetRequest)

        # The cluster id is not agreed yet, so the caller sends the cluster name in that field.
        caller_cluster_name = caller.cluster_id
        if caller_cluster_name != cluster_name:
            raise WrongCluster(actual=cluster_name, expected=caller_cluster_name)
        if sorted(request.initial_member_ids) != initial_members:
            detail = (
                f"node {identity.node_id} has the initial members {initial_members}, not {request.initial_member_ids}"
            )
            raise InvalidRequest(detail=detail)
        if caller.from_node_id not in identity.members:
            raise InvalidRequest(
                detail=f"node {caller.from_node_id} is not one of the initial members {initial_members}"
            )

        try:
            return await asyncio.to_thread(self._bootstrap.record_and_build_response, caller.from_node_id)
        except DiskFailed as error:
            # Raising only informs the caller. `agree_on_cluster_id` waits on this future, and aborts our own startup.
            if not self.failed.done():
                self.failed.set_exception(error)
            raise


class BootstrapNodeService(node_pb2_grpc.NodeServicer):
    """The Node service during bootstrap. It reports a status without a cluster id, and rejects all other calls.

    Even `ListMembers` is rejected, because a client remembers the cluster id from the first response.
    """

    def __init__(self, identity: NodeIdentity, address: str, version: str) -> None:
        self._identity = identity
        self._address = address
        self._version = version

    async def GetStatus(self, _request: node_pb2.GetStatusRequest, _context: Context) -> node_pb2.NodeStatus:
        """Report that the node is running but has no leader."""
        return node_pb2.NodeStatus(
            node_id=self._identity.node_id,
            cluster_name=self._identity.lineage.name,
            address=self._address,
            role=node_pb2.NODE_ROLE_FOLLOWER,
            serving=node_pb2.SERVING_STATE_CATCHING_UP,
            version=self._version,
            members=[build_member_message(node, address) for node, address in sorted(self._identity.members.items())],
        )

    async def _refuse_call(self, _request: Any, _context: Context) -> Any:
        raise NoLeader

    refuse: Any = _refuse_call
    ListMembers = TransferLeadership = AcquireLease = RenewLease = ReleaseLease = refuse
    AddNode = PromoteNode = RemoveNode = ReplaceNode = ChangeNodeAddress = SetBackupReplica = HoldLevel = refuse
    ResolveTie = ReleaseSpace = GetRequestRate = WatchDrain = refuse
