"""Decides whether the history of one key is linearizable.

The algorithm is Lowe's just-in-time linearization ("Testing for linearizability", 2017), a variant of Wing and Gong's
algorithm with memoization. It processes the events in order of time, and keeps all configurations that explain the
events so far. A configuration is a state, and the set of open operations that have already taken effect. An operation
takes effect only when the return of some operation requires it. So an operation with an unknown outcome costs nothing
until then.

The verdict depends only on the history, because the search is limited by a number of steps and not by time. If the
search exceeds the limit, the verdict is "undecided", which does not count as a success.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum

from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.models import Model

MAX_STEPS = 2_000_000


class Verdict(Enum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Analysis[S: Hashable]:
    """A verdict. If it is not `LINEARIZABLE`, `at` is the operation whose return led to it.

    `before` contains the states that were possible at that time. `sure` is the last earlier moment with only one
    configuration: (time, state, open operations that had not taken effect).
    """

    verdict: Verdict
    steps: int
    at: Operation | None = None
    before: frozenset[S] = frozenset()
    sure: tuple[int, S, tuple[Operation, ...]] | None = None

    def __bool__(self) -> bool:
        return self.verdict is Verdict.LINEARIZABLE


def check[S: Hashable](history: Sequence[Operation], model: Model[S], *, most_steps: int = MAX_STEPS) -> Analysis[S]:
    """Check the history of one key."""
    search = _Search(model, most_steps, frozenset(id(one) for one in model.alike(history) if one.settled is None))
    sure: tuple[int, S, tuple[Operation, ...]] | None = None
    # At equal times, invocations come before returns, because the operations overlap.
    events: list[tuple[int, bool, int, Operation]] = []
    for number, operation in enumerate(history):
        events.append((operation.invoked, False, number, operation))
        ended = operation.settled if operation.unknown else operation.returned
        if ended is not None:
            events.append((ended, True, number, operation))
    for time, returns, _, operation in sorted(events, key=lambda event: event[:3]):
        if not returns:
            search.invoke(operation)
            continue
        before = search.configurations
        if not search.take_return(operation):
            verdict = Verdict.UNDECIDED if search.exhausted else Verdict.NOT_LINEARIZABLE
            return Analysis(verdict, search.steps, operation, frozenset(state for state, _ in before), sure)
        if len(search.configurations) == 1:
            ((state, done),) = search.configurations
            sure = time, state, tuple(op for slot, op in search.open.items() if not done >> slot & 1)
    return Analysis(Verdict.LINEARIZABLE, search.steps)


@dataclass(slots=True)
class _Search[S: Hashable]:
    model: Model[S]
    most_steps: int
    # These operations are indistinguishable. The first of them always takes effect first.
    alike: frozenset[int]
    steps: int = 0
    exhausted: bool = False
    # Operations that were invoked and have not returned, by slot. The mask of a configuration has one bit for each
    # slot.
    open: dict[int, Operation] = field(default_factory=dict)
    configurations: set[tuple[S, int]] = field(default_factory=set)
    _slots: dict[int, int] = field(default_factory=dict)
    _free: list[int] = field(default_factory=list)
    # Slots of unknown operations. A slot becomes free again only if its operation is settled.
    _optional: int = 0

    def __post_init__(self) -> None:
        self.configurations = {(self.model.initial, 0)}

    def invoke(self, operation: Operation) -> None:
        slot = self._free.pop() if self._free else len(self.open)
        self.open[slot] = operation
        self._slots[id(operation)] = slot
        if operation.unknown:
            self._optional |= 1 << slot

    def take_return(self, operation: Operation) -> bool:
        """Keep the configurations in which `operation` has taken effect. Return whether there are any.

        If the outcome is unknown, the operation was settled. Then also keep the configurations in which it never takes
        effect.
        """
        returning = 1 << self._slots.pop(id(operation))
        found = {
            (state, done | returning) for state, done in self.configurations if done & returning or operation.unknown
        }
        waiting = [self._settled(*one) for one in self.configurations if not one[1] & returning]
        seen = set(waiting)
        while waiting:
            state, done = waiting.pop()
            if done & returning:
                found.add((state, done))
                continue
            for following in self._following(state, done):
                if following not in seen and self._hopeful(following, returning, operation):
                    seen.add(following)
                    waiting.append(following)
            if self.steps > self.most_steps:
                self.exhausted = True
                return False
        slot = returning.bit_length() - 1
        del self.open[slot]
        self._free.append(slot)
        self._optional &= ~returning
        self.configurations = self._undominated(
            {(state, self._spent(state, done & ~returning)) for state, done in found}
        )
        return bool(found)

    def _hopeful(self, following: tuple[S, int], returning: int, operation: Operation) -> bool:
        return bool(following[1] & returning) or self.model.may_lead(following[0], operation)

    def _following(self, state: S, done: int) -> Iterable[tuple[S, int]]:
        one_of_many = False
        for slot, operation in self.open.items():
            if done >> slot & 1:
                continue
            if id(operation) in self.alike:
                if one_of_many:
                    continue
                one_of_many = True
            self.steps += 1
            for after in self.model.step(state, operation):
                # An unknown operation that changes nothing can be left out.
                if after != state or not operation.unknown:
                    yield self._settled(after, done | 1 << slot)

    def _settled(self, state: S, done: int) -> tuple[S, int]:
        """Let all operations take effect that are possible in this state and never change a state.

        This excludes no solution.
        """
        for slot, operation in self.open.items():
            if not done >> slot & 1 and not operation.unknown and not self.model.changes(operation):
                self.steps += 1
                if tuple(self.model.step(state, operation)) == (state,):
                    done |= 1 << slot
        return state, done

    def _spent(self, state: S, done: int) -> int:
        """Mark unknown operations as done if they can no longer change anything."""
        for slot, operation in self.open.items():
            if operation.unknown and not done >> slot & 1 and self.model.spent(state, operation):
                done |= 1 << slot
        return done

    def _undominated(self, configurations: set[tuple[S, int]]) -> set[tuple[S, int]]:
        """Drop configurations that are worse than another one.

        A configuration is worse if it has the same state, but has used more unknown operations.
        """
        if len(configurations) < 2 or not self._optional:
            return configurations
        groups: dict[tuple[S, int], list[int]] = defaultdict(list)
        for state, done in configurations:
            groups[state, done & ~self._optional].append(done & self._optional)
        kept: set[tuple[S, int]] = set()
        for (state, certain), used in groups.items():
            minimum: list[int] = []
            for mask in sorted(used, key=int.bit_count):
                if not any(mask & smaller == smaller for smaller in minimum):
                    minimum.append(mask)
            kept.update((state, certain | mask) for mask in minimum)
        return kept


def by_key(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Split a history by key. It is linearizable if the history of each key is (locality, Herlihy and Wing)."""
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        keys[operation.key].append(operation)
    return dict(keys)
