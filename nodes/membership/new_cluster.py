"""The first start of a new cluster: its initial members meet before any of them takes part (docs/decisions/0017).

A node whose data directory was lost looks like a node that starts for the first time. The two must be distinguished,
because a node without its old directory has forgotten its votes and acknowledgements. So each initial member records
whom it answers, and waits until every other one has answered it.
"""

# ruff: noqa: N802
from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from nodes.config import NodeConfig
from nodes.data_directory import MEETING_FILE, DataDirectory, Identity, read_meeting, write_identity, write_meeting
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
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce.v1.peer_pb2 import MeetRequest, MeetResponse, PeerHello

_log = structlog.get_logger("new cluster")
_ASK_S = 2.0
_PAUSE_S = 0.3
_SAY_S = 10.0
# Time for running answers to finish when the server stops.
_GRACE_S = 0.5


def check_new(config: NodeConfig) -> None:
    """Check that the configuration has all values that a new node needs.

    Raises:
        InvalidConfiguration: `members` or `cluster_id` is missing, or there are too many members.
    """
    for key, value in (("members", config.members), ("cluster_id", config.cluster_id)):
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
    identity = Identity(config.node_id, config.cluster_id, members, members)
    data.begin()
    initialise_log(data.raft, voters=sorted(members))
    if len(identity.members) > 1:
        write_meeting(data.path, ())
    write_identity(data.path, identity)
    data.finished()
    _log.info("new node created", cluster_id=identity.cluster_id, members=format_members(members))
    return identity


def confirm_identity(config: NodeConfig, data: DataDirectory, found: Identity) -> Identity:
    """Return the identity of an existing node, after checking that the configuration means the same node.

    The configured members are compared later, because the store knows the current members better.

    Raises:
        NodeRemoved: the node was removed from its cluster.
        LogRolledBack: an earlier run found that the log lacks acknowledged entries.
        InvalidConfiguration: the configuration names another node or another cluster.
    """
    data.finished()
    if found.node_id != config.node_id:
        raise InvalidConfiguration(
            detail=f"node_id: it is {config.node_id}, but {data.path} belongs to node {found.node_id}"
        )
    if config.cluster_id and found.cluster_id != config.cluster_id:
        raise InvalidConfiguration(
            detail=f"cluster_id: it is {config.cluster_id}, but {data.path} belongs to cluster {found.cluster_id}"
        )
    check_not_rolled_back(data.path)
    if found.removed:
        raise NodeRemoved(node_id=found.node_id, cluster_id=found.cluster_id)
    return found


async def meet_initial_members(
    config: NodeConfig,
    found: Identity,
    data: DataDirectory,
    server: Server,
    peer_server: PeerServer,
    stop: asyncio.Event,
) -> bool:
    """Exchange answers with the other initial members until all have answered. Return False if stopped earlier.

    If this node took part before with another directory, the new directory is left empty, for a node with a new id.

    Raises:
        DirectoryLost: this node took part in the cluster before, with another directory.
        InvalidConfiguration: the configuration names other members than the data directory.
        PeersUnreachable: not all members answered within the time that is required for a leader.
        DamagedStore, DiskFailed: the record of the answers cannot be read or written.
    """
    # Use the addresses of the configuration: a wrong address may be the reason why a member has not answered.
    identity = replace(found, members=initial_members(found, config.members))
    node_id, cluster_id = identity.node_id, identity.cluster_id
    meeting = Meeting(data.path, node_id=node_id, cluster_id=cluster_id, initial_members=identity.members)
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
            return False
        asking.result()
        await asyncio.to_thread(meeting.end)
        return True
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
    reasons: dict[int, str] = {}
    while meeting.missing:
        missing = sorted(meeting.missing)
        answers = await asyncio.gather(*(_ask(identity, node) for node in missing))
        for node, answer in zip(missing, answers, strict=True):
            if isinstance(answer, QuiesceError):
                reasons[node] = str(answer)
            else:
                meeting.hear(node, has_met_all=answer)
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


async def _ask(identity: Identity, node: int) -> bool | QuiesceError:
    address = internal_address(identity.members[node])
    caller = PeerHello(cluster_id=identity.cluster_id, from_node_id=identity.node_id)
    request = MeetRequest(initial_member_ids=sorted(identity.members))
    try:
        answer = await ask(address, PeerHello.METHOD_MEET, caller, request, MeetResponse, timeout_s=_ASK_S)
    except QuiesceError as error:
        return error
    return answer.has_met_all


