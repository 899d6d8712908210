"""Finds the members of a cluster, tracks which node is drained, and probes failed nodes until they serve again."""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence

from quiesce import clocks
from quiesce.client.connections import ConnectionPool, ServerAffinity, build_selector
from quiesce.client.retries import RetryState, is_outcome_ambiguous
from quiesce.client.routing import (
    DrainReported,
    MembersReported,
    NodeFailed,
    NodeNotServing,
    Router,
    RoutingTarget,
)
from quiesce.client.sites import PrimaryTracker, choose_first_cluster
from quiesce.durations import POLL_S, PROBE_TIMEOUT_S, choose_pause_s
from quiesce.errors import (
    AwaitingRestore,
    ClusterAwaitsRestore,
    QuiesceError,
    Unavailable,
    UntrustedCertificate,
    WrongCluster,
)
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.connect_errors import extract_cause
from quiesce.tasks import ask_all, cancel_tasks
from quiesce.v1 import node_pb2

# Probe intervals start short, so that a recovered node is used again quickly. They then grow up to this limit, so
# that a large number of clients does not overload a node that is down.
MAX_PROBE_INTERVAL_S = 2.0
# An active client refreshes the member list at least this often.
REFRESH_S = 5.0
# The longest time that a node holds a WatchDrain long poll. The response includes the member list, so keeping this
# below REFRESH_S makes a separate refresh unnecessary.
DRAIN_WAIT_S = 4.0
# A client that has been idle for this long stops watching for drains, so that it puts no load on the nodes.
IDLE_S = 30.0
# How long the client waits for the best route before it uses another one. An address that drops packets causes no
# longer delay than this. It is the "connection attempt delay" of Happy Eyeballs (RFC 8305).
HEAD_START_S = 0.25
# If a proxy chooses among three nodes at random, this many probes all reach a single node once in 2,187 times (3^7),
# and all reach the one node that is down once in 6,561 times (3^8).
PROBES_PER_PROXY = 8


