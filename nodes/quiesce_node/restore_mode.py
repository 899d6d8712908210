"""Restore mode, in which a node without data waits for `quiesce restore` instead of forming an empty cluster.

The node serves only PrepareRestore, Restore and GetStatus, and rejects all other calls with a typed error. Restore
runs `offline.restore.restore_node` in a thread. When it succeeds, the daemon continues as a member of the new cluster.
If the restore fails or the node crashes, the node waits again, and keeps its downloads for the next attempt.
"""

# ruff: noqa: N802
import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection
from functools import partial
from typing import Any

import structlog

from quiesce import __version__
from quiesce.addresses import format_members, parse_node_address, to_client_address
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import (
    AwaitingRestore,
    DamagedObject,
    DirectoryLost,
    InvalidConfiguration,
    InvalidRequest,
    NodeRemoved,
    NoLeader,
    QuiesceError,
    RepositoryMissing,
    RestoreRunning,
    SiteIsStandby,
)
from quiesce.internal.v1 import node_restore_pb2, node_restore_pb2_grpc
from quiesce.records.changes import ChangePosition
from quiesce.tasks import ask_all
from quiesce.text import clock_ms
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce_core.base.paths import parse_repository_address, resolve_shared_repository, strip_profile
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.server.access import Authorizer
from quiesce_core.server.calls import Context
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.server import RpcServer
from quiesce_core.snapshot.manifest import LATEST
from quiesce_core.snapshot.short_ids import is_short_snapshot_id
from quiesce_node.config import NodeConfig
from quiesce_node.data_directory import DataDirectory, NodeIdentity, require_identity
from quiesce_node.levels import LEVEL
from quiesce_node.membership.addresses import resolve_initial_members
from quiesce_node.membership.members import build_member_message
from quiesce_node.membership.replacement import wait_for_successor
from quiesce_node.serving.calls import start_rejecting_server

# Loads a snapshot into the data directory. The last argument is a progress callback, which raises an error to cancel.
LoadSnapshot = Callable[[NodeIdentity, node_pb2.RestoreNodeRequest, Callable[[node_pb2.RestoreProgress], None]], object]
# Time for the last message of the stream to reach the caller.
_GRACE_S = 2.0
_log = structlog.get_logger("restore")


async def needs_restore(config: NodeConfig, data: DataDirectory) -> bool:
    """Return whether a node without data must wait for a restore instead of bootstrapping an empty cluster.

    It waits if `await_restore` is set, or if the configured repository contains snapshots of its cluster.

    Raises:
        DirectoryLost: the cluster is still running, so only this node has lost its data.
        QuiesceError: the repository cannot be opened, so it is unknown whether snapshots exist.
    """
    if not config.repository:
        return config.await_restore
    if not config.await_restore:
        if not await asyncio.to_thread(_has_cluster_snapshots, config.repository, config.cluster_name):
            return False
        _log.warning(
            "not starting an empty cluster, because the repository has snapshots of this cluster. If all nodes lost "
            "their data, run `quiesce restore --at end`. To start empty, choose another cluster_name or repository",
            cluster_name=config.cluster_name,
            repository=config.repository,
        )
    await _check_no_member_runs(config, data.read_prepared_cluster_ids())
    return True


def _has_cluster_snapshots(address: str, cluster_name: str) -> bool:
    """Return whether a repository contains a snapshot of this cluster, or a damaged manifest that might be one."""
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.storage.protection import needs_encryption

    try:
        repository = open_repository(address)
    except RepositoryMissing:
        if needs_encryption(parse_repository_address(address)):
            raise
        # An unencrypted repository is created by the first backup, so it need not exist yet.
        return False
    damages: list[DamagedObject] = []
    manifests = repository.iter_manifests_newest_first(damages.append)
    return any(manifest.cluster_name == cluster_name for manifest in manifests) or bool(damages)


async def _check_no_member_runs(config: NodeConfig, prepared_cluster_ids: Collection[str]) -> None:
    """Raise DirectoryLost if another configured member is running in a cluster with the configured name.

    Clusters in `prepared_cluster_ids` are ignored, because this node simply has not finished its restore into them.
    """
    addresses = [to_client_address(address) for node_id, address in config.members.items() if node_id != config.node_id]
    if not addresses:
        return
    async with DaemonClient(addresses) as client:
        statuses = await ask_all(addresses, lambda address: client.admin.status(address, timeout=QUICK_TIMEOUT_S))
    for status in statuses.values():
        if isinstance(status, QuiesceError) or not status.cluster_id or status.cluster_id in prepared_cluster_ids:
            continue
        if status.cluster_name == config.cluster_name:
            raise DirectoryLost(
                node_id=config.node_id, cluster_id=config.cluster_name, witness=status.node_id, path=config.data
            )


