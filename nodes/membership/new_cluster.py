"""The first start of a new cluster: its initial members meet before any of them takes part (docs/decisions/0017).

A node whose data directory was lost looks like a node that starts for the first time. The two must be distinguished,
because a node without its old directory has forgotten its votes and acknowledgements. So each initial member records
whom it answers, and waits until every other one has answered it.

The members meet under the name of the cluster, and agree on its random id (docs/decisions/0086).
"""

# ruff: noqa: N802
from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from nodes.config import NodeConfig
from nodes.data_directory import (
    MEETING_FILE,
    DataDirectory,
    Identity,
    MeetingRecord,
    read_meeting,
    write_identity,
    write_meeting,
)
from nodes.membership.addresses import initial_members
from nodes.raft import initialise_log
from nodes.raft.disk import check_not_rolled_back
from nodes.raft.transport import IncomingCall, PeerServer, ask
from nodes.service.members import member_message
from nodes.service.requests import Context, start_refusing
from nodes.state.membership import MAX_VOTERS
from quiesce import __version__
from quiesce.addresses import client_address, format_members, internal_address
from quiesce.durable_files import sync_directory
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
    disk_failed,
)
from quiesce.rpc import Server
from quiesce.snapshot.history import Lineage, new_cluster_id
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce.v1.peer_pb2 import MeetRequest, MeetResponse, PeerHello

_log = structlog.get_logger("new cluster")
_ASK_S = 2.0
_PAUSE_S = 0.1
_SAY_S = 10.0
# Time for running answers to finish when the server stops.
_GRACE_S = 0.5


def check_new(config: NodeConfig) -> None:
    """Check that the configuration has all values that a new node needs.

    Raises:
        InvalidConfiguration: `members` or `cluster_id` is missing, or there are too many members.
    """
    for key, value in (("members", config.members), ("cluster_id", config.cluster_name)):
        if not value:
            raise InvalidConfiguration(detail=f"{key}: it is missing, and {config.data} has no data of a node")
    if len(config.members) > MAX_VOTERS:
        raise InvalidConfiguration(
            detail=f"members: there are {len(config.members)}; a cluster has {MAX_VOTERS} voting nodes at most"
        )


def bootstrap(config: NodeConfig, data: DataDirectory) -> Identity:
    """Create a node of a new cluster in an empty data directory. After a crash, the next start begins again.

    Raises:
        InvalidConfiguration: `members` or `cluster_id` is missing.
        DirectoryNotEmpty: the directory has other files.
        DiskFailed: the disk reported an error.
    """
    check_new(config)
    members = dict(config.members)
    cluster_id = new_cluster_id() if len(members) == 1 else ""
    identity = Identity.of(config.node_id, Lineage(cluster_id, config.cluster_name), members, members)
    data.begin()
    initialise_log(data.raft, voters=sorted(members))
    if not cluster_id:
        write_meeting(data.path, MeetingRecord(frozenset()))
    write_identity(data.path, identity)
    data.finished()
    _log.info("new node created", cluster_name=identity.cluster_name, members=format_members(members))
    return identity


def confirm_identity(config: NodeConfig, data: DataDirectory, found: Identity) -> Identity:
    """Return the identity of an existing node, after checking that the configuration means the same node.

    The configured members are compared later, because the store knows the current members better.

    Raises:
        NodeRemoved: the node was removed from its cluster.
        LogRolledBack: an earlier run found that the log lacks acknowledged entries.
        InvalidConfiguration: the configuration names another node, or another cluster at other addresses.
    """
    data.finished()
    if found.node_id != config.node_id:
        raise InvalidConfiguration(
            detail=f"node_id: it is {config.node_id}, but {data.path} belongs to node {found.node_id}"
        )
    _check_name(config, found)
    check_not_rolled_back(data.path)
    if found.removed:
        raise NodeRemoved(node_id=found.node_id, cluster_id=found.cluster_id)
    return found


def _check_name(config: NodeConfig, identity: Identity) -> None:
    """The configured name is for an empty directory. Another name alone must not keep a node from starting."""
    name = identity.lineage.name
    if config.cluster_name in ("", name, identity.cluster_id):
        return
    detail = f"cluster_id: it is {config.cluster_name}, but {config.data} belongs to cluster {name}"
    known = identity.configured or identity.members
    if any(known.get(node, address) != address for node, address in config.members.items()):
        # Probably the wrong directory. The node would move the members of its cluster to the configured addresses.
        raise InvalidConfiguration(detail=f"{detail}, whose members have other addresses. Correct data or cluster_id")
    if not identity.cluster_id:
        # The other initial members would wait for this node under the configured name.
        raise InvalidConfiguration(detail=f"{detail}, which has not started yet. To change the name, empty it")
    _log.warning(f"{detail}. The cluster keeps its name")


