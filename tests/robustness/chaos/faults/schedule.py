"""The schedule of faults, determined by a seed."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from random import Random

from tests.robustness.chaos.faults.archiving import BucketFault, KillArchiver
from tests.robustness.chaos.faults.fault import Fault
from tests.robustness.chaos.faults.membership import ReplaceNode
from tests.robustness.chaos.faults.partitions import (
    IsolateClients,
    IsolateLeader,
    MajorityPartition,
    OneWayPartition,
    SlowNetwork,
)
from tests.robustness.chaos.faults.processes import Kill, LeaderTransfer, Pause, Restart
from tests.robustness.chaos.faults.stores import DamageStore

BUCKET_FAULTS: dict[str, Callable[[], Fault]] = {
    "bucket fails": lambda: BucketFault(kill=False),
    "kill the bucket": lambda: BucketFault(kill=True),
}
# These need a run with an archive.
ARCHIVE_FAULTS: dict[str, Callable[[], Fault]] = {
    **BUCKET_FAULTS,
    "kill the archiver": lambda: KillArchiver(coordinator=False),
    "kill the coordinator": lambda: KillArchiver(coordinator=True),
}
STORE_FAULTS: dict[str, Callable[[], Fault]] = {
    "destroy a store": lambda: DamageStore(is_fatal=True),
    "damage a store": lambda: DamageStore(is_fatal=False),
}
FAULTS: dict[str, Callable[[], Fault]] = {
    "kill one": lambda: Kill("one"),
    "kill a minority": lambda: Kill("minority"),
    "kill the leader": lambda: Kill("leader"),
    "kill all": lambda: Kill("all"),
    "restart all": lambda: Restart("all"),
    "pause one": lambda: Pause("one"),
    "pause a minority": lambda: Pause("minority"),
    "pause the leader": lambda: Pause("leader"),
    "partition": MajorityPartition,
    "isolate the leader": IsolateLeader,
    "lose from the leader": lambda: OneWayPartition("from", "leader"),
    "lose to the leader": lambda: OneWayPartition("to", "leader"),
    "lose from one": lambda: OneWayPartition("from", "one"),
    "lose to one": lambda: OneWayPartition("to", "one"),
    "cut clients from the leader": IsolateClients,
    "slow leader": lambda: SlowNetwork("leader"),
    "slow one": lambda: SlowNetwork("one"),
    "transfer leadership": LeaderTransfer,
    "replace one": lambda: ReplaceNode("one"),
    "replace the leader": lambda: ReplaceNode("leader"),
    **STORE_FAULTS,
    **ARCHIVE_FAULTS,
}
# Each of these is a milder form of a fault that hits the leader or all nodes. CI leaves them to the nightly run.
MILDER_FAULTS = ("kill one", "restart all", "pause one", "lose from one", "lose to one", "slow one", "replace one")
_SECOND = 0.25
_IMPATIENT = 0.2
# Most faults are short, so that a run has many. A few last long enough for connections to time out.
_HOLD_S = (0.5, 4.0)
_LONG_S = (8.0, 20.0)
_LONG = 0.15


@dataclass(frozen=True, slots=True)
class FaultStep:
    """One or two faults, their duration, the pause after them, and whether the cluster gets time to recover."""

    number: int
    faults: tuple[str, ...]
    hold_s: float
    rest_s: float
    patient: bool


def _fitting(first: str, names: Iterable[str]) -> list[str]:
    """Return the faults that can happen together with `first`.

    Two replacements cannot, because only one place is free. Only one store is damaged at a time.
    """
    replacements = [name for name in FAULTS if name.startswith("replace")]
    excluded = next((group for group in (replacements, list(STORE_FAULTS)) if first in group), [first])
    return [name for name in names if name not in excluded]


def steps(rng: Random, names: list[str] | None = None) -> Iterator[FaultStep]:
    """Yield steps without end.

    Each fault comes once before any fault comes again, so that short runs contain all faults.
    """
    deck: list[str] = []
    number = 0
    while True:
        if not deck:
            deck = list(names or FAULTS)
            rng.shuffle(deck)
        chosen = [deck.pop()]
        # Two faults come together only after each fault has been used alone.
        hold = _HOLD_S
        if number >= len(names or FAULTS):
            if rng.random() < _SECOND:
                chosen += [rng.choice(fitting)] if (fitting := _fitting(chosen[0], names or FAULTS)) else []
            if rng.random() < _LONG:
                hold = _LONG_S
        number += 1
        yield FaultStep(number, tuple(chosen), rng.uniform(*hold), rng.uniform(0.2, 2.0), rng.random() >= _IMPATIENT)
