"""The administrative gRPC services of a running node (`Node`, `Checkpoints`, `NodeRestore`), and its status metrics.

The coordinator drives a backup through these calls: `AcquireBackupLease` drains a replica, `Checkpoint` fixes the
log position, `TakeSnapshot` uploads the data, and `ComputeContentId` lets it compare the replicas.
"""
# ruff: noqa: N802

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field

from prometheus_client import Metric

from quiesce import __version__
from quiesce.durations import FAST_POLL_S, PROBE_TIMEOUT_S, choose_pause_s
from quiesce.errors import ClusterDegraded, DamagedStore, InvalidRequest, NotAwaitingRestore, ReplicaDiverged
from quiesce.internal.v1 import checkpoints_pb2, checkpoints_pb2_grpc, node_restore_pb2, node_restore_pb2_grpc
from quiesce.text import clock_ms
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_COORDINATE
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, SERVING_STATE_SERVING, NodeStatus, ServingState
from quiesce_core.base.leases import LEARNER_BACKUP_LEVEL, find_drain_lease
from quiesce_core.base.waiting import retry
from quiesce_core.daemon.metrics import build_gauge, build_unlabeled_gauge
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.repository.storage.sas_token import read_sas_expiry_ms
from quiesce_core.server.access import HIDDEN_FROM_RESTRICTED, get_caller_databases, has_right
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.server.tls import read_certificate_expiry
from quiesce_node.data_directory import DataDirectory, NodeIdentity
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.levels import LEVEL
from quiesce_node.membership.checks import check_can_drain, check_ttl
from quiesce_node.membership.members import ClusterMembers, check_drainable
from quiesce_node.raft import Consensus
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.state.divergence import list_diverged_members
from quiesce_node.state.membership import is_learner
from quiesce_node.store.change_log import build_change_log_status
from quiesce_node.worker.repository_check import RepositoryWriteChecks
from quiesce_node.worker.runner import CheckpointWorkers

# A third of the time that the coordinator allows for a backup's checkpoint step.
_PREPARATION_TIMEOUT_S = 5.0
_MAX_LISTED_HOLDERS = 10


