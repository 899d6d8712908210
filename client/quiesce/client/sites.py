"""Finds the primary among the clusters at a client's addresses, and follows it after a promotion.

The configured addresses may belong to several clusters, usually a primary and a standby at another site. A client uses
one cluster at a time, and sends that cluster's id with each call. `choose_first_cluster` and `choose_next_cluster`
define which one. `PrimaryTracker` applies these rules in the background, so they add no latency to normal calls.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from quiesce import clocks
from quiesce.client.connections import ConnectionPool
from quiesce.client.routing import Router
from quiesce.durations import POLL_S
from quiesce.errors import QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.rpc import methods_pb2 as rpc
from quiesce.tasks import ask_all, cancel_tasks
from quiesce.v1.node_pb2 import MemberList

# An old primary that is not fenced keeps accepting calls, so only a periodic search can discover its successor.
SEARCH_INTERVAL_S = 5.0


def _accepts_writes(cluster: MemberList) -> bool:
    return not (cluster.standby or cluster.demoted)


def _collect_addresses(cluster: MemberList) -> set[str]:
    return {member.address for member in cluster.members}


def _list_replaced_ids(cluster: MemberList) -> list[str]:
    """Return the ids of the ancestors that were replaced by promotions since the last restore, nearest first."""
    # A standby has not replaced its own primary yet.
    ancestors = cluster.ancestors[1:] if cluster.primary_id else cluster.ancestors
    replaced = takewhile(lambda ancestor: ancestor.HasField("takeover"), ancestors)
    return [ancestor.cluster_id for ancestor in replaced]


def _is_trial_of(cluster: MemberList, original: MemberList) -> bool:
    """Return whether `cluster` is a test copy: it was restored from a backup of `original` and runs alongside it."""
    followed_ids = {cluster.primary_id, *_list_replaced_ids(cluster)}
    restored_ids = (ancestor.cluster_id for ancestor in cluster.ancestors if ancestor.cluster_id not in followed_ids)
    source_id = next(restored_ids, None)
    if source_id not in (original.cluster_id, *_list_replaced_ids(original)):
        return False
    # A restored or salvaged cluster that reuses one of the original's addresses is a replacement, not a test copy.
    return _collect_addresses(cluster).isdisjoint(_collect_addresses(original))


def choose_first_cluster(clusters: Sequence[MemberList]) -> MemberList:
    """Choose the cluster for a new client, preferring the newest primary. Ties go to the first cluster in the list."""
    replaced_ids = {cluster_id for cluster in clusters for cluster_id in _list_replaced_ids(cluster)}

    def list_drawbacks(cluster: MemberList) -> list[bool]:
        """Return a sort key with the most serious drawback first."""
        is_trial = any(_is_trial_of(cluster, other) for other in clusters)
        is_replaced = bool(cluster.successor_id) or cluster.cluster_id in replaced_ids
        return [is_trial, is_replaced, cluster.standby, cluster.demoted, not cluster.leader_id]

    return min(clusters, key=list_drawbacks)


def choose_next_cluster(current_id: str, clusters: Sequence[MemberList]) -> MemberList | None:
    """Return the cluster that a client should switch to, or None if it should stay on `current_id`.

    A client switches to a cluster that replaced its own through one or more promotions. A client that started on a
    standby, because no primary was reachable at the time, is treated as a client of that standby's primary.
    """
    primary_id = current_id
    for cluster in clusters:
        # A node without a leader may have missed the promotion of its own cluster.
        if cluster.cluster_id == current_id and cluster.primary_id and cluster.leader_id:
            primary_id = cluster.primary_id

    def is_candidate(cluster: MemberList) -> bool:
        if cluster.cluster_id == current_id or cluster.standby:
            return False
        if cluster.cluster_id == primary_id:
            return _accepts_writes(cluster)
        return primary_id in _list_replaced_ids(cluster)

    candidates = list(filter(is_candidate, clusters))
    return choose_first_cluster(candidates) if candidates else None


@dataclass(slots=True)
class AddressSurvey:
    """The result of asking every configured address which cluster it belongs to."""

    # The most up-to-date response from each cluster, in address order.
    clusters: list[MemberList] = field(default_factory=list)
    errors: list[QuiesceError] = field(default_factory=list)


class PrimaryTracker:
    """Polls the configured addresses for a new primary, and switches the client to it.

    Args:
        move: called to switch the client to another cluster. If None, the client stays on its first cluster.
    """

    def __init__(self, router: Router, connections: ConnectionPool, move: Callable[[MemberList], None] | None) -> None:
        self._router = router
        self._connections = connections
        self._move = move
        # The clusters from which the client has moved away.
        self.former_ids: set[str] = set()
        # For each former cluster, the log position at which its successor took over.
        self.takeover_positions: dict[str, ChangePosition] = {}
        # The id of the cluster that last responded at each address.
        self._cluster_ids: dict[str, str] = {}
        self._search_task: asyncio.Task[bool] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._next_search_s = 0.0

    async def stop(self) -> None:
        """Stop searching, until `schedule_search` or `start_search` is called again."""
        await cancel_tasks(self._search_task)
        self._search_task = None
        if self._timer is not None:
            self._timer.cancel()

    def get_cluster_id(self, address: str) -> str | None:
        """Return the id of the cluster that last responded to a survey at an address, or None if none has."""
        return self._cluster_ids.get(address)

    def _has_other_site(self) -> bool:
        own_id = self._connections.cluster_id
        return any(self._cluster_ids.get(address) != own_id for address in self._router.list_tunnels())

    async def survey_addresses(self, timeout_s: float) -> AddressSurvey:
        """Ask all configured addresses concurrently for their member list, and return one response per cluster.

        The addresses may belong to several clusters, such as a primary and its standby, so one response is not enough.
        Each request may take `timeout_s`, but after the first response the others get only the time of a probe. Once a
        node that knows its leader has responded, its peers are no longer awaited, so a node that hangs causes no delay.
        """
        survey = AddressSurvey()
        answers: dict[str, MemberList] = {}
        pending_addresses = set(self._router.seeds)

        async def query_address(address: str) -> None:
            try:
                answer = await self._connections.call(address, rpc.Node.ListMembers(), timeout_s, any_cluster=True)
            except QuiesceError as error:
                survey.errors.append(error)
            else:
                answers[address] = answer
                self._cluster_ids[address] = answer.cluster_id
                if answer.leader_id:
                    pending_addresses.difference_update(_collect_addresses(answer))
                if grace.when() is None:
                    grace_s = min(self._connections.compute_probe_timeout_s(address), timeout_s / 4)
                    grace.reschedule(asyncio.get_running_loop().time() + grace_s)
            pending_addresses.discard(address)

        with contextlib.suppress(TimeoutError):
            # There is no deadline until the first response starts the grace period.
            async with asyncio.timeout(None) as grace:
                await ask_all(self._router.seeds, query_address, until=lambda _: not pending_addresses)
        survey.clusters = _keep_newest([answers[address] for address in self._router.seeds if address in answers])
        return survey

    def schedule_search(self) -> None:
        """Schedule the next periodic search, if the client has addresses of another site."""
        if self._timer is not None:
            self._timer.cancel()
        if self._move is not None and self._has_other_site():
            self._timer = asyncio.get_running_loop().call_later(SEARCH_INTERVAL_S, self.start_search)

    def start_search(self) -> asyncio.Task[bool] | None:
        """Start a background search, or return the running one. Return None if the client is closed or never moves."""
        if self._move is None or self._connections.is_closed:
            return None
        if self._search_task is None or self._search_task.done():
            self._search_task = asyncio.create_task(self._search(self._move))
        return self._search_task

    async def wait_for_primary(self, cluster_id: str, deadline_s: float, *, expects_promotion: bool) -> bool:
        """Search for the primary after `cluster_id` rejected a call. Return whether the call should be retried.

        Normally there is only one search. If `expects_promotion` is set and the client has addresses of another site,
        searching continues until the deadline.
        """
        while cluster_id not in self.former_ids:
            remaining_s = deadline_s - clocks.monotonic()
            if remaining_s <= 0:
                break
            search = self.start_search()
            if search is None:
                break
            await asyncio.wait({search}, timeout=remaining_s)
            self._connections.check_usable()
            if not (expects_promotion and self._has_other_site()):
                break
            if search.done() and search.result():
                # The demotion was cancelled, or the client's own cluster was promoted.
                return True
        return cluster_id in self.former_ids

    async def _search(self, move: Callable[[MemberList], None]) -> bool:
        """Switch to a new primary if there is one. Return whether the client's cluster accepts writes afterwards."""
        try:
            await asyncio.sleep(max(0.0, self._next_search_s - clocks.monotonic()))
            self._next_search_s = clocks.monotonic() + POLL_S
            survey = await self.survey_addresses(SEARCH_INTERVAL_S)
            primary = choose_next_cluster(self._connections.cluster_id, survey.clusters)
            if primary is not None:
                self.former_ids.add(self._connections.cluster_id)
                # A client that started on a standby returns to it if that standby is promoted later.
                self.former_ids.discard(primary.cluster_id)
                self.takeover_positions = {
                    ancestor.cluster_id: ChangePosition.from_message(ancestor.takeover.position)
                    for ancestor in primary.ancestors
                }
                move(primary)
        finally:
            self.schedule_search()
        own_id = self._connections.cluster_id
        return any(cluster.cluster_id == own_id and _accepts_writes(cluster) for cluster in survey.clusters)


def _keep_newest(answers: Sequence[MemberList]) -> list[MemberList]:
    """Keep the most up-to-date response from each cluster, because a lagging node may still report an earlier role."""
    newest: dict[str, MemberList] = {}
    for answer in answers:
        known = newest.setdefault(answer.cluster_id, answer)
        if (answer.applied_index, answer.leader_id) > (known.applied_index, known.leader_id):
            newest[answer.cluster_id] = answer
    return list(newest.values())
