"""The base class of faults."""

from random import Random

from tests.robustness.chaos.fault_context import FaultContext


class Fault:
    """One fault: it begins, is confirmed to be in force, and is healed. Each object is used once."""

    async def prepare(self, field: FaultContext) -> None:
        """Wait until the fault may begin. No fault of its step is in force yet."""

    async def begin(self, field: FaultContext, rng: Random) -> str:
        """Begin the fault, and return a description for the log."""
        raise NotImplementedError

    async def confirm(self, field: FaultContext, rng: Random, *, alone: bool) -> None:
        """Wait until the fault is in force. Its effect on leadership is checked only if `alone` is True.

        Raises:
            FaultIneffective: the fault has no effect.
        """

    async def heal(self, field: FaultContext) -> None:
        """End the fault."""

    async def finish(self, field: FaultContext) -> None:
        """After everything is healed, wait for work that the fault has started.

        If it never ends, record a violation.
        """
