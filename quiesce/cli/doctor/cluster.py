"""Checks of a running cluster. They use only what its nodes and a coordinator report to any client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import TypeVar

from quiesce import __version__
from quiesce.cli.doctor import DoctorCheck, Problem, Severity, failure, warning
from quiesce.cli.texts import duplicate_text
from quiesce.client import AsyncClient, Backups, Policies, Snapshots
from quiesce.errors import NoAnswer, NotAllowed, NotAuthenticated, QuiesceError, RepositoryMissing, from_reason
from quiesce.facts import certificate_expires_soon, cluster_level, why_held_back
from quiesce.text import DAY_MS, ago_text, clock_ms, duration_text, nodes_text, protection_text, size_text, time_text
from quiesce.v1.backup_pb2 import Job
from quiesce.v1.database_pb2 import Database
from quiesce.v1.node_pb2 import Member, NodeStatus, ServingState
from quiesce.v1.policy_pb2 import Policy
from quiesce.v1.snapshot_pb2 import RepositoryStatus

Result = TypeVar("Result")
# A coordinator that takes over needs longer, but a user waits for this command.
_ANSWER_S = 5.0
# Clocks that NTP synchronizes differ by milliseconds.
_CLOCKS_DIFFER_MS = 1_000
# Daemons refuse each other's tokens if their clocks differ by more.
_TOKENS_FAIL_MS = 300_000
# Small corrections of the clocks leave log time a little ahead. That is not worth a warning.
_LOG_TIME_AHEAD_MS = 60_000
# Monthly restore drills are recent enough.
_VERIFIED_MS = 35 * DAY_MS
# A run that starts this much later than planned is late.
_LATE_MS = 10 * 60_000


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far the clock of a node is ahead of this machine's, and by how much this value may be wrong."""

    ms: float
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
    def answers(self) -> dict[int, NodeStatus]:
        """The states of the nodes that answered, by node id."""
        return {member.node_id: status for member, status in self.nodes if isinstance(status, NodeStatus)}


async def ask_cluster(cluster: str, coordinator: str) -> ClusterView:
    """Ask all nodes and a coordinator at the same time. Takes about five seconds at most."""
    clocks: dict[int, ClockOffset] = {}

    async def ask(client: AsyncClient, member: Member) -> tuple[Member, NodeStatus | QuiesceError]:
        status = await _answer(client.admin.status(member.address), member.address)
        if isinstance(status, NodeStatus):
            # The first call also opened the connection. The second one is quick, so its time says more.
            began_ms = clock_ms()
            again = await _answer(client.admin.status(member.address), member.address)
            ended_ms = clock_ms()
            if isinstance(again, NodeStatus) and again.clock_ms:
                middle, half = (began_ms + ended_ms) / 2, (ended_ms - began_ms) / 2
                clocks[member.node_id] = ClockOffset(again.clock_ms - middle, half)
        return member, status

    async def ask_nodes() -> Sequence[tuple[Member, NodeStatus | QuiesceError]] | QuiesceError:
        async with AsyncClient(cluster, timeout_s=_ANSWER_S, name="quiesce doctor") as client:
            found = await _answer(client.admin.members(), cluster)
            if isinstance(found, QuiesceError):
                return found
            members = sorted(found.members, key=lambda member: member.node_id)
            return await asyncio.gather(*(ask(client, member) for member in members))

    async def ask_databases() -> Sequence[Database] | QuiesceError:
        async with AsyncClient(cluster, timeout_s=_ANSWER_S, name="quiesce doctor") as client:
            return await _answer(client.list_databases(), cluster)

    async with (
        Policies(coordinator, timeout_s=_ANSWER_S) as policies,
        Backups(coordinator) as backups,
        Snapshots(coordinator) as snapshots,
    ):
        nodes, databases, scheduled, jobs, repositories = await asyncio.gather(
            ask_nodes(),
            ask_databases(),
            _answer(policies.list(), coordinator),
            _answer(backups.list(limit=100), coordinator),
            _answer(snapshots.list_repositories(), coordinator),
        )
    error = nodes if isinstance(nodes, QuiesceError) else None
    return ClusterView(
        now_ms=clock_ms(),
        nodes=() if isinstance(nodes, QuiesceError) else nodes,
        error=error,
        clocks=clocks,
        coordinator=coordinator,
        policies=scheduled,
        repositories=repositories,
        jobs=jobs,
        databases=databases,
    )


