"""The rules that turn the state of a cluster into conditions. Pure: `find_conditions` is the entry."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from quiesce import reasons
from quiesce.errors import (
    NotAllowed,
    NotAuthenticated,
    QuiesceError,
    RepositoryMissing,
    RepositoryStalled,
    WrongCluster,
    is_error,
)
from quiesce.text import DAY_MS, format_age, format_duration, format_size, format_time
from quiesce.v1.conditions_pb2 import CoordinatorStatus
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING, NodeStatus, SpaceHolder
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.standby_rules import check_demotion, check_expected_standbys, check_standby
from quiesce_coordinator.health.state import OBSERVER, ClockOffset, HealthState, compute_clock_skews, get_cluster_levels
from quiesce_coordinator.health.store_rules import check_stores, list_diverged_nodes
from quiesce_coordinator.health.upkeep_rules import check_upkeep
from quiesce_coordinator.health.window_rules import check_inventories, check_windows, format_run_command
from quiesce_coordinator.jobs.restore_texts import format_finish_command
from quiesce_coordinator.policies.policies import (
    BackupPolicy,
    RunKind,
    choose_main_repository,
    find_continuous_policy,
    format_suggested_policy,
)
from quiesce_coordinator.policies.spec import list_repository_names
from quiesce_coordinator.policies.timetable import Schedule
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind
from quiesce_core.repository.maintenance.recovery_kit import format_write_command
from quiesce_core.server.expiry import EXPIRY_WARNING_MS

_ERROR = Severity.ERROR
_WARNING = Severity.WARNING
_HOUR_MS = 3_600_000
# The webhook must know of a late backup within one interval of its policy, or within this time.
_MAX_BACKUP_DELAY_MS = 6 * _HOUR_MS
# Of that time, this part is left for the next refresh and for the delivery.
_DELIVERY_MARGIN_MS = 120_000
_MAX_COPY_DELAY_MS = 12 * _HOUR_MS
_MAX_DRILL_DELAY_MS = DAY_MS
# A takeover by another coordinator takes less time. An idle archiver reports every five seconds.
_ARCHIVE_DELAY_WARNING_MS = 30_000
_ARCHIVE_DELAY_ERROR_MS = 120_000
_MAX_CHANGE_TIME_LEAD_MS = 10_000
# Without a schedule, monthly restore drills are recent enough.
_MAX_DRILL_AGE_MS = 35 * DAY_MS
# A node catches up for a moment after each start and each backup.
_MAX_CATCH_UP_MS = 60_000
_MAX_BACKUP_DRAIN_MS = 6 * _HOUR_MS
# Clocks that NTP synchronizes differ by milliseconds.
_CLOCK_SKEW_WARNING_MS = 1_000
# Daemons refuse each other's tokens if their clocks differ by more.
_CLOCK_SKEW_ERROR_MS = 300_000
_MIN_FREE_FRACTION = 0.1
# A node cannot answer its leader during a write. A write of this length explains why the leader misses the node.
_SILENCING_WRITE_MS = 500
# As long as the coordinator waits for its own probe of a repository.
_REPORTED_OUTAGE_MS = 15_000


def find_conditions(state: HealthState) -> list[Condition]:
    """Return everything that needs an operator, errors first. An empty list means that the cluster is healthy."""
    rules = (rule for rule in _RULES if not (state.is_standby and rule in _BACKUP_RULES))
    conditions = [condition for rule in rules for condition in rule(state)]
    conditions += list(check_upkeep(state, conditions))
    return sorted(conditions, key=lambda condition: condition.severity is not _ERROR)


def _get_error_detail(error: QuiesceError) -> str:
    """Return the cause in an error. The whole message also has general advice."""
    return (error.fields.get("detail") or error.message()).rstrip(".")


# --- Nodes


def _check_cluster(state: HealthState) -> Iterator[Condition]:
    if isinstance(error := state.cluster_error, WrongCluster) and state.observer:
        yield _build_wrong_cluster_condition(error)
    elif error is not None:
        observer = f"coordinator {state.observer}" if state.observer else "this machine"
        if state.awaits_restore:
            summary = "The nodes have no data, and wait for a restore."
            remedy = (
                "Unless a restore is running, restore the newest state with `quiesce restore --at end`: "
                "docs/runbooks/site-lost.md. For a standby, give --standby instead: two primaries would both accept "
                "writes."
            )
        elif not isinstance(error, NotAuthenticated):
            summary = f"No node answers {observer}."
            remedy = "Start the nodes. If they run, check their addresses, their ports and the certificates."
        elif state.observer:
            summary = f"The nodes refuse {observer}."
            remedy = "Renew its certificate: docs/guide/security.md"
        else:
            summary = f"The nodes refuse {observer}."
            remedy = "Log in with `quiesce users login`."
        yield Condition(Kind.CLUSTER_UNREACHABLE, "", _ERROR, summary, remedy, detail=_get_error_detail(error))
    elif not state.has_leader:
        yield Condition(
            Kind.NO_LEADER, "", _ERROR, "No node is the leader, so the cluster accepts no writes.",
            "Start a majority of the nodes, and open their internal ports. If they are lost or damaged: "
            "docs/runbooks/majority-lost.md",
        )  # fmt: skip


def _build_wrong_cluster_condition(error: WrongCluster) -> Condition:
    return Condition(
        Kind.WRONG_CLUSTER, "", _ERROR, "Another cluster answers at the addresses, so a coordinator makes no backups.",
        "If the new cluster is intended, restart the coordinators. Otherwise correct their setting `cluster`, or "
        "restore the old cluster: docs/guide/restore.md",
        detail=f"The nodes have the id {error.fields['actual']}; the coordinator expects {error.fields['expected']}",
    )  # fmt: skip


def _check_members(state: HealthState) -> Iterator[Condition]:
    if state.cluster_error is not None:
        return
    diverged = list_diverged_nodes(state)
    leaders = [status for node, status in state.statuses.items() if status.leader_id == node]
    leader = max(leaders, key=lambda status: status.term, default=NodeStatus())
    silent_members = {member.node_id: member for member in leader.members if not member.active}
    for member, status in state.nodes:
        node = member.node_id
        if isinstance(status, QuiesceError) and is_error(status, reasons.node_repairing):
            continue
        if isinstance(status, QuiesceError) and is_error(status, reasons.awaiting_restore):
            yield _build_unfinished_restore_condition(state, node)
        elif isinstance(status, QuiesceError) and is_error(status, reasons.awaiting_replacement):
            yield _build_lost_node_condition(state, node, status)
            continue
        elif isinstance(status, QuiesceError):
            yield Condition(
                Kind.NODE_DOWN, str(node), _ERROR, f"Node {node} at {member.address} does not answer.",
                "Start it, or open its port. If its machine is lost, replace it: docs/runbooks/node-lost.md",
                detail=_get_error_detail(status),
            )  # fmt: skip
        elif disk_condition := _find_slow_disk(status, is_silent=node in silent_members):
            yield disk_condition
            yield from _check_state_transfer(leader, node)
        elif node in silent_members and node != leader.node_id:
            yield Condition(
                Kind.NODE_DOWN, str(node), _ERROR, f"Node {node} runs, but does not answer node {leader.node_id}.",
                f"Open port {silent_members[node].internal_port} of node {node} for the other nodes.",
            )  # fmt: skip
        elif node not in diverged and state.has_leader:
            yield from _check_serving(status)
            yield from _check_state_transfer(leader, node)


def _find_slow_disk(status: NodeStatus, *, is_silent: bool) -> Condition | None:
    """Return the condition of a node whose disk is slow or hangs. `is_silent`: it does not answer the leader."""
    node = status.node_id
    disk = status.disk_latency
    if disk.hanging or (is_silent and disk.pending_ms >= _SILENCING_WRITE_MS and not disk.slow):
        return Condition(
            Kind.DISK_SLOW, str(node), _ERROR, f"The disk of node {node} hangs.",
            "Check the volume and the kernel log, and whether the file system is frozen: docs/guide/production.md",
            detail=f"A write in {disk.path} has not returned for {format_duration(disk.pending_ms / 1000)}",
        )  # fmt: skip
    has_other_fault = is_silent and disk.fsync_ms < _SILENCING_WRITE_MS
    if disk.slow and not has_other_fault:
        return Condition(
            Kind.DISK_SLOW, str(node), _WARNING, f"The disk of node {node} is slow.",
            "Check whether the volume is throttled, failing, or busy with other work: docs/guide/production.md",
            detail=f"An fsync in {disk.path} takes {disk.fsync_ms:,} ms",
        )  # fmt: skip
    return None


def _build_lost_node_condition(state: HealthState, node: int, error: QuiesceError) -> Condition:
    summary = f"The data of node {node} is lost or damaged, and the node waits for its replacement."
    detail = f"It has stopped with {error.fields['cause']}. Its log has the details"
    if state.has_leader:
        remedy = "Replace it: docs/runbooks/node-lost.md"
        command = f"quiesce nodes replace {node}"
    else:
        remedy = "A replacement needs a leader. Start the other nodes, or see docs/runbooks/majority-lost.md"
        command = ""
    return Condition(Kind.NODE_DOWN, str(node), _ERROR, summary, remedy, command, detail)


def _build_unfinished_restore_condition(state: HealthState, node: int) -> Condition:
    requests = (status.restored_by for status in state.statuses.values() if status.HasField("restored_by"))
    if (request := next(requests, None)) is None:
        remedy = "Replace it: docs/runbooks/node-lost.md"
    else:
        command = format_finish_command(request)
        remedy = f"Unless the restore is still running, finish it with `{command}`. Do not empty the other nodes."
    return Condition(Kind.NODE_DOWN, str(node), _ERROR, f"Node {node} has not finished its restore.", remedy)


def _check_serving(status: NodeStatus) -> Iterator[Condition]:
    if status.serving == SERVING_STATE_SERVING:
        return
    node = status.node_id
    lease = status.lease
    if lease.node_id == node and not lease.keep_serving:
        if not lease.soft or status.log_time_ms - lease.acquired_ms > _MAX_BACKUP_DRAIN_MS:
            yield Condition(
                Kind.NODE_NOT_SERVING, str(node), _WARNING, f"Node {node} is drained.",
                "If its owner no longer needs it, return it to service.", f"quiesce nodes undrain {node}",
                f"{lease.owner}: {lease.reason}",
            )  # fmt: skip
    elif not status.state_changes or status.clock_ms - status.state_changes[-1].at_ms > _MAX_CATCH_UP_MS:
        yield Condition(
            Kind.NODE_NOT_SERVING, str(node), _WARNING, f"Node {node} does not serve clients.",
            "Read the log of the node.", detail=status.state_changes[-1].reason if status.state_changes else "",
        )  # fmt: skip


def _check_state_transfer(leader: NodeStatus, node: int) -> Iterator[Condition]:
    for transfer in leader.state_transfers:
        if transfer.node_id == node and transfer.obstacle:
            yield Condition(
                Kind.STATE_TRANSFER_SLOW, str(node), _ERROR, f"The state transfer to node {node} does not end.",
                "If the writes outpace it, reduce them, or raise `checkpoint_rate` or `log_retention`. Otherwise "
                "repair the disk or the network of the node: docs/guide/membership.md",
                detail=f"Obstacle: {transfer.obstacle}",
            )  # fmt: skip
        elif transfer.node_id == node and transfer.write_limit:
            yield Condition(
                Kind.STATE_TRANSFER_SLOW, str(node), _WARNING, f"Writes are slowed until node {node} has the store.",
                "Wait, and keep the leader. Or raise `checkpoint_rate` or `log_retention`: docs/guide/membership.md",
                detail=f"The leader accepts {format_size(transfer.write_limit)} of writes per second",
            )  # fmt: skip


def _check_clocks(state: HealthState) -> Iterator[Condition]:
    node_skews = compute_clock_skews(state.clocks)
    observer = f"coordinator {state.observer}" if state.observer else "this machine"
    skews = [(state.observer, observer, node_skews.pop(OBSERVER))]
    skews += [(str(node), f"node {node}", skew) for node, skew in node_skews.items()]
    skews += [
        (other.address, f"coordinator {other.address}", ClockOffset(other.clock_ahead_ms, other.clock_error_ms))
        for other in state.coordinators
        if other.answers and other.address != state.observer
    ]
    for subject, name, (ahead_ms, error_ms) in skews:
        min_skew_ms = abs(ahead_ms) - error_ms
        if min_skew_ms > _CLOCK_SKEW_WARNING_MS:
            skew = f"{format_duration(abs(ahead_ms) / 1000)} {'ahead' if ahead_ms > 0 else 'behind'}"
            yield Condition(
                Kind.CLOCK_SKEW, subject, _ERROR if min_skew_ms > _CLOCK_SKEW_ERROR_MS else _WARNING,
                f"The clock of {name} is {skew}.",
                "Synchronize the clocks of all machines with NTP, for example with chrony.",
            )  # fmt: skip


def _check_change_time(state: HealthState) -> Iterator[Condition]:
    """The time of changes never goes back. If most clocks were ahead, it stands still until they reach it again."""
    statuses = state.statuses.values()
    time_ms = max((status.change_log.time_ms for status in statuses), default=0)
    lead_ms = time_ms - max((status.clock_ms for status in statuses), default=0)
    if lead_ms > _MAX_CHANGE_TIME_LEAD_MS:
        yield Condition(
            Kind.CHANGE_TIME_AHEAD, "", _WARNING,
            f"Changes get a time that is {format_duration(lead_ms / 1000)} ahead, because clocks were wrong.",
            f"Until {format_time(time_ms)}, give --at a log position, or use --before. To get correct times sooner, "
            "turn continuous backup off, and turn it on with another repository.",
        )  # fmt: skip


def _check_versions(state: HealthState) -> Iterator[Condition]:
    versions = {status.version for status in state.statuses.values()}
    versions |= {coordinator.version for coordinator in state.coordinators if coordinator.answers}
    level, _ = get_cluster_levels(state.nodes)
    if len(versions) > 1:
        yield Condition(
            Kind.UPGRADE_UNFINISHED, "", _WARNING, f"The daemons have the versions {' and '.join(sorted(versions))}.",
            "Finish the upgrade: docs/guide/upgrades.md",
            detail=", ".join(f"node {node}: {status.version}" for node, status in state.statuses.items()),
        )  # fmt: skip
    elif level.held:
        yield Condition(
            Kind.UPGRADE_UNFINISHED, "", _WARNING, f"The cluster is held at level {level.level}.",
            "After the upgrade, let the level rise.", "quiesce nodes level --rise",
        )  # fmt: skip


def _check_disks(state: HealthState) -> Iterator[Condition]:
    for node, status in state.statuses.items():
        disk = status.disk
        if disk.full or disk.free_bytes < 2 * disk.reserve_bytes:
            problem = "full, so the node accepts no writes" if disk.full else "nearly full"
            dropped = f", about {format_size(disk.dropped_bytes)} of dropped data to free" if disk.dropped_bytes else ""
            yield Condition(
                Kind.DISK_LOW, str(node), _ERROR if disk.full else _WARNING, f"The disk of node {node} is {problem}.",
                "Free some space. Remove other files, drop a database, or enlarge the disk: docs/runbooks/disk-full.md",
                detail=f"{format_size(disk.free_bytes)} free, {format_size(disk.reserve_bytes)} reserved{dropped}",
            )  # fmt: skip
        if disk.holders:
            held_size = format_size(max(holder.bytes for holder in disk.holders))
            names = [_describe_space_holder(holder) for holder in disk.holders]
            yield Condition(
                Kind.SPACE_HELD, str(node), _WARNING,
                f"About {held_size} on node {node} are held by {names[0]}{' and others' if names[1:] else ''}.",
                "Wait for their end, or end them. Their clients and backups then move to another node, or fail.",
                f"quiesce nodes release-space {node}",
                detail="; ".join(names) if names[1:] else "",
            )  # fmt: skip


def _describe_space_holder(holder: SpaceHolder) -> str:
    if holder.kind == SpaceHolder.KIND_VIEW:
        return f"a view of client {holder.name} (open for {format_duration(holder.age_ms / 1000)})"
    if holder.kind == SpaceHolder.KIND_BACKUP:
        return f"the checkpoint of a backup (epoch {holder.name})"
    return "the checkpoint of a state transfer"


def _describe_expiry(expires_ms: int, now_ms: int) -> tuple[Severity, str]:
    has_expired = expires_ms <= now_ms
    return _ERROR if has_expired else _WARNING, f"expire{'d' if has_expired else 's'} at {format_time(expires_ms)}"


def _list_daemons(state: HealthState) -> list[tuple[str, str, NodeStatus | CoordinatorStatus]]:
    """Return the subject, the role and the status of each daemon."""
    return [
        *((str(node), "node", status) for node, status in state.statuses.items()),
        *((status.address, "coordinator", status) for status in state.coordinators),
    ]


def _check_sas_tokens(state: HealthState) -> Iterator[Condition]:
    for subject, role, status in _list_daemons(state):
        if 0 < status.sas_token_expires_ms < state.now_ms + EXPIRY_WARNING_MS:
            severity, expiry = _describe_expiry(status.sas_token_expires_ms, state.now_ms)
            yield Condition(
                Kind.SAS_TOKEN_EXPIRES, subject, severity, f"The SAS token of {role} {subject} {expiry}.",
                "Write a new token to the file that AZURE_STORAGE_SAS_TOKEN_FILE names. A token in "
                "AZURE_STORAGE_SAS_TOKEN needs a restart: docs/guide/repositories.md",
            )  # fmt: skip


def _check_certificates(state: HealthState) -> Iterator[Condition]:
    warning_ms = state.now_ms + EXPIRY_WARNING_MS
    expiring_authorities = {}
    for subject, role, status in _list_daemons(state):
        if 0 < status.authority_expires_ms < warning_ms:
            expiring_authorities[f"{role} {subject}"] = status.authority_expires_ms
        # A new certificate does not help if its authority ends first.
        if 0 < status.certificate_expires_ms < min(warning_ms, status.authority_expires_ms or warning_ms):
            severity, expiry = _describe_expiry(status.certificate_expires_ms, state.now_ms)
            name = status.certificate_name or f"{role}-{subject}"
            yield Condition(
                Kind.CERTIFICATE_EXPIRES, subject, severity, f"The certificate of {role} {subject} {expiry}.",
                f"Issue it again in the directory that contains certs/. Then copy the files in certs/{name} to the "
                f"{role}. It needs no restart.",
                shlex.join(["quiesce", "certs", "issue", name]),
            )  # fmt: skip
    if expiring_authorities:
        severity, expiry = _describe_expiry(min(expiring_authorities.values()), state.now_ms)
        yield Condition(
            Kind.AUTHORITY_EXPIRES, "", severity, f"The certificate authority {expiry}.",
            "Create a new authority in the directory that contains certs/. Copy ca.crt to all daemons and clients. "
            "Then issue all certificates again, and copy them: docs/guide/security.md",
            "quiesce certs rotate", f"It has issued the certificates of {', '.join(expiring_authorities)}",
        )  # fmt: skip


# --- Coordinators


def _check_coordinators(state: HealthState) -> Iterator[Condition]:
    # Without a leader of the cluster, a coordinator can neither lead nor read. That cause has its own condition.
    if state.leadership_error is not None and (state.has_leader or not state.observer):
        yield Condition(
            Kind.NO_COORDINATOR, "", _ERROR, "No coordinator runs the backups.",
            "Read the log of the coordinator. It must be able to write to the cluster." if state.observer
            else "Start a coordinator (docs/guide/production.md), or give its address with --coordinator.",
            detail=_get_error_detail(state.leadership_error),
        )  # fmt: skip
    cluster_ids = {status.cluster_id for status in state.statuses.values()}
    if (
        not state.observer
        and isinstance(error := state.read_error, WrongCluster)
        and error.fields["actual"] in cluster_ids
    ):
        # The nodes refuse the coordinator when it checks the token of a user.
        yield _build_wrong_cluster_condition(error)
    elif state.read_error is not None and state.has_leader:
        if state.observer:
            remedy = "Try again. If this remains, read the logs of the coordinators and the nodes."
        elif isinstance(state.read_error, NotAllowed | NotAuthenticated):
            remedy = "Log in as a user with the role `monitor`."
        else:
            remedy = "Give the address of a coordinator of this cluster with --coordinator."
        summary = "The state of the backups is not known."
        yield Condition(Kind.STATE_UNKNOWN, "", _ERROR, summary, remedy, detail=state.read_error.message().rstrip("."))
    for coordinator in state.coordinators:
        if not coordinator.answers:
            yield Condition(
                Kind.COORDINATOR_DOWN, coordinator.address, _WARNING,
                f"Coordinator {coordinator.address} is down, so no coordinator can take over.",
                "Start it, or start another one. If it runs, read its log.",
            )  # fmt: skip


# --- Backups


def _check_policies(state: HealthState) -> Iterator[Condition]:
    if state.policies is None:
        return
    for name, reason in state.unreadable_policies.items():
        yield Condition(
            Kind.POLICY_MISSING, name, _ERROR, f"Policy {name} cannot be read, so it makes no backups.",
            "The coordinators need the version and the time zones with which it was stored. Install them.",
            detail=reason.rstrip("."),
        )  # fmt: skip
    if not state.policies and not state.unreadable_policies:
        yield Condition(
            Kind.NO_POLICY, "", _ERROR, "No backup is scheduled.",
            "Create a policy. If you have a repository at a second site, add --copy-to with its name.",
            format_suggested_policy(),
        )  # fmt: skip
    stored_names = {*state.unreadable_policies, *(policy.spec.name for policy in state.policies)}
    for name in sorted({*state.expected_policies} - stored_names):
        yield Condition(
            Kind.POLICY_MISSING, name, _ERROR, f"Policy {name} has a heartbeat, but does not exist.",
            f"Create it. Or correct `heartbeats.{name}` in the configuration, and restart the coordinators.",
            format_suggested_policy(name, continuous=find_continuous_policy(state.policies) is None),
        )  # fmt: skip
    for policy in state.policies:
        yield from _check_backups(policy, state.now_ms)
        if policy.spec.continuous_ms:
            yield from _check_archive(policy, state)
        yield from _check_copies(policy, state.upkeep, state.now_ms)
        # With continuous backup, the recovery window tells whether a snapshot is missing.
        if (
            any(policy.last_snapshot_id in inventory.lost for inventory in state.inventories.values())
            and not policy.spec.continuous_ms
        ):
            yield Condition(
                Kind.NO_SNAPSHOT, policy.spec.name, _WARNING,
                f"The last snapshot of policy {policy.spec.name} is no longer in its repository.", "Make a backup.",
                format_run_command(policy), f"Its id was {policy.last_snapshot_id}",
            )  # fmt: skip
        yield from _check_drills(policy, state.now_ms)


def compute_backup_deadline_ms(schedule: Schedule, since_ms: int) -> int:
    """Return when a snapshot of `since_ms` becomes too old: some time after the next backup is due."""
    due_ms = schedule.find_next_ms(since_ms)
    max_delay_ms = min(schedule.find_next_ms(due_ms) - due_ms, _MAX_BACKUP_DELAY_MS)
    return due_ms + max_delay_ms - min(max_delay_ms // 2, _DELIVERY_MARGIN_MS)


def _check_backups(policy: BackupPolicy, now_ms: int) -> Iterator[Condition]:
    name = policy.spec.name
    backups = policy.backups
    schedule = policy.get_schedule(RunKind.BACKUP)
    failures = backups.table.failures
    # Only a snapshot ends this condition, not a pause or a new schedule. A restored policy has neither of these times.
    since_ms = backups.last_success_ms or backups.since_ms
    if since_ms > now_ms + _CLOCK_SKEW_ERROR_MS:
        # Otherwise no alarm would come before that time.
        yield Condition(
            Kind.SNAPSHOT_TOO_OLD, name, _ERROR, f"The age of the newest snapshot of policy {name} is not known.",
            "Check the clocks, and make a backup.", format_run_command(policy),
            f"The policy has a time in the future: {format_time(since_ms)}",
        )  # fmt: skip
    elif since_ms and now_ms > compute_backup_deadline_ms(schedule, since_ms):
        if backups.last_success_ms:
            summary = f"The newest snapshot of policy {name} is too old: it was made {format_age(now_ms - since_ms)}."
        else:
            summary = f"The first snapshot of policy {name} is overdue."
        remedy = "Make a backup. If it fails, its error says what to do."
        if backups.table.running:
            remedy = "A backup has started, or waits for another one: see `quiesce jobs`. Wait for it, or cancel it."
        yield Condition(
            Kind.SNAPSHOT_TOO_OLD, name, _ERROR, summary, remedy, format_run_command(policy),
            f"A backup was due at {format_time(schedule.find_next_ms(since_ms))}",
        )  # fmt: skip
    elif not backups.last_success_ms and not policy.paused and not failures and not policy.spec.continuous_ms:
        summary = f"Policy {name} has made no snapshot yet."
        yield Condition(Kind.NO_SNAPSHOT, name, _WARNING, summary, "Try it now.", format_run_command(policy))
    if failures:
        yield Condition(
            Kind.BACKUP_FAILED, name, _ERROR if failures > schedule.retry.attempts else _WARNING,
            f"The last backup of policy {name} failed.", "Correct the cause, and make a backup.",
            format_run_command(policy), backups.last_error,
        )  # fmt: skip


def _check_paused_policies(state: HealthState) -> Iterator[Condition]:
    for policy in state.policies or ():
        if not policy.paused:
            continue
        name = policy.spec.name
        effect = ", so no changes are archived" if policy.spec.continuous_ms else ""
        severity = _WARNING
        summary = f"Policy {name} is paused{effect}."
        remedy = "Resume it, or delete it."
        # No operator has chosen this pause, and `snapshot-too-old` never follows it.
        if policy.is_paused_since_restore and not state.staging:
            severity = _ERROR
            summary = f"Policy {name} is paused since the restore, so it makes no backups."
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
            Kind.DATABASE_WITHOUT_POLICY, name, _WARNING, f"Database {name} is in no policy, so it gets no backups.",
            "Add it to a policy: see `quiesce policies update --help`. If it needs no backup, add it to the setting "
            "`databases_without_backup` of all coordinators, and restart them.",
        )  # fmt: skip


def _check_archive(policy: BackupPolicy, state: HealthState) -> Iterator[Condition]:
    name = policy.spec.name
    archive = state.archive
    if archive is None or policy.paused or state.diverged_archive:
        return
    delay_ms = archive.compute_delay_ms(state.now_ms)
    error = state.upkeep.get_worst(WorkKey(WorkKind.ARCHIVE)).error
    if error or delay_ms > _ARCHIVE_DELAY_WARNING_MS:
        since = format_time(state.now_ms - delay_ms)
        remedy = "Check that a coordinator leads, and that the repository keeps up with the writes."
        if error:
            remedy = "Check the repository, and correct the cause. The archiver retries, but fails until then."
        yield Condition(
            Kind.ARCHIVE_BEHIND, name, _ERROR if delay_ms > _ARCHIVE_DELAY_ERROR_MS else _WARNING,
            f"The archive of policy {name} is {format_duration(delay_ms // 1000)} behind: it ends at {since}.",
            f"{remedy} If the change log becomes full, the archive gets a gap.", detail=error,
        )  # fmt: skip


def _check_copies(policy: BackupPolicy, results: UpkeepResults, now_ms: int) -> Iterator[Condition]:
    name = policy.spec.name
    schedule = policy.get_schedule(RunKind.BACKUP)
    for repository in policy.spec.copy_to:
        copies = policy.get_copy_state(repository)
        result = results.get_copy_result(policy, repository)
        # Later backups must not move the time since which the repository is behind.
        next_due_ms = schedule.find_next_ms(copies.last_success_ms or policy.backups.since_ms)
        behind_ms = now_ms - min(policy.backups.last_success_ms, next_due_ms)
        is_late = policy.is_copy_behind(repository) and behind_ms > _MAX_COPY_DELAY_MS
        if result.failures or result.is_waiting or is_late:
            is_about_changes = policy.spec.continuous_ms and not policy.is_copy_behind(repository)
            subject = f"changes of policy {name} are" if is_about_changes else f"snapshot of policy {name} is"
            yield Condition(
                Kind.COPY_BEHIND, f"{name}/{repository}",
                _ERROR if result.failures > schedule.retry.attempts else _WARNING,
                f"The newest {subject} not copied to repository {repository}.",
                "Correct the cause. The copy is tried again by itself, and after each backup.",
                format_run_command(policy), result.error,
            )  # fmt: skip


def _check_drills(policy: BackupPolicy, now_ms: int) -> Iterator[Condition]:
    name = policy.spec.name
    drills = policy.drills
    command = f"quiesce drill --policy {name}"
    verified_ms = drills.last_success_ms if drills else 0
    if drills is not None and drills.table.failures:
        repository = policy.repositories[0]
        full_backup = ["quiesce", "backup", "--full", "--repository", repository]
        yield Condition(
            Kind.DRILL_FAILED, name, _ERROR, f"The last test restore of policy {name} failed.",
            f"Correct the cause. If the snapshot is damaged, run `{shlex.join(full_backup)}`, and then "
            f"`{format_run_command(policy)}`. Test again.",
            command, drills.last_error,
        )  # fmt: skip
        return
    if policy.spec.HasField("drill"):
        is_overdue = policy.compute_overdue_ms(RunKind.DRILL, now_ms) > _MAX_DRILL_DELAY_MS
        remedy = "Run one now."
    else:
        is_overdue = verified_ms < now_ms - _MAX_DRILL_AGE_MS
        remedy = f"Run one now. To schedule them: `quiesce policies update {name} --drill-every 7d`"
    if is_overdue and policy.last_snapshot_id:
        if verified_ms:
            summary = f"The last test restore of policy {name} was {format_age(now_ms - verified_ms)}."
        else:
            summary = f"No test restore has verified a snapshot of policy {name}."
        yield Condition(Kind.DRILL_OVERDUE, name, _WARNING, summary, remedy, command)


# --- Repositories


def _check_waiting_backup(state: HealthState, status: RepositoryStatus) -> Iterator[Condition]:
    """The probes of the coordinator may succeed while only uploads fail, or only the requests of a node."""
    for job in state.backups:
        wait = job.progress.repository_wait
        if job.repository == status.address and wait.problem and wait.elapsed_ms >= _REPORTED_OUTAGE_MS:
            summary = f"Backup {job.id} is waiting for repository {status.name}."
            remedy = f"The backup continues if the outage ends soon. The cause is: {wait.problem}."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _WARNING, summary, remedy)


def _is_left_behind(state: HealthState, repository: RepositoryStatus) -> bool:
    """Return whether a present or former standby has a repository only because its primary had it."""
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
    for status in state.repositories:
        if not status.error_reason:
            yield from _check_waiting_backup(state, status)
            continue
        error = reasons.build_error_from_reason(status.error_reason, dict(status.error_fields))
        if _is_left_behind(state, status):
            yield Condition(
                Kind.REPOSITORY_UNUSABLE, status.name, _WARNING,
                f"Repository {status.name} cannot be used, but this cluster does not need it now.",
                "If it was lost with the other site, follow docs/runbooks/failover.md. Otherwise repair it.",
                detail="" if isinstance(error, RepositoryMissing) else _get_error_detail(error),
            )  # fmt: skip
        elif isinstance(error, RepositoryStalled):
            summary = f"Repository {status.name} does not answer."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _ERROR, summary, error.message())
        elif not isinstance(error, RepositoryMissing) or status.expected.id:
            summary = f"Repository {status.name} cannot be used."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _ERROR, summary, error.message())
        elif status.expected.encrypted:
            # The first backup or copy creates only a plain repository.
            summary = f"Repository {status.name} does not exist yet."
            yield Condition(Kind.REPOSITORY_UNUSABLE, status.name, _WARNING, summary, error.message())
    for name, space in state.spaces.items():
        if space.free < _MIN_FREE_FRACTION * space.total:
            yield Condition(
                Kind.REPOSITORY_LOW, name, _WARNING, f"The disk of repository {name} is nearly full.",
                "Free some space, use a larger disk, or keep fewer snapshots: docs/guide/retention.md"
                + _describe_window_space(state, name),
                detail=f"{format_size(space.free)} of {format_size(space.total)} free",
            )  # fmt: skip


def _describe_window_space(state: HealthState, repository: str) -> str:
    """Return advice about the recovery window in a repository, if it has one. No --keep-… rule frees that space."""
    for spec in (policy.spec for policy in state.policies or ()):
        if spec.continuous_ms and repository in list_repository_names(spec):
            return (
                f". The recovery window of policy {spec.name} keeps {format_duration(spec.continuous_ms / 1000)} of "
                "changes, and their snapshots. To shorten it, see `--continuous` in `quiesce policies update --help`."
            )
    return ""


def _check_recovery_kit(state: HealthState) -> Iterator[Condition]:
    statuses = [status for status in state.repositories if status.HasField("kits")]
    receipts = [receipt for status in statuses for receipt in status.kits.receipts]
    if not receipts and not any(status.actual.encrypted for status in statuses):
        return
    # A repository of another cluster has the receipt of that cluster's kit, too.
    latest_receipt = max(receipts, key=lambda receipt: (receipt.has_authority, receipt.written_ms), default=None)
    file = latest_receipt.file if latest_receipt else ""
    remedy = "Write the kit again."
    for status in statuses:
        name = status.name
        command = format_write_command(file, [f"{name}={status.address}"])
        if not status.kits.receipts:
            summary = f"Repository {name} is in no recovery kit."
        elif not any(receipt.has_keys for receipt in status.kits.receipts):
            summary = f"The keys of repository {name} have changed since the recovery kit was written."
            command = format_write_command(file)
        elif not any(receipt.has_keys and receipt.has_address for receipt in status.kits.receipts):
            summary = f"The recovery kit has another address for repository {name}."
        else:
            continue
        yield Condition(Kind.KIT_OUTDATED, name, _WARNING, summary, remedy, command)
    if latest_receipt is None or latest_receipt.has_authority:
        return
    if state.is_standby and not state.staging:
        # A kit with the standby's authority would only hide that the sites differ.
        yield Condition(
            Kind.KIT_OUTDATED, "", _WARNING,
            "The standby does not trust the same certificate authorities as the recovery kit.",
            "After a failover, applications may refuse this cluster, and the old primary may keep accepting writes. "
            "Give both sites the same authority: docs/guide/standby-certificates.md",
        )  # fmt: skip
    else:
        yield Condition(
            Kind.KIT_OUTDATED, "", _WARNING,
            "The recovery kit does not have the certificate authority that the coordinator trusts.",
            f"Copy the current ca.crt to all daemons. {remedy} If it does not know the directory of ca.key, add "
            "--certs.",
            format_write_command(file),
        )  # fmt: skip


# A standby makes no backups. Its primary reports these.
_BACKUP_RULES = (_check_policies, _check_paused_policies, _check_database_coverage, check_windows)
_RULES = (
    _check_cluster,
    _check_coordinators,
    check_standby,
    check_expected_standbys,
    check_demotion,
    *_BACKUP_RULES,
    _check_members,
    check_stores,
    _check_disks,
    _check_repositories,
    check_inventories,
    _check_certificates,
    _check_sas_tokens,
    _check_clocks,
    _check_change_time,
    _check_versions,
    _check_recovery_kit,
)
