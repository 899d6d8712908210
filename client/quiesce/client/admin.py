"""The client for node administration: membership, status, leases and leadership."""

import asyncio
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from google.protobuf.message import Message

from quiesce import clocks, models
from quiesce.addresses import to_client_address
from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import NODE_ID_KEY, build_selector
from quiesce.client.discovery import HEAD_START_S
from quiesce.client.retries import describe_failure, is_unanswered
from quiesce.errors import NodeUnreachable, NoRouteToNode, QuiesceError, Unavailable, UnknownNode
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms
from quiesce.rpc.method import Idempotency, RpcCall
from quiesce.tasks import ask_all, cancel_tasks
from quiesce.v1.node_pb2 import Member, MemberList, NodeStatus


class AsyncAdmin:
    """Administers the nodes of a cluster. Available as `AsyncClient.admin`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def members(self) -> models.MemberList:
        """Return the cluster members, the leader's node id (0 if unknown) and the cluster id.

        Returns:
            The list, with `members`, `leader_id` and `cluster_id`. Each member has `node_id` and `address`.

        Raises:
            Unavailable: no node is reachable.

        Example:
            >>> [member.node_id for member in client.admin.members().members]
            [1, 2, 3]
        """
        member_list = await self._calls.call_any_node(rpc.Node.ListMembers())
        self._calls.discovery.update_members(member_list)
        return models.MemberList.from_proto(member_list)

    async def add_node(self, node_id: int, address: str) -> models.MemberList:
        """Add a node as a learner, which replicates the log but does not vote until it is promoted.

        The node must be started with `--join`. For a node without data, pass 0 as `node_id` to let the cluster assign
        a new id. The node then replaces an unreachable member that has the same address.

        Args:
            node_id: the node id.
            address: `host:port` of the new node.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.add_node(4, "127.0.0.1:7").members[-1].learner
            True
            >>> members = client.admin.remove_node(4)
        """
        return await self._change_membership(rpc.Node.AddNode(node_id=node_id, address=address))

    async def promote_node(self, node_id: int) -> models.MemberList:
        """Promote a learner that has caught up to a voting member. Does nothing if the node is already a voter.

        Args:
            node_id: the node id.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up or is a backup replica, or the cluster has the maximum
                number of voters.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.promote_node(3).members[-1].learner
            False
        """
        return await self._change_membership(rpc.Node.PromoteNode(node_id=node_id))

    async def remove_node(self, node_id: int, *, force: bool = False) -> models.MemberList:
        """Remove a node permanently. Does nothing if the node was already removed.

        If the node is the leader, it transfers leadership first.

        Args:
            node_id: the node id.
            force: remove the node even if the cluster could not tolerate another failure afterwards.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes are reachable to form a quorum. Also raised, unless
                `force` is set, if the node is running and the cluster could not tolerate a failure without it.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(5, "127.0.0.1:7")
            >>> 5 in client.admin.remove_node(5).removed_node_ids
            True
        """
        return await self._change_membership(rpc.Node.RemoveNode(node_id=node_id, force=force))

    async def replace_node(self, node_id: int, address: str = "") -> models.MemberList:
        """Replace a node that lost its data with a successor that has a new node id.

        The new id is listed in the result's `replacements`. The old node's daemon becomes the successor automatically.

        Args:
            node_id: the node id.
            address: `host:port` of the successor (default: the address of the old node).

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: the node is still active, or too few of the other nodes are reachable.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            A healthy node cannot be replaced:

            >>> client.admin.replace_node(client.admin.members().leader_id)
            Traceback (most recent call last):
            quiesce.errors.MembershipChangeRefused: Cannot change the cluster membership: ...
        """
        return await self._change_membership(rpc.Node.ReplaceNode(node_id=node_id, address=address))

    async def change_node_address(self, node_id: int, address: str) -> models.MemberList:
        """Change the address of a node.

        Args:
            node_id: the node id.
            address: the new `host:port`.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(6, "127.0.0.1:7")
            >>> client.admin.change_node_address(6, "127.0.0.1:9").members[-1].address
            '127.0.0.1:9'
            >>> members = client.admin.remove_node(6)
        """
        return await self._change_membership(rpc.Node.ChangeNodeAddress(node_id=node_id, address=address))

    async def set_backup_replica(self, node_id: int, enabled: bool = True) -> models.MemberList:
        """Mark a learner as a backup replica, or remove that mark.

        A backup replica serves no clients. Backups read it instead of draining a voter, as long as it is healthy.

        Args:
            node_id: the id of the learner.
            enabled: False removes the mark, so that the learner serves reads again.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node is a voter, or replaces one.
            QuiesceError: with the reason ``LEVEL_TOO_LOW``, if the cluster level is below 5.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(7, "127.0.0.1:7")
            >>> client.admin.set_backup_replica(7).members[-1].backup_replica
            True
            >>> members = client.admin.remove_node(7)
        """
        return await self._change_membership(rpc.Node.SetBackupReplica(node_id=node_id, enabled=enabled))

    async def hold_level(self, held: bool) -> models.ClusterLevel:
        """Hold the cluster level at its current value, or release the hold.

        Args:
            held: True prevents the level from rising during an upgrade, so that the nodes can still be downgraded.

        Returns:
            The `level`, and whether it is `held`.

        Raises:
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.hold_level(False).held
            False
        """
        return models.ClusterLevel.from_proto(await self._calls.call_leader(rpc.Node.HoldLevel(held=held)))

    async def _change_membership(self, call: RpcCall[MemberList]) -> models.MemberList:
        member_list = await self._calls.call_leader(call)
        self._calls.discovery.update_members(member_list)
        return models.MemberList.from_proto(member_list)

    async def status(self, node: int | str, *, timeout: Duration | None = None) -> models.NodeStatus:
        """Return the status of one node.

        Args:
            node: the node id, or a `host:port`. If the client has no route to the node with this id, another node
                relays the call. An address is called directly, and may also refer to a node of another cluster.
            timeout: the time limit, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The status, with `role` (such as `"leader"`), `serving`, `applied_index`, `disk` and the leases.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NodeUnreachable: the other nodes cannot reach the node either.
            NoRouteToNode: the client reached neither the node nor a node that could relay the call.

        Example:
            >>> client.admin.status(1).serving
            'serving'
        """
        timeout_s = self._to_timeout_s(timeout)
        if isinstance(node, str):
            response = await self._calls.connections.call(
                to_client_address(node), rpc.Node.GetStatus(), timeout_s, any_cluster=True
            )
            return models.NodeStatus.from_proto(response)
        return models.NodeStatus.from_proto(await NodeCall(self._calls, node, rpc.Node.GetStatus(), timeout_s).send())

    async def statuses(
        self, *, timeout: Duration = 2.0
    ) -> list[tuple[models.Member, models.NodeStatus | QuiesceError]]:
        """Return the status of every member, sorted by node id.

        Args:
            timeout: how long to wait for each node.

        Returns:
            `(member, status)` pairs. If a node does not respond, its pair contains the error instead of a status.

        Raises:
            Unavailable: no node is reachable.

        Example:
            >>> [(member.node_id, status.serving) for member, status in client.admin.statuses(timeout=10)]
            [(1, 'serving'), (2, 'serving'), (3, 'serving')]
        """
        timeout_s = self._to_timeout_s(timeout)
        members = sorted((await self.members()).members, key=lambda member: member.node_id)

        statuses = await ask_all((member.node_id for member in members), partial(self.status, timeout=timeout_s))
        return [(member, statuses[member.node_id]) for member in members]

    async def request_rate(
        self, node_id: int, period: Duration = 60, *, timeout: Duration | None = None
    ) -> models.RequestRate:
        """Return the number of reads and writes that a node served in each second of a recent period.

        A node keeps these counts for one hour, and loses them when it restarts.

        Args:
            node_id: the node id.
            period: how far to look back.
            timeout: the time limit, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The lists `reads` and `writes`, with the oldest second first.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> client.admin.request_rate(1, timedelta(minutes=1)).reads
            [...]
        """
        call = rpc.Node.GetRequestRate(seconds=math.ceil(to_duration_ms("period", period) / 1000))
        return models.RequestRate.from_proto(
            await NodeCall(self._calls, node_id, call, self._to_timeout_s(timeout)).send()
        )

    async def acquire_lease(self, node_id: int, owner: str, reason: str, ttl: Duration) -> models.ReplicaLease:
        """Drain a node for maintenance for at most `ttl`, by acquiring the cluster's maintenance lease.

        Backups continue during maintenance. If a backup has drained another node, that node returns to service.

        Args:
            node_id: the node id.
            owner: the name of the lease holder, which is shown in the status.
            reason: why the node is drained.
            ttl: the lease duration, from one second to 24 hours.

        Returns:
            The lease. Its `epoch` identifies it, and `expires` is its expiry time.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the response was lost. If the lease was granted, it expires automatically.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "new disk", timedelta(minutes=10))
            >>> lease.expires - lease.acquired
            datetime.timedelta(seconds=600)
            >>> client.admin.release_lease(lease.epoch)
        """
        call = rpc.Node.AcquireLease(node_id=node_id, owner=owner, reason=reason, ttl_ms=to_duration_ms("ttl", ttl))
        return models.ReplicaLease.from_proto(await self._calls.call_leader(call))

    async def renew_lease(self, epoch: int, ttl: Duration) -> models.ReplicaLease:
        """Renew the maintenance lease, so that it expires `ttl` from now.

        Args:
            epoch: the `epoch` of the lease.
            ttl: the lease duration, from one second to 24 hours.

        Returns:
            The lease, with the new expiry time in `expires`.

        Raises:
            LeaseLost: the lease is no longer held, for example because it expired.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60)
            >>> client.admin.renew_lease(lease.epoch, 600).expires > lease.expires
            True
            >>> client.admin.release_lease(lease.epoch)
        """
        response = await self._calls.call_leader(rpc.Node.RenewLease(epoch=epoch, ttl_ms=to_duration_ms("ttl", ttl)))
        return models.ReplicaLease.from_proto(response)

    async def release_lease(self, epoch: int) -> None:
        """Return a drained node to service. Does nothing if its lease has already expired or been released.

        If the node was drained by a backup, the backup continues while the node serves.

        Args:
            epoch: the `epoch` of the lease.

        Raises:
            NotAllowed: the caller does not have the required right.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60)
            >>> client.admin.release_lease(lease.epoch)
        """
        await self._calls.call_leader(rpc.Node.ReleaseLease(epoch=epoch))

    async def resolve_tie(self, node_id: int) -> list[int]:
        """Name the correct node of a tie. The replicas that differ from it replace their data with a copy of its data.

        The node must be running, but the cluster needs no quorum.

        Args:
            node_id: the voter whose data is correct.

        Returns:
            The ids of the nodes whose data will be replaced.

        Raises:
            UnknownNode: the cluster has no node with this id.
            QuiesceError: with the reason ``NOT_TIED``, if the node is not in a tie.

        Example:
            >>> client.admin.resolve_tie(2)  # doctest: +SKIP
            [1]
        """
        response = await NodeCall(self._calls, node_id, rpc.Node.ResolveTie(node_id=node_id)).send()
        return list(response.overruled_nodes)

    async def release_space(self, node_id: int) -> models.ReleaseSpaceResponse:
        """Free disk space on a node by closing its views and removing its checkpoints.

        Args:
            node_id: the node id.

        Returns:
            The number of `views` closed and the number of `checkpoints` removed.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.release_space(1).checkpoints
            0
        """
        response = await NodeCall(self._calls, node_id, rpc.Node.ReleaseSpace()).send()
        return models.ReleaseSpaceResponse.from_proto(response)

    async def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Transfer leadership to another node.

        Args:
            to_node_id: the node that should become the leader (default: the most up-to-date follower).

        Returns:
            The id of the new leader.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.transfer_leadership(2)
            2
        """
        call = rpc.Node.TransferLeadership(to_node_id=to_node_id)
        # A retry is only safe with an explicit target. Without one, it would transfer leadership a second time.
        if to_node_id:
            call.idempotency = Idempotency.IDEMPOTENT
        return (await self._calls.call_leader(call)).leader_id

    def _to_timeout_s(self, timeout: Duration | None) -> float:
        return self._calls.timeout_s if timeout is None else arguments.to_seconds("timeout", timeout)