async def serve_until_restored(
    config: NodeConfig, data: DataDirectory, server: RpcServer, stop: asyncio.Event
) -> NodeIdentity | None:
    """Serve restore calls until a restore succeeds, and then stop the server.

    Return the node's new identity, or None if the daemon is stopped first.

    Raises:
        NodeRemoved: the cluster turned out to be running, and an operator replaced this node.
    """
    service = RestoringService(config, _build_snapshot_loader(config, data), server.authorizer)
    node_pb2_grpc.add_NodeServicer_to_server(service, server.grpc)
    node_restore_pb2_grpc.add_NodeRestoreServicer_to_server(service, server.grpc)
    await start_rejecting_server(server, service.build_refusal)
    _log.info("waiting for a snapshot to be restored", address=server.address)

    # Watch whether the other members add a successor for this node. Keep watching even if they await a restore too.
    successor = await run_until_first_completes(
        wait_for_successor(config, may_restore=False), stop.wait(), asyncio.shield(service.restored)
    )
    await server.stop(_GRACE_S)

    if successor is not None:
        raise NodeRemoved(node_id=config.node_id, cluster_id=successor.cluster_id)
    if not service.restored.done():
        return None
    # Read the identity from disk, because the restore added the ancestors and possibly the cluster name.
    identity = require_identity(data.path)
    _log.info("restored", cluster_id=identity.cluster_id, members=format_members(identity.members))
    return identity


def _build_snapshot_loader(config: NodeConfig, data: DataDirectory) -> LoadSnapshot:
    """Return the blocking function that executes a restore request in this node's data directory."""
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.storage.protection import Protection
    from quiesce_node.offline.download_cache import DownloadCache
    from quiesce_node.offline.restore import restore_node

    def load_snapshot(
        identity: NodeIdentity,
        request: node_pb2.RestoreNodeRequest,
        on_progress: Callable[[node_pb2.RestoreProgress], None],
    ) -> object:
        """Open the repository and restore the node. Cache downloads for a retry, except in a drill, which has none."""
        # Fail early if the configured members conflict with the request, because the restored node could not start.
        resolve_initial_members(identity, config.members)

        # The request is saved in the node's identity, without the repository details.
        restored_by = node_pb2.RestoreNodeRequest()
        restored_by.CopyFrom(request)
        restored_by.ClearField("repository")
        restored_by.ClearField("protection")

        expected = Protection.from_message(request.protection)
        repository = open_repository(request.repository, expected=expected)
        # A label has the same syntax as an id. Reject it here, because two nodes could resolve it differently.
        repository.read_manifest(request.snapshot_id)
        with contextlib.closing(DownloadCache(data.downloads)) as downloads:
            return restore_node(
                data.path,
                repository,
                request.snapshot_id,
                identity.node_id,
                identity.cluster_id,
                identity.members,
                on_progress,
                exclusions=request.exclusions,
                cluster_name=config.cluster_name,
                with_users=request.with_users,
                until=ChangePosition.from_until(request),
                workers=config.restore_workers,
                standby=request.standby if request.HasField("standby") else None,
                downloads=None if request.is_drill else downloads,
                restored_by=restored_by,
            )

    return load_snapshot


