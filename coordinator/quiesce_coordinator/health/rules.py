"""The rules that derive conditions from a `HealthState`. The entry point is `find_conditions`.

A rule is a function without side effects that yields a Condition for each problem it finds. `_RULES`, at the end of
the file, lists them all. The positional arguments of Condition are the kind, the subject (such as a node id or a
policy name), the severity, a one-sentence summary and the remedy.

The "observer" is the process that collected the state. It is normally a coordinator. If `state.observer` is empty,
it is a command that could not get a report from any coordinator.
"""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from quiesce.errors import (
    AwaitingReplacement,
    AwaitingRestore,
    CertificateRejected,
    DeadlineExceeded,
    NodeRepairing,
    NoLeader,
    NotAllowed,
    NotAuthenticated,
    QuiesceError,
    RepositoryMissing,
    RepositoryStalled,
    WrongCluster,
    build_error_from_reason,
)
from quiesce.limits import CLOCK_SKEW_S
from quiesce.text import DAY_MS, HOUR_MS, format_age, format_duration, format_size, format_time
from quiesce.v1.conditions_pb2 import CoordinatorStatus
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import NodeStatus, SpaceHolder, StateTransferStatus
from quiesce.v1.snapshots_pb2 import KitReceiptStatus, RepositoryStatus
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.lag_rules import check_fault_tolerance, find_lag
from quiesce_coordinator.health.standby_rules import check_demotion, check_expected_standbys, check_standby
from quiesce_coordinator.health.state import OBSERVER, ClockOffset, HealthState, compute_clock_skews, get_cluster_levels
from quiesce_coordinator.health.store_rules import (
    build_lost_writes_condition,
    check_stores,
    explain_deleted_data,
    explain_vote_delay,
    has_tie,
    list_diverged_nodes,
)
from quiesce_coordinator.health.undo_rules import check_undos
from quiesce_coordinator.health.upkeep_rules import check_upkeep
from quiesce_coordinator.health.window_rules import (
    check_inventories,
    check_lock_renewal,
    check_record_losses,
    check_windows,
    format_run_command,
)
from quiesce_coordinator.jobs.backup.queue import is_requested
from quiesce_coordinator.jobs.restore_texts import format_finish_command
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.scheduling.policies import (
    BackupPolicy,
    RunKind,
    choose_main_repository,
    find_continuous_policy,
    format_suggested_policy,
)
from quiesce_coordinator.scheduling.spec import list_repository_names
from quiesce_coordinator.scheduling.timetable import MAX_COPY_DELAY_MS
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind
from quiesce_core.base.leases import find_drain_lease, is_in_service
from quiesce_core.repository.maintenance.recovery_kit import format_write_command
from quiesce_core.repository.storage.waiting import MIN_REPORTED_OUTAGE_S
from quiesce_core.server.expiry import EXPIRY_WARNING_MS, CertificateExpiry

_WAIT_FOR_RESTORE = "Wait for the restore to finish. The `quiesce restore` command that started it shows its progress."
_TIE_FIRST = "resolve the tie between the other nodes first. See docs/runbooks/node-damaged.md"
_ERROR = Severity.ERROR
_WARNING = Severity.WARNING
_MAX_DRILL_DELAY_MS = DAY_MS
# Longer than a coordinator failover. Even an idle archiver reports every five seconds.
_ARCHIVE_DELAY_WARNING_MS = 30_000
_ARCHIVE_DELAY_ERROR_MS = 120_000
_MAX_CHANGE_TIME_LEAD_MS = 10_000
# If a policy has no drill schedule, a monthly manual drill is enough.
_MAX_DRILL_AGE_MS = 35 * DAY_MS
# It is normal for a node to catch up briefly after a restart or a backup.
_MAX_CATCH_UP_MS = 60_000
_MAX_BACKUP_DRAIN_MS = 6 * HOUR_MS
# Clocks synchronized with NTP differ by only milliseconds.
_CLOCK_SKEW_WARNING_MS = 1_000
_MIN_FREE_FRACTION = 0.1
# A node cannot respond to the leader during a disk write, so a write this slow explains why it appears unresponsive.
_SILENCING_WRITE_MS = 500


def find_conditions(state: HealthState) -> list[Condition]:
    """Return all conditions, errors first. An empty list means that the cluster is healthy."""
    conditions: list[Condition] = []
    for rule in _RULES:
        if not (state.is_standby and rule in _BACKUP_RULES):
            conditions.extend(rule(state))
    conditions += list(check_upkeep(state, conditions))
    return sorted(conditions, key=lambda condition: condition.severity is not _ERROR)


def _get_error_detail(error: QuiesceError) -> str:
    """Return the cause of an error, without the general advice in its full message."""
    return (error.fields.get("detail") or error.message()).rstrip(".")


# --- Nodes


def _check_cluster(state: HealthState) -> Iterator[Condition]:
    """Yield a condition if the cluster is unreachable, is not the expected cluster, or has no leader.

    `state.observer` is the address of the coordinator that collected the state. It is empty if a command did.
    """
    error = state.cluster_error
    if isinstance(error, WrongCluster) and state.observer:
        yield _build_wrong_cluster_condition(error)
    elif error is not None and state.restoring_node_ids:
        summary = "A restore is running, so the cluster cannot serve requests yet."
        yield Condition(Kind.CLUSTER_UNREACHABLE, "", _ERROR, summary, _WAIT_FOR_RESTORE)
    elif error is not None:
        observer = f"coordinator {state.observer}" if state.observer else "this machine"
        if state.awaits_restore:
            summary = "The nodes have no data and are waiting for a restore."
            remedy = (
                "Unless a restore is already running, restore the latest state with `quiesce restore --at end` (see "
                "docs/runbooks/site-lost.md). To create a standby, use --standby instead, or you will have two "
                "primaries that accept writes."
            )
        elif not isinstance(error, NotAuthenticated):
            summary = f"No node is reachable from {observer}."
            remedy = "Start the nodes. If they are already running, check their addresses, ports and certificates."
        elif state.observer or isinstance(error, CertificateRejected):
            summary = f"The nodes could not authenticate {observer}."
            remedy = (
                "Check its certificate: on its host, run `quiesce doctor` with --config and its configuration file. "
                "See docs/guide/security.md"
            )
        else:
            summary = f"The nodes could not authenticate {observer}."
            remedy = "Log in with `quiesce users login`."
        yield Condition(Kind.CLUSTER_UNREACHABLE, "", _ERROR, summary, remedy, detail=_get_error_detail(error))
    elif not state.has_leader:
        explanation = explain_deleted_data(state) or explain_vote_delay(state)
        yield explanation or Condition(
            Kind.NO_LEADER,
            "",
            _ERROR,
            "The cluster has no leader, so it cannot accept writes.",
            "Start a majority of the nodes, and make sure that their internal ports are open. If the nodes are lost "
            "or damaged, see docs/runbooks/majority-lost.md",
        )


