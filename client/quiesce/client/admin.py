"""The client for node administration: membership, status, leases and leadership."""

from __future__ import annotations

import asyncio
import math

from quiesce import models
from quiesce.addresses import to_client_address
from quiesce.client.calls import CallDispatcher
from quiesce.errors import QuiesceError, UnknownNode
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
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
            MembershipChangeRefused: the node has not caught up, or the cluster has the maximum number of voters.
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
            node: the node id, or the node's `host:port`. An address may also refer to a node of another cluster.
            timeout: the time limit, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The status, with `role` (such as `"leader"`), `serving`, `applied_index`, `disk` and the leases.

        Raises:
            UnknownNode: the cluster has no node with this id.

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
        return models.NodeStatus.from_proto(await self._call_node(node, rpc.Node.GetStatus(), timeout_s))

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

        async def fetch_status(member: models.Member) -> models.NodeStatus | QuiesceError:
            try:
                return await self.status(member.address, timeout=timeout_s)
            except QuiesceError as error:
                return error

        statuses = await asyncio.gather(*map(fetch_status, members))
        return list(zip(members, statuses, strict=True))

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
        return models.RequestRate.from_proto(await self._call_node(node_id, call, self._to_timeout_s(timeout)))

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
        return list((await self._call_node(node_id, rpc.Node.ResolveTie(node_id=node_id))).overruled_nodes)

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
        return models.ReleaseSpaceResponse.from_proto(await self._call_node(node_id, rpc.Node.ReleaseSpace()))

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

    async def _call_node(self, node_id: int, call: RpcCall[ResponseT], timeout_s: float | None = None) -> ResponseT:
        address = await self._resolve_node_address(node_id)
        return await self._calls.connections.call(address, call, timeout_s or self._calls.timeout_s)

    async def _resolve_node_address(self, node_id: int) -> str:
        members = self._calls.router.members
        if node_id not in members:
            member_list = await self.members()
            members = {member.node_id: member.address for member in member_list.members}
        if node_id not in members:
            raise UnknownNode(node_id=node_id, known=", ".join(map(str, sorted(members))))
        return members[node_id]


def to_status_protos(
    statuses: list[tuple[models.Member, models.NodeStatus | QuiesceError]],
) -> list[tuple[Member, NodeStatus | QuiesceError]]:
    """Return the result of `statuses` with protobuf messages in place of the models."""
    return [(member.proto, status if isinstance(status, QuiesceError) else status.proto) for member, status in statuses]
