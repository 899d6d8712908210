"""Checks of a running cluster. They use only what its nodes and a coordinator report to any client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import TypeVar

from quiesce import __version__
from quiesce.client import AsyncBackups, AsyncClient, AsyncPolicies, AsyncSnapshots
from quiesce.errors import (
    NoAnswer,
    NotAllowed,
    NotAuthenticated,
    QuiesceError,
    RepositoryMissing,
    build_error_from_reason,
)
from quiesce.text import (
    DAY_MS,
    clock_ms,
    format_age,
    format_duration,
    format_node_ids,
    format_protection,
    format_size,
    format_time,
)
from quiesce.v1.backup_pb2 import Job
from quiesce.v1.database_pb2 import Database
from quiesce.v1.node_pb2 import Member, NodeStatus, ServingState
from quiesce.v1.policy_pb2 import Policy
from quiesce.v1.snapshot_pb2 import RepositoryStatus
from quiesce_core.repository.recovery_kit import format_write_command
from quiesce_tools.cli.doctor import DoctorCheck, Problem, Severity, make_error, make_warning
from quiesce_tools.cli.formatting import format_duplicate_key
from quiesce_tools.cli.options import find_credentials
from quiesce_tools.json_forms import explain_blocked_level, get_cluster_levels, is_certificate_expiring

Result = TypeVar("Result")
# A coordinator that takes over needs longer, but a user waits for this command.
_RESPONSE_TIMEOUT_S = 5.0
# Clocks that NTP synchronizes differ by milliseconds.
_CLOCK_SKEW_WARNING_MS = 1_000
# Daemons refuse each other's tokens if their clocks differ by more.
_CLOCK_SKEW_ERROR_MS = 300_000
# Small corrections of the clocks leave log time a little ahead. That is not worth a warning.
_MAX_LOG_TIME_AHEAD_MS = 60_000
# Monthly restore drills are recent enough.
_MAX_DRILL_AGE_MS = 35 * DAY_MS
# A run that starts this much later than planned is late.
_MAX_RUN_DELAY_MS = 10 * 60_000


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far the clock of a node is ahead of this machine's, and by how much this value may be wrong."""

    offset_ms: float
    error_ms: float


@dataclass(frozen=True, slots=True)
class ClusterView:
    """What a cluster and its coordinators answered. An error stands for a missing answer."""

    now_ms: int
    # Each member with its state or its error.
    nodes: Sequence[tuple[Member, NodeStatus | QuiesceError]] = ()
    # Why the members are not known.
    error: QuiesceError | None = None
    # By node id.
    clocks: dict[int, ClockOffset] = field(default_factory=dict)
    coordinator: str = ""
    policies: Sequence[Policy] | QuiesceError = ()
    jobs: Sequence[Job] | QuiesceError = ()
    repositories: Sequence[RepositoryStatus] | QuiesceError = ()
    databases: Sequence[Database] | QuiesceError = ()

    @property
    def statuses(self) -> dict[int, NodeStatus]:
        """The states of the nodes that answered, by node id."""
        return {member.node_id: status for member, status in self.nodes if isinstance(status, NodeStatus)}