async def _answer(call: Awaitable[Result], addresses: str) -> Result | QuiesceError:
    """Return the answer of a call or its error, after _ANSWER_S at most."""
    try:
        async with asyncio.timeout(_ANSWER_S):
            return await call
    except TimeoutError:
        return NoAnswer(addresses=addresses, seconds=_ANSWER_S, detail="no answer")
    except QuiesceError as error:
        return error


def _reason(error: QuiesceError) -> str:
    """Return why there was no answer. The whole message also has general advice."""
    return (error.fields.get("detail") or error.message()).rstrip(".")


def check_members(view: ClusterView) -> Iterator[Problem]:
    """Find members that do not answer or do not serve, and a cluster without a leader."""
    if isinstance(view.error, NotAuthenticated):
        yield failure(f"The cluster refuses you: {_reason(view.error)}", "Log in: quiesce login NAME")
        return
    if view.error is not None:
        yield failure(
            f"The cluster does not answer: {_reason(view.error)}",
            "Check the addresses (`quiesce context`), that the nodes run, and that their ports are open.",
        )
        return
    for member, status in view.nodes:
        if isinstance(status, QuiesceError):
            yield failure(
                f"Node {member.node_id} at {member.address} does not answer: {_reason(status)}",
                "Start it, or open its port. If its machine is lost, replace it: docs/guide/membership.md",
            )
        elif member.node_id in status.diverged_nodes:
            yield failure(
                f"Node {member.node_id} has other records than the majority, and serves no reads",
                "Replace it: docs/guide/verification.md",
            )
        elif status.serving != ServingState.SERVING_STATE_SERVING and not status.HasField("lease"):
            why = status.history[-1].reason if status.history else "it has no leader"
            yield warning(
                f"Node {member.node_id} does not serve clients: {why}",
                "Wait a minute. If this remains, read the log of the node.",
            )
    if not any(status.leader_id for status in view.answers.values()):
        yield failure(
            "No node is the leader, so the cluster accepts no writes",
            "Start more nodes: a majority must run. If too many are lost: docs/guide/disaster.md",
        )


def check_internal_ports(view: ClusterView) -> Iterator[Problem]:
    """Find nodes that answer clients, but not the leader. Usually a firewall blocks their internal port."""
    if not any(status.leader_id == node for node, status in view.answers.items()):
        yield warning("Only the leader knows which nodes it reaches, and no leader answers", "Check the members first.")
    for leader, status in view.answers.items():
        if status.leader_id != leader:
            continue
        for member in status.members:
            if member.node_id != leader and member.node_id in view.answers and not member.active:
                yield failure(
                    f"Node {member.node_id} answers this machine, but not node {leader}",
                    f"Open port {member.internal_port} of node {member.node_id} for the other nodes.",
                )


