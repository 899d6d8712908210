"""Searches for the requests that take the most processor time on a node."""

import argparse
import asyncio
import gc
import itertools
import random
import signal
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from quiesce.errors import QuiesceError
from quiesce_core.schema import write_budget
from quiesce_node.state import commands
from tests.robustness.costly_requests.cases import GROUPS, KNOWN_CASES, READS, Case
from tests.robustness.costly_requests.graph_cases import KNOWN_GRAPH_CASES, GraphCase
from tests.robustness.suite import ExitCode, Options, Suite, WrongOptions, positive_number
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.entries import Replica, entry
from tests.support.nodes.records_node import FakeCallContext, FakeRecordsNode, InlineExecutor
from tests.support.nodes.restored import new_replica

# A case is given up after this much processor time.
_PATIENCE_S = 5.0
_PARENTS = 8

AnyCase = Case | GraphCase
_KNOWN_CASES: tuple[AnyCase, ...] = (*KNOWN_CASES, *KNOWN_GRAPH_CASES)
_GROUPS = (*GROUPS, GraphCase.group)


class OutOfPatience(BaseException):
    """The state machine must not catch this."""


@dataclass(frozen=True)
class Measurement:
    """The processor time of a case, its units of work, and its outcome."""

    case: AnyCase
    seconds: float
    work: int
    outcome: str

    def __str__(self) -> str:
        return f"{self.seconds:6.2f} s {self.work / 1e9:6.2f} G units  {self.outcome:18} {self.case}"


def measure(case: AnyCase) -> Measurement | None:
    """Apply a case on a replica that has just started, with the change log on. None: it cannot be prepared."""
    with tempfile.TemporaryDirectory() as directory:
        replica = new_replica(Path(directory))
        signal.setitimer(signal.ITIMER_PROF, _PATIENCE_S)
        try:
            # One entry, because each has a write to the store.
            if any(outcome.HasField("failure") for outcome in replica(*case.prepare(), set_change_log(enabled=True))):
                return None
            replica.log.clear()
            if isinstance(case, GraphCase) or case.command not in READS:
                replica.reopen()
                return _apply_case(replica, case)
            # A restart could compact the tombstones.
            if not case.deleted:
                replica.reopen()
            return asyncio.run(_read_case(replica, case))
        except OutOfPatience:
            return None
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            replica.state.close()


def _apply_case(replica: Replica, case: AnyCase) -> Measurement:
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


async def _read_case(replica: Replica, case: Case) -> Measurement:
    service, (method, request) = FakeRecordsNode(replica, InlineExecutor()).service, case.build_read()
    signal.setitimer(signal.ITIMER_PROF, _PATIENCE_S)
    started_s = time.thread_time()
    reason = "ok"
    try:
        await getattr(service, method)(request, FakeCallContext())
    except QuiesceError as error:
        reason = error.reason
    except OutOfPatience:
        reason = "given up"
    return Measurement(case, time.thread_time() - started_s, 0, reason)


def _give_up(*_: object) -> None:
    raise OutOfPatience


def _propose_case(rng: random.Random, results: list[Measurement]) -> AnyCase:
    """Return a random case, or a variant of one that is slow, or slow for its price."""
    group = rng.choice(_GROUPS)
    parents = [result for result in results if result.case.group == group and result.seconds > 0.02]
    if rng.random() < 0.3 or not parents:
        return rng.choice([case for case in _KNOWN_CASES if case.group == group]).mutate(rng, rng.choice((2, 8)))
    by_price = rng.random() < 0.5
    parents.sort(key=lambda result: result.seconds / (result.work + 1 if by_price else 1))
    parent = rng.choice(parents[-_PARENTS:])
    if parent.outcome == "BATCH_TOO_LARGE":
        # The costliest write is just below the budget.
        return replace(parent.case, operations=max(int(parent.case.operations * rng.uniform(0.1, 0.9)), 1)).fit()
    return parent.case.mutate(rng, rng.randint(1, 2))


def _add_options(parser: argparse.ArgumentParser) -> None:
    goal_help = "the processor time that no request may exceed (default: 2)"
    parser.add_argument("--goal", type=positive_number, default=2, metavar="SECONDS", help=goal_help)


def _run(options: Options) -> ExitCode:
    """Measure the known cases, then search until the time is over."""
    if options.goal >= _PATIENCE_S:
        raise WrongOptions(f"--goal must be below {_PATIENCE_S:g} s, after which a request is given up")
    print(f"costly-requests: seed {options.seed}")
    signal.signal(signal.SIGPROF, _give_up)
    rng = random.Random(options.seed)
    results = list[Measurement]()
    tried = set[AnyCase]()
    generated = (_propose_case(rng, results) for _ in itertools.takewhile(
        lambda _: time.process_time() < 60 * options.minutes, itertools.count()
    ))  # fmt: skip
    for case in itertools.chain((case.fit() for case in _KNOWN_CASES), generated):
        if case not in tried and (result := measure(case)) is not None:
            if result.seconds > options.goal:
                # Other work on the machine can double a processor time.
                print(result, "is measured again")
                result = min(result, measure(case) or result, key=lambda attempt: attempt.seconds)
            results.append(result)
            print(result)
            if result.seconds > options.goal:
                print(f"FAILED: this request took more than {options.goal:g} s.\n{options.format_advice()}")
        tried.add(case)
    results.sort(key=lambda result: -result.seconds)
    for group in _GROUPS:
        members = [result for result in results if result.case.group == group]
        print(f"\nThe worst {group} of {len(members)}:", *members[:3], sep="\n")
    return ExitCode.FAILED if results[0].seconds > options.goal else ExitCode.PASSED


SUITE = Suite(_run, {"seed": None, "minutes": 2}, _add_options)
