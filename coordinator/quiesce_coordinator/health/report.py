"""The health report, which lists the conditions. Coordinators build it, and commands and the status page fetch it."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from quiesce.client import AsyncClient
from quiesce.client.connections import ConnectionPool, split_addresses
from quiesce.errors import DeadlineExceeded, InvalidRequest, NoAnswer, QuiesceError, Unavailable, WrongCluster
from quiesce.limits import CLIENT_TIMEOUT_S, STATUS_CONDITIONS
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.tasks import ask_all
from quiesce.v1.conditions_pb2 import GetHealthRequest, HealthReport
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import Condition
from quiesce_coordinator.health.state import HealthState, build_archive_status, build_standby_statuses, fetch_node_state


def build_report(state: HealthState, conditions: Sequence[Condition], *, leads: bool = False) -> HealthReport:
    """Convert a health state and its conditions to a protocol message.

    `leads` is True if the report comes from the leading coordinator.
    """
    # Any node can provide the cluster's id and name. They are empty if no node responded.
    status = next(iter(state.statuses.values()), NodeStatus())
    return HealthReport(
        conditions=[condition.to_message() for condition in conditions[:STATUS_CONDITIONS]],
        cluster_id=status.cluster_id,
        cluster_name=status.cluster_name,
        nodes=len(state.nodes),
        backup_replicas=[member.node_id for member, _ in state.nodes if member.backup_replica],
        coordinators=state.coordinators,
        leads=leads,
        last_success_ms=max((policy.backups.last_success_ms for policy in state.policies or ()), default=0),
        repositories=[
            RepositoryStatus(name=repository.name, actual=repository.actual, kits=repository.kits)
            for repository in state.repositories
            if not repository.error_reason
        ],
        archive=build_archive_status(state),
        replication=state.replication,
        standby_lag_ms=state.standby_lag_ms,
        expected_standbys=state.expected_standbys,
        standbys=build_standby_statuses(state),
    )


async def fetch_health(
    client: AsyncClient,
    cluster: str,
    coordinator: str,
    credentials: Credentials,
    *,
    refresh: bool,
    timeout_s: float = CLIENT_TIMEOUT_S,
    may_relay: bool = True,
) -> tuple[HealthReport, HealthState]:
    """Fetch the health report, preferably from the leading coordinator.

    If no coordinator of this cluster provides a report, build one locally. It contains that failure, and the
    conditions that can be derived from the nodes alone.

    Args:
        client: a client for the cluster.
        cluster: the comma-separated node addresses.
        coordinator: the comma-separated coordinator addresses. Empty if unknown.
        credentials: used to connect to the coordinators.
        refresh: whether the coordinator should read the state again instead of using its cache.
        timeout_s: how long to wait for the coordinators. One whose refresh is slower sends its previous report.
        may_relay: whether a node that this machine cannot reach is asked through another node.

    Returns:
        The report, and the state that this process read directly from the nodes.
    """
    state, answer = await asyncio.gather(
        fetch_node_state(client.admin, split_addresses(cluster), client.cluster_id, may_relay=may_relay),
        ask_coordinators(coordinator, credentials, GetHealthRequest(refresh=refresh), timeout_s),
    )
    cluster_id = build_report(state, ()).cluster_id
    error: QuiesceError
    if not isinstance(answer, HealthReport):
        error = answer
    elif cluster_id and answer.cluster_id not in ("", cluster_id):
        error = WrongCluster(actual=answer.cluster_id, expected=cluster_id)
    else:
        return answer, state

    # Unavailable alone does not prove that the coordinators are down: while the cluster has no leader, even a running
    # coordinator cannot verify a user's token.
    if isinstance(error, Unavailable) and (state.has_leader or error.never_sent):
        state = replace(state, leadership_error=error)
    else:
        state = replace(state, read_error=error)

    # Imported late, because the rules load the repository and X.509 code, which would slow every `quiesce status`.
    from quiesce_coordinator.health.rules import find_conditions

    return build_report(state, find_conditions(state)), state


async def ask_coordinators(
    addresses: str, credentials: Credentials, request: GetHealthRequest, timeout_s: float = CLIENT_TIMEOUT_S
) -> HealthReport | QuiesceError:
    """Request the health report from all coordinators concurrently, so that a hung one does not block the others.

    Return the leader's report as soon as it arrives. Failing that, return any report, or else the most useful error.
    """
    if not addresses:
        return InvalidRequest(detail="no coordinator address was specified")

    async def ask_coordinator(address: str) -> HealthReport:
        try:
            return await connections.call(address, rpc.Conditions.GetHealth.with_request(request), timeout_s)
        except Unavailable as error:
            error.fields["detail"] = f"{address}: {error.fields.get('detail')}"
            raise
        except DeadlineExceeded:
            detail = f"{address}: no answer within {timeout_s:g} s"
            raise NoAnswer(addresses=address, seconds=timeout_s, detail=detail) from None

    def is_from_leader(answer: HealthReport | QuiesceError) -> bool:
        return isinstance(answer, HealthReport) and answer.leads

    def rank_answer(answer: HealthReport | QuiesceError) -> tuple[bool, bool, bool]:
        # Prefer a rejection to Unavailable, because a rejection proves that a coordinator is running.
        return is_from_leader(answer), isinstance(answer, HealthReport), not isinstance(answer, Unavailable)

    async with ConnectionPool(credentials) as connections:
        answers = await ask_all(split_addresses(addresses), ask_coordinator, until=is_from_leader)
    return max(answers.values(), key=rank_answer)