async def meet_initial_members(
    config: NodeConfig,
    found: Identity,
    data: DataDirectory,
    server: Server,
    peer_server: PeerServer,
    stop: asyncio.Event,
) -> Identity | None:
    """Agree with all other initial members on the cluster id. Return the identity with it, or None if stopped earlier.

    If this node took part before with another directory, the new directory is left empty, for a node with a new id.

    Raises:
        DirectoryLost: this node took part in the cluster before, with another directory.
        InvalidConfiguration: the configuration names other members than the data directory.
        PeersUnreachable: not all members answered within the time that is required for a leader.
        DamagedStore, DiskFailed: the record of the answers cannot be read or written.
    """
    # Use the addresses of the configuration: a wrong address may be the reason why a member has not answered.
    identity = replace(found, members=initial_members(found, config.members))
    meeting = Meeting(data.path, found)
    answers = MeetingAnswers(identity, meeting)
    peer_server.serve({PeerHello.METHOD_MEET: answers.meet}, "the node is waiting for the other initial members")
    node = MeetingNode(identity, client_address(config.advertise), __version__)
    node_pb2_grpc.add_NodeServicer_to_server(node, server.grpc)
    await start_refusing(server, NoLeader())
    _log.info("listening, and waiting for all initial members", members=format_members(identity.members))
    asking = asyncio.ensure_future(_ask_all(identity, meeting, config.require_leader_within))
    stopped = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait((asking, stopped, answers.failed), return_when=asyncio.FIRST_COMPLETED)
        if answers.failed.done():
            answers.failed.result()
        if not asking.done():
            return None
        asking.result()
        agreed = await asyncio.to_thread(meeting.end)
        _log.info("the initial members have agreed on the cluster id", cluster_id=agreed.cluster_id)
        return agreed
    except DirectoryLost:
        data.discard()
        raise
    finally:
        for task in (asking, stopped, answers.failed):
            task.cancel()
        await asyncio.gather(asking, stopped, return_exceptions=True)
        await server.stop(_GRACE_S)


async def _ask_all(identity: Identity, meeting: Meeting, require_within_s: float) -> None:
    started = said = time.monotonic()
    others = sorted(identity.members.keys() - {identity.node_id})
    reasons: dict[int, str] = {}
    while meeting.missing:
        # Ask those again that have answered: the member that proposes the id may have lost its directory since.
        answers = await asyncio.gather(*(_ask(identity, node) for node in others))
        for node, answer in zip(others, answers, strict=True):
            if isinstance(answer, QuiesceError):
                reasons[node] = str(answer)
            else:
                reasons[node] = "it has not accepted the cluster id yet"
                meeting.hear(node, answer)
        if not meeting.missing:
            return
        now = time.monotonic()
        if require_within_s and now - started >= require_within_s:
            raise PeersUnreachable(members=_named(identity.members, meeting), seconds=f"{require_within_s:g}")
        if now - said >= _SAY_S:
            said = now
            for node in sorted(meeting.missing):
                _log.warning(
                    "a new cluster starts when all initial members are running", missing=node, reason=reasons[node]
                )
        await asyncio.sleep(_PAUSE_S)


async def _ask(identity: Identity, node: int) -> MeetResponse | QuiesceError:
    address = internal_address(identity.members[node])
    caller = PeerHello(cluster_id=identity.lineage.name, from_node_id=identity.node_id)
    request = MeetRequest(initial_member_ids=sorted(identity.members))
    try:
        return await ask(address, PeerHello.METHOD_MEET, caller, request, MeetResponse, timeout_s=_ASK_S)
    except QuiesceError as error:
        return error


def _named(members: Mapping[int, str], meeting: Meeting) -> str:
    return format_members({node: members[node] for node in meeting.missing})


