"""Executes the fault steps of a run, and measures their effect on clients."""

import asyncio
import bisect
from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random

from tests.robustness.chaos.fault_context import FaultContext, FaultIneffective
from tests.robustness.chaos.faults.fault import Fault
from tests.robustness.chaos.faults.schedule import FAULTS, FaultStep

# Maximum time from healing until every node answers reads and a write is acknowledged. This is a limit with a margin,
# not a measurement: reconnecting takes seconds, and an election takes one or two.
RECOVERED_WITHIN_S = 60.0
# How often a fault that could not be confirmed is repeated at the end of a run.
_EXTRA_ATTEMPTS = 2


@dataclass(slots=True)
class StepMeasurement:
    """One step as clients saw it. Times are in seconds since the run began; -1 means that the event did not happen."""

    faults: tuple[str, ...]
    begun_s: float
    healed_s: float = -1.0
    operations: int = 0
    # After healing: the time until the first acknowledged write, and until every node has answered a linearizable read.
    written_s: float = -1.0
    read_s: float = -1.0
    ended_s: float = -1.0


class Nemesis:
    """Executes steps one by one until the time is over."""

    def __init__(self, field: FaultContext, seed: int) -> None:
        self._field = field
        self._seed = seed
        self.steps: list[StepMeasurement] = []
        # By fault: how often it was confirmed to be in force. Then, the steps in which a fault could not be confirmed.
        self.proven: dict[str, int] = {}
        self.unproven: list[str] = []

    async def run(self, steps: Iterator[FaultStep], until_s: float, names: list[str]) -> None:
        """Continue until `until_s` has passed and each fault in `names` was used at least once.

        A fault can miss its target, for example if the leader changes at that moment. So the run ends with further
        attempts of each fault that was never confirmed.
        """
        used: set[str] = set()
        recorder = self._field.recorder
        while not recorder.violated.is_set() and (recorder.seconds() < until_s or not used.issuperset(names)):
            step = next(steps)
            used.update(step.faults)
            await self._step(step)
        for name in names * _EXTRA_ATTEMPTS:
            if name not in self.proven and not recorder.violated.is_set():
                await self._step(replace(next(steps), faults=(name,), patient=True))

    async def _step(self, step: FaultStep) -> None:
        field = self._field
        recorder = self._field.recorder
        rng = Random(f"{self._seed} step {step.number}")
        faults = [FAULTS[name]() for name in step.faults]
        for fault in faults:
            await fault.prepare(field)
        measured = StepMeasurement(step.faults, recorder.seconds())
        self.steps.append(measured)
        before = _done(field)
        begun: list[Fault] = []
        try:
            for fault in faults:
                begun.append(fault)
                recorder.note(f"step {step.number}: {await fault.begin(field, rng)}")
            for name, fault in zip(step.faults, begun, strict=True):
                await fault.confirm(field, rng, alone=len(begun) == 1)
                recorder.note(f"step {step.number}: in force: {name}")
                self.proven[name] = self.proven.get(name, 0) + 1
            await self._pause(step.hold_s)
        except FaultIneffective as error:
            recorder.note(f"step {step.number}: NOT IN FORCE: {error}")
            self.unproven.append(f"step {step.number} ({' and '.join(step.faults)}): {error}")
        finally:
            rng.shuffle(begun)
            for fault in begun:
                await fault.heal(field)
        measured.healed_s = recorder.seconds()
        measured.operations = _done(field) - before
        recorder.note(f"step {step.number}: healed")
        for fault in begun:
            await fault.finish(field)
        if step.patient:
            await self.recover(measured)
        await self._pause(step.rest_s)
        measured.ended_s = recorder.seconds()
        for surprise in field.nodes.surprises():
            recorder.violate(surprise)

    async def recover(self, measured: StepMeasurement) -> None:
        """Wait until clients are served normally again. If that takes too long, it is a violation."""
        field = self._field
        recorder = self._field.recorder
        # The replacement of a node may have continued after the healing. It has a limit of its own.
        deadline = recorder.seconds() + RECOVERED_WITHIN_S
        while measured.written_s < 0 or measured.read_s < 0:
            now = recorder.seconds()
            behind = [node for node, at in field.watch.read_at.items() if at < measured.healed_s]
            # The next faults should meet a repair in progress, so only `wait_for_repair` waits for it.
            behind = [node for node in behind if node not in field.get_repairing_nodes()]
            if measured.read_s < 0 and not behind:
                measured.read_s = now - measured.healed_s
            if measured.written_s < 0 and (later := _since(recorder.acknowledged, measured.healed_s)):
                measured.written_s = later[0] - measured.healed_s
            if now > deadline:
                written = "writes go through" if measured.written_s >= 0 else "no write was acknowledged"
                recorder.violate(
                    f"{RECOVERED_WITHIN_S:g} s after healing {' and '.join(measured.faults)}, nodes {behind} answer "
                    f"no linearizable read, and {written}"
                )
            if recorder.violated.is_set():
                return
            await asyncio.sleep(0.02)
        recorder.note(f"recovered: writes after {measured.written_s:.2f} s, all nodes after {measured.read_s:.2f} s")

    async def _pause(self, seconds: float) -> None:
        if seconds > 0:
            try:
                await asyncio.wait_for(self._field.recorder.violated.wait(), seconds)
            except TimeoutError:
                return


def _done(field: FaultContext) -> int:
    return sum(count for (_, outcome), count in field.recorder.counts.items() if outcome in {"ok", "refused"})


def _since(times: list[float], start: float) -> list[float]:
    return times[bisect.bisect_left(times, start) :]