class Discovery:
    """Keeps the router informed about the cluster's members and which of them are serving.

    A node is avoided while it reports that its reads wait for more than `max_read_delay_s`.
    """

    def __init__(
        self, router: Router, connections: ConnectionPool, tracker: PrimaryTracker, max_read_delay_s: float
    ) -> None:
        self.max_read_delay_s = max_read_delay_s
        self._tracker = tracker
        self._router = router
        self._random = router.random
        self._connections = connections
        self._seeds = list(router.seeds)
        self._discover_task: asyncio.Task[QuiesceError | None] | None = None
        self._probe_task: asyncio.Task[None] | None = None
        self._slow_node_task: asyncio.Task[None] | None = None
        self._drain_watch_task: asyncio.Task[None] | None = None
        # The running probes of routes that are not confirmed yet, by address.
        self._route_tasks: dict[str, asyncio.Task[None]] = {}
        # The latest search for a routing key that works, by address.
        self._key_tasks: dict[str, asyncio.Task[None]] = {}
        # Set while `_drain_watch_task` is running, once its initial request for the member list has finished.
        self._drain_known = asyncio.Event()
        self._refreshed_s = 0.0
        self._last_used_s = 0.0
        self._members: node_pb2.MemberList | None = None
        self._members_s = 0.0

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster that receives the calls, or None until its members are known."""
        return self._connections.cluster_id if self._members is not None else None

    def get_recent_members(self) -> node_pb2.MemberList | None:
        """Return the member list if a node has reported it within the last REFRESH_S."""
        return self._members if clocks.monotonic() - self._members_s < REFRESH_S else None

    async def wait_for_members(self, attempts: RetryState) -> None:
        """Make sure that the router knows the members and the drained node before a call is routed.

        The client's first call discovers the cluster. Any call restarts the background drain watch if it has stopped,
        which happens when the client is idle or moves to another event loop.

        Raises:
            NoAnswer: no node responded before the call timed out.
        """
        was_discovered = self.cluster_id is not None
        if not was_discovered:
            await self._wait_for_first_discovery(attempts)

        self._connections.bind_to_loop()
        if self._drain_watch_task is None:
            # This is the first call in this event loop. Reseed, so that forked workers do not all choose the same
            # nodes and backoff delays.
            self._random.seed()
            self._tracker.schedule_search()

        self._last_used_s = clocks.monotonic()
        if self._drain_watch_task is None or self._drain_watch_task.done():
            self._drain_watch_task = asyncio.create_task(self._watch_drains(refresh=was_discovered))
        if was_discovered and not self._drain_known.is_set():
            # Proceed even if the refresh times out. At worst, the call goes to the drained node.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(attempts.check_remaining_s(self._last_used_s) / 4):
                    await self._drain_known.wait()

    async def _wait_for_first_discovery(self, attempts: RetryState) -> None:
        """Query the seed addresses, with backoff, until a node reports its cluster or the call times out."""
        while self.cluster_id is None:
            self._connections.bind_to_loop()
            attempts.contacted.update(dict.fromkeys(self._seeds))
            attempts.check_remaining_s(clocks.monotonic())
            remaining_s = attempts.start_attempt(clocks.monotonic())
            # All callers share one task, because many tasks may make their first call at the same time.
            if self._discover_task is None or self._discover_task.done():
                self._discover_task = asyncio.create_task(self._discover_cluster(remaining_s))
            discover_task = self._discover_task
            await asyncio.wait({discover_task}, timeout=remaining_s)
            self._connections.check_usable()
            error = discover_task.result() if discover_task.done() else None
            if error is None:
                continue
            if not (error.retryable or is_outcome_ambiguous(error)):
                raise error
            attempts.keep_best_error(error)
            # Waiting does not fix a wrong name or CA. But behind a load balancer, the next connection may reach another
            # server, so keep trying for the time of one probe.
            has_waited = clocks.monotonic() - attempts.started_s >= PROBE_TIMEOUT_S
            if has_waited and isinstance(attempts.last_error, UntrustedCertificate):
                raise attempts.last_error
            for address in self._seeds:
                self._connections.renew_idle_affinity(address)
            await attempts.back_off()
        attempts.contacted.clear()

    async def _watch_drains(self, *, refresh: bool) -> None:
        """Keep the router informed of which node is drained for a backup, until the client becomes idle.

        A drained node still accepts calls, so no error would make the client avoid it. This background task therefore
        long-polls WatchDrain, which returns the member list when the drained node changes or DRAIN_WAIT_S passes.
        With `refresh`, fetch the member list first.
        """
        try:
            if refresh:
                await self._discover_members(self._list_known_addresses())
            # Release the calls that are waiting for an up-to-date member list.
            self._drain_known.set()

            request = node_pb2.WatchDrainRequest(wait_ms=int(DRAIN_WAIT_S * 1000))
            failures = 0
            while clocks.monotonic() - self._last_used_s < IDLE_S:
                # Prefer the leader, because it learns of a drain first.
                leader = self._router.leader
                address = leader if leader and not failures else self._random.choice(self._router.addresses)
                try:
                    members = await self._connections.call(
                        address, rpc.Node.WatchDrain.with_request(request), 2 * DRAIN_WAIT_S
                    )
                    self.update_members(members)
                except QuiesceError:
                    # Back off, because the node is down, overloaded, or too old to support WatchDrain.
                    await asyncio.sleep(choose_pause_s(failures, MAX_PROBE_INTERVAL_S, self._random.uniform))
                    failures += 1
                else:
                    # The next poll waits until the drained node differs from this one.
                    request.drained_node_id = members.drained_node_id
                    failures = 0
        finally:
            self._drain_known.clear()

    def refresh_members_if_stale(self) -> None:
        """Refresh the member list in the background if it may be out of date.

        Nodes are added and removed over time. Without a refresh, a rarely used client could find that all of its known
        nodes are gone.
        """
        if self._connections.is_closed:
            return
        overdue = clocks.monotonic() - self._refreshed_s >= REFRESH_S
        if not (overdue or self._router.members_stale):
            return
        if self._discover_task is not None and not self._discover_task.done():
            return
        # Record the refresh even if it fails, otherwise the next call would immediately start another one.
        self._refreshed_s = clocks.monotonic()
        addresses = self._choose_serving_address() if overdue else self._list_known_addresses()
        self._discover_task = asyncio.create_task(self._discover_members(addresses))

    def start_probing(self) -> None:
        """Start probing the nodes that are not serving. Probing stops when all of them serve again."""
        if self._connections.is_closed:
            return
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe_blocked_nodes())

    def probe_unknown_routes(self) -> None:
        """Find out in the background which of the addresses without a known node lead to a member."""
        if self._connections.is_closed:
            return
        self._route_tasks = {address: task for address, task in self._route_tasks.items() if not task.done()}
        for address in self._router.list_unknown_routes():
            is_other_site = self._tracker.get_cluster_id(address) not in (None, self.cluster_id)
            if address not in self._route_tasks and not (is_other_site and address in self._router.list_tunnels()):
                self._route_tasks[address] = asyncio.create_task(self._probe_node(address))

    async def wait_for_working_key(self, address: str, attempts: RetryState) -> None:
        """Look for a routing key that leads to a usable node, so that a retry does not meet the lost node again.

        The wait is short, because the keys have no effect if the address is a TCP load balancer.
        """
        if self._connections.is_closed:
            return
        if address not in self._key_tasks or self._key_tasks[address].done():
            self._key_tasks[address] = asyncio.create_task(self._adopt_working_key(address))
        remaining_s = attempts.compute_remaining_s(clocks.monotonic())
        await asyncio.wait({self._key_tasks[address]}, timeout=min(HEAD_START_S, remaining_s / 4))

    async def _adopt_working_key(self, address: str) -> None:
        """Probe with several new routing keys at once, and keep the first with which a usable node answers."""
        call = rpc.Node.GetStatus()
        timeout_s = self._connections.compute_probe_timeout_s(address)

        async def probe_with_key(affinity: ServerAffinity) -> bool:
            status = await self._connections.send_unary(
                self._connections.get_connection(address),
                build_selector(call),
                call.request,
                call.method.operation,
                timeout_s,
                affinity=affinity,
            )
            if is_usable := self.is_usable(status):
                self._connections.get_connection(address).affinity = affinity
            return is_usable

        affinities = [ServerAffinity() for _ in range(PROBES_PER_PROXY)]
        await ask_all(affinities, probe_with_key, until=lambda is_usable: is_usable is True)

    def check_slow_node(self, address: str) -> None:
        """After a slow read, ask its node in the background whether it lags. The read may simply have been large."""
        if not self._connections.is_closed and (self._slow_node_task is None or self._slow_node_task.done()):
            self._slow_node_task = asyncio.create_task(self._block_node_if_lagging(address))

    async def _block_node_if_lagging(self, address: str) -> None:
        await self._probe_node(address)
        if self._router.list_blocked_nodes(clocks.monotonic()):
            self.start_probing()

    def is_usable(self, status: node_pb2.NodeStatus) -> bool:
        """Return whether a node with this status answers reads promptly."""
        # A node stays in service for some seconds after its reads have become slow.
        is_prompt = status.readiness.read_delay_ms <= self.max_read_delay_s * 1000
        return is_prompt and status.serving == node_pb2.SERVING_STATE_SERVING

    async def stop(self) -> None:
        """Cancel the background tasks. The next call starts them again, possibly in another event loop."""
        await cancel_tasks(self._discover_task, self._probe_task, self._slow_node_task, self._drain_watch_task)
        await cancel_tasks(*self._route_tasks.values(), *self._key_tasks.values())
        self._key_tasks = {}
        self._route_tasks = {}
        self._slow_node_task = None
        self._discover_task = None
        self._probe_task = None
        self._drain_watch_task = None
        # Wake up waiting calls, so that they notice that the client is closed.
        self._drain_known.set()
        self._drain_known = asyncio.Event()

    async def _discover_cluster(self, timeout_s: float) -> QuiesceError | None:
        """Query the seed addresses and choose the initial cluster. Return an error if no node responds."""
        survey = await self._tracker.survey_addresses(timeout_s)
        if not survey.clusters:
            return self._merge_discovery_errors(survey.errors)
        self.update_members(choose_first_cluster(survey.clusters))
        if self._route_tasks:
            # On the cluster's own network, this lets even the first call go to the best node.
            await asyncio.wait(self._route_tasks.values(), timeout=min(HEAD_START_S, timeout_s / 4))
        return None

    async def _discover_members(self, addresses: Iterable[str]) -> QuiesceError | None:
        """Update the member list from whichever address responds first. Return an error if none responds."""
        answers = await ask_all(addresses, self._refresh_members_from, until=lambda error: error is None)
        errors = [error for error in answers.values() if error is not None]
        return self._merge_discovery_errors(errors) if len(errors) == len(answers) else None

    def _merge_discovery_errors(self, errors: Sequence[QuiesceError]) -> QuiesceError:
        """Reduce the errors of all addresses to one, preferring an explicit rejection over connection failures."""
        if all(isinstance(error, AwaitingRestore) for error in errors):
            return ClusterAwaitsRestore()
        if all(isinstance(error, UntrustedCertificate) for error in errors):
            return errors[0].with_fields(addresses=", ".join(error.fields["addresses"] for error in errors))
        for error in errors:
            if not is_outcome_ambiguous(error) and not isinstance(error, Unavailable):
                return error
        causes = (extract_cause(error.fields.get("detail", "timed out")) for error in errors)
        details = "; ".join(dict.fromkeys(causes))
        merged = Unavailable(addresses=", ".join(self._seeds), seconds=errors[0].fields.get("seconds"), detail=details)
        merged.never_sent = all(isinstance(error, Unavailable) and error.never_sent for error in errors)
        merged.failed_handshake = any(isinstance(error, Unavailable) and error.failed_handshake for error in errors)
        return merged

    async def _refresh_members_from(self, address: str) -> None:
        timeout_s = self._connections.compute_probe_timeout_s(address)
        member_list = await self._connections.call(address, rpc.Node.ListMembers(), timeout_s)
        if address in self._seeds and member_list.cluster_id == self.cluster_id:
            self._router.confirm_route(address)
        self.update_members(member_list)

    def update_members(self, member_list: node_pb2.MemberList) -> None:
        """Update the router with the member list that a node reported.

        Raises:
            WrongCluster: the node belongs to another cluster.
        """
        if self.cluster_id is None:
            self._connections.set_cluster_id(member_list.cluster_id)
        elif member_list.cluster_id != self.cluster_id:
            raise WrongCluster(actual=member_list.cluster_id, expected=self.cluster_id)
        self._members = member_list
        self._members_s = clocks.monotonic()
        members = tuple((member.node_id, member.address) for member in member_list.members)
        self._refreshed_s = clocks.monotonic()
        removed_ids = frozenset(member_list.removed_node_ids)
        backup_replica_ids = frozenset(member.node_id for member in member_list.members if member.backup_replica)
        self._router.handle_event(
            MembersReported(members, member_list.leader_id, removed_ids, backup_replica_ids), self._refreshed_s
        )
        self._router.handle_event(
            DrainReported(member_list.drained_node_id, member_list.applied_index), self._refreshed_s
        )
        for address in self._seeds:
            if self._tracker.get_cluster_id(address) == member_list.cluster_id:
                self._router.confirm_route(address)
        self.probe_unknown_routes()
        # No error would reveal such a node to a client that sends only stale reads.
        unready = {member.address for member in member_list.members if member.not_ready}
        unready.intersection_update(self._router.addresses)
        for address in unready.difference(self._router.list_blocked_nodes(self._refreshed_s)):
            self._router.handle_event(NodeNotServing(address), self._refreshed_s)
            self.start_probing()

    async def _probe_blocked_nodes(self) -> None:
        """Probe the nodes that the router is avoiding, at growing intervals, until none is left."""
        pauses = 0
        previously_blocked = frozenset[str]()
        while blocked := frozenset(self._router.list_blocked_nodes(clocks.monotonic())):
            pauses = pauses + 1 if blocked == previously_blocked else 0
            previously_blocked = blocked
            # The pauses have a minimum, because many clients probe the same node that is down.
            await asyncio.sleep(max(choose_pause_s(pauses, MAX_PROBE_INTERVAL_S, self._random.uniform), POLL_S))
            await ask_all(blocked, self._probe_node)
            # An unreachable node may have been removed from the cluster.
            await self._discover_members(
                self._choose_serving_address() if self._router.leader else self._list_known_addresses()
            )

    def _choose_serving_address(self) -> list[str]:
        address = self._router.choose_node(RoutingTarget.SERVING, clocks.monotonic())
        return [address] if address else []

    def _list_known_addresses(self) -> list[str]:
        return [*self._router.members.values(), *self._seeds]

    async def _probe_node(self, address: str) -> None:
        """Ask who answers at an address and whether that node is serving, and tell the router."""
        status = None
        routing_key = ""
        with contextlib.suppress(QuiesceError):
            routing_key = self._connections.get_connection(address).affinity.key
            timeout_s = self._connections.compute_probe_timeout_s(address)
            status = await self._connections.call(address, rpc.Node.GetStatus(), timeout_s)

        if status is None or not self._is_expected_node(address, status):
            self._router.handle_event(NodeFailed(address), clocks.monotonic())
        else:
            self._router.confirm_route(address, status.node_id)
            if self.is_usable(status):
                self._router.mark_serving(address)
                return
            self._router.handle_event(NodeNotServing(address), clocks.monotonic())
            self.start_probing()

        if self._router.may_be_load_balancer(address):
            self._connections.abandon_routing_key(address, routing_key)
            await self._connections.reconnect(address)

    def _is_expected_node(self, address: str, status: node_pb2.NodeStatus) -> bool:
        """Return whether a status comes from a node that the client should use at this address."""
        # Other nodes reject a call for another cluster, but an empty node belongs to no cluster yet.
        if status.serving == node_pb2.SERVING_STATE_AWAITING_RESTORE:
            return False
        return address in self._seeds or self._router.members.get(status.node_id) == address