class RestoringService(node_pb2_grpc.NodeServicer, node_restore_pb2_grpc.NodeRestoreServicer):
    """The gRPC service in restore mode. It runs one restore at a time, and resolves `restored` when one succeeds.

    Args:
        load: loads a snapshot. It is called in a thread.
        authorizer: the server's authorizer, or None if the node has no certificates.
    """

    def __init__(self, config: NodeConfig, load: LoadSnapshot, authorizer: Authorizer | None) -> None:
        self.restored: asyncio.Future[NodeIdentity] = asyncio.get_running_loop().create_future()
        self._config = config
        self._node_id = config.node_id
        self._load = load
        self._authorizer = authorizer
        self._started_ms = clock_ms()
        self._data = DataDirectory(config.data)
        self._attempt: _Attempt | None = None

    async def GetStatus(self, _request: node_pb2.GetStatusRequest, _context: Context) -> node_pb2.NodeStatus:
        """Report that the node is waiting for a restore. `quiesce restore` takes the member list from this status."""
        state = node_pb2.SERVING_STATE_AWAITING_RESTORE
        change = node_pb2.StateChange(state=state, at_ms=self._started_ms, reason="waiting for a restore")
        return node_pb2.NodeStatus(
            node_id=self._node_id,
            cluster_name=self._config.cluster_name,
            address=to_client_address(self._config.advertise),
            role=node_pb2.NODE_ROLE_FOLLOWER,
            serving=state,
            version=__version__,
            state_changes=[change],
            supported_level=LEVEL,
            staging=self._config.staging,
            standby=self._config.standby,
            restoring=self._is_restoring(),
            prepared_cluster_ids=self._data.read_prepared_cluster_ids(),
            authority_fingerprints=self._authorizer.list_authority_fingerprints() if self._authorizer else (),
            members=[build_member_message(node_id, address) for node_id, address in self._config.members.items()],
        )

    async def PrepareRestore(
        self, request: node_restore_pb2.PrepareRestoreRequest, _context: Context
    ) -> node_restore_pb2.PrepareRestoreResponse:
        """Record that this node will be a member of a new cluster. See `DataDirectory.prepare_restore`."""
        if not request.cluster_id:
            raise InvalidRequest(detail="the cluster id is missing")
        self._refuse_second_restore()
        # Block the event loop on purpose, so that no load can start in the meantime. The node has no other work.
        self._data.prepare_restore(request.cluster_id)
        return node_restore_pb2.PrepareRestoreResponse()

    async def Restore(
        self, request: node_pb2.RestoreNodeRequest, _context: Context
    ) -> AsyncIterator[node_pb2.RestoreProgress]:
        """Load a snapshot in a thread, and stream its progress, including any wait for the repository.

        Cancelling the call cancels the load. The last message has `done` set, after which the node starts as a member
        of the new cluster.
        """
        from quiesce_core.repository.storage.gateway import HangDetector
        from quiesce_core.repository.storage.link import get_link

        identity = parse_restore_identity(self._node_id, request)
        # This process's connection state for the repository, which shows whether requests are waiting for it.
        link = get_link(strip_profile(request.repository))
        if self._config.staging and request.with_users:
            raise InvalidRequest(detail=f"users cannot be restored, because `staging` is set on node {self._node_id}")
        # A drill's node may inherit the setting from the environment of a promoted standby's coordinator.
        if self._config.standby and not (request.HasField("standby") or request.is_drill):
            raise SiteIsStandby(node_id=self._node_id)
        self._refuse_second_restore()

        hang_detector = HangDetector([link.location], time.monotonic())
        # This starts the load, as soon as the thread of a cancelled previous attempt has exited.
        attempt = _Attempt(partial(self._load, identity, request), previous=self._attempt)
        attempt.task.add_done_callback(lambda load_task: self._on_load_finished(load_task, identity))
        self._attempt = attempt
        try:
            while not attempt.task.done():
                if (hang := hang_detector.find_hang()) is not None:
                    raise hang
                report = attempt.build_report(self._node_id)
                if (wait := link.find_wait()) is not None:
                    report.repository_wait.CopyFrom(wait.to_message())
                yield report
                await asyncio.wait([attempt.task], timeout=POLL_S)
            # Raise the load's error, if it failed.
            attempt.task.result()
            yield attempt.build_report(self._node_id)
        finally:
            attempt.cancel()

    def _is_restoring(self) -> bool:
        return self._attempt is not None and self._attempt.may_succeed()

    def _refuse_second_restore(self) -> None:
        if self._is_restoring():
            raise RestoreRunning(node_id=self._node_id)

    def _on_load_finished(self, load_task: asyncio.Future[None], identity: NodeIdentity) -> None:
        error = None if load_task.cancelled() else load_task.exception()
        if error is not None:
            kind = error.name if isinstance(error, QuiesceError) else type(error).__name__
            _log.warning("restore failed; run `quiesce restore` again to continue", error=str(error), kind=kind)
        elif not load_task.cancelled() and not self.restored.done():
            self.restored.set_result(identity)

    def build_refusal(self) -> QuiesceError:
        """Return the error for a call that only a member of a cluster can serve.

        After the restore, this server runs for a moment longer, until the node starts as a member. Clients must retry
        in that moment, but they give up at once if every node claims to await a restore.
        """
        if self.restored.done():
            return NoLeader()
        return AwaitingRestore(node_id=self._node_id)

    async def _refuse_call(self, _request: Any, _context: Context) -> Any:
        raise self.build_refusal()

    refuse: Any = _refuse_call
    ListMembers = TransferLeadership = AcquireLease = RenewLease = ReleaseLease = refuse
    ResolveTie = ReleaseSpace = GetRequestRate = WatchDrain = refuse
    AddNode = PromoteNode = RemoveNode = ReplaceNode = ChangeNodeAddress = SetBackupReplica = HoldLevel = refuse


