"""The cluster, network and recorder that faults use."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from dev.harness.waiting import PATIENCE, async_until
from tests.robustness.chaos.backup_site import BackupSite
from tests.robustness.chaos.monitor import NodeMonitor
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.nodes import Nodes
from tests.robustness.chaos.recorder import Recorder

Pairs = list[tuple[str, str]]


class FaultIneffective(Exception):
    """A fault had no effect, so the run does not test it."""


@dataclass(frozen=True, slots=True)
class DamagedNode:
    node: int
    since_s: float


@dataclass(slots=True)
class FaultContext:
    nodes: Nodes
    network: Network
    watch: NodeMonitor
    recorder: Recorder
    site: BackupSite
    # The node that may still be repairing its store. A repair outlasts the step that caused it.
    damaged: DamagedNode | None = None

    async def leader(self) -> int:
        """Return the current leader. If other faults prevent an election, return the last leader.

        Raises:
            FaultIneffective: there is no leader for a long time, although a majority of nodes is running.
        """
        await self.until(lambda: self.watch.leader() != 0 or not self.nodes.majority_runs(), 30, "a leader to be hit")
        return self.watch.leader() or self.last_leader()

    def last_leader(self) -> int:
        last = self.watch.last_leader
        return last if last in self.nodes.ids else self.nodes.ids[0]

    def place(self, node: int) -> str:
        """Return the place of a node in the network."""
        return self.nodes.places[node]

    def between(self, senders: Iterable[int], receivers: Iterable[int]) -> Pairs:
        """Return the links from each sender to each receiver."""
        to = list(receivers)
        return [(self.place(a), self.place(b)) for a in senders for b in to if a != b]

    async def block(self, pairs: Pairs) -> None:
        await asyncio.to_thread(self.network.block, pairs)

    async def free(self, pairs: Pairs) -> None:
        await asyncio.to_thread(self.network.free, pairs)

    async def check_lost(self, pairs: Pairs, rng: Random) -> None:
        """Check on some of the links that no data gets through.

        Raises:
            FaultIneffective: data gets through.
        """
        for sender, receiver in rng.sample(pairs, min(3, len(pairs))):
            if await asyncio.to_thread(self.network.reaches, sender, receiver, 1):
                raise FaultIneffective(f"{sender} still reaches {receiver}")

    async def until(self, true: Callable[[], bool], timeout_s: float, what: str) -> None:
        """Wait for the effect of a fault. The limit is exact, because the fault lasts as long as the wait."""
        try:
            await async_until(true, timeout_s / PATIENCE, what, every_s=0.05)
        except TimeoutError as error:
            raise FaultIneffective(str(error)) from None

    def get_repairing_nodes(self) -> set[int]:
        """Return the nodes that have not answered a read since their store was damaged."""
        damaged = self.damaged
        if damaged is None or self.watch.read_at.get(damaged.node, 0) >= damaged.since_s:
            return set()
        return {damaged.node}

    async def until_deposed(
        self, node: int, since_s: float, *, asked: bool = True, cut_off: Iterable[int] = ()
    ) -> None:
        """Wait until another node is the leader.

        If `asked` is True, also wait until this node reports that it is not the leader. `cut_off` lists further
        nodes that the majority cannot reach.

        An election is promised only if the healthy nodes are a majority. A node under repair cannot lead, and it
        refuses its vote if its own log is the longest (decision 0190).

        Raises:
            FaultIneffective: the wait took too long.
        """
        healthy_nodes = set(self.nodes.voter_ids) - {node, *cut_off} - self.get_repairing_nodes()
        if len(healthy_nodes) > len(self.nodes.voter_ids) // 2:
            await self.until(lambda: self.watch.leader() not in (0, node), 30, f"a leader other than node {node}")
        if asked:
            await self.until(lambda: self._gave_up(node, since_s), 30, f"node {node} steps down")

    def _gave_up(self, node: int, since_s: float) -> bool:
        status = self.watch.status.get(node)
        return status is not None and self.watch.status_at[node] > since_s and status.leader_id != node


def both_ways(pairs: Pairs) -> Pairs:
    return [*pairs, *((b, a) for a, b in pairs)]