def _build_wrong_cluster_condition(error: WrongCluster) -> Condition:
    return Condition(
        Kind.WRONG_CLUSTER,
        "",
        _ERROR,
        "A coordinator stopped making backups because it found a different cluster at the node addresses.",
        "To back up the new cluster, restart the coordinators. Otherwise, correct their `cluster` setting or "
        "restore the old cluster. See docs/guide/restore.md",
        detail=f"The cluster id is {error.fields['actual']}, but the coordinator expects {error.fields['expected']}",
    )


def _check_members(state: HealthState) -> Iterator[Condition]:
    """Yield conditions for nodes that are down, have a slow disk, cannot reach the leader, lag, or are not serving."""
    if state.cluster_error is not None:
        # `_check_cluster` reports this once, rather than for each node.
        return
    diverged = list_diverged_nodes(state)
    leader = state.leader
    silent_members = {member.node_id: member for member in leader.members if not member.active}

    for member, status in state.nodes:
        node = member.node_id
        if isinstance(status, NodeStatus) and status.data_deleted:
            # `check_stores` reports this case.
            continue
        if (transfer := _find_state_transfer(state, leader, node)) is not None:
            is_sender_down = transfer.sender_id in silent_members and transfer.sender_id not in state.statuses
            yield _build_transfer_condition(transfer, is_sender_down=is_sender_down)
        # A node applies nothing during a state transfer, so its lag is not worth a second condition.
        lag_condition = find_lag(state, member, status) if isinstance(status, NodeStatus) and transfer is None else None
        if isinstance(status, QuiesceError):
            # A new node cannot verify a user's token until it has received the store.
            is_waiting_for_store = transfer is not None and isinstance(status, DeadlineExceeded | NoLeader)
            if node in silent_members or not is_waiting_for_store:
                yield from _check_unavailable_node(state, node, member.address, status)
        elif disk_condition := _find_slow_disk(status, is_silent=node in silent_members):
            yield disk_condition
            if disk_condition.severity is _WARNING and lag_condition is not None:
                yield lag_condition
        elif node in silent_members and node != leader.node_id:
            yield Condition(
                Kind.NODE_DOWN,
                str(node),
                _ERROR,
                f"Node {node} is running, but the leader (node {leader.node_id}) cannot reach it.",
                f"Open port {silent_members[node].internal_port} of node {node} to the other nodes, and make sure that "
                f"node {node} can reach their internal ports too.",
            )
        elif lag_condition is not None:
            yield lag_condition
        elif node not in diverged and state.has_leader and transfer is None:
            # Divergence, a missing leader and a state transfer have conditions of their own, which explain more.
            yield from _check_serving(status)


def _check_unavailable_node(state: HealthState, node: int, address: str, error: QuiesceError) -> Iterator[Condition]:
    """Yield the condition for a node whose status request failed with `error`."""
    if isinstance(error, NodeRepairing):
        # `check_stores` reports this case.
        return
    if isinstance(error, AwaitingRestore):
        yield _build_unfinished_restore_condition(state, node)
    elif isinstance(error, AwaitingReplacement) and error.fields.get("lost_entries"):
        yield build_lost_writes_condition(node, error.fields["lost_entries"])
    elif isinstance(error, AwaitingReplacement):
        yield _build_lost_node_condition(state, node, error)
    else:
        remedy_if_lost = _TIE_FIRST if has_tie(state) else "replace the node. See docs/runbooks/node-lost.md"
        yield Condition(
            Kind.NODE_DOWN,
            str(node),
            _ERROR,
            f"Node {node} at {address} is unreachable.",
            f"Start it, or make sure that its port is open. If its machine is lost, {remedy_if_lost}",
            detail=_get_error_detail(error),
        )


def _find_slow_disk(status: NodeStatus, *, is_silent: bool) -> Condition | None:
    """Return an error condition if the node's disk is hung, a warning if it is slow, and otherwise None.

    `is_silent` means that the node answers status calls, but not the Raft leader. The cause may be the network or the
    disk, because a node cannot respond to the leader during a disk write. The disk is blamed for the silence only if
    a write takes at least `_SILENCING_WRITE_MS`.
    """
    node = status.node_id
    disk = status.disk_latency
    # A long write is expected on a disk that is known to be slow. On any other disk, it is treated as a hang.
    is_blocked_by_write = is_silent and disk.pending_ms >= _SILENCING_WRITE_MS
    if disk.hanging or (is_blocked_by_write and not disk.slow):
        return Condition(
            Kind.DISK_SLOW,
            str(node),
            _ERROR,
            f"The disk of node {node} is not responding.",
            "Check the volume and the kernel log, and make sure that the file system is not frozen. See "
            "docs/guide/production.md",
            detail=f"A write to {disk.path} has been blocked for {format_duration(disk.pending_ms / 1000)}",
        )

    # If the disk is not slow enough to explain the silence, let the caller report the node as unreachable.
    has_other_fault = is_silent and disk.fsync_ms < _SILENCING_WRITE_MS
    if disk.slow and not has_other_fault:
        return Condition(
            Kind.DISK_SLOW,
            str(node),
            _WARNING,
            f"The disk of node {node} is slow.",
            "Check whether the volume is throttled, failing, or busy with other work. See docs/guide/production.md",
            detail=f"An fsync in {disk.path} takes {disk.fsync_ms:,} ms",
        )
    return None