def _named(members: Mapping[int, str], meeting: Meeting) -> str:
    return format_members({node: members[node] for node in meeting.missing})


class Meeting:
    """The meeting as one initial member sees it. The member may take part after every other member has answered.

    Each member first records whom it answers, and then answers. It takes part only after all others have answered it.
    So if another member takes part already, this node has answered it. If this directory has no record of that, the
    answer came from another directory that was lost.
    """

    def __init__(self, directory: Path, *, node_id: int, cluster_id: str, initial_members: Collection[int]) -> None:
        self._directory = directory
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._answered = read_meeting(directory) or set()
        self._ended = False
        # Answers are recorded by several threads. An answer after the end must not create the file again.
        self._lock = threading.Lock()
        # The members that have not answered since this process started.
        self.missing = set(initial_members) - {node_id}

    def answer(self, asking: int) -> bool:
        """Record durably that `asking` gets an answer, and return it: whether this node takes part. Any thread.

        Raises:
            DiskFailed: the record could not be written. No answer may be sent.
        """
        with self._lock:
            if not self._ended and asking not in self._answered:
                write_meeting(self._directory, self._answered | {asking})
                self._answered.add(asking)
            return self._ended

    def hear(self, member: int, *, has_met_all: bool) -> None:
        """Process the answer of another member: whether it takes part already.

        Raises:
            DirectoryLost: it does, so this node must have taken part too, with another directory.
        """
        if has_met_all and member not in self._answered:
            raise DirectoryLost(
                node_id=self._node_id, cluster_id=self._cluster_id, witness=member, path=self._directory
            )
        self.missing.discard(member)

    def end(self) -> None:
        """Record that all members have met. From now on this node takes part. Raises DiskFailed."""
        with self._lock:
            try:
                (self._directory / MEETING_FILE).unlink()
            except OSError as error:
                raise disk_failed("remove", self._directory / MEETING_FILE, error) from error
            sync_directory(self._directory)
            self._ended = True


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
        if caller.cluster_id != own.cluster_id:
            raise WrongCluster(actual=own.cluster_id, expected=caller.cluster_id)
        if sorted(request.initial_member_ids) != initial_members:
            detail = f"node {own.node_id} has the initial members {initial_members}, not {request.initial_member_ids}"
            raise InvalidRequest(detail=detail)
        if caller.from_node_id not in self._identity.members:
            raise InvalidRequest(
                detail=f"node {caller.from_node_id} is not an initial member; these are {initial_members}"
            )
        try:
            has_met_all = await asyncio.to_thread(self._meeting.answer, caller.from_node_id)
        except DiskFailed as error:
            if not self.failed.done():
                self.failed.set_exception(error)
            raise
        return MeetResponse(has_met_all=has_met_all)


class MeetingNode(node_pb2_grpc.NodeServicer):
    """Reports the identity of this node. All other calls need a leader and are refused."""

    def __init__(self, identity: Identity, address: str, version: str) -> None:
        self._identity = identity
        self._address = address
        self._version = version

    async def GetStatus(self, _request: node_pb2.GetStatusRequest, _context: Context) -> node_pb2.NodeStatus:
        """Report that the node runs and has no leader."""
        return node_pb2.NodeStatus(
            node_id=self._identity.node_id,
            cluster_id=self._identity.cluster_id,
            address=self._address,
            role=node_pb2.NODE_ROLE_FOLLOWER,
            serving=node_pb2.SERVING_STATE_CATCHING_UP,
            version=self._version,
            members=self._members(),
        )

    async def ListMembers(self, _request: node_pb2.ListMembersRequest, _context: Context) -> node_pb2.MemberList:
        """Return the initial members."""
        return node_pb2.MemberList(members=self._members(), cluster_id=self._identity.cluster_id)

    def _members(self) -> list[node_pb2.Member]:
        return [member_message(node, address) for node, address in sorted(self._identity.members.items())]

    async def _refuse(self, _request: Any, _context: Context) -> Any:
        raise NoLeader

    refuse: Any = _refuse
    TransferLeadership = Drain = RenewDrain = Undrain = Restore = refuse
    AddNode = PromoteNode = RemoveNode = ChangeNodeAddress = HoldLevel = refuse
    Checkpoint = DeleteCheckpoint = TakeSnapshot = ComputeContentId = refuse
    GetClientLatency = SetWorkerRate = CheckRepository = WatchDrain = refuse