async def fetch_cluster_view(cluster: str, coordinator: str) -> ClusterView:
    """Ask all nodes and a coordinator at the same time. Takes about five seconds at most."""
    clocks: dict[int, ClockOffset] = {}

    async def fetch_node_status(client: AsyncClient, member: Member) -> tuple[Member, NodeStatus | QuiesceError]:
        status = await _await_response_or_error(client.admin.status(member.address), member.address)
        if isinstance(status, NodeStatus):
            # The first call also opened the connection. The second one is quick, so its time says more.
            began_ms = clock_ms()
            second_status = await _await_response_or_error(client.admin.status(member.address), member.address)
            ended_ms = clock_ms()
            if isinstance(second_status, NodeStatus) and second_status.clock_ms:
                midpoint_ms, half_round_trip_ms = (began_ms + ended_ms) / 2, (ended_ms - began_ms) / 2
                clocks[member.node_id] = ClockOffset(second_status.clock_ms - midpoint_ms, half_round_trip_ms)
        return member, status

    async def fetch_node_statuses() -> Sequence[tuple[Member, NodeStatus | QuiesceError]] | QuiesceError:
        async with AsyncClient(
            cluster, timeout_s=_RESPONSE_TIMEOUT_S, name="quiesce doctor", **find_credentials(cluster)
        ) as client:
            member_list = await _await_response_or_error(client.admin.members(), cluster)
            if isinstance(member_list, QuiesceError):
                return member_list
            members = sorted(member_list.members, key=lambda member: member.node_id)
            return await asyncio.gather(*(fetch_node_status(client, member) for member in members))

    async def fetch_databases() -> Sequence[Database] | QuiesceError:
        async with AsyncClient(
            cluster, timeout_s=_RESPONSE_TIMEOUT_S, name="quiesce doctor", **find_credentials(cluster)
        ) as client:
            return await _await_response_or_error(client.list_databases(), cluster)

    async with (
        AsyncPolicies(coordinator, timeout_s=_RESPONSE_TIMEOUT_S, **find_credentials(coordinator)) as policies,
        AsyncBackups(coordinator, **find_credentials(coordinator)) as backups,
        AsyncSnapshots(coordinator, **find_credentials(coordinator)) as snapshots,
    ):
        nodes, databases, policy_list, jobs, repositories = await asyncio.gather(
            fetch_node_statuses(),
            fetch_databases(),
            _await_response_or_error(policies.list(), coordinator),
            _await_response_or_error(backups.list(limit=100), coordinator),
            _await_response_or_error(snapshots.list_repositories(), coordinator),
        )
    error = nodes if isinstance(nodes, QuiesceError) else None
    return ClusterView(
        now_ms=clock_ms(),
        nodes=() if isinstance(nodes, QuiesceError) else nodes,
        error=error,
        clocks=clocks,
        coordinator=coordinator,
        policies=policy_list,
        repositories=repositories,
        jobs=jobs,
        databases=databases,
    )


async def _await_response_or_error(call: Awaitable[Result], addresses: str) -> Result | QuiesceError:
    """Return the answer of a call or its error, after _RESPONSE_TIMEOUT_S at most."""
    try:
        async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
            return await call
    except TimeoutError:
        return NoAnswer(addresses=addresses, seconds=_RESPONSE_TIMEOUT_S, detail="no answer")
    except QuiesceError as error:
        return error


def _get_error_detail(error: QuiesceError) -> str:
    """Return why there was no answer. The whole message also has general advice."""
    return (error.fields.get("detail") or error.message()).rstrip(".")


def check_members(view: ClusterView) -> Iterator[Problem]:
    """Find members that do not answer or do not serve, and a cluster without a leader."""
    if isinstance(view.error, NotAuthenticated):
        yield make_error(f"The cluster refuses you: {_get_error_detail(view.error)}", "Log in: quiesce login NAME")
        return
    if view.error is not None:
        yield make_error(
            f"The cluster does not answer: {_get_error_detail(view.error)}",
            "Check the addresses (`quiesce context`), that the nodes run, and that their ports are open.",
        )
        return
    for member, status in view.nodes:
        if isinstance(status, QuiesceError):
            yield make_error(
                f"Node {member.node_id} at {member.address} does not answer: {_get_error_detail(status)}",
                "Start it, or open its port. If its machine is lost, replace it: docs/guide/membership.md",
            )
        elif member.node_id in status.diverged_nodes:
            yield make_error(
                f"Node {member.node_id} has other records than the majority, and serves no reads",
                "Replace it: docs/guide/verification.md",
            )
        elif status.serving != ServingState.SERVING_STATE_SERVING and not status.HasField("lease"):
            reason = status.history[-1].reason if status.history else "it has no leader"
            yield make_warning(
                f"Node {member.node_id} does not serve clients: {reason}",
                "Wait a minute. If this remains, read the log of the node.",
            )
    if not any(status.leader_id for status in view.statuses.values()):
        yield make_error(
            "No node is the leader, so the cluster accepts no writes",
            "Start more nodes: a majority must run. If too many are lost: docs/guide/disaster.md",
        )