def _build_lost_node_condition(state: HealthState, node: int, error: QuiesceError) -> Condition:
    summary = f"Node {node} is waiting to be replaced because its data is lost or damaged."
    detail = f"The node stopped with {error.fields['cause']}. See its log for details"
    if has_tie(state):
        remedy = f"A new node could copy wrong data, so {_TIE_FIRST}"
        command = ""
    elif state.has_leader:
        remedy = "Replace the node. See docs/runbooks/node-lost.md"
        command = f"quiesce nodes replace {node}"
    else:
        remedy = "Replacing a node requires a leader. Start the other nodes, or see docs/runbooks/majority-lost.md"
        command = ""
    return Condition(Kind.NODE_DOWN, str(node), _ERROR, summary, remedy, command, detail)


def _build_unfinished_restore_condition(state: HealthState, node: int) -> Condition:
    requests = (status.restored_by for status in state.statuses.values() if status.HasField("restored_by"))
    if node in state.restoring_node_ids:
        remedy = _WAIT_FOR_RESTORE
    elif (request := next(requests, None)) is None:
        remedy = "Replace the node. See docs/runbooks/node-lost.md"
    else:
        command = format_finish_command(request)
        remedy = f"Unless the restore is still running, finish it with `{command}`. Do not wipe the other nodes."
    return Condition(Kind.NODE_DOWN, str(node), _ERROR, f"Node {node} has not finished its restore.", remedy)


def _check_serving(status: NodeStatus) -> Iterator[Condition]:
    """Yield a warning if a running node is not serving clients, unless that is routine.

    Two cases are routine until they exceed a time limit: a soft drain, which backups use (the node fails health checks
    but still answers calls), and catching up after a change of serving state. Maintenance is reported immediately.
    """
    if is_in_service(status):
        return
    node = status.node_id
    drain_lease = find_drain_lease(status, node)
    if drain_lease is not None:
        drained_for_ms = status.log_time_ms - drain_lease.acquired_ms
        if drain_lease == status.maintenance_lease or drained_for_ms > _MAX_BACKUP_DRAIN_MS:
            yield Condition(
                Kind.NODE_NOT_SERVING,
                str(node),
                _WARNING,
                f"Node {node} is drained.",
                "If the node no longer needs to be drained, return it to service.",
                command=f"quiesce nodes undrain {node}",
                detail=f"{drain_lease.owner}: {drain_lease.reason}",
            )
    elif not status.state_changes or status.clock_ms - status.state_changes[-1].at_ms > _MAX_CATCH_UP_MS:
        yield Condition(
            Kind.NODE_NOT_SERVING,
            str(node),
            _WARNING,
            f"Node {node} is not serving clients.",
            "Check the node's log.",
            detail=status.state_changes[-1].reason if status.state_changes else "",
        )


def _find_state_transfer(state: HealthState, leader: NodeStatus, node: int) -> StateTransferStatus | None:
    """Return the running state transfer to `node`. Prefer the account of its sender, which knows why attempts fail."""
    for transfer in leader.state_transfers:
        if transfer.node_id == node:
            sender = state.statuses.get(transfer.sender_id, leader)
            return next((known for known in sender.state_transfers if known.node_id == node), transfer)
    return None


def _build_transfer_condition(transfer: StateTransferStatus, *, is_sender_down: bool) -> Condition:
    node = transfer.node_id
    if transfer.needed_free_bytes:
        missing_bytes = transfer.needed_free_bytes - transfer.free_bytes
        return Condition(
            Kind.STATE_TRANSFER,
            str(node),
            _ERROR,
            f"Node {node} does not have enough disk space for a state transfer.",
            "Enlarge its disk, or free space on it. The transfer then starts automatically. See "
            "docs/guide/membership.md",
            detail=f"It has {format_size(transfer.free_bytes)} of free space, and needs {format_size(missing_bytes)} "
            "more to store the copy beside its own data and its reserve",
        )
    if is_sender_down and not transfer.installing:
        return Condition(
            Kind.STATE_TRANSFER,
            str(node),
            _ERROR,
            f"The state transfer to node {node} has stalled, because node {transfer.sender_id} is unreachable.",
            f"Start node {transfer.sender_id}, or restore its network. If the transfer cannot continue, the leader "
            "starts a new one automatically. See docs/guide/membership.md",
            detail=f"{format_size(transfer.received_bytes)} of {format_size(transfer.total_bytes)} have arrived",
        )
    if transfer.obstacle:
        return Condition(
            Kind.STATE_TRANSFER,
            str(node),
            _ERROR,
            f"The state transfer to node {node} may not finish.",
            "Start any node that is down, and check the nodes' disks and the network between them. "
            "If the log no longer reached the checkpoint, raise `checkpoint_rate` or `log_retention`. "
            "See docs/guide/membership.md",
            detail=f"{_describe_transfer_progress(transfer)}. Cause: {transfer.obstacle}",
        )
    return Condition(
        Kind.STATE_TRANSFER,
        str(node),
        _WARNING,
        f"Node {node} is receiving a copy of the store from node {transfer.sender_id}.",
        f"Wait for the state transfer to finish, and do not restart node {transfer.sender_id} in the meantime.",
        detail=_describe_transfer_progress(transfer),
    )


def _describe_transfer_progress(transfer: StateTransferStatus) -> str:
    if not transfer.total_bytes:
        return "No data has arrived yet"
    total = format_size(transfer.total_bytes)
    if transfer.installing:
        return f"All {total} have arrived, and are being verified and installed"
    progress = f"{format_size(transfer.received_bytes)} of {total} have arrived"
    if not transfer.bytes_per_second or transfer.obstacle:
        return progress
    remaining_s = max(transfer.total_bytes - transfer.received_bytes, 0) / transfer.bytes_per_second
    return (
        f"{progress}, at {format_size(transfer.bytes_per_second)}/s, about {format_duration(round(remaining_s))} left"
    )


