"""The operations of clients and their times. The checks of linearizability use this history."""

from dataclasses import dataclass
from typing import Any


@dataclass(slots=True, eq=False)
class Operation:
    """One operation on one key.

    All times come from one clock. If one operation returns at the time at which another is invoked, they are assumed to
    overlap.

    A history does not contain operations that were certainly not applied. An operation with an unknown outcome has no
    return time: it can take effect at any time after its invocation, or never. If its client has settled it, it can
    take effect only until `settled`.
    """

    process: str
    key: str
    kind: str
    invoked: int
    argument: Any = None
    result: Any = None
    returned: int | None = None
    settled: int | None = None

    @property
    def unknown(self) -> bool:
        return self.returned is None

    @property
    def changed_nothing(self) -> bool:
        """Whether the operation is a read, or was refused."""
        refused = self.result is False or (isinstance(self.result, tuple) and self.result[0] is False)
        return self.kind in {"read", "lookup"} or refused

    def __str__(self) -> str:
        until = "       ?" if self.returned is None else f"{self.returned / 1e9:8.3f}"
        answer = "unknown" if self.unknown else repr(self.result)
        times = f"{self.invoked / 1e9:8.3f}..{until} s"
        return f"{times}  {self.process:<12} {self.key}  {self.kind}({self.argument!r}) -> {answer}"
