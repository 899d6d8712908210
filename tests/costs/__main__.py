"""Searches for the commands whose apply takes the most processor time. Exit code 1: a write is above the goal."""

from __future__ import annotations

import argparse
import gc
import itertools
import random
import signal
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from nodes.state import commands
from quiesce_core.schema import write_budget
from tests.costs.cases import KNOWN_CASES, WRITES, Case
from tests.unit.nodes.offline.restored import new_replica
from tests.unit.nodes.state.changes import set_change_log
from tests.unit.nodes.state.entries import Replica, entry

# A case is given up after this much processor time.
_PATIENCE_S = 8.0
_PARENTS = 8


class OutOfPatience(BaseException):
    """The state machine must not catch this."""


@dataclass(frozen=True)
class Measurement:
    """The processor time of a case, its units of work, and its outcome."""

    case: Case
    seconds: float
    work: int
    outcome: str

    def __str__(self) -> str:
        return f"{self.seconds:6.2f} s {self.work / 1e9:6.2f} G units  {self.outcome:18} {self.case}"


def measure(case: Case) -> Measurement | None:
    """Apply a case on a replica that has just started, with the change log on. None: it cannot be prepared."""
    with tempfile.TemporaryDirectory() as directory:
        replica = new_replica(Path(directory))
        signal.setitimer(signal.ITIMER_PROF, _PATIENCE_S)
        try:
            # One entry, because each has a write to the store.
            if any(outcome.HasField("failure") for outcome in replica(*case.prepare(), set_change_log(enabled=True))):
                return None
            replica.log.clear()
            replica.reopen()
            return _apply_case(replica, case)
        except OutOfPatience:
            return None
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            replica.state.close()


def _apply_case(replica: Replica, case: Case) -> Measurement:
    measured = entry(replica.state.applied[0] + 1, case.build_command())
    budget = write_budget.WriteBudget(enforced=True)
    gc.collect()
    signal.setitimer(signal.ITIMER_PROF, _PATIENCE_S)
    started_s = time.thread_time()
    try:
        with mock.patch.object(commands, "WriteBudget", return_value=budget):
            [(_, outcome)] = replica.state.apply([measured])
        reason = outcome.failure.reason or "ok"
    except OutOfPatience:
        reason = "given up"
    return Measurement(case, time.thread_time() - started_s, budget.spent, reason)


def _give_up(*_: object) -> None:
    raise OutOfPatience


def _propose_case(rng: random.Random, results: list[Measurement]) -> Case:
    """Return a random case, or a variant of one that is slow, or slow for its price."""
    if rng.random() < 0.25:
        return rng.choice(KNOWN_CASES).mutate(rng, 8)
    if rng.random() < 0.1:
        return rng.choice([result.case for result in results if result.case.command not in WRITES]).mutate(rng, 2)
    writes = [result for result in results if result.case.command in WRITES and result.seconds > 0.02]
    by_price = rng.random() < 0.5
    writes.sort(key=lambda result: result.seconds / (result.work + 1 if by_price else 1))
    parent = rng.choice(writes[-_PARENTS:])
    if parent.outcome == "BATCH_TOO_LARGE":
        # The costliest write is just below the budget.
        return replace(parent.case, operations=max(int(parent.case.operations * rng.uniform(0.1, 0.9)), 1)).fit()
    return parent.case.mutate(rng, rng.randint(1, 2))


def main() -> int:
    """Measure the known cases, then search until the time is over."""
    parser = argparse.ArgumentParser(prog="python -m tests.costs", description=__doc__)
    parser.add_argument("--minutes", type=float, default=3, help="processor time of the search")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--goal", type=float, default=1, help="seconds that no write may exceed")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}")
    signal.signal(signal.SIGPROF, _give_up)
    rng, results, tried = random.Random(arguments.seed), list[Measurement](), set[Case]()
    generated = (_propose_case(rng, results) for _ in itertools.takewhile(
        lambda _: time.process_time() < 60 * arguments.minutes, itertools.count()
    ))  # fmt: skip
    for case in itertools.chain((case.fit() for case in KNOWN_CASES), generated):
        if case not in tried and (result := measure(case)) is not None:
            results.append(result)
            print(result, flush=True)
        tried.add(case)
    results.sort(key=lambda result: -result.seconds)
    writes = [result for result in results if result.case.command in WRITES]
    print(f"\nThe worst writes of {len(writes)}:", *writes[:3], sep="\n")
    print("The worst schema changes:", *[result for result in results if result not in writes][:3], sep="\n")
    return int(writes[0].seconds > arguments.goal)


if __name__ == "__main__":
    sys.exit(main())
