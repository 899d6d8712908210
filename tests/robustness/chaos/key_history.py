"""The history of one key. It is recorded during the run, and checked when the key is retired."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from quiesce.errors import QuiesceError
from tests.robustness.chaos.counterexample import explain
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.linearizability import check
from tests.robustness.chaos.models import Model
from tests.robustness.chaos.outcomes import DefiniteFailure, Indeterminate, IndeterminateUntilNextCall
from tests.robustness.chaos.recorder import Recorder

# Short histories are checked quickly. Each unknown operation makes the search larger.
MAX_OPERATIONS = 250
MAX_UNKNOWN = 8


@dataclass(frozen=True, slots=True)
class Completion:
    """The result of an operation. `index` is the log index in the answer, or 0."""

    result: Any
    index: int = 0
    changed: bool = False


class KeyHistory:
    """One key with its operations, and the number of operations in progress."""

    def __init__(self, name: str, model: Model[Any], recorder: Recorder) -> None:
        self.name = name
        self.model = model
        self.operations: list[Operation] = []
        # Operations that were certainly not applied. The history does not contain them, but they are printed for the
        # reader.
        self.failed: list[Operation] = []
        self.pending = 0
        self.unknown = 0
        self._recorder = recorder
        self._wrong = False

    @property
    def worn(self) -> bool:
        """Whether the key should be replaced by a new one."""
        return len(self.operations) >= MAX_OPERATIONS or self.unknown >= MAX_UNKNOWN

    async def run(
        self, process: str, kind: str, argument: Any, call: Callable[[], Awaitable[Completion]]
    ) -> Completion | None:
        """Execute and record one operation. Return None if it has no outcome.

        The outcome of a cancelled operation remains unknown.
        """
        recorder = self._recorder
        operation = Operation(process, self.name, kind, recorder.now(), argument)
        floor = recorder.floor
        self.operations.append(operation)
        self.pending += 1
        try:
            answer = await call()
        except DefiniteFailure as failed:
            self._drop(operation, failed)
            recorder.count(kind, "failed")
        except Indeterminate as unknown:
            if operation.changed_nothing:
                self._drop(operation, unknown)
            else:
                self.unknown += 1
                if isinstance(unknown, IndeterminateUntilNextCall):
                    recorder.unsettled[process].append(operation)
            recorder.count(kind, "unknown")
        except QuiesceError as error:
            recorder.violate(f"{operation}: nobody expects {error.name}: {error.message()}")
        else:
            operation.result, operation.returned = answer.result, recorder.now()
            for earlier in recorder.unsettled.pop(process, ()):
                earlier.settled = operation.returned
            if answer.index:
                recorder.saw(str(operation), floor, answer.index, write=answer.changed)
            refused = operation.changed_nothing and kind not in {"read", "lookup"}
            recorder.count(kind, "refused" if refused else "ok", changed=answer.changed)
            return answer
        finally:
            self.pending -= 1
        return None

    def _drop(self, operation: Operation, why: Exception) -> None:
        self.operations.remove(operation)
        operation.result, operation.returned = why, self._recorder.now()
        self.failed.append(operation)

    def saw_last(self, result: Any, kind: str) -> None:
        """Record the value that the key has at the end of the run."""
        now = self._recorder.now()
        self.operations.append(Operation("the end", self.name, kind, now, None, result, now))

    def judge(self) -> None:
        """Check whether the history is linearizable. If it is not, record a violation."""
        finding = check(self.operations, self.model)
        if not finding and not self._wrong:
            self._wrong = True
            self._recorder.violate(explain(self.operations, self.model, finding))