def check_internal_ports(view: ClusterView) -> Iterator[Problem]:
    """Find nodes that answer clients, but not the leader. Usually a firewall blocks their internal port."""
    if not any(status.leader_id == node for node, status in view.statuses.items()):
        yield make_warning(
            "Only the leader knows which nodes it reaches, and no leader answers", "Check the members first."
        )
    for leader, status in view.statuses.items():
        if status.leader_id != leader:
            continue
        for member in status.members:
            if member.node_id != leader and member.node_id in view.statuses and not member.active:
                yield make_error(
                    f"Node {member.node_id} answers this machine, but not node {leader}",
                    f"Open port {member.internal_port} of node {member.node_id} for the other nodes.",
                )


def check_clocks(view: ClusterView) -> Iterator[Problem]:
    """Find clocks that differ from the others. This machine takes part, because two clocks have no majority.

    Also find log time that is ahead of the clocks. It may be behind, because only commands advance it.
    """
    clocks = {f"node {node}": clock for node, clock in view.clocks.items()} | {"this machine": ClockOffset(0, 0)}
    median_offset_ms = median(clock.offset_ms for clock in clocks.values())
    for name, clock in clocks.items():
        ahead_ms = clock.offset_ms - median_offset_ms
        min_skew_ms = abs(ahead_ms) - clock.error_ms
        if min_skew_ms > _CLOCK_SKEW_WARNING_MS:
            breaks_tokens = min_skew_ms > _CLOCK_SKEW_ERROR_MS
            yield Problem(
                Severity.ERROR if breaks_tokens else Severity.WARNING,
                f"The clock of {name} is {format_duration(abs(ahead_ms) / 1000)} "
                f"{'ahead' if ahead_ms > 0 else 'behind'}"
                + (", and other daemons may refuse its calls" if breaks_tokens else ""),
                "Synchronize the clocks of all machines with NTP, for example with chrony.",
            )
    log_time_ms = max((status.log_time_ms for status in view.statuses.values()), default=0)
    if (ahead_ms := log_time_ms - (view.now_ms + median_offset_ms)) > _MAX_LOG_TIME_AHEAD_MS:
        yield make_warning(
            f"Log time is {format_duration(ahead_ms / 1000)} ahead of the clocks, "
            "so most clocks were wrong in the past",
            "Look for snapshots with times in the future: quiesce snapshots. Retention keeps them, so delete them by "
            "hand. New snapshots have the right time. Log time cannot go back, and the cluster works with it.",
        )


def check_versions(view: ClusterView) -> Iterator[Problem]:
    """Find nodes with different versions, and a level that does not rise."""
    versions: dict[str, list[int]] = {}
    for node, status in view.statuses.items():
        versions.setdefault(status.version, []).append(node)
    if len(versions) > 1:
        version_list = ", ".join(
            f"{version} on {format_node_ids(nodes)}" for version, nodes in sorted(versions.items())
        )
        yield make_warning(
            f"The nodes have different versions: {version_list}", "Finish the upgrade: docs/guide/upgrades.md"
        )
    elif versions and __version__ not in versions:
        yield make_warning(
            f"This command has version {__version__}, and the nodes have {next(iter(versions))}",
            "Use the version of the nodes. A node refuses requests that it does not know.",
        )
    level, supported = get_cluster_levels(view.nodes)
    if reason := explain_blocked_level(level, supported, view.statuses):
        yield make_warning(reason.partition(". ")[0], "When the upgrade is complete: quiesce nodes level --rise")


