"""The report with the conditions: how a coordinator builds it, and how commands and the status page get it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from quiesce.client import AsyncClient
from quiesce.client.connections import ConnectionPool, split_addresses
from quiesce.errors import InvalidRequest, QuiesceError, Unavailable, WrongCluster
from quiesce.limits import STATUS_CONDITIONS
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.v1.conditions_pb2 import GetHealthRequest, HealthReport
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import Condition
from quiesce_coordinator.health.state import (
    HealthState,
    await_result_or_error,
    build_archive_status,
    build_standby_statuses,
    fetch_node_state,
)

# A coordinator answers after 7 s at most.
_REPORT_TIMEOUT_S = 8.0
# Each coordinator gets only one attempt. With the default of a second, a busy one would be reported as unreachable.
_CONNECT_TIMEOUT_MS = 4_000


def build_report(state: HealthState, conditions: Sequence[Condition], *, leads: bool = False) -> HealthReport:
    """Return the protocol message for a state and its conditions. `leads`: the observer is the leading coordinator."""
    status = next(iter(state.statuses.values()), NodeStatus())
    return HealthReport(
        conditions=[condition.to_message() for condition in conditions[:STATUS_CONDITIONS]],
        cluster_id=status.cluster_id,
        cluster_name=status.cluster_name,
        nodes=len(state.nodes),
        coordinators=state.coordinators,
        leads=leads,
        last_success_ms=max((policy.backups.last_success_ms for policy in state.policies or ()), default=0),
        repositories=[
            RepositoryStatus(name=repository.name, actual=repository.actual)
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
    client: AsyncClient, cluster: str, coordinator: str, credentials: Credentials, *, refresh: bool
) -> tuple[HealthReport, HealthState]:
    """Return the report of the leading coordinator, or else of another one. Takes ten seconds at most.

    If no coordinator answers, the report says so, and has the conditions that follow from the nodes' answers.

    Args:
        client: the cluster.
        cluster: the addresses of its nodes, separated by commas.
        coordinator: the addresses of the coordinators, likewise. Empty: they are not known.
        credentials: for the coordinators.
        refresh: see GetHealthRequest.

    Returns:
        The report, and what the nodes have answered this process.
    """
    state, report = await asyncio.gather(
        fetch_node_state(client.admin, split_addresses(cluster), client.cluster_id),
        _ask_coordinators(coordinator, credentials, GetHealthRequest(refresh=refresh)),
    )
    cluster_id = build_report(state, ()).cluster_id
    if isinstance(report, HealthReport):
        if not cluster_id or report.cluster_id in ("", cluster_id):
            return report, state
        report = WrongCluster(actual=report.cluster_id, expected=cluster_id)
    # Without a leader of the cluster, a coordinator that runs cannot check the token of a user.
    if isinstance(report, Unavailable) and (state.has_leader or report.never_sent):
        state = replace(state, leadership_error=report)
    else:
        state = replace(state, read_error=report)
    # Imported here, because the rules import the repository and X.509, which would slow each `quiesce status`.
    from quiesce_coordinator.health.rules import find_conditions

    return build_report(state, find_conditions(state)), state


async def _ask_coordinators(
    addresses: str, credentials: Credentials, request: GetHealthRequest
) -> HealthReport | QuiesceError:
    """Ask all coordinators at once, so that one that hangs causes no delay."""
    if not addresses:
        return InvalidRequest(detail="the address of a coordinator is missing")

    async def ask_coordinator(address: str) -> HealthReport | QuiesceError:
        call = connections.call(address, rpc.Conditions.GetHealth.with_request(request), 2 * _REPORT_TIMEOUT_S)
        answer = await await_result_or_error(call, address, _REPORT_TIMEOUT_S)
        if isinstance(answer, Unavailable):
            answer.fields["detail"] = f"{address}: {answer.fields.get('detail')}"
        return answer

    answers: list[HealthReport | QuiesceError] = []
    connections = ConnectionPool(credentials, connect_timeout_ms=_CONNECT_TIMEOUT_MS)
    tasks = [asyncio.create_task(ask_coordinator(address)) for address in split_addresses(addresses)]
    try:
        for next_answer in asyncio.as_completed(tasks):
            answers.append(answer := await next_answer)
            if isinstance(answer, HealthReport) and answer.leads:
                return answer
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await connections.close()
    # A refusal shows that a coordinator runs.
    return max(answers, key=lambda answer: (isinstance(answer, HealthReport), not isinstance(answer, Unavailable)))
