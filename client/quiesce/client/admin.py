"""The client for the administration of the nodes of a cluster."""

from __future__ import annotations

import asyncio
import math

from quiesce import models, reasons
from quiesce.addresses import to_client_address
from quiesce.client.calls import CallDispatcher
from quiesce.errors import QuiesceError
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
from quiesce.v1.node_pb2 import Member, MemberList, NodeStatus


class AsyncAdmin:
    """Calls for operators. Use it as `AsyncClient.admin`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def members(self) -> models.MemberList:
        """Return the members, the leader's id (0: unknown) and the cluster's id.

        Returns:
            The list, with `members`, `leader_id` and `cluster_id`. Each member has `node_id` and `address`.

        Raises:
            Unavailable: no node answers.

        Example:
            >>> [member.node_id for member in client.admin.members().members]
            [1, 2, 3]
        """
        member_list = await self._calls.call_any_node(rpc.Node.ListMembers())
        self._calls.discovery.update_members(member_list)
        return models.MemberList.from_proto(member_list)

    async def add_node(self, node_id: int, address: str) -> models.MemberList:
        """Add a node, which must be started with `--join`. It gets the log, but no vote until it is promoted.

        If `node_id` is 0, the node has no data, and the cluster chooses a new id. The node then replaces a member that
        has the same address and does not answer.

        Args:
            node_id: the id of the node.
            address: `host:port` of the new node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> client.admin.add_node(4, "127.0.0.1:7").members[-1].learner
            True
            >>> members = client.admin.remove_node(4)
        """
        return await self._change_membership(rpc.Node.AddNode(node_id=node_id, address=address))

    async def promote_node(self, node_id: int) -> models.MemberList:
        """Give a node a vote after it has caught up. Nothing changes if the node votes already.

        Args:
            node_id: the id of the node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up, or the cluster has the maximum number of votes.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> client.admin.promote_node(3).members[-1].learner
            False
        """
        return await self._change_membership(rpc.Node.PromoteNode(node_id=node_id))

    async def remove_node(self, node_id: int, *, force: bool = False) -> models.MemberList:
        """Remove a node permanently. Nothing changes if it is removed already. A leader first hands leadership over.

        Args:
            node_id: the id of the node.
            force: remove the node even if the cluster then tolerates no further failure.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes answer to form a majority. Or the node runs, and the
                cluster could not lose another node without it; `force` removes it anyway.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> members = client.admin.add_node(5, "127.0.0.1:7")
            >>> 5 in client.admin.remove_node(5).removed_node_ids
            True
        """
        return await self._change_membership(rpc.Node.RemoveNode(node_id=node_id, force=force))

    async def replace_node(self, node_id: int, address: str = "") -> models.MemberList:
        """Remove a node that has lost its data, and add a successor at its address, or at `address`.

        `replacements` in the result has the new id. The daemon of the old node becomes the successor by itself.

        Args:
            node_id: the id of the node.
            address: `host:port` of the successor; empty: the address of the old node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: the node still takes part, or too few of the other nodes answer.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            A node that still works is not replaced:

            >>> client.admin.replace_node(client.admin.members().leader_id)
            Traceback (most recent call last):
            quiesce.errors.MembershipChangeRefused: The members were not changed: ...
        """
        return await self._change_membership(rpc.Node.ReplaceNode(node_id=node_id, address=address))

    async def change_node_address(self, node_id: int, address: str) -> models.MemberList:
        """Change the address of a node.

        Args:
            node_id: the id of the node.
            address: the new `host:port`.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> members = client.admin.add_node(6, "127.0.0.1:7")
            >>> client.admin.change_node_address(6, "127.0.0.1:9").members[-1].address
            '127.0.0.1:9'
            >>> members = client.admin.remove_node(6)
        """
        return await self._change_membership(rpc.Node.ChangeNodeAddress(node_id=node_id, address=address))

    async def hold_level(self, held: bool) -> models.ClusterLevel:
        """Hold the level of the cluster, or let it rise again. Return the level.

        Args:
            held: True keeps the level during an upgrade, so that the nodes can still be downgraded.

        Returns:
            The `level`, and whether it is `held`.

        Raises:
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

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
        """Return the state of one node, given its id or its address. An address may belong to any cluster.

        Args:
            node: the id of the node, or its `host:port`.
            timeout: seconds or a timedelta (default: the timeout of the client).

        Returns:
            The status, with `role` (such as `"leader"`), `serving`, `applied_index`, `disk` and `lease`.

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
        """Return each member with its state or its error, by node id.

        Args:
            timeout: how long each node may take to answer.

        Returns:
            Pairs of a member and its status. A node that does not answer has an error in place of the status.

        Raises:
            Unavailable: no node answers.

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

        return list(zip(members, await asyncio.gather(*map(fetch_status, members)), strict=True))

    async def request_rate(
        self, node_id: int, period: Duration = 60, *, timeout: Duration | None = None
    ) -> models.RequestRate:
        """Return the number of reads and writes that a node has served in each second of a recent period.

        A node remembers one hour, and nothing from before its start.

        Args:
            node_id: the id of the node.
            period: how far to look back.
            timeout: seconds or a timedelta (default: the timeout of the client).

        Returns:
            The lists `reads` and `writes`, with the oldest second first.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> client.admin.request_rate(1, timedelta(minutes=1)).reads
            [...]
        """
        call = rpc.Node.GetRequestRate(seconds=math.ceil(to_duration_ms("period", period) / 1000))
        return models.RequestRate.from_proto(await self._call_node(node_id, call, self._to_timeout_s(timeout)))

    async def acquire_lease(
        self, node_id: int, owner: str, reason: str, ttl: Duration, *, keep_serving: bool = False, soft: bool = False
    ) -> models.ReplicaLease:
        """Lease a node for at most `ttl`. It is drained, unless `keep_serving` is set.

        Args:
            node_id: the id of the node.
            owner: who holds the lease, as the status shows it.
            reason: why the node is leased.
            ttl: the duration of the lease, from a second to 24 hours.
            keep_serving: do not drain the node. The lease then only lets its owner use the node's checkpoint.
            soft: clients avoid the node, but it ends no read and answers new calls, as during a backup.

        Returns:
            The lease. Its `epoch` identifies it, and `expires` is its end.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the answer was lost. A lease that was granted expires by itself.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "new disk", timedelta(minutes=10))
            >>> lease.expires - lease.acquired
            datetime.timedelta(seconds=600)
            >>> client.admin.release_lease(lease.epoch)
        """
        call = rpc.Node.AcquireLease(
            node_id=node_id,
            owner=owner,
            reason=reason,
            ttl_ms=to_duration_ms("ttl", ttl),
            keep_serving=keep_serving,
            soft=soft,
        )
        return models.ReplicaLease.from_proto(await self._calls.call_leader(call))

    async def renew_lease(self, epoch: int, ttl: Duration, *, keep_serving: bool = False) -> models.ReplicaLease:
        """Extend a lease to `ttl` from now. With `keep_serving` the node returns to service now.

        Args:
            epoch: the `epoch` of the lease.
            ttl: the duration of the lease, from a second to 24 hours.
            keep_serving: end the drain, but keep the lease.

        Returns:
            The lease with its new end in `expires`.

        Raises:
            LeaseLost: the lease has ended.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60, keep_serving=True)
            >>> client.admin.renew_lease(lease.epoch, 600).expires > lease.expires
            True
            >>> client.admin.release_lease(lease.epoch)
        """
        response = await self._calls.call_leader(
            rpc.Node.RenewLease(epoch=epoch, ttl_ms=to_duration_ms("ttl", ttl), keep_serving=keep_serving)
        )
        return models.ReplicaLease.from_proto(response)

    async def release_lease(self, epoch: int) -> None:
        """Release a lease. This is no error if the lease has ended.

        Args:
            epoch: the `epoch` of the lease.

        Raises:
            NotAllowed: the caller lacks the right for this call.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60, keep_serving=True)
            >>> client.admin.release_lease(lease.epoch)
        """
        await self._calls.call_leader(rpc.Node.ReleaseLease(epoch=epoch))

    async def release_space(self, node_id: int) -> models.ReleaseSpaceResponse:
        """End the views and remove the checkpoints that hold disk space on a node. Return their numbers.

        Args:
            node_id: the id of the node.

        Returns:
            The numbers of `views` and `checkpoints`.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.release_space(1).checkpoints
            0
        """
        return models.ReleaseSpaceResponse.from_proto(await self._call_node(node_id, rpc.Node.ReleaseSpace()))

    async def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Make another node the leader, and return its id. With 0 it is the most up-to-date follower.

        Args:
            to_node_id: the id of the node that should lead.

        Returns:
            The id of the new leader.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.transfer_leadership(2)
            2
        """
        call = rpc.Node.TransferLeadership(to_node_id=to_node_id)
        # With a named node, a second attempt finds the transfer done. Without one, it would move leadership again.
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
            raise reasons.unknown_node(node_id=node_id, known=", ".join(map(str, sorted(members))))
        return members[node_id]


def to_status_protos(
    statuses: list[tuple[models.Member, models.NodeStatus | QuiesceError]],
) -> list[tuple[Member, NodeStatus | QuiesceError]]:
    """Return the result of `statuses` with protobuf messages in place of the models."""
    return [(member.proto, status if isinstance(status, QuiesceError) else status.proto) for member, status in statuses]