def check_free_space(view: ClusterView) -> Iterator[Problem]:
    """Find nodes whose disks are full, or soon will be."""
    for node, status in view.statuses.items():
        free, reserve = status.disk.free_bytes, status.disk.reserve_bytes
        if status.disk.full or free < 2 * reserve:
            yield Problem(
                Severity.ERROR if status.disk.full else Severity.WARNING,
                f"The disk of node {node} has {format_size(free)} free, and the node reserves {format_size(reserve)}"
                + (", so it accepts no writes" if status.disk.full else ""),
                "Free some space, or use a larger disk: docs/guide/disks.md",
            )


def check_certificate_expiry(view: ClusterView) -> Iterator[Problem]:
    """Find nodes whose certificates expire soon."""
    for node, status in view.statuses.items():
        if is_certificate_expiring(status, view.now_ms):
            yield make_warning(
                f"The certificate of node {node} expires at {format_time(status.certificate_expires_ms)}",
                f"Issue it again (`quiesce certs issue node-{node}`), and copy it to the node.",
            )


def check_indexes(view: ClusterView) -> Iterator[Problem]:
    """Find unique indexes whose rebuild has met a duplicate key."""
    if isinstance(view.databases, QuiesceError):
        yield make_warning(
            f"The indexes are not checked: {_get_error_detail(view.databases)}",
            "Correct this, and run the doctor again.",
        )
        return
    for database in view.databases:
        for name, rebuild in sorted(database.rebuilds.items()):
            if rebuild.failure:
                yield make_error(
                    f"In the unique index {name} of database {database.name}, {format_duplicate_key(rebuild)}. "
                    "Snapshots restore only without this index",
                    "Change or delete one of the two records. The rebuild of the index then continues by itself.",
                )


def check_coordinator(view: ClusterView) -> Iterator[Problem]:
    """Find out whether a coordinator answers. Without one there are no backups."""
    if isinstance(view.policies, NotAllowed):
        yield make_warning("Your user may not see the backups", "Ask for the role `monitor`.")
    elif isinstance(view.policies, QuiesceError):
        yield make_error(
            f"No coordinator answers at {view.coordinator}, so there are no backups: "
            f"{_get_error_detail(view.policies)}",
            "Start a coordinator (docs/guide/coordinator.md), or give its address with --coordinator.",
        )


def check_policies(view: ClusterView) -> Iterator[Problem]:
    """Find data without a recent backup that was proven by a test restore."""
    if isinstance(view.policies, QuiesceError):
        yield make_warning("The policies are not known", "Solve the problem with the coordinator first.")
        return
    if not view.policies:
        yield make_error(
            "No backup is scheduled",
            'Create a policy: quiesce policies create nightly --cron "30 2 * * *" --drill-cron "0 4 * * 0"',
        )
    for policy in view.policies:
        yield from _check_policy(policy, view.now_ms)


def _check_policy(policy: Policy, now_ms: int) -> Iterator[Problem]:
    name = policy.spec.name
    if policy.paused:
        yield make_warning(f"Policy {name} is paused", f"quiesce policies resume {name}")
    if policy.failures:
        yield make_error(
            f"The last backup of policy {name} failed: {policy.last_error}", f"quiesce policies show {name}"
        )
    elif 0 < policy.next_ms < now_ms - _MAX_RUN_DELAY_MS:
        yield make_error(
            f"A backup of policy {name} is due since {format_time(policy.next_ms)}", f"quiesce policies show {name}"
        )
    elif not policy.last_success_ms:
        yield make_warning(f"Policy {name} has made no snapshot yet", f"Try it now: quiesce policies run {name}")
        return
    if policy.drill.failures:
        yield make_error(
            f"The last test restore of policy {name} failed: {policy.drill.last_error}", "docs/guide/drills.md"
        )
    elif policy.last_verified_ms < now_ms - _MAX_DRILL_AGE_MS:
        last_drill = format_age(now_ms - policy.last_verified_ms) if policy.last_verified_ms else "never"
        yield make_warning(
            f"The last successful test restore of policy {name}: {last_drill}",
            f"quiesce drills run --policy {name}, and schedule it: quiesce policies update {name} --drill-every 7d",
        )