@dataclass(kw_only=True, eq=False)
class NodeService(
    node_pb2_grpc.NodeServicer, checkpoints_pb2_grpc.CheckpointsServicer, node_restore_pb2_grpc.NodeRestoreServicer
):
    """Reports the state of the node, and controls members, leases, checkpoints and snapshots."""

    identity: NodeIdentity
    address: str
    members: ClusterMembers
    max_lag_entries: int
    data: DataDirectory
    consensus: Consensus
    state: ReplicatedState
    proposals: Proposer
    leadership: NodeLeadership
    calls: ClientCalls
    serving_control: ServingControl
    workers: CheckpointWorkers
    write_checks: RepositoryWriteChecks = field(default_factory=RepositoryWriteChecks)
    traffic: ClientTraffic
    watermark: Watermark
    compactor: Compactor
    get_scrub_status: Callable[[], node_pb2.ScrubStatus]
    get_disk_latency: Callable[[], node_pb2.DiskLatency]
    get_repair_status: Callable[[], node_pb2.RepairStatus] = node_pb2.RepairStatus
    resolve_tie: Callable[[], Awaitable[list[int]]]

    async def GetStatus(self, _request: node_pb2.GetStatusRequest, context: Context) -> node_pb2.NodeStatus:
        """Return the node's status."""
        self.calls.check_cluster_id(context)
        status = self.get_status()
        if status.restored_by.exclusions.HasField("revoked_access") and not has_right(RIGHT_COORDINATE):
            status.restored_by.exclusions.ClearField("revoked_access")
        if get_caller_databases():
            _hide_other_databases(status)
        return status

    def get_status(self) -> node_pb2.NodeStatus:
        """Collect the current status from all components of this node, without contacting other nodes."""
        status = self.consensus.get_status()
        with self.state.store.open_view() as view:
            leases = view.get_leases()
            log_time_ms = view.get_log_time_ms()
        return node_pb2.NodeStatus(
            node_id=self.identity.node_id,
            cluster_id=self.identity.cluster_id,
            cluster_name=self.identity.lineage.name,
            address=self.consensus.peers.addresses.get(self.identity.node_id, self.address),
            role=status.role,
            serving=self.calls.gate.state.value,
            term=status.term,
            leader_id=status.leader_id,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            first_log_index=status.first_index,
            log_bytes=status.log_bytes,
            maintenance_lease=leases.maintenance,
            backup_lease=leases.backup,
            log_time_ms=log_time_ms,
            members=self._build_member_list().members,
            version=__version__,
            restored_by=self.identity.restored_by,
            checkpoints=self.data.list_checkpoint_epochs(),
            state_changes=self.calls.gate.state_changes,
            disk=node_pb2.DiskSpace(
                free_bytes=self.watermark.free,
                reserve_bytes=self.watermark.write_threshold,
                full=self.watermark.full,
                ballast_bytes=self.compactor.ballast.size_bytes,
                dropped_bytes=self.compactor.dropped_bytes,
                holders=[
                    *self.compactor.find_holding_checkpoints().values(),
                    *self.compactor.find_holding_reads().values(),
                ][:_MAX_LISTED_HOLDERS],
            ),
            disk_latency=self.get_disk_latency(),
            **read_certificate_expiry()._asdict(),
            sas_token_expires_ms=read_sas_expiry_ms(),
            supported_level=LEVEL,
            cluster_level=self.state.level,
            clock_ms=clock_ms(),
            long_reads=self.calls.count_long_reads(),
            diverged_nodes=list_diverged_members(self.state.store.state),
            change_log=build_change_log_status(self.state.store.state.change_log),
            replication=self.state.store.state.replication,
            promotion_check_overdue=self.proposals.promotion_check.is_overdue,
            scrub=self.get_scrub_status(),
            repair=self.get_repair_status(),
            readiness=self.serving_control.readiness.get_status(),
            vote_delay=status.vote_delay,
            data_deleted=self.consensus.is_withdrawn,
            state_transfers=self.consensus.list_state_transfers(),
        )

    def _build_member_list(self) -> node_pb2.MemberList:
        """Return the members, with what this node knows about their readiness."""
        member_list = self.members.build_member_list()
        lags_s = self.serving_control.readiness.find_lagging_members()
        unready = self.serving_control.readiness.find_unready_members()
        for member in member_list.members:
            member.lag_ms = round(lags_s.get(member.node_id, 0) * 1000)
            member.not_ready = member.node_id in unready
        return member_list

    async def ListMembers(self, _request: node_pb2.ListMembersRequest, context: Context) -> node_pb2.MemberList:
        """Return the cluster members. The leader also reports their replication progress."""
        self.calls.check_cluster_id(context)
        return self._build_member_list()

    async def WatchDrain(self, request: node_pb2.WatchDrainRequest, context: Context) -> node_pb2.MemberList:
        """Long poll: return the members once the drained node differs from the requested one, or after `wait_ms`."""
        self.calls.check_cluster_id(context)
        if self.calls.gate.stopping:
            raise self.calls.build_not_serving_error()
        wait_s = min(request.wait_ms / 1000, get_remaining_timeout_s(context))
        await self.serving_control.wait_for_drain_change(request.drained_node_id, wait_s)
        return self._build_member_list()

    async def TransferLeadership(
        self, request: node_pb2.TransferLeadershipRequest, context: Context
    ) -> node_pb2.TransferLeadershipResponse:
        """Transfer leadership to a follower that is not drained."""
        self.calls.check_cluster_id(context)
        leader = await self.leadership.hand_over_to(request.to_node_id, get_remaining_timeout_s(context))
        return node_pb2.TransferLeadershipResponse(leader_id=leader)

    async def AddNode(self, request: node_pb2.AddNodeRequest, context: Context) -> node_pb2.MemberList:
        """Add a learner."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.add(request, timeout_s)

    async def ReplaceNode(self, request: node_pb2.ReplaceNodeRequest, context: Context) -> node_pb2.MemberList:
        """Replace a dead node with a learner."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.replace_node(request, timeout_s)

    async def PromoteNode(self, request: node_pb2.PromoteNodeRequest, context: Context) -> node_pb2.MemberList:
        """Turn a learner into a voter."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.promote(request.node_id, timeout_s)

    async def RemoveNode(self, request: node_pb2.RemoveNodeRequest, context: Context) -> node_pb2.MemberList:
        """Remove a node permanently."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.remove(request.node_id, timeout_s, force=request.force)

    async def ChangeNodeAddress(
        self, request: node_pb2.ChangeNodeAddressRequest, context: Context
    ) -> node_pb2.MemberList:
        """Change the address of a node."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.change_address(request, timeout_s)

    async def SetBackupReplica(
        self, request: node_pb2.SetBackupReplicaRequest, context: Context
    ) -> node_pb2.MemberList:
        """Mark a learner as a backup replica, or remove that mark."""
        timeout_s = self.calls.admit_change(context, request)
        return await self.members.set_backup_replica(request, timeout_s)

    async def HoldLevel(self, request: node_pb2.HoldLevelRequest, context: Context) -> node_pb2.ClusterLevel:
        """Pin the cluster level, or allow it to be raised again."""
        return await self.members.hold_level(request, self.calls.admit_change(context, request))

    async def AcquireLease(self, request: node_pb2.AcquireLeaseRequest, context: Context) -> node_pb2.ReplicaLease:
        """Drain a node for maintenance, if the cluster can spare it."""
        timeout_s = self.calls.admit_change(context, request)
        await self._wait_until_grantable(request, timeout_s)
        return (await self.proposals.propose(timeout_s=timeout_s, acquire_lease=request)).lease

    async def RenewLease(self, request: node_pb2.RenewLeaseRequest, context: Context) -> node_pb2.ReplicaLease:
        """Extend the maintenance lease."""
        timeout_s = self.calls.admit_change(context, request)
        check_ttl(request.ttl_ms)
        return (await self.proposals.propose(timeout_s=timeout_s, renew_lease=request)).lease

    async def ReleaseLease(
        self, request: node_pb2.ReleaseLeaseRequest, context: Context
    ) -> node_pb2.ReleaseLeaseResponse:
        """Return a drained node to service. This never releases a backup's lease."""
        timeout_s = self.calls.admit_change(context, request)
        await self.proposals.propose(timeout_s=timeout_s, release_lease=request)
        return node_pb2.ReleaseLeaseResponse()

    async def AcquireBackupLease(
        self, request: checkpoints_pb2.AcquireBackupLeaseRequest, context: Context
    ) -> node_pb2.ReplicaLease:
        """Grant the backup lease. A request to drain the node is refused if the cluster cannot spare it."""
        timeout_s = self.calls.admit_change(context, request)
        await self._wait_until_grantable(request, timeout_s)
        level = LEARNER_BACKUP_LEVEL if is_learner(self.state.membership, request.node_id) else 0
        return (await self.proposals.propose(timeout_s=timeout_s, acquire_backup_lease=request, level=level)).lease

    async def RenewBackupLease(
        self, request: checkpoints_pb2.RenewBackupLeaseRequest, context: Context
    ) -> node_pb2.ReplicaLease:
        """Extend the backup lease."""
        timeout_s = self.calls.admit_change(context, request)
        check_ttl(request.ttl_ms)
        return (await self.proposals.propose(timeout_s=timeout_s, renew_backup_lease=request)).lease

    async def ReleaseBackupLease(
        self, request: node_pb2.ReleaseLeaseRequest, context: Context
    ) -> node_pb2.ReleaseLeaseResponse:
        """Release the backup lease."""
        timeout_s = self.calls.admit_change(context, request)
        await self.proposals.propose(timeout_s=timeout_s, release_backup_lease=request)
        return node_pb2.ReleaseLeaseResponse()

    async def Checkpoint(
        self, request: checkpoints_pb2.CheckpointRequest, context: Context
    ) -> node_pb2.CheckpointPosition:
        """Propose a checkpoint command, and return its log position together with the wall-clock time."""
        timeout_s = self.calls.admit_change(context, request)
        await self.serving_control.wait_for_checkpoint_preparation(min(timeout_s / 2, _PREPARATION_TIMEOUT_S))
        timeout_s = get_remaining_timeout_s(context)
        taken_ms = self.proposals.calendar_ms()
        applied = (await self.proposals.propose(timeout_s=timeout_s, checkpoint=request)).log_position
        # Modify a copy, because the outcome is shared with the state machine.
        position = node_pb2.CheckpointPosition()
        position.CopyFrom(applied)
        position.time_ms = taken_ms
        return position

    async def CheckRepository(
        self, request: checkpoints_pb2.CheckRepositoryRequest, context: Context
    ) -> checkpoints_pb2.CheckRepositoryResponse:
        """Check that this node can write to a repository."""
        self.calls.check_cluster_id(context)
        protection = Protection.from_message(request.protection)
        await self.write_checks.run(self.identity.node_id, request.repository, protection)
        return checkpoints_pb2.CheckRepositoryResponse()

    async def TakeSnapshot(
        self, request: checkpoints_pb2.TakeSnapshotRequest, context: Context
    ) -> AsyncIterator[checkpoints_pb2.SnapshotProgress]:
        """Upload this node's checkpoint as a snapshot in a worker process, and stream the progress."""
        self.calls.check_cluster_id(context)
        # The leader may acknowledge the checkpoint command before this node has applied it.
        pauses = 0
        while (entries_behind := request.log_index - self.consensus.get_status().applied_index) > 0:
            if problem := self.serving_control.readiness.problem:
                raise self.calls.build_not_serving_error(problem)
            pause_s = choose_pause_s(pauses, FAST_POLL_S)
            if pause_s >= FAST_POLL_S / 2:
                yield checkpoints_pb2.SnapshotProgress(entries_behind=entries_behind)
            # This is not `poll_until`, because it yields its progress.
            await asyncio.sleep(pause_s)
            pauses += 1
        self.serving_control.refresh_lease()
        if self.identity.node_id in list_diverged_members(self.state.store.state):
            raise ReplicaDiverged(
                node_id=self.identity.node_id, detail="this was detected by an earlier backup or scrub"
            )
        async with aclosing(self.workers.create_snapshot(request)) as reports:
            async for progress in reports:
                progress.provenance.CopyFrom(self.state.provenance.current)
                yield progress

    async def ResolveTie(self, request: node_pb2.ResolveTieRequest, context: Context) -> node_pb2.ResolveTieResponse:
        """Record that an operator has named this node as the correct one of a tie."""
        self.calls.admit_change(context, request)
        # A load balancer or an outdated address must not make the wrong node the winner.
        if request.node_id != self.identity.node_id:
            raise InvalidRequest(
                detail=f"the call is for node {request.node_id}, but reached node {self.identity.node_id}"
            )
        return node_pb2.ResolveTieResponse(overruled_nodes=await self.resolve_tie())

    async def ReleaseSpace(
        self, _request: node_pb2.ReleaseSpaceRequest, context: Context
    ) -> node_pb2.ReleaseSpaceResponse:
        """Cancel the reads and remove the checkpoints that prevent disk space from being reclaimed."""
        self.calls.check_cluster_id(context)
        reads = self.compactor.find_holding_reads()
        checkpoints = self.compactor.find_holding_checkpoints()
        for read in reads:
            read.cancel("an administrator cancelled this read because it held disk space")
        for holder in checkpoints.values():
            if holder.kind == node_pb2.SpaceHolder.KIND_BACKUP:
                await self.workers.remove_checkpoint(int(holder.name))
            else:
                await self.consensus.state_transfers.release_checkpoint(holder.name)
        return node_pb2.ReleaseSpaceResponse(views=len(reads), checkpoints=len(checkpoints))

    async def ComputeContentId(
        self, request: checkpoints_pb2.ComputeContentIdRequest, context: Context
    ) -> AsyncIterator[checkpoints_pb2.ContentIdProgress]:
        """Return the digests or the content id of this node's checkpoint."""
        self.calls.check_cluster_id(context)
        # The leader may acknowledge the checkpoint command before this node has applied it.
        await self.consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))
        damage = self.get_scrub_status().damage
        if damage and self.identity.node_id in list_diverged_members(self.state.store.state):
            # The records may match the other replicas, but the node must not return to service with a damaged index.
            raise DamagedStore(path=self.data.store, detail=f"the scrub found that {damage}")
        async with aclosing(self.workers.compute_content_id(request)) as reports:
            async for progress in reports:
                progress.provenance.CopyFrom(self.state.provenance.current)
                yield progress

    async def RecordVerification(
        self, request: checkpoints_pb2.RecordVerificationRequest, context: Context
    ) -> checkpoints_pb2.RecordVerificationResponse:
        """Record which replicas differ from the majority."""
        timeout_s = self.calls.admit_change(context, request)
        await self.proposals.propose(timeout_s=timeout_s, record_verification=request)
        return checkpoints_pb2.RecordVerificationResponse()

    async def GetRequestRate(self, request: node_pb2.GetRequestRateRequest, context: Context) -> node_pb2.RequestRate:
        """Return the number of client requests that this node served in each of the last `seconds` seconds."""
        self.calls.check_cluster_id(context)
        return self.traffic.build_request_rate(request.seconds, time.monotonic())

    async def PrepareRestore(
        self, _request: node_restore_pb2.PrepareRestoreRequest, _context: Context
    ) -> node_restore_pb2.PrepareRestoreResponse:
        """Reject the call, because this node already has data."""
        raise NotAwaitingRestore(node_id=self.identity.node_id, address=self.address)

    async def Restore(
        self, _request: node_pb2.RestoreNodeRequest, _context: Context
    ) -> AsyncIterator[node_pb2.RestoreProgress]:
        """Reject the call, because this node already has data."""
        # The unreachable `yield` makes this streaming handler an async generator.
        for _ in ():
            yield node_pb2.RestoreProgress()
        raise NotAwaitingRestore(node_id=self.identity.node_id, address=self.address)

    async def _wait_until_grantable(
        self, request: node_pb2.AcquireLeaseRequest | checkpoints_pb2.AcquireBackupLeaseRequest, call_timeout_s: float
    ) -> None:
        """Validate a request for a lease, and wait until the cluster can safely grant it.

        The cluster looks degraded to a newly elected leader until it has heard from the other nodes. ClusterDegraded
        is therefore raised only after a short time of retries. Other errors are raised immediately.
        """
        check_ttl(request.ttl_ms)
        # A follower may not know a new member yet.
        self.leadership.get_voters_as_leader()
        is_for_backup = isinstance(request, checkpoints_pb2.AcquireBackupLeaseRequest)
        keep_serving = isinstance(request, checkpoints_pb2.AcquireBackupLeaseRequest) and request.keep_serving
        if not keep_serving:
            check_drainable(request.node_id, self.state.membership)

        async def check_grantable() -> None:
            with self.state.store.open_view() as view:
                leases = view.get_leases()
                log_time_ms = view.get_log_time_ms()
            check_can_drain(
                request.node_id,
                voters=self.leadership.get_voters_as_leader(),
                learner_ids=[node for node, peer in self.leadership.get_member_progress().items() if peer.learner],
                last_index=self.consensus.get_status().last_index,
                max_lag=self.max_lag_entries,
                lease=leases.backup if is_for_backup else leases.maintenance,
                log_time_ms=log_time_ms,
                # Used only to show in an error when the current lease expires.
                calendar_ms=min(log_time_ms, self.proposals.calendar_ms()),
                keep_serving=keep_serving,
                diverged=list_diverged_members(self.state.store.state),
                unready=self.serving_control.readiness.find_unready_members(),
            )

        timeout_s = min(call_timeout_s / 2, PROBE_TIMEOUT_S)
        await retry(check_grantable, ClusterDegraded, max_pause_s=FAST_POLL_S, timeout_s=timeout_s)


