"""The trace of a run in readable form. It is written only on request."""

from collections.abc import Callable

Trace = Callable[[str], None]


class EventLog:
    """Writes lines with the step and the time of each event."""

    def __init__(self, moment: Callable[[], tuple[int, int]], write: Callable[[str], None] | None) -> None:
        self._moment = moment
        self._write = write
        self.on = write is not None

    def __call__(self, who: object, text: str) -> None:
        """Write what happened to `who`. Check `on` first if the text is expensive to make."""
        if self._write is not None:
            step, now = self._moment()
            self._write(f"{step:>6} {now / 1e6:>10.6f}s  {who!s:<4} {text}")