def check_repositories(view: ClusterView) -> Iterator[Problem]:
    """Show the protection of each repository, and find those that the coordinator refuses."""
    if isinstance(view.repositories, QuiesceError):
        yield make_warning("The repositories are not known", _get_error_detail(view.repositories))
        return
    for status in view.repositories:
        if not status.error_reason:
            protection = format_protection(status.actual.encrypted, status.actual.lock_days)
            remark = "" if status.actual.encrypted else ". Its snapshots contain no users"
            yield Problem(Severity.OK, f"Repository {status.name} is {protection}{remark}", "")
            continue
        error = build_error_from_reason(status.error_reason, dict(status.error_fields))
        if isinstance(error, RepositoryMissing) and not status.expected.id:
            text = f"Repository {status.name} does not exist yet"
            # The first backup or copy creates only a plain repository.
            yield make_warning(text, error.message()) if status.expected.encrypted else Problem(Severity.OK, text, "")
        else:
            yield make_error(f"Repository {status.name} cannot be used", error.message())


def check_recovery_kit(view: ClusterView) -> Iterator[Problem]:
    """Find repositories, keys and certificate authorities that the recovery kit lacks."""
    statuses = [] if isinstance(view.repositories, QuiesceError) else view.repositories
    statuses = [status for status in statuses if status.HasField("kits")]
    receipts = [receipt for status in statuses for receipt in status.kits.receipts]
    if not receipts and not any(status.actual.encrypted for status in statuses):
        yield Problem(Severity.OK, "No repository is known to be encrypted, so no recovery kit is required", "")
        return
    # A repository of another cluster has the receipt of that cluster's kit, too.
    latest_receipt = max(receipts, key=lambda receipt: (receipt.has_authority, receipt.written_ms), default=None)
    file = latest_receipt.file if latest_receipt else ""
    for status in statuses:
        command = format_write_command(file, [f"{status.name}={status.address}"])
        if not status.kits.receipts:
            yield make_warning(f"Repository {status.name} is in no recovery kit", command)
        elif not any(receipt.has_keys for receipt in status.kits.receipts):
            text = f"The keys of repository {status.name} have changed since the recovery kit was written"
            yield make_warning(text, format_write_command(file))
        elif not any(receipt.has_keys and receipt.has_address for receipt in status.kits.receipts):
            yield make_warning(f"The recovery kit has another address for repository {status.name}", command)
    if latest_receipt and not latest_receipt.has_authority:
        yield make_warning(
            "The recovery kit does not have the certificate authority that the coordinator trusts",
            f"Copy the current ca.crt to all daemons, and run `{format_write_command(file)}`. Add --certs with the "
            "directory of ca.key if the kit does not know it.",
        )


CLUSTER_CHECKS = (
    DoctorCheck("members", check_members, "All nodes answer, and one is the leader."),
    DoctorCheck("ports", check_internal_ports, "The leader reaches all nodes that answer."),
    DoctorCheck("clocks", check_clocks, "All clocks agree within a second."),
    DoctorCheck("versions", check_versions, "All nodes have the same version."),
    DoctorCheck("disks", check_free_space, "All nodes have enough free space."),
    DoctorCheck("certificates", check_certificate_expiry, "No certificate expires within 30 days."),
    DoctorCheck("indexes", check_indexes, "No index that you may read reports a duplicate key."),
    DoctorCheck("coordinator", check_coordinator, "A coordinator answers."),
    DoctorCheck("backups", check_policies, "All policies have recent snapshots, and test restores succeed."),
    DoctorCheck("repositories", check_repositories, "The coordinator has no repository."),
    DoctorCheck("kit", check_recovery_kit, "The recovery kit is current."),
)