def build_node_metrics(status: NodeStatus) -> list[Metric]:
    """Convert a node's status to Prometheus gauges. The leader also reports gauges for each member."""
    disk = status.disk
    scrub = status.scrub
    is_drained = find_drain_lease(status, status.node_id) is not None
    metrics = [
        build_gauge("build_info", "Always 1. The label is the version.", [((status.version,), 1)], ["version"]),
        build_unlabeled_gauge(
            "node_serving", "1 if the node is serving clients.", status.serving == SERVING_STATE_SERVING
        ),
        build_gauge(
            "node_state",
            "1 for the current state of the node.",
            [
                ((name.removeprefix("SERVING_STATE_").lower(),), status.serving == state)
                for name, state in ServingState.items()
                if state  # 0 is protobuf's "unspecified" value
            ],
            ["state"],
        ),
        build_unlabeled_gauge("node_drained", "1 if the node is drained for a backup or maintenance.", is_drained),
        build_unlabeled_gauge(
            "node_read_delay_seconds",
            "How long a linearizable read waits for the node to catch up with the leader.",
            status.readiness.read_delay_ms / 1000,
        ),
        build_unlabeled_gauge("raft_leads", "1 if the node is the leader.", status.role == NODE_ROLE_LEADER),
        build_unlabeled_gauge("raft_has_leader", "1 if the node has a leader.", status.leader_id != 0),
        build_unlabeled_gauge("raft_term", "Current term.", status.term),
        build_unlabeled_gauge(
            "raft_commit_index", "Index of the last log entry known to be committed.", status.commit_index
        ),
        build_unlabeled_gauge("raft_applied_index", "Index of the last applied log entry.", status.applied_index),
        build_unlabeled_gauge("raft_log_bytes", "Size of the Raft log on disk.", status.log_bytes),
        build_unlabeled_gauge("node_checkpoints", "Number of checkpoints kept for backups.", len(status.checkpoints)),
        build_unlabeled_gauge(
            "state_transfer_remaining_bytes",
            "How much of a state transfer this node has yet to receive. 0 if it is not receiving one.",
            sum(
                max(transfer.total_bytes - transfer.received_bytes, 0)
                for transfer in status.state_transfers
                if transfer.node_id == status.node_id
            ),
        ),
        build_unlabeled_gauge("disk_free_bytes", "Free space on the data disk.", disk.free_bytes),
        build_unlabeled_gauge("disk_reserve_bytes", "Free space kept in reserve on the data disk.", disk.reserve_bytes),
        build_unlabeled_gauge("disk_full", "1 if the node rejects writes because its disk is full.", disk.full),
        build_unlabeled_gauge("disk_slow", "1 if the data disk is slow.", status.disk_latency.slow),
        build_unlabeled_gauge(
            "raft_fsync_pending_seconds",
            "How long the current write to the Raft log has been running. It grows while the disk hangs.",
            status.disk_latency.pending_ms / 1000,
        ),
        build_unlabeled_gauge("scrub_running", "1 if a scrub pass is in progress.", scrub.started_ms > 0),
        build_unlabeled_gauge("scrub_damaged", "1 if the last scrub pass found damage.", bool(scrub.damage)),
        build_unlabeled_gauge(
            "scrub_last_success_timestamp_seconds",
            "Time when a scrub pass last finished without finding damage, or 0 if none has.",
            scrub.completed_ms / 1000,
        ),
        build_unlabeled_gauge(
            "scrub_deadline_timestamp_seconds", "Deadline for finishing the next scrub pass.", scrub.deadline_ms / 1000
        ),
    ]

    # Only the leader tracks the other members.
    active_samples = [((str(member.node_id),), member.active) for member in status.members]
    lag_samples = [
        ((str(member.node_id),), max(0, status.commit_index - member.match_index)) for member in status.members
    ]
    if status.role == NODE_ROLE_LEADER:
        metrics += [
            build_gauge("raft_member_answers", "1 if the member responds to the leader.", active_samples, ["node"]),
            build_gauge(
                "raft_member_lag_entries",
                "Committed log entries that the member has not stored yet.",
                lag_samples,
                ["node"],
            ),
        ]
    return [*metrics]


def _hide_other_databases(status: NodeStatus) -> None:
    """Remove the parts of a status that can name any database, in place."""
    if status.HasField("restored_by"):
        del status.restored_by.exclusions.databases[:]
        del status.restored_by.exclusions.indexes[:]
    if status.scrub.damage:
        status.scrub.damage = HIDDEN_FROM_RESTRICTED
    for repair in status.repair.repairs:
        repair.cause = HIDDEN_FROM_RESTRICTED