class Meeting:
    """The meeting as one initial member sees it. The member may take part after every other one has named its id.

    Each member first records what it answers, and then answers. It takes part only after all others have answered it.
    So if another member takes part already, this node has answered it, and with that member's cluster id. If this
    directory has no record of that, the answer came from another directory that was lost.

    The member with the lowest node id proposes the cluster id, and the others repeat its latest proposal. A member
    never returns to an earlier proposal. So two members cannot end with two ids.
    """

    def __init__(self, directory: Path, identity: Identity) -> None:
        self._directory = directory
        self._identity = identity
        self._name = identity.lineage.name
        self._proposer = min(identity.members)
        self._record = read_meeting(directory) or MeetingRecord(frozenset())
        # A random id is written after all members have named it. The node crashed before it removed the record.
        self._ended = identity.cluster_id not in ("", self._name)
        self._cluster_id = identity.cluster_id
        if not self._cluster_id and identity.node_id == self._proposer:
            self._cluster_id = next(iter(self._record.cluster_ids), new_cluster_id())
        # The id that each member has named last, since this process started.
        self._named: dict[int, str] = {}
        # Answers are recorded by several threads. An answer after the end must not create the file again.
        self._lock = threading.Lock()

    @property
    def missing(self) -> set[int]:
        """The other members that have not named the cluster id that this node would accept."""
        others = set() if self._ended else self._identity.members.keys() - {self._identity.node_id}
        return {node for node in others if not self._cluster_id or self._named.get(node) != self._cluster_id}

    def answer(self, asking: int) -> MeetResponse:
        """Record durably what `asking` gets as an answer, and return it. Any thread.

        Raises:
            DiskFailed: the record could not be written. No answer may be sent.
        """
        with self._lock:
            cluster_id = self._cluster_id
            cluster_ids = dict.fromkeys(filter(None, (*self._record.cluster_ids, cluster_id)))
            record = MeetingRecord(self._record.answered | {asking}, tuple(cluster_ids))
            if not self._ended and record != self._record:
                write_meeting(self._directory, record)
                self._record = record
            return MeetResponse(has_met_all=self._ended, cluster_id=cluster_id)

    def hear(self, member: int, answer: MeetResponse) -> None:
        """Process the answer of another member.

        Raises:
            DirectoryLost: the member takes part, so this node must have answered it, from another directory.
        """
        cluster_id = answer.cluster_id if answer.HasField("cluster_id") else self._name
        was_named = cluster_id in (self._name, *self._record.cluster_ids)
        if answer.has_met_all and not (member in self._record.answered and was_named):
            raise DirectoryLost(
                node_id=self._identity.node_id, cluster_id=self._name, witness=member, path=self._directory
            )
        self._named[member] = cluster_id
        # A member of version 0.2.0 takes part with the name as the id, whatever it hears. So that id is final.
        if self._cluster_id != self._name and (cluster_id == self._name or member == self._proposer):
            self._cluster_id = cluster_id

    def end(self) -> Identity:
        """Record the agreed cluster id, and return the identity with it. From now on this node takes part.

        Raises:
            DiskFailed: the disk reported an error.
        """
        with self._lock:
            identity = replace(self._identity, cluster_id=self._cluster_id)
            write_identity(self._directory, identity)
            try:
                (self._directory / MEETING_FILE).unlink()
            except OSError as error:
                raise disk_failed("remove", self._directory / MEETING_FILE, error) from error
            sync_directory(self._directory)
            self._ended = True
            return identity


class MeetingAnswers:
    """Answers the other initial members. It takes no part in the consensus: no vote, no acknowledgement."""

    def __init__(self, identity: Identity, meeting: Meeting) -> None:
        self._identity = identity
        self._meeting = meeting
        # Fails if the disk could not record an answer.
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def meet(self, call: IncomingCall) -> MeetResponse:
        """Answer whether this node takes part. If it does not, the answer is recorded before it is sent."""
        own, initial_members = self._identity, sorted(self._identity.members)
        caller, request = call.caller, await call.request(MeetRequest)
        if caller.cluster_id != own.lineage.name:
            raise WrongCluster(actual=own.lineage.name, expected=caller.cluster_id)
        if sorted(request.initial_member_ids) != initial_members:
            detail = f"node {own.node_id} has the initial members {initial_members}, not {request.initial_member_ids}"
            raise InvalidRequest(detail=detail)
        if caller.from_node_id not in self._identity.members:
            raise InvalidRequest(
                detail=f"node {caller.from_node_id} is not an initial member; these are {initial_members}"
            )
        try:
            return await asyncio.to_thread(self._meeting.answer, caller.from_node_id)
        except DiskFailed as error:
            if not self.failed.done():
                self.failed.set_exception(error)
            raise


class MeetingNode(node_pb2_grpc.NodeServicer):
    """Reports the status of this node, without a cluster id. All other calls are refused.

    That includes `ListMembers`, because a client keeps the cluster id of the first answer.
    """

    def __init__(self, identity: Identity, address: str, version: str) -> None:
        self._identity = identity
        self._address = address
        self._version = version

    async def GetStatus(self, _request: node_pb2.GetStatusRequest, _context: Context) -> node_pb2.NodeStatus:
        """Report that the node runs and has no leader."""
        return node_pb2.NodeStatus(
            node_id=self._identity.node_id,
            cluster_name=self._identity.lineage.name,
            address=self._address,
            role=node_pb2.NODE_ROLE_FOLLOWER,
            serving=node_pb2.SERVING_STATE_CATCHING_UP,
            version=self._version,
            members=[member_message(node, address) for node, address in sorted(self._identity.members.items())],
        )

    async def _refuse(self, _request: Any, _context: Context) -> Any:
        raise NoLeader

    refuse: Any = _refuse
    ListMembers = TransferLeadership = Drain = RenewDrain = Undrain = Restore = refuse
    AddNode = PromoteNode = RemoveNode = ChangeNodeAddress = HoldLevel = refuse
    Checkpoint = DeleteCheckpoint = TakeSnapshot = ComputeContentId = RecordVerification = refuse
    GetClientLatency = SetWorkerRate = CheckRepository = WatchDrain = refuse
