"""Sequential models: the correct behaviour of one key if its operations come one at a time."""

from collections.abc import Hashable, Sequence
from typing import Protocol

from tests.robustness.chaos.history import Operation


class Model[S: Hashable](Protocol):
    """A sequential specification with hashable states."""

    @property
    def initial(self) -> S: ...

    def step(self, state: S, operation: Operation) -> Sequence[S]:
        """Return the possible states after `operation` in `state`.

        The result is empty if the operation is impossible there.

        An operation with an unknown outcome can have any effect of its kind.
        """
        ...

    def changes(self, operation: Operation) -> bool:
        """Return False only if `operation`, whose outcome is known, never changes a state."""
        ...

    def may_lead(self, state: S, operation: Operation) -> bool:
        """Return False only if no operations lead from `state` to a state in which `operation` is possible."""
        ...

    def spent(self, state: S, operation: Operation) -> bool:
        """Return True only if `operation`, whose outcome is unknown, cannot change anything from `state` on."""
        ...

    def alike(self, history: Sequence[Operation]) -> Sequence[Operation]:
        """Return unknown operations that are indistinguishable, so that each can stand for any other.

        Without this, the search would try every choice among them. For example, a reader that notices two writes cannot
        tell which two of the unknown writes they were.
        """
        ...


class Register:
    """A register with a value. Operations: `read() -> value`, `write(value)`, `cas((expected, value)) -> bool`."""

    def __init__(self, initial: Hashable = None) -> None:
        self.initial = initial

    def step(self, state: Hashable, operation: Operation) -> Sequence[Hashable]:
        argument = operation.argument
        unknown = operation.unknown
        match operation.kind:
            case "read":
                return (state,) if unknown or operation.result == state else ()
            case "write":
                return (argument,)
            case "cas":
                expected, value = argument
                done = state == expected
                if unknown or operation.result == done:
                    return (value,) if done else (state,)
                return ()
        raise AssertionError(operation)

    def changes(self, operation: Operation) -> bool:
        # A write of the present value also counts as a change: in another order, it may replace a different value.
        return operation.kind == "write" or (operation.kind == "cas" and bool(operation.result))

    def may_lead(self, state: Hashable, operation: Operation) -> bool:
        return True

    def spent(self, state: Hashable, operation: Operation) -> bool:
        return False

    def alike(self, history: Sequence[Operation]) -> Sequence[Operation]:
        seen = {op.result for op in history if op.kind == "read"}
        seen |= {op.argument[0] for op in history if op.kind == "cas"}
        return [op for op in history if op.unknown and op.kind == "write" and op.argument not in seen]


Versioned = tuple[int, Hashable]


class VersionedRegister:
    """A record with a value, and a version that increases by one with each change.

    Operations: `read() -> (version, value)`, `write(value) -> version`, and `cas((expected version, value))`, which
    returns `(True, version)` or `(False, version found)`.
    """

    def __init__(self, initial: Versioned) -> None:
        self.initial = initial

    def step(self, state: Versioned, operation: Operation) -> Sequence[Versioned]:
        version, _ = state
        argument = operation.argument
        result = operation.result
        unknown = operation.unknown
        match operation.kind:
            case "read":
                return (state,) if unknown or result == state else ()
            case "write":
                return ((version + 1, argument),) if unknown or result == version + 1 else ()
            case "cas":
                expected, value = argument
                if expected == version:
                    return ((version + 1, value),) if unknown or result == (True, version + 1) else ()
                return (state,) if unknown or result == (False, version) else ()
        raise AssertionError(operation)

    def changes(self, operation: Operation) -> bool:
        return operation.kind == "write" or (operation.kind == "cas" and bool(operation.result[0]))

    def may_lead(self, state: Versioned, operation: Operation) -> bool:
        if operation.unknown:
            return True
        match operation.kind:
            case "read":
                return bool(state[0] <= operation.result[0])
            case "write":
                return bool(state[0] < operation.result)
            case _:
                done, version = operation.result
                return bool(state[0] <= version - done)

    def spent(self, state: Versioned, operation: Operation) -> bool:
        # A version never occurs again.
        return operation.kind == "cas" and bool(operation.argument[0] < state[0])

    def alike(self, history: Sequence[Operation]) -> Sequence[Operation]:
        seen = {op.result[1] for op in history if op.kind == "read" and not op.unknown}
        return [op for op in history if op.unknown and op.kind == "write" and op.argument not in seen]


class UniqueKey:
    """One key of a unique index.

    Its state is the token of the record that holds the key. Each insert has its own token.

    Operations:

    * `insert(token) -> bool`: False if the key is taken.
    * `lookup() -> token or None`.
    * `delete(token) -> bool`: deletes only the record with this token.
    """

    initial: str | None = None

    def step(self, state: str | None, operation: Operation) -> Sequence[str | None]:
        match operation.kind:
            case "insert":
                possible = state is None
                after = operation.argument
            case "delete":
                possible = state == operation.argument
                after = None
            case "lookup":
                return (state,) if operation.unknown or operation.result == state else ()
            case _:
                raise AssertionError(operation)
        if operation.unknown or operation.result == possible:
            return (after,) if possible else (state,)
        return ()

    def changes(self, operation: Operation) -> bool:
        return operation.kind != "lookup" and bool(operation.result)

    def may_lead(self, state: str | None, operation: Operation) -> bool:
        return True

    def spent(self, state: str | None, operation: Operation) -> bool:
        return False

    def alike(self, history: Sequence[Operation]) -> Sequence[Operation]:
        named = {op.result for op in history if op.kind == "lookup"}
        named |= {op.argument for op in history if op.kind == "delete"}
        return [op for op in history if op.unknown and op.kind == "insert" and op.argument not in named]
