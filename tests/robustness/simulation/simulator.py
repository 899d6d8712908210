"""A whole run with nodes, network, clients and faults.

At the end everything is healed, and the replicas must be equal.
"""

import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import structlog

from tests.robustness.simulation.deposed_leaders import DeposedLeaders
from tests.robustness.simulation.faults import FaultInjector
from tests.robustness.simulation.history import History
from tests.robustness.simulation.invariants import Invariants
from tests.robustness.simulation.limits import override_limits
from tests.robustness.simulation.linearizability import RegisterChecker
from tests.robustness.simulation.network import Network
from tests.robustness.simulation.node import SimulatedNode
from tests.robustness.simulation.operators import Operators
from tests.robustness.simulation.plan import Plan, generate_plan
from tests.robustness.simulation.reference import ReferenceState
from tests.robustness.simulation.repairs import Repairs
from tests.robustness.simulation.scheduler import Scheduler
from tests.robustness.simulation.trace import EventLog
from tests.robustness.simulation.violation import Violation, require
from tests.robustness.simulation.workload import Workload

STEPS = 8000
# Maximum number of steps after healing until the cluster must be at rest.
_SETTLE_STEPS = 30_000
_LOOK_EVERY = 50


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a run: the broken promise, if any, and the step."""

    seed: int
    broken: str | None
    step: int
    counts: Counter[str]


class Simulator:
    """The run of one seed."""

    def __init__(self, seed: int, bounds: dict[str, int], write: Callable[[str], None] | None = None) -> None:
        self.plan: Plan = generate_plan(seed)
        self.scheduler = Scheduler()
        self.trace = EventLog(lambda: (self.scheduler.steps, self.scheduler.now), write)
        self.counts: Counter[str] = Counter()
        self.healed = False
        self.network = Network(self.plan, self.scheduler, random.Random(f"{seed} network"))
        self.initial_members = list(range(1, self.plan.nodes + 1))
        self.applied = ReferenceState()
        self.invariants = Invariants(self.initial_members, self.applied)
        self.history = History(self.applied.truth)
        self.judge = RegisterChecker(lambda: self.scheduler.now)
        self.nodes: dict[int, SimulatedNode] = {}
        for node in self.initial_members:
            self.nodes[node] = SimulatedNode(node, self, self.initial_members, is_initial=True)
        self.invariants.nodes = self.nodes
        self.faults = FaultInjector(self)
        self.deposed_leaders = DeposedLeaders(self)
        self.repairs = Repairs(self)
        self.workload = Workload(self)
        self.trace("*", f"plan: {self.plan}; bounds: {bounds or 'as they are'}")

    def ready(self) -> None:
        """Start the faults and the membership changes. This is called when the database exists."""
        self.faults.begin()
        Operators(self).begin()

    @property
    def ids(self) -> list[int]:
        """The nodes that have not left permanently."""
        return [node.id for node in self.nodes.values() if not node.gone]

    @property
    def members(self) -> list[int]:
        """The nodes that belong to the cluster."""
        membership = self.applied.membership
        return self.initial_members if membership is None else [node.node_id for node in membership.nodes]

    def join(self) -> None:
        """Start the nodes that were added to the membership."""
        for node in self.members:
            if node not in self.nodes:
                self.trace(node, "is new")
                self.nodes[node] = SimulatedNode(node, self, [*self.members], is_initial=False)
                self.nodes[node].start()

    def run(self, steps: int) -> None:
        """Run the steps, heal everything, wait until the cluster is at rest, and check the final state.

        Raises:
            Violation: a promise was broken.
        """
        for node in self.nodes.values():
            node.start()
        self.workload.begin()
        while self.scheduler.steps < steps and len(self.scheduler):
            self.scheduler.step()
            self.join()
        self._heal()
        self._settle()
        self._count()

    def _heal(self) -> None:
        self.trace("*", "everything is mended")
        self.healed = self.network.healed = True
        self.workload.over = True
        self.network.heal()
        for node in self.nodes.values():
            node.disk.power = node.disk.failure = None
            node.slow_us = 0
            node.paused_until = 0
            node.low = False
            node.disk.full = False
            if node.gone:
                continue
            if node.up:
                node.post(partial(_equal_priority, node))
            else:
                node.start()

    def _settle(self) -> None:
        until = self.scheduler.steps + _SETTLE_STEPS
        quiet = 0
        while self.scheduler.steps < until:
            for _ in range(_LOOK_EVERY):
                self.scheduler.step()
                self.join()
            quiet = quiet + 1 if self._equal() else 0
            if quiet == 2:
                self._check_end()
                return
        raise Violation(f"the healed cluster does not come to rest: {self._progress()}")

    def _alive(self) -> list[SimulatedNode]:
        return [node for node in self.nodes.values() if not node.gone]

    def _progress(self) -> list[tuple[int, ...]]:
        found: list[tuple[int, ...]] = []
        for node in self._alive():
            if not node.up:
                continue
            status = node.replica.core.status()
            found.append((node.id, status.role, status.term, status.last_index, status.commit, node.applier.applied))
        return found

    def _equal(self) -> bool:
        if not all(node.up and node.has_store for node in self._alive()) or set(self.members) != set(self.ids):
            return False
        progress = self._progress()
        places = {one[3:] for one in progress}
        leads = [one for one in progress if one[1] == 3]
        return len(places) == 1 and len(set(places.pop())) == 1 and len(leads) == 1

    def _check_end(self) -> None:
        contents = [{family: table.rows for family, table in node.tables().items()} for node in self._alive()]
        require(all(content == contents[0] for content in contents), "the replicas are not equal in the end")
        self.applied.check()
        self.judge.judge()
        lost = self.history.acknowledged
        applied = min(node.applier.applied for node in self._alive())
        require(applied >= lost, f"index {lost} was acknowledged, and the cluster has {applied} in the end")

    def _count(self) -> None:
        history = self.history
        counts = self.counts
        counts["writes"] += history.writes
        counts["reads"] += history.reads
        counts["stale reads"] += history.stale_reads
        counts["unknown"] += history.unknown
        counts["refusals"] += history.refusals
        counts["undecided"] += self.judge.undecided
        counts["terms"] += len(self.invariants.leaders)
        counts["second tries"] += self.applied.second_tries
        counts["virtual ms"] += self.scheduler.now // 1000


def _equal_priority(node: SimulatedNode) -> None:
    node.replica.core.set_priority(0)


@contextmanager
def _in_silence() -> Iterator[None]:
    """Suppress the log output of the product."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)


def simulate(seed: int, steps: int = STEPS, write: Callable[[str], None] | None = None) -> Result:
    """Run a seed, and return the result."""
    world = None
    try:
        with override_limits(seed) as bounds, _in_silence():
            world = Simulator(seed, bounds, write)
            world.run(steps)
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # noqa: BLE001 - whatever ends a node unexpectedly is a finding, a Rust panic too
        import traceback

        text = str(error) if isinstance(error, Violation) else "".join(traceback.format_exception(error))
        return Result(seed, text, world.scheduler.steps if world else 0, world.counts if world else Counter())
    return Result(seed, None, world.scheduler.steps, world.counts)
