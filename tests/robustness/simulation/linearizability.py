"""A second check, independent of the log: is the history of each register linearizable?"""

from collections.abc import Callable, Mapping

from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.v1.records_pb2 import Operation as WriteOperation
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.linearizability import Verdict, check
from tests.robustness.chaos.models import VersionedRegister
from tests.robustness.simulation.history import Rid
from tests.robustness.simulation.violation import require

# Limit of the search. A history that is undecided by then is accepted, because the order of the log was already
# checked.
_MAX_STEPS = 20_000


class RegisterChecker:
    """Records the history of every register, and checks all of them at the end."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self._histories: dict[Rid, list[Operation]] = {}
        self._first: dict[Rid, tuple[int, bytes]] = {}
        self.undecided = 0

    def found(self, registers: Mapping[Rid, tuple[int, bytes]]) -> None:
        """Record the registers with their first version and body."""
        self._first.update(registers)
        self._histories.update((rid, []) for rid in registers)

    def wrote(self, client: str, operation: WriteOperation) -> Callable[[Outcome | None], None]:
        """Record the beginning of a write. Call the returned function with its outcome."""
        update = operation.update
        rid = update.cluster, update.position
        if rid not in self._histories:
            return lambda _: None
        compares = update.HasField("expected_version")
        argument = (update.expected_version, update.body) if compares else update.body
        noted = Operation(client, str(rid), "cas" if compares else "write", self._now(), argument)
        self._histories[rid].append(noted)

        def ended(outcome: Outcome | None) -> None:
            if outcome is None:
                return
            noted.returned = self._now()
            if outcome.HasField("write"):
                version = outcome.write.written[0].version
                noted.result = (True, version) if compares else version
            elif outcome.failure.reason == "STALE_VERSION":
                noted.result = False, int(outcome.failure.fields["actual"])
            else:
                self._histories[rid].remove(noted)

        return ended

    def reads(self, client: str) -> Callable[[Mapping[Rid, tuple[int, bytes] | None]], None]:
        """Record the beginning of a read. Call the returned function with the result."""
        began = self._now()

        def ended(found: Mapping[Rid, tuple[int, bytes] | None]) -> None:
            for rid, state in found.items():
                if rid in self._histories:
                    noted = Operation(client, str(rid), "read", began, result=state, returned=self._now())
                    self._histories[rid].append(noted)

        return ended

    def judge(self) -> None:
        """Check all histories.

        Raises:
            Violation: a history is not linearizable.
        """
        for rid, history in self._histories.items():
            finding = check(history, VersionedRegister(self._first[rid]), most_steps=_MAX_STEPS)
            require(
                finding.verdict is not Verdict.NOT_LINEARIZABLE, f"register {rid} is not linearizable: {finding.at}"
            )
            self.undecided += finding.verdict is Verdict.UNDECIDED
