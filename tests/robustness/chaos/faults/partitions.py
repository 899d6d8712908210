"""Faults of the network. Lost packets cause no error."""

import asyncio
from random import Random

from tests.robustness.chaos.fault_context import FaultContext, FaultIneffective, Pairs, both_ways
from tests.robustness.chaos.faults.fault import Fault
from tests.robustness.chaos.faults.processes import choose
from tests.robustness.chaos.network import CLIENTS


class Partition(Fault):
    """All packets from some places to others are lost."""

    def __init__(self) -> None:
        self._pairs: Pairs = []
        # The leader that must lose its leadership because of this fault, or 0.
        self._deposed = 0
        self._minority: list[int] = []
        self._began = 0.0

    async def _block(self, field: FaultContext, pairs: Pairs) -> None:
        self._pairs = pairs
        await field.block(pairs)
        self._began = field.recorder.seconds()

    async def confirm(self, field: FaultContext, rng: Random, *, alone: bool) -> None:
        await field.check_lost(self._pairs, rng)
        if alone and self._deposed:
            asked = (CLIENTS, field.place(self._deposed)) not in self._pairs
            await field.until_deposed(self._deposed, self._began, asked=asked, cut_off=self._minority)

    async def heal(self, field: FaultContext) -> None:
        pairs = self._pairs
        self._pairs = []
        await field.free(pairs)


class MajorityPartition(Partition):
    """Separates a minority of nodes from the majority. Clients reach all nodes. The leader can be on either side."""

    async def begin(self, field: FaultContext, rng: Random) -> str:
        leader = await field.leader()
        ids = field.nodes.ids
        few = rng.sample([node for node in ids if node != leader], (len(field.nodes.voter_ids) - 1) // 2)
        if rng.random() < 0.6:
            few[0] = self._deposed = leader
        self._minority = few
        many = [node for node in ids if node not in few]
        await self._block(field, both_ways(field.between(few, many)))
        return f"partition {sorted(few)} | {many}, leader {leader}"


class IsolateLeader(Partition):
    """Separates the leader from all other nodes, and sometimes also from the clients."""

    async def begin(self, field: FaultContext, rng: Random) -> str:
        self._deposed = leader = await field.leader()
        pairs = field.between([leader], field.nodes.ids)
        clients_too = rng.random() < 0.3
        if clients_too:
            pairs.append((field.place(leader), CLIENTS))
        await self._block(field, both_ways(pairs))
        return f"isolate leader {leader}{' from clients too' if clients_too else ''}"


class OneWayPartition(Partition):
    """Loses all messages "from" or "to" a node. The node is the "leader" or a random "one"."""

    def __init__(self, direction: str, who: str) -> None:
        super().__init__()
        self._direction = direction
        self._who = who

    async def begin(self, field: FaultContext, rng: Random) -> str:
        (node,) = await choose(field, rng, self._who)
        others = [other for other in field.nodes.ids if other != node]
        # Sometimes the node can still communicate with one of the others.
        if self._who == "one" and rng.random() < 0.3:
            others.pop(rng.randrange(len(others)))
        elif self._who == "leader":
            self._deposed = node
        pairs = field.between([node], others) if self._direction == "from" else field.between(others, [node])
        await self._block(field, pairs)
        return f"lose what goes {self._direction} node {node} ({self._who}), others {others}"


class IsolateClients(Partition):
    """Separates the clients from the leader. The leader still reaches the other nodes."""

    async def begin(self, field: FaultContext, rng: Random) -> str:
        leader = await field.leader()
        await self._block(field, both_ways([(CLIENTS, field.place(leader))]))
        return f"cut the clients from leader {leader}"


class SlowNetwork(Fault):
    """Limits the bandwidth of a node. The node is the "leader" or a random "one"."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._node = 0

    async def begin(self, field: FaultContext, rng: Random) -> str:
        (self._node,) = await choose(field, rng, self._who)
        kilobits = rng.choice([64, 128, 256])
        await asyncio.to_thread(field.network.slow, field.place(self._node), kilobits)
        return f"slow link of node {self._node} ({self._who}): {kilobits} kbit/s"

    async def confirm(self, field: FaultContext, rng: Random, *, alone: bool) -> None:
        deadline = field.recorder.seconds() + 20
        while not await asyncio.to_thread(field.network.throttled, field.place(self._node)):
            if alone and field.recorder.seconds() > deadline:
                raise FaultIneffective(f"the link of node {self._node} held nothing back")
            if not alone:
                return
            await asyncio.sleep(0.2)

    async def heal(self, field: FaultContext) -> None:
        await asyncio.to_thread(field.network.unslow, field.place(self._node))
