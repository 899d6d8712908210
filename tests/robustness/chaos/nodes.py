"""The node daemons, each at its place in the network."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from dev.harness.cluster import Cluster, add_marked_learner
from quiesce.errors import NodeRemoved
from tests.robustness.chaos.network import Network

PORT = 7100


class NamespacedCluster(Cluster):
    """A cluster with a network namespace for each node.

    Node ids are never reused, but places are. The network has one more place than there are nodes, so that a new node
    can join before an old one leaves.
    """

    def __init__(
        self,
        directory: Path,
        network: Network,
        size: int,
        coordinator_options: Mapping[str, str],
        standby_places: Sequence[str] = (),
    ) -> None:
        self.network = network
        self.places: dict[int, str] = {}
        self.free_places = list(standby_places or network.places[:-1])
        super().__init__(
            directory,
            size=size,
            coordinator_options=coordinator_options,
            await_restore=bool(standby_places),
            stable_leader=False,
        )

    def assign_address(self, node: int) -> str:
        self.places[node] = self.free_places.pop(0)
        return f"{self.network.address(self.places[node])}:{PORT}"

    def get_wrapper(self, node: int) -> Sequence[str]:
        return self.network.within(self.places[node])


class Nodes:
    """Kills, pauses and replaces the nodes of a cluster, and remembers that, so that any other end is noticed."""

    def __init__(self, cluster: NamespacedCluster) -> None:
        self._cluster = cluster
        # The present members, and then the addresses, places and daemons of all nodes, including removed ones.
        self.ids = list(cluster.members)
        self.addresses = cluster.members
        self.places = cluster.places
        self.daemons = cluster.nodes
        # Nodes that this test has killed, ended or not started yet; removed nodes, which end by themselves; and paused
        # nodes.
        self._ended: set[int] = set()
        self._leaving: set[int] = set()
        self.stopped: set[int] = set()
        # The member that is a backup replica, or 0.
        self.backup_replica = 0

    @property
    def voter_ids(self) -> list[int]:
        """The members that vote, or that will once they have caught up."""
        return [node for node in self.ids if node != self.backup_replica]

    async def add_backup_replica(self) -> None:
        """Add a learner, and mark it before it starts, so that it must never answer a read."""
        with self._cluster.client() as client:
            self.backup_replica = self.new()
            await asyncio.to_thread(
                add_marked_learner, client, self.backup_replica, self.addresses[self.backup_replica]
            )
        await self.start([self.backup_replica])

    async def unmark_backup_replica(self) -> None:
        """Let the backup replica serve reads, so that its records can be compared with the other nodes."""
        node = self.backup_replica
        self.backup_replica = 0
        with self._cluster.client() as client:
            await asyncio.to_thread(client.admin.set_backup_replica, node, False)

    def get_data(self, node: int) -> Path:
        return self._cluster.data(node)

    def new(self) -> int:
        """Return a new node at a free place. It joins the cluster when it is started."""
        node = max(self.addresses) + 1
        self._cluster.joiner(node, join=",".join(self.addresses[member] for member in self.ids))
        self.ids.append(node)
        self._ended.add(node)
        return node

    async def left(self, node: int, timeout_s: float) -> None:
        """Wait until a removed node has learnt of its removal and has ended. Then its place is free again.

        Raises:
            TimeoutError: the node did not end as expected. The message contains its exit code and its last output.
        """
        self._leaving.add(node)
        daemon = self.daemons[node]
        deadline = asyncio.get_running_loop().time() + timeout_s
        while daemon.running or daemon.exit_code != NodeRemoved.exit_code:
            # The node may have been down when it was removed.
            if not daemon.running:
                daemon.start()
            if asyncio.get_running_loop().time() > deadline:
                raise TimeoutError(f"node {node} was removed and goes on, {daemon.exit_code=}:\n{daemon.tail()}")
            await asyncio.sleep(0.2)
        self.ids.remove(node)
        self._cluster.free_places.append(self.places[node])

    async def start(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            if not self.daemons[node].running:
                self.daemons[node].start()
            self._ended.discard(node)

    async def end_all(self) -> None:
        await self.end(self.daemons)

    async def kill(self, nodes: Iterable[int]) -> None:
        """Kill the nodes with SIGKILL, all at the same time."""
        chosen = list(nodes)
        self._ended.update(chosen)
        self.stopped.difference_update(chosen)
        await asyncio.gather(*(asyncio.to_thread(self.daemons[node].kill) for node in chosen))

    async def end(self, nodes: Iterable[int]) -> None:
        """Ask the nodes to end, all at the same time."""
        chosen = list(nodes)
        self._ended.update(chosen)
        self.stopped.difference_update(chosen)
        await asyncio.gather(*(asyncio.to_thread(self.daemons[node].stop) for node in chosen))

    def stop(self, nodes: Iterable[int]) -> None:
        """Pause the running nodes with SIGSTOP."""
        for node in nodes:
            if self.daemons[node].running:
                self.daemons[node].pause()
                self.stopped.add(node)

    def resume(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            if node in self.stopped and self.daemons[node].running:
                self.daemons[node].resume()
            self.stopped.discard(node)

    def majority_runs(self) -> bool:
        running = [node for node in self.voter_ids if self.daemons[node].running and node not in self.stopped]
        return len(running) > len(self.voter_ids) // 2

    def is_stopped(self, node: int) -> bool:
        """Return whether the kernel reports the process as stopped."""
        return self.daemons[node].is_paused

    def surprises(self) -> list[str]:
        """Return the last output of each node that ended unexpectedly."""
        return [
            f"node {node} ended by itself with code {daemon.exit_code}:\n{daemon.tail()}"
            for node, daemon in self.daemons.items()
            if not daemon.running and node not in self._ended and not self._left(node)
        ]

    def _left(self, node: int) -> bool:
        return node in self._leaving and self.daemons[node].exit_code == NodeRemoved.exit_code