def check_clocks(view: ClusterView) -> Iterator[Problem]:
    """Find clocks that differ from the others. This machine takes part, because two clocks have no majority.

    Also find log time that is ahead of the clocks. It may be behind, because only commands advance it.
    """
    clocks = {f"node {node}": clock for node, clock in view.clocks.items()} | {"this machine": ClockOffset(0, 0)}
    middle = median(clock.ms for clock in clocks.values())
    for name, clock in clocks.items():
        ahead_ms = clock.ms - middle
        least_ms = abs(ahead_ms) - clock.error_ms
        if least_ms > _CLOCKS_DIFFER_MS:
            refused = least_ms > _TOKENS_FAIL_MS
            yield Problem(
                Severity.ERROR if refused else Severity.WARNING,
                f"The clock of {name} is {duration_text(abs(ahead_ms) / 1000)} {'ahead' if ahead_ms > 0 else 'behind'}"
                + (", and other daemons may refuse its calls" if refused else ""),
                "Synchronize the clocks of all machines with NTP, for example with chrony.",
            )
    log_time_ms = max((status.log_time_ms for status in view.answers.values()), default=0)
    if (ahead_ms := log_time_ms - (view.now_ms + middle)) > _LOG_TIME_AHEAD_MS:
        yield warning(
            f"Log time is {duration_text(ahead_ms / 1000)} ahead of the clocks, so most clocks were wrong in the past",
            "Look for snapshots with times in the future: quiesce snapshots. Retention keeps them, so delete them by "
            "hand. New snapshots have the right time. Log time cannot go back, and the cluster works with it.",
        )


def check_versions(view: ClusterView) -> Iterator[Problem]:
    """Find nodes with different versions, and a level that does not rise."""
    versions: dict[str, list[int]] = {}
    for node, status in view.answers.items():
        versions.setdefault(status.version, []).append(node)
    if len(versions) > 1:
        listed = ", ".join(f"{version} on {nodes_text(nodes)}" for version, nodes in sorted(versions.items()))
        yield warning(f"The nodes have different versions: {listed}", "Finish the upgrade: docs/guide/upgrades.md")
    elif versions and __version__ not in versions:
        yield warning(
            f"This command has version {__version__}, and the nodes have {next(iter(versions))}",
            "Use the version of the nodes. A node refuses requests that it does not know.",
        )
    level, supported = cluster_level(view.nodes)
    if why := why_held_back(level, supported, view.answers):
        yield warning(why.partition(". ")[0], "When the upgrade is complete: quiesce nodes level --rise")


def check_free_space(view: ClusterView) -> Iterator[Problem]:
    """Find nodes whose disks are full, or soon will be."""
    for node, status in view.answers.items():
        free, reserve = status.disk.free_bytes, status.disk.reserve_bytes
        if status.disk.full or free < 2 * reserve:
            yield Problem(
                Severity.ERROR if status.disk.full else Severity.WARNING,
                f"The disk of node {node} has {size_text(free)} free, and the node reserves {size_text(reserve)}"
                + (", so it accepts no writes" if status.disk.full else ""),
                "Free some space, or use a larger disk: docs/guide/disks.md",
            )


def check_certificate_ends(view: ClusterView) -> Iterator[Problem]:
    """Find nodes whose certificates expire soon."""
    for node, status in view.answers.items():
        if certificate_expires_soon(status, view.now_ms):
            yield warning(
                f"The certificate of node {node} expires at {time_text(status.certificate_expires_ms)}",
                f"Issue it again (`quiesce certs issue node-{node}`), and copy it to the node.",
            )


def check_indexes(view: ClusterView) -> Iterator[Problem]:
    """Find unique indexes whose rebuild has met a duplicate key."""
    if isinstance(view.databases, QuiesceError):
        yield warning(
            f"The indexes are not checked: {_reason(view.databases)}", "Correct this, and run the doctor again."
        )
        return
    for database in view.databases:
        for name, rebuild in sorted(database.rebuilds.items()):
            if rebuild.failure:
                yield failure(
                    f"In the unique index {name} of database {database.name}, {duplicate_text(rebuild)}. "
                    "Snapshots restore only without this index",
                    "Change or delete one of the two records. The rebuild of the index then continues by itself.",
                )