def _check_clocks(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each machine whose clock is skewed: the observer, the nodes and the other coordinators."""
    node_skews = compute_clock_skews(state.clocks)
    observer = f"coordinator {state.observer}" if state.observer else "this machine"
    yield from _check_clock(state.observer, observer, node_skews.pop(OBSERVER))
    for node, skew in node_skews.items():
        yield from _check_clock(str(node), f"node {node}", skew)
    for peer in state.coordinators:
        if peer.answers and peer.address != state.observer:
            skew = ClockOffset(peer.clock_ahead_ms, peer.clock_error_ms)
            yield from _check_clock(peer.address, f"coordinator {peer.address}", skew)


def _check_clock(subject: str, machine: str, skew: ClockOffset) -> Iterator[Condition]:
    min_skew_ms = abs(skew.offset_ms) - skew.error_ms
    if min_skew_ms > _CLOCK_SKEW_WARNING_MS:
        severity = _ERROR if min_skew_ms > CLOCK_SKEW_S * 1000 else _WARNING
        duration = format_duration(abs(skew.offset_ms) / 1000)
        direction = "ahead" if skew.offset_ms > 0 else "behind"
        yield Condition(
            Kind.CLOCK_SKEW,
            subject,
            severity,
            f"The clock of {machine} is {duration} {direction}.",
            "Synchronize the clocks of all machines with NTP, for example with chrony.",
        )


def _check_change_time(state: HealthState) -> Iterator[Condition]:
    """Yield a condition if new changes get timestamps in the future.

    Timestamps never decrease. If most clocks were ahead and are corrected, the timestamp freezes until they catch up.
    """
    statuses = state.statuses.values()
    time_ms = max((status.change_log.time_ms for status in statuses), default=0)
    lead_ms = time_ms - max((status.clock_ms for status in statuses), default=0)
    if lead_ms > _MAX_CHANGE_TIME_LEAD_MS:
        yield Condition(
            Kind.CHANGE_TIME_AHEAD,
            "",
            _WARNING,
            f"New changes are timestamped {format_duration(lead_ms / 1000)} in the future because of an earlier "
            "clock error.",
            f"Until {format_time(time_ms)}, pass a log position to --at instead of a time, or use --before. To get "
            "correct timestamps sooner, turn continuous backup off, then turn it on with a different repository.",
        )


def _check_versions(state: HealthState) -> Iterator[Condition]:
    """Yield a warning if an upgrade is unfinished: versions differ, or the cluster's feature level is held back."""
    versions = {status.version for status in state.statuses.values()}
    versions |= {coordinator.version for coordinator in state.coordinators if coordinator.answers}
    level, _ = get_cluster_levels(state.nodes)
    if len(versions) > 1:
        version_list = " and ".join(sorted(versions))
        yield Condition(
            Kind.UPGRADE_UNFINISHED,
            "",
            _WARNING,
            f"The daemons are running different versions: {version_list}.",
            "Finish the upgrade. See docs/guide/upgrades.md",
            detail=", ".join(f"node {node}: {status.version}" for node, status in state.statuses.items()),
        )
    elif level.held:
        # An operator holds the level during an upgrade, so that the nodes can be rolled back to the old version.
        yield Condition(
            Kind.UPGRADE_UNFINISHED,
            "",
            _WARNING,
            f"The cluster is held at level {level.level}.",
            "When the upgrade is complete, allow the cluster level to rise.",
            command="quiesce nodes level --rise",
        )


def _check_disks(state: HealthState) -> Iterator[Condition]:
    for node, status in state.statuses.items():
        yield from _check_free_space(node, status)
        yield from _check_held_space(node, status)


def _is_space_low(status: NodeStatus) -> bool:
    return status.disk.full or status.disk.free_bytes < 2 * status.disk.reserve_bytes


def _check_free_space(node: int, status: NodeStatus) -> Iterator[Condition]:
    disk = status.disk
    if disk.full:
        severity = _ERROR
        summary = f"The disk of node {node} is full, so the node cannot accept writes."
    elif _is_space_low(status):
        severity = _WARNING
        summary = f"The disk of node {node} is nearly full."
    else:
        return
    detail = f"{format_size(disk.free_bytes)} free, {format_size(disk.reserve_bytes)} reserved"
    if disk.dropped_bytes:
        detail += f", about {format_size(disk.dropped_bytes)} of dropped data not yet freed"
    remedy = "Free some space: remove other files, drop a database, or enlarge the disk. See docs/runbooks/disk-full.md"
    yield Condition(Kind.DISK_LOW, str(node), severity, summary, remedy, detail=detail)


def _check_held_space(node: int, status: NodeStatus) -> Iterator[Condition]:
    """Yield a condition if open views or checkpoints prevent the node from freeing disk space."""
    holders = list(status.disk.holders)
    other_holders = [holder for holder in holders if holder.kind != SpaceHolder.KIND_STATE_TRANSFER]
    is_sending_store = len(other_holders) < len(holders)
    if not _is_space_low(status):
        # It is normal for a state transfer to hold space, and releasing the space would discard its progress.
        holders = other_holders
    if not holders:
        return
    remedy = (
        "Wait for these operations to finish, or release the space now. If you release it, the affected clients and "
        "backups move to another node or fail."
    )
    if is_sending_store:
        remedy += f" The state transfer from node {node} then restarts from the beginning."
    held_size = format_size(max(holder.bytes for holder in holders))
    descriptions = [_describe_space_holder(holder) for holder in holders]
    held_by = descriptions[0]
    detail = ""
    if len(descriptions) > 1:
        held_by += " and others"
        detail = "; ".join(descriptions)
    yield Condition(
        Kind.SPACE_HELD,
        str(node),
        _WARNING,
        f"About {held_size} of disk space on node {node} is held by {held_by}.",
        remedy,
        command=f"quiesce nodes release-space {node}" if _is_space_low(status) or not is_sending_store else "",
        detail=detail,
    )


def _describe_space_holder(holder: SpaceHolder) -> str:
    if holder.kind == SpaceHolder.KIND_VIEW:
        return f"a view of client {holder.name} (open for {format_duration(holder.age_ms / 1000)})"
    if holder.kind == SpaceHolder.KIND_BACKUP:
        return f"the checkpoint of a backup (epoch {holder.name})"
    return "the checkpoint of a state transfer"


def _describe_expiry(expires_ms: int, now_ms: int) -> tuple[Severity, str]:
    if expires_ms <= now_ms:
        return _ERROR, f"expired at {format_time(expires_ms)}"
    return _WARNING, f"expires at {format_time(expires_ms)}"


class _Daemon(NamedTuple):
    """A node or a coordinator. `subject` is the node id or the coordinator address."""

    subject: str
    role: str
    status: NodeStatus | CoordinatorStatus


def _list_daemons(state: HealthState) -> list[_Daemon]:
    nodes = [_Daemon(str(node), "node", status) for node, status in state.statuses.items()]
    coordinators = [_Daemon(status.address, "coordinator", status) for status in state.coordinators]
    return nodes + coordinators


def _check_sas_tokens(state: HealthState) -> Iterator[Condition]:
    for subject, role, status in _list_daemons(state):
        if 0 < status.sas_token_expires_ms < state.now_ms + EXPIRY_WARNING_MS:
            severity, expiry = _describe_expiry(status.sas_token_expires_ms, state.now_ms)
            yield Condition(
                Kind.SAS_TOKEN_EXPIRES,
                subject,
                severity,
                f"The SAS token of {role} {subject} {expiry}.",
                "Write a new token to the file specified by AZURE_STORAGE_SAS_TOKEN_FILE. If you use "
                "AZURE_STORAGE_SAS_TOKEN instead, update it and restart the daemon. See docs/guide/repositories.md",
            )


def _check_certificates(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each daemon certificate that expires soon, and one for all expiring authorities."""
    expiring_authorities = {}
    for subject, role, status in _list_daemons(state):
        expiry = CertificateExpiry(*(getattr(status, field) for field in CertificateExpiry._fields))
        if expiry.needs_new_authority(state.now_ms):
            expiring_authorities[f"{role} {subject}"] = expiry
        if expiry.needs_new_certificate(state.now_ms):
            yield _build_certificate_condition(subject, role, expiry, state.now_ms)
    if expiring_authorities:
        yield _build_authority_condition(expiring_authorities, state.now_ms)


def _build_certificate_condition(subject: str, role: str, expiry: CertificateExpiry, now_ms: int) -> Condition:
    severity, expiry_text = _describe_expiry(expiry.certificate_expires_ms, now_ms)
    summary = f"The certificate of {role} {subject} {expiry_text}."
    if expiry.has_external_authority:
        remedy = f"Get a new certificate from your authority, and install it on the {role}. No restart is needed."
        return Condition(Kind.CERTIFICATE_EXPIRES, subject, severity, summary, remedy)

    name = expiry.certificate_name or f"{role}-{subject}"
    remedy = (
        f"Reissue the certificate from the directory that contains certs/. Then copy the files in certs/{name} "
        f"to the {role}. No restart is needed."
    )
    command = shlex.join(["quiesce", "certs", "issue", name])
    return Condition(Kind.CERTIFICATE_EXPIRES, subject, severity, summary, remedy, command)


def _build_authority_condition(expiry_by_daemon: dict[str, CertificateExpiry], now_ms: int) -> Condition:
    earliest = min(expiry_by_daemon.values(), key=lambda expiry: expiry.authority_expires_ms)
    severity, expiry_text = _describe_expiry(earliest.authority_expires_ms, now_ms)
    if earliest.has_external_authority:
        remedy = (
            "Get certificates with a new chain from your authority. If the root changes, first add it to the ca.crt of "
            "all daemons and clients. See docs/guide/security.md"
        )
        command = ""
    else:
        remedy = (
            "Create a new authority in the directory that contains certs/. Copy ca.crt to all daemons and clients. "
            "Then reissue and distribute all certificates. See docs/guide/security.md"
        )
        command = "quiesce certs rotate"
    summary = f"The certificate authority {expiry_text}."
    detail = f"It issued the certificates of {', '.join(expiry_by_daemon)}"
    return Condition(Kind.AUTHORITY_EXPIRES, "", severity, summary, remedy, command, detail=detail)


# --- Coordinators


def _check_coordinators(state: HealthState) -> Iterator[Condition]:
    """Yield conditions if no coordinator is the leader, the backup status is unreadable, or a coordinator is down."""
    # A coordinator cannot become the leader while the cluster has no Raft leader, which `_check_cluster` reports.
    # But if a CLI command collected the state (no `observer`), the error means that no coordinator was reachable.
    if state.leadership_error is not None and (state.has_leader or not state.observer):
        if state.observer:
            remedy = "Check the coordinator's log, and make sure that it can write to the cluster."
        else:
            remedy = "Start a coordinator (see docs/guide/production.md), or specify its address with --coordinator."
        summary = "No coordinator is available to run backups."
        detail = _get_error_detail(state.leadership_error)
        yield Condition(Kind.NO_COORDINATOR, "", _ERROR, summary, remedy, detail=detail)

    yield from _check_read_error(state)

    for coordinator in state.coordinators:
        if not coordinator.answers:
            yield Condition(
                Kind.COORDINATOR_DOWN,
                coordinator.address,
                _WARNING,
                f"Coordinator {coordinator.address} is down, so there is no spare coordinator for failover.",
                "Start it, or start another coordinator. If it is already running, check its log.",
            )


def _check_read_error(state: HealthState) -> Iterator[Condition]:
    """Yield a condition if the backup status could not be read, unless a missing Raft leader explains that."""
    error = state.read_error
    cluster_ids = {status.cluster_id for status in state.statuses.values()}
    if not state.observer and isinstance(error, WrongCluster) and error.fields["actual"] in cluster_ids:
        # The coordinator expects a different cluster, so the nodes rejected its request to verify the user's token.
        yield _build_wrong_cluster_condition(error)
    elif error is not None and state.has_leader:
        if state.observer:
            remedy = "Try again. If the problem persists, check the coordinator and node logs."
        elif isinstance(error, CertificateRejected):
            remedy = "Use a certificate that the coordinator trusts. See docs/guide/security.md"
        elif isinstance(error, NotAllowed | NotAuthenticated):
            remedy = "Log in as a user with the role `monitor`."
        else:
            remedy = "Use --coordinator to specify one of this cluster's coordinators."
        summary = "The backup status is unknown."
        yield Condition(Kind.STATE_UNKNOWN, "", _ERROR, summary, remedy, detail=error.message().rstrip("."))


# --- Backups


def _check_policies(state: HealthState) -> Iterator[Condition]:
    """Yield conditions for missing or unreadable policies, then check each policy's backups, copies and drills."""
    if state.policies is None:
        # The policies have not been read yet, which is different from having none.
        return
    for name, reason in state.unreadable_policies.items():
        yield Condition(
            Kind.POLICY_MISSING,
            name,
            _ERROR,
            f"Policy {name} cannot be read, so its backups are not running.",
            "Make sure that the coordinators run the Quiesce version that saved the policy, and that the policy's "
            "time zone is installed.",
            detail=reason.rstrip("."),
        )
    if not state.policies and not state.unreadable_policies:
        yield Condition(
            Kind.NO_POLICY,
            "",
            _ERROR,
            "No backup is scheduled.",
            "Create a policy. If you have a repository at a second site, add --copy-to with its name.",
            command=format_suggested_policy(),
        )
    stored_names = {*state.unreadable_policies, *(policy.spec.name for policy in state.policies)}
    for name in sorted({*state.expected_policies} - stored_names):
        yield Condition(
            Kind.POLICY_MISSING,
            name,
            _ERROR,
            f"A heartbeat is configured for policy {name}, which does not exist.",
            f"Create the policy, or correct the `heartbeats.{name}` setting and restart the coordinators.",
            command=format_suggested_policy(name, continuous=find_continuous_policy(state.policies) is None),
        )

    for policy in state.policies:
        yield from _check_backups(policy, state.backups, state.now_ms)
        if policy.spec.continuous_ms:
            yield from _check_archive(policy, state)
        yield from _check_copies(policy, state.upkeep, state.now_ms)
        yield from _check_last_snapshot(policy, state)
        yield from _check_drills(policy, state.now_ms)


def _check_last_snapshot(policy: BackupPolicy, state: HealthState) -> Iterator[Condition]:
    is_lost = any(policy.last_snapshot_id in inventory.lost for inventory in state.inventories.values())
    # With continuous backup, the recovery window rules report a missing snapshot.
    if is_lost and not policy.spec.continuous_ms:
        yield Condition(
            Kind.NO_SNAPSHOT,
            policy.spec.name,
            _WARNING,
            f"The last snapshot of policy {policy.spec.name} is no longer in its repository.",
            "Run a backup.",
            command=format_run_command(policy),
            detail=f"The snapshot id was {policy.last_snapshot_id}",
        )


def _check_backups(policy: BackupPolicy, jobs: Sequence[Job], now_ms: int) -> Iterator[Condition]:
    """Yield conditions if a policy's newest snapshot is too old or does not exist, or if its last backup failed."""
    name = policy.spec.name
    backups = policy.backups
    schedule = policy.get_schedule(RunKind.BACKUP)
    failures = backups.table.failures
    last_error = backups.last_error if failures else _find_failed_request(policy, jobs)
    # Count from the last success, so that pausing or rescheduling the policy does not clear the condition. Before
    # the first success, count from when the schedule started. After a restore, both times are 0.
    since_ms = backups.last_success_ms or backups.since_ms
    if since_ms > now_ms + CLOCK_SKEW_S * 1000:
        # A timestamp in the future would suppress the alarm until then.
        yield Condition(
            Kind.SNAPSHOT_TOO_OLD,
            name,
            _ERROR,
            f"Cannot determine when policy {name} last made a snapshot.",
            "Check the clocks, then run a backup.",
            command=format_run_command(policy),
            detail=f"The policy has a timestamp in the future: {format_time(since_ms)}",
        )
    elif since_ms and now_ms > schedule.compute_deadline_ms(since_ms):
        if backups.last_success_ms:
            summary = f"The newest snapshot of policy {name} is too old: it was made {format_age(now_ms - since_ms)}."
        else:
            summary = f"The first snapshot of policy {name} is overdue."
        if backups.table.running:
            remedy = "A backup is running or queued (see `quiesce jobs`). Wait for it to finish, or cancel it."
        else:
            remedy = "Run a backup. If it fails, follow the advice in the error message."
        yield Condition(
            Kind.SNAPSHOT_TOO_OLD,
            name,
            _ERROR,
            summary,
            remedy,
            command=format_run_command(policy),
            detail=f"A backup was due at {format_time(schedule.find_next_ms(since_ms))}",
        )
    elif (
        not backups.last_success_ms
        and not policy.paused
        and not (failures or last_error)
        and not policy.spec.continuous_ms
    ):
        # Other conditions cover a paused policy, a failed backup, and continuous backup without a snapshot.
        summary = f"Policy {name} has no snapshot yet."
        remedy = "Run its first backup now."
        yield Condition(Kind.NO_SNAPSHOT, name, _WARNING, summary, remedy, command=format_run_command(policy))

    if failures or last_error:
        # A failure is only a warning until the automatic retries are used up.
        severity = _ERROR if failures > schedule.retry.attempts else _WARNING
        yield Condition(
            Kind.BACKUP_FAILED,
            name,
            severity,
            f"The last backup of policy {name} failed.",
            "Fix the cause, then run the backup again.",
            command=format_run_command(policy),
            detail=last_error,
        )


def _find_failed_request(policy: BackupPolicy, jobs: Sequence[Job]) -> str:
    """Return the error of a policy's last backup if a caller requested it and it failed. `jobs` is newest first.

    Such failures are not counted in the policy, because they must not use up the retries of its schedule.
    """
    for job in jobs:
        if job.policy == policy.spec.name and job.state in (JOB_STATE_SUCCEEDED, JOB_STATE_FAILED):
            is_failed_request = job.state == JOB_STATE_FAILED and is_requested(job)
            is_recent = job.ended_ms >= policy.backups.since_ms
            return build_job_error(job).message() if is_failed_request and is_recent else ""
    return ""


def _check_paused_policies(state: HealthState) -> Iterator[Condition]:
    for policy in state.policies or ():
        if not policy.paused:
            continue
        name = policy.spec.name
        effect = ", so no changes are archived" if policy.spec.continuous_ms else ""
        severity = _WARNING
        summary = f"Policy {name} is paused{effect}."
        remedy = "Resume or delete the policy."
        # This is an error because no operator chose the pause, and `snapshot-too-old` would never be raised.
        if policy.is_paused_since_restore and not state.staging:
            severity = _ERROR
            summary = f"Policy {name} has been paused since the restore, so its backups are not running."
            remedy = "If this cluster replaces the old one, resume the policy. Otherwise delete the policy."
        yield Condition(Kind.POLICY_PAUSED, name, severity, summary, remedy, f"quiesce policies update {name} --resume")


def _check_database_coverage(state: HealthState) -> Iterator[Condition]:
    selections = [policy.spec.databases for policy in state.policies or ()]
    # An empty selection means all databases. Missing and unreadable policies have their own errors.
    if not selections or not all(selections) or state.unreadable_policies:
        return
    names = {database.name for database in state.databases}
    for name in sorted(names.difference(state.databases_without_backup, *selections)):
        yield Condition(
            Kind.DATABASE_WITHOUT_POLICY,
            name,
            _WARNING,
            f"Database {name} is not backed up by any policy.",
            "Add it to a policy (see `quiesce policies update --help`). If it does not need backups, add it to the "
            "`databases_without_backup` setting on all coordinators and restart them.",
        )


def _check_archive(policy: BackupPolicy, state: HealthState) -> Iterator[Condition]:
    """Yield a condition if the policy's continuous backup is failing or lagging."""
    name = policy.spec.name
    archive = state.archive
    # A paused policy, and an archive that has diverged from the cluster, have their own conditions.
    if archive is None or policy.paused or state.diverged_archive:
        return
    delay_ms = archive.compute_delay_ms(state.now_ms)
    error = state.upkeep.get_worst(WorkKey(WorkKind.ARCHIVE)).error
    if error or delay_ms > _ARCHIVE_DELAY_WARNING_MS:
        severity = _ERROR if delay_ms > _ARCHIVE_DELAY_ERROR_MS else _WARNING
        end_time = format_time(state.now_ms - delay_ms)
        if error:
            remedy = "Check the repository and fix the cause. Archiving is retried automatically."
        else:
            remedy = "Check that there is a leading coordinator, and that the repository can keep up with the writes."
        yield Condition(
            Kind.ARCHIVE_BEHIND,
            name,
            severity,
            f"The archive of policy {name} is {format_duration(delay_ms // 1000)} behind: it ends at {end_time}.",
            f"{remedy} If the change log fills up in the meantime, the archive will have a gap.",
            detail=error,
        )


def _check_copies(policy: BackupPolicy, results: UpkeepResults, now_ms: int) -> Iterator[Condition]:
    """Yield a condition for each of the policy's copy targets where copying is failing, blocked or overdue."""
    name = policy.spec.name
    schedule = policy.get_schedule(RunKind.BACKUP)
    for repository in policy.spec.copy_to:
        copy_state = policy.get_copy_state(repository)
        copy_result = results.get_copy_result(policy, repository)
        # Estimate when the oldest uncopied snapshot was made: at the first scheduled backup after the last copy, or
        # at the last backup if that was earlier. Using only the last backup would reset the delay after every backup.
        next_due_ms = schedule.find_next_ms(copy_state.last_success_ms or policy.backups.since_ms)
        uncopied_since_ms = min(policy.backups.last_success_ms, next_due_ms)
        behind_ms = now_ms - uncopied_since_ms
        is_late = policy.is_copy_behind(repository) and behind_ms > MAX_COPY_DELAY_MS
        if not (copy_result.failures or copy_result.is_waiting or is_late):
            continue

        # A failure is only a warning until the schedule's retry attempts are used up.
        severity = _ERROR if copy_result.failures > schedule.retry.attempts else _WARNING
        if policy.spec.continuous_ms and not policy.is_copy_behind(repository):
            # The newest snapshot is already there, so the problem concerns the archived changes.
            summary = f"The newest changes of policy {name} have not been copied to repository {repository}."
        else:
            summary = f"The newest snapshot of policy {name} has not been copied to repository {repository}."
        yield Condition(
            Kind.COPY_BEHIND,
            f"{name}/{repository}",
            severity,
            summary,
            "Fix the cause. The copy is retried automatically, and also after each backup.",
            command=format_run_command(policy),
            detail=copy_result.error,
        )


def _check_drills(policy: BackupPolicy, now_ms: int) -> Iterator[Condition]:
    """Yield a condition if the policy's last restore drill failed, or if a drill is overdue."""
    name = policy.spec.name
    drills = policy.drills
    command = f"quiesce drill --policy {name}"
    verified_ms = drills.last_success_ms if drills else 0
    if drills is not None and drills.table.failures:
        repository = policy.repositories[0]
        full_backup = ["quiesce", "backup", "--full", "--repository", repository]
        yield Condition(
            Kind.DRILL_FAILED,
            name,
            _ERROR,
            f"The last restore drill of policy {name} failed.",
            f"Fix the cause. If the snapshot is damaged, run `{shlex.join(full_backup)}`, followed by "
            f"`{format_run_command(policy)}`. Then repeat the drill.",
            command=command,
            detail=drills.last_error,
        )
        return

    if policy.spec.HasField("drill"):
        is_overdue = policy.compute_overdue_ms(RunKind.DRILL, now_ms) > _MAX_DRILL_DELAY_MS
        remedy = "Run a drill now."
    else:
        is_overdue = verified_ms < now_ms - _MAX_DRILL_AGE_MS
        remedy = f"Run a drill now. To schedule weekly drills, use `quiesce policies update {name} --drill-every 7d`."
    # Without a snapshot, there is nothing for a drill to restore.
    if is_overdue and policy.last_snapshot_id:
        if verified_ms:
            summary = f"The last restore drill of policy {name} was {format_age(now_ms - verified_ms)}."
        else:
            summary = f"The snapshots of policy {name} have never been verified by a restore drill."
        yield Condition(Kind.DRILL_OVERDUE, name, _WARNING, summary, remedy, command)


# --- Repositories


def _check_waiting_backup(state: HealthState, status: RepositoryStatus) -> Iterator[Condition]:
    """Yield a condition for each backup that is blocked by an outage of this repository.

    The coordinator's own probes can miss an outage that affects only uploads or only one node.
    """
    for job in state.backups:
        wait = job.progress.repository_wait
        if job.repository == status.address and wait.problem and wait.elapsed_ms >= MIN_REPORTED_OUTAGE_S * 1000:
            summary = f"Backup {job.id} is waiting for repository {status.name}."
            remedy = f"The backup will continue if the repository recovers soon. Cause: {wait.problem}."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _WARNING, summary, remedy)


def _is_unused_by_standby(state: HealthState, repository: RepositoryStatus) -> bool:
    """Return whether this cluster is a current or former standby, and only its primary used the repository."""
    if not state.replication.HasField("source") or state.policies is None:
        return False
    used_names = {choose_main_repository(state.policies, state.replication)}
    if state.is_standby:
        used_names.add(state.replication.source.repository)
    for policy in state.policies:
        if not policy.is_paused_since_restore:
            used_names.update(policy.repositories)
    return used_names.isdisjoint((repository.name, repository.address))


def _check_repositories(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each repository that is unusable, is blocking a backup, or is nearly full."""
    for status in state.repositories:
        if not status.error_reason:
            yield from _check_waiting_backup(state, status)
            continue
        error = build_error_from_reason(status.error_reason, dict(status.error_fields))
        # The cluster records a repository's id on first use.
        was_used_before = bool(status.expected.id)
        if _is_unused_by_standby(state, status):
            yield Condition(
                Kind.REPOSITORY_UNUSABLE,
                status.name,
                _WARNING,
                f"Repository {status.name} cannot be used, but this cluster does not need it now.",
                "If it was lost with the other site, follow docs/runbooks/failover.md. Otherwise repair it.",
                detail="" if isinstance(error, RepositoryMissing) else _get_error_detail(error),
            )
        elif isinstance(error, RepositoryStalled):
            summary = f"Repository {status.name} is not responding."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _ERROR, summary, error.message())
        elif not isinstance(error, RepositoryMissing) or was_used_before:
            summary = f"Repository {status.name} cannot be used."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _ERROR, summary, error.message())
        elif status.expected.encrypted:
            # The first backup or copy creates an unencrypted repository automatically, but not an encrypted one.
            summary = f"Repository {status.name} does not exist yet."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _WARNING, summary, error.message())

    for name, space in state.spaces.items():
        if space.free < _MIN_FREE_FRACTION * space.total:
            yield Condition(
                Kind.REPOSITORY_LOW,
                name,
                _WARNING,
                f"The disk of repository {name} is nearly full.",
                "Free some space, use a larger disk, or keep fewer snapshots. See docs/guide/retention.md"
                + _describe_window_space(state, name),
                detail=f"{format_size(space.free)} of {format_size(space.total)} free",
            )


def _describe_window_space(state: HealthState, repository: str) -> str:
    """Return extra advice if the repository holds a recovery window, because no --keep-… rule frees that space."""
    for spec in (policy.spec for policy in state.policies or ()):
        if spec.continuous_ms and repository in list_repository_names(spec):
            return (
                f". The recovery window of policy {spec.name} keeps {format_duration(spec.continuous_ms / 1000)} of "
                "changes and snapshots. To shorten it, see `--continuous` in `quiesce policies update --help`."
            )
    return ""


def _check_recovery_kit(state: HealthState) -> Iterator[Condition]:
    """Yield conditions if the recovery kit is missing a repository, its keys or address, or the certificate authority.

    A recovery kit is the file that operators keep for restoring after a disaster. The coordinator cannot read it, but
    writing a kit leaves a receipt in each repository. A receipt's `has_*` flags show whether that kit contains the
    current keys, address and authority. No kit is required if none was ever written and no repository is encrypted.
    """
    statuses = [status for status in state.repositories if status.HasField("kits")]
    receipts = [receipt for status in statuses for receipt in status.kits.receipts]
    if not receipts and not any(status.actual.encrypted for status in statuses):
        return
    # Prefer a receipt with our authority, because a repository may also contain the receipt of another cluster's kit.
    latest_receipt = max(receipts, key=lambda receipt: (receipt.has_authority, receipt.written_ms), default=None)
    file = latest_receipt.file if latest_receipt else ""

    for status in statuses:
        name = status.name
        command = format_write_command(file, [f"{name}={status.address}"])
        remedy = "Write the kit again."
        if not status.kits.receipts:
            summary = f"Repository {name} is not in any recovery kit."
        elif not any(receipt.has_keys for receipt in status.kits.receipts):
            summary = f"The keys of repository {name} have changed since the recovery kit was written."
            command = format_write_command(file)
        elif not any(receipt.has_keys and receipt.has_address for receipt in status.kits.receipts):
            summary = f"The recovery kit lists a different address for repository {name}."
        elif all(map(_refuses_repository, status.kits.receipts)):
            summary = f"The recovery kit would refuse repository {name}, because its protection has changed."
            remedy = "Find out who changed it. If the change was intended, write the kit again."
        else:
            continue
        yield Condition(Kind.KIT_OUTDATED, name, _WARNING, summary, remedy, command)

    if latest_receipt is not None and not latest_receipt.has_authority:
        yield _build_kit_authority_condition(state, file)


def _refuses_repository(receipt: KitReceiptStatus) -> bool:
    """Return whether a kit is known to expect another id, encryption or lock period than the repository has."""
    return receipt.HasField("has_protection") and not receipt.has_protection


def _build_kit_authority_condition(state: HealthState, kit_file: str) -> Condition:
    if state.is_standby and not state.staging:
        # Do not suggest rewriting the kit, which would only hide the mismatch between the sites.
        return Condition(
            Kind.KIT_OUTDATED,
            "",
            _WARNING,
            "The standby's certificate authorities do not match the recovery kit.",
            "After a failover, applications may reject this cluster, and the old primary may keep accepting writes. "
            "Use the same certificate authority at both sites. See docs/guide/security.md",
        )
    return Condition(
        Kind.KIT_OUTDATED,
        "",
        _WARNING,
        "The recovery kit does not contain the certificate authority that the coordinator trusts.",
        "Copy the current ca.crt to all daemons, then write the kit again. If the authority has moved or is now "
        "your company's, specify the directory of its ca.crt with --certs.",
        command=format_write_command(kit_file),
    )


def _check_incidents(state: HealthState) -> Iterator[Condition]:
    """Yield one condition for each subject, with the time and the details of each of its incidents."""
    for subject in dict.fromkeys(incident.subject for incident in state.incidents):
        incidents = [incident for incident in state.incidents if incident.subject == subject]
        details = [f"{format_time(incident.seen_ms)}: {incident.detail or incident.summary}" for incident in incidents]
        yield Condition.from_incident(replace(incidents[-1], detail=" ".join(details)))


# These rules are skipped on a standby, because only the primary makes backups.
_BACKUP_RULES = (_check_policies, _check_paused_policies, _check_database_coverage, check_windows, check_lock_renewal)
_RULES = (
    _check_cluster,
    _check_coordinators,
    check_standby,
    check_expected_standbys,
    check_demotion,
    _check_incidents,
    *_BACKUP_RULES,
    _check_members,
    check_fault_tolerance,
    check_stores,
    _check_disks,
    _check_repositories,
    check_inventories,
    check_record_losses,
    check_undos,
    _check_certificates,
    _check_sas_tokens,
    _check_clocks,
    _check_change_time,
    _check_versions,
    _check_recovery_kit,
)