class RestoreCancelled(Exception):
    """Raised in the loading thread when the client has cancelled the Restore call or disconnected."""


class _Attempt:
    """One restore attempt, which runs in a thread once the `previous` attempt's thread has exited.

    A cancelled thread stops only when its current download completes, which can take minutes on a slow link.
    """

    def __init__(
        self, load: Callable[[Callable[[node_pb2.RestoreProgress], None]], object], previous: _Attempt | None
    ) -> None:
        self._latest = node_pb2.RestoreProgress()
        self._cancelled = threading.Event()
        self._previous = previous
        self.task = asyncio.ensure_future(self._run(load))

    def cancel(self) -> None:
        """Stop the load at its next progress report."""
        self._cancelled.set()

    def may_succeed(self) -> bool:
        """Return whether the load succeeded or still might. It cannot be cancelled after its last progress report."""
        if self.task.done():
            return not self.task.cancelled() and self.task.exception() is None
        return not self._cancelled.is_set() or self._latest.done

    def build_report(self, node_id: int) -> node_pb2.RestoreProgress:
        """Return the current progress. `done` is set only after the node has been completely written to disk."""
        report = node_pb2.RestoreProgress()
        report.CopyFrom(self._latest)
        report.node_id = node_id
        report.done = self.task.done()
        return report

    async def _run(self, load: Callable[[Callable[[node_pb2.RestoreProgress], None]], object]) -> None:
        if self._previous is not None:
            await asyncio.wait([self._previous.task])
            self._previous = None
        # This raises RestoreCancelled if the attempt was cancelled while it was waiting.
        self._record_progress(self._latest)
        await asyncio.to_thread(load, self._record_progress)

    def _record_progress(self, progress: node_pb2.RestoreProgress) -> None:
        # Store the progress before checking for cancellation, because `may_succeed` relies on this order.
        self._latest = progress
        if self._cancelled.is_set():
            raise RestoreCancelled


def parse_restore_identity(node_id: int, request: node_pb2.RestoreNodeRequest) -> NodeIdentity:
    """Validate a restore request, and return the identity that this node will have in the new cluster.

    Raises:
        InvalidRequest: a field is missing or malformed, or this node is not among the members.
        UnsupportedAddress: the repository address is a relative path.
    """
    if not request.repository or not request.snapshot_id or not request.cluster_id:
        raise InvalidRequest(detail="the repository, the snapshot id or the cluster id is missing")
    resolve_shared_repository(request.repository)
    if request.snapshot_id == LATEST or is_short_snapshot_id(request.snapshot_id):
        # Each node would resolve the id itself, and two nodes could find different snapshots.
        raise InvalidRequest(detail=f"`{request.snapshot_id}` is not accepted here. Specify a full snapshot id")

    try:
        members = {member.node_id: parse_node_address("members", member.address) for member in request.members}
    except InvalidConfiguration as error:
        raise InvalidRequest(detail=error.fields["detail"]) from error
    if node_id not in members:
        member_ids = ", ".join(map(str, sorted(members))) or "none"
        raise InvalidRequest(detail=f"node {node_id} is not among the members ({member_ids})")
    has_duplicate_id = len(members) != len(request.members)
    has_duplicate_address = len(set(members.values())) != len(members)
    if has_duplicate_id or has_duplicate_address or 0 in members:
        raise InvalidRequest(detail="two members have the same id or address, or one has no id")
    return NodeIdentity(node_id, request.cluster_id, members)
