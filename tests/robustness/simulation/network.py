"""The network between nodes, and between clients and nodes."""

import random
from collections.abc import Callable, Sequence

from tests.robustness.simulation.plan import Plan
from tests.robustness.simulation.scheduler import Scheduler

# A late message takes this many times the usual latency.
_LATE = 50


class Network:
    """Loses, delays, duplicates and reorders messages. Links can be cut in one or both directions."""

    def __init__(self, plan: Plan, scheduler: Scheduler, rng: random.Random) -> None:
        self._plan = plan
        self._scheduler = scheduler
        self._rng = rng
        # Links (from, to) that lose all messages.
        self.cut: set[tuple[int, int]] = set()
        self.healed = False
        # Arrival time of the last message on each connection: (from, to, whether it is the append connection). The next
        # message on that connection arrives later, unless it is reordered.
        self._arrivals: dict[tuple[int, int, bool], int] = {}

    def latency(self) -> int:
        """Return the random latency of one message."""
        low, high = self._plan.latency_us
        if self.healed:
            # Healing also makes slow links fast: if a round trip takes longer than an election, no node can become the
            # leader.
            return low
        delay = self._rng.randint(low, high)
        if self._rng.random() < self._plan.faults.late:
            delay *= _LATE
        return delay

    def send(
        self,
        sender: int,
        to: int,
        left_at: int,
        arrive: Callable[[], None],
        lost: Callable[[], None],
        *,
        is_append: bool = False,
    ) -> None:
        """Call `arrive` once, twice or never. If the message is lost, `lost` may be called to inform the sender."""
        rng = self._rng
        faults = self._plan.faults
        if self.healed:
            copies = 1
        else:
            if (sender, to) in self.cut or rng.random() < faults.drop:
                if rng.random() < 0.5:
                    lost()
                return
            copies = 2 if rng.random() < faults.duplicate else 1
        for _ in range(copies):
            at = left_at + self.latency()
            if is_append and not self.healed and rng.random() < faults.late / 5:
                # A large entry holds up the appends behind it, while heartbeats and votes overtake them.
                at += rng.randint(1, 3 * self._plan.election_ticks) * self._plan.tick_us
            if self.healed or rng.random() >= faults.reorder:
                at = max(at, self._arrivals.get((sender, to, is_append), 0))
                self._arrivals[sender, to, is_append] = at
            self._scheduler.at(at, lambda: self._arrive(sender, to, arrive))

    def _arrive(self, sender: int, to: int, arrive: Callable[[], None]) -> None:
        if (sender, to) not in self.cut:
            arrive()

    def call(self, arrive: Callable[[], None]) -> None:
        """Deliver or lose a client's request, or its answer."""
        if self.healed or self._rng.random() >= self._plan.faults.drop:
            self._scheduler.after(self.latency(), arrive)

    # --- cuts

    def isolate(self, node: int, others: Sequence[int]) -> None:
        """Cut a node off from other nodes."""
        for other in others:
            self.cut |= {(node, other), (other, node)}

    def split(self, one: Sequence[int], other: Sequence[int]) -> None:
        """Cut all links between two groups of nodes."""
        self.cut |= {(a, b) for a in one for b in other} | {(b, a) for a in one for b in other}

    def heal(self) -> None:
        """Restore all links."""
        self.cut.clear()