class NodeCall[ResponseT: Message]:
    """A call that only one particular node may answer.

    The call names that node in its metadata. Any other node relays it, so the client needs no direct route, and it does
    not matter which node a load balancer chooses.
    """

    def __init__(
        self, calls: CallDispatcher, node_id: int, call: RpcCall[ResponseT], timeout_s: float | None = None
    ) -> None:
        self._calls = calls
        self._node_id = node_id
        self._call = call
        self._attempts = calls.new_retry_state(call.method.operation, Idempotency.READ_ONLY, timeout_s)
        self._errors: list[QuiesceError] = []

    async def send(self) -> ResponseT:
        """Send the call once, and return the node's response.

        Raises:
            UnknownNode: the cluster has no such node.
            NodeUnreachable: other nodes cannot reach the node either.
            NoRouteToNode: the client reached neither the node nor a node that could relay the call.
            QuiesceError: the node's own error.
        """
        await self._check_is_member()
        router = self._calls.router
        routes = router.list_routes(self._node_id, clocks.monotonic())
        if self._call.method is rpc.Node.GetStatus:
            _, status = await self._race_routes(routes)
            return cast("ResponseT", status)

        # Other calls are sent only once, so first find a route that works.
        route = router.members[self._node_id]
        if route != routes[0] or route in router.list_blocked_nodes(clocks.monotonic()):
            route, _ = await self._race_routes(routes)
        try:
            return await self._send_through(route, self._call)
        except Unavailable as error:
            if isinstance(error, NodeUnreachable) or not error.never_sent:
                raise
            self._errors.append(error)
        route, _ = await self._race_routes(routes)
        return await self._send_through(route, self._call)

    async def _check_is_member(self) -> None:
        discovery = self._calls.discovery
        await discovery.wait_for_members(self._attempts)
        if self._node_id not in self._calls.router.members:
            call = rpc.Node.ListMembers()
            discovery.update_members(
                await self._calls.call_with_retries(build_selector(call), call.request, self._attempts)
            )
        members = self._calls.router.members
        if self._node_id not in members:
            raise UnknownNode(node_id=self._node_id, known=", ".join(map(str, sorted(members))))

    async def _send_through[SentT: Message](self, route: str, call: RpcCall[SentT]) -> SentT:
        addressed_call = replace(call, metadata=((NODE_ID_KEY, str(self._node_id)),))
        timeout_s = self._attempts.check_remaining_s(clocks.monotonic())
        return await self._calls.connections.call(route, addressed_call, timeout_s)

    async def _race_routes(self, routes: Sequence[str]) -> tuple[str, NodeStatus]:
        """Ask for the node's status on one route after another, and return the first route that delivers it.

        Each route gets a head start, but none is given up for being slow.
        """
        untried = deque(routes)
        running: dict[asyncio.Task[NodeStatus | None], str] = {}
        try:
            while untried or running:
                if untried:
                    route = untried.popleft()
                    running[asyncio.create_task(self._fetch_status(route))] = route
                finished, _ = await asyncio.wait(
                    running, timeout=HEAD_START_S if untried else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in finished:
                    if (status := task.result()) is not None:
                        return running[task], status
                    del running[task]
        finally:
            await cancel_tasks(*running)
        raise self._explain_failure()

    async def _fetch_status(self, route: str) -> NodeStatus | None:
        """Return the node's status, or None if this route fails. Raises the node's own refusal."""
        try:
            status = await self._send_through(route, rpc.Node.GetStatus())
        except QuiesceError as error:
            refusing_id = error.fields.get("node_id")
            # A relay that lags may not know a new member yet.
            if is_unanswered(error) or isinstance(error, UnknownNode) or refusing_id is None:
                self._errors.append(error)
            elif refusing_id == str(self._node_id):
                raise
            return None
        # A node that is waiting for a restore cannot relay, and answers for itself.
        return status if status.node_id == self._node_id else None

    def _explain_failure(self) -> QuiesceError:
        """Return the most informative error after every route has failed."""
        refusals = [error for error in self._errors if not is_unanswered(error)]
        relay_failures = [error for error in self._errors if isinstance(error, NodeUnreachable)]
        if refusals or relay_failures:
            return (refusals or relay_failures)[0]
        detail = describe_failure(self._errors[0]) if self._errors else "another node answered"
        address = self._calls.router.members.get(self._node_id, "its address")
        return NoRouteToNode(node_id=self._node_id, addresses=address, detail=detail)


def to_status_protos(
    statuses: list[tuple[models.Member, models.NodeStatus | QuiesceError]],
) -> list[tuple[Member, NodeStatus | QuiesceError]]:
    """Return the result of `statuses` with protobuf messages in place of the models."""
    return [(member.proto, status if isinstance(status, QuiesceError) else status.proto) for member, status in statuses]
