"""The objects that all clients of a run share."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from quiesce import AsyncClient
from quiesce.records import RID, Record
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.monitor import NodeMonitor
from tests.robustness.chaos.nodes import Nodes
from tests.robustness.chaos.raw_client import RawClient
from tests.robustness.chaos.recorder import Recorder

# Timeouts of client calls: shorter than some faults, longer than most.
_TIMEOUTS_S = (2.0, 5.0, 12.0)


@dataclass(slots=True)
class WorkloadContext:
    """The cluster as clients see it. All random numbers depend only on the seed and a name."""

    seed: int
    nodes: Nodes
    recorder: Recorder
    watch: NodeMonitor
    over: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def addresses(self) -> list[str]:
        return [self.nodes.addresses[node] for node in self.nodes.ids]

    def random(self, name: str) -> Random:
        return Random(f"{self.seed} {name}")

    def choose_timeout_s(self, name: str) -> float:
        return self.random(f"timeout of {name}").choice(_TIMEOUTS_S)

    @asynccontextmanager
    async def client(self, name: str) -> AsyncIterator[AsyncClient]:
        async with AsyncClient(self.addresses, timeout=self.choose_timeout_s(name), name=name) as client:
            yield client

    @asynccontextmanager
    async def raw(self, name: str) -> AsyncIterator[RawClient]:
        raw = RawClient(self.nodes, self.random(f"nodes of {name}"))
        try:
            yield raw
        finally:
            await raw.close()

    async def turns(self, rng: Random, pause_s: float) -> AsyncIterator[int]:
        """Yield 0, 1, 2, ... until the run is over, with an average pause of `pause_s`."""
        turn = 0
        while not self.over.is_set():
            yield turn
            turn += 1
            await asyncio.sleep(rng.uniform(0, 2 * pause_s))


Contents = dict[str, dict[RID, Record]]


# The time of a write is behind the clocks by the delay of the messages in which the nodes have reported them.
_STAMP_LAG_MS = 1_000


@dataclass(frozen=True, slots=True)
class HistoryCut:
    """A point in the history. It has all writes up to log index `included`, and none after `last`.

    If a time has chosen the point, `time_ms` is that time in Unix milliseconds. Otherwise it is 0.
    """

    name: str
    included: int
    last: int
    time_ms: int = 0

    def is_after(self, acknowledged_ms: int) -> bool:
        """Return whether the time of the point is after an acknowledgement. 0: there was none."""
        return 0 < acknowledged_ms < self.time_ms

    def is_before(self, sent_ms: int) -> bool:
        """Return whether the time of the point is before a write was sent."""
        return 0 < self.time_ms < sent_ms - _STAMP_LAG_MS


class Workload(Protocol):
    """Clients of one kind, with the checks of their observations."""

    async def prepare(self, client: AsyncClient) -> None:
        """Create the data for the clients, before the faults begin."""
        ...

    def clients(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Return coroutines that work until the run is over."""
        ...

    def judge(self, contents: Contents) -> None:
        """Check the observations against the final content of all nodes: the records by database."""
        ...

    def judge_cut(self, cut: HistoryCut, contents: Contents, final: Contents) -> None:
        """Check the records at a recovery point against the observations up to there, and the final content."""
        ...

    def histories(self) -> dict[str, list[Operation]]:
        """Return the operations by key."""
        ...