def check_coordinator(view: ClusterView) -> Iterator[Problem]:
    """Find out whether a coordinator answers. Without one there are no backups."""
    if isinstance(view.policies, NotAllowed):
        yield warning("Your user may not see the backups", "Ask for the role `monitor`.")
    elif isinstance(view.policies, QuiesceError):
        yield failure(
            f"No coordinator answers at {view.coordinator}, so there are no backups: {_reason(view.policies)}",
            "Start a coordinator (docs/guide/coordinator.md), or give its address with --coordinator.",
        )


def check_policies(view: ClusterView) -> Iterator[Problem]:
    """Find data without a recent backup that was proven by a test restore."""
    if isinstance(view.policies, QuiesceError):
        yield warning("The policies are not known", "Solve the problem with the coordinator first.")
        return
    if not view.policies:
        yield failure(
            "No backup is scheduled",
            'Create a policy: quiesce policies create nightly --cron "30 2 * * *" --drill-cron "0 4 * * 0"',
        )
    for policy in view.policies:
        yield from _check_policy(policy, view.now_ms)


def _check_policy(policy: Policy, now_ms: int) -> Iterator[Problem]:
    name = policy.spec.name
    if policy.paused:
        yield warning(f"Policy {name} is paused", f"quiesce policies resume {name}")
    if policy.failures:
        yield failure(f"The last backup of policy {name} failed: {policy.last_error}", f"quiesce policies show {name}")
    elif 0 < policy.next_ms < now_ms - _LATE_MS:
        yield failure(
            f"A backup of policy {name} is due since {time_text(policy.next_ms)}", f"quiesce policies show {name}"
        )
    elif not policy.last_success_ms:
        yield warning(f"Policy {name} has made no snapshot yet", f"Try it now: quiesce policies run {name}")
        return
    if policy.drill.failures:
        yield failure(
            f"The last test restore of policy {name} failed: {policy.drill.last_error}", "docs/guide/drills.md"
        )
    elif policy.last_verified_ms < now_ms - _VERIFIED_MS:
        last = ago_text(now_ms - policy.last_verified_ms) if policy.last_verified_ms else "never"
        yield warning(
            f"The last successful test restore of policy {name}: {last}",
            f"quiesce drills run --policy {name}, and schedule it: quiesce policies update {name} --drill-every 7d",
        )


def check_repositories(view: ClusterView) -> Iterator[Problem]:
    """Show the protection of each repository, and find those that the coordinator refuses."""
    if isinstance(view.repositories, QuiesceError):
        yield warning("The repositories are not known", _reason(view.repositories))
        return
    for status in view.repositories:
        if not status.error_reason:
            protection = protection_text(status.actual.encrypted, status.actual.lock_days)
            yield Problem(Severity.OK, f"Repository {status.name} is {protection}", "")
            continue
        error = from_reason(status.error_reason, dict(status.error_fields))
        if isinstance(error, RepositoryMissing) and not status.expected.id:
            text = f"Repository {status.name} does not exist yet"
            # The first backup or copy creates only a plain repository.
            yield warning(text, error.message()) if status.expected.encrypted else Problem(Severity.OK, text, "")
        else:
            yield failure(f"Repository {status.name} cannot be used", error.message())


CLUSTER_CHECKS = (
    DoctorCheck("members", check_members, "All nodes answer, and one is the leader."),
    DoctorCheck("ports", check_internal_ports, "The leader reaches all nodes that answer."),
    DoctorCheck("clocks", check_clocks, "All clocks agree within a second."),
    DoctorCheck("versions", check_versions, "All nodes have the same version."),
    DoctorCheck("disks", check_free_space, "All nodes have enough free space."),
    DoctorCheck("certificates", check_certificate_ends, "No certificate expires within 30 days."),
    DoctorCheck("indexes", check_indexes, "No index that you may read reports a duplicate key."),
    DoctorCheck("coordinator", check_coordinator, "A coordinator answers."),
    DoctorCheck("backups", check_policies, "All policies have recent snapshots, and test restores succeed."),
    DoctorCheck("repositories", check_repositories, "The coordinator has no repository."),
)
