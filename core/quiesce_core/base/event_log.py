"""The log of code that runs in daemons, in their children and in commands, such as the code of the repository.

Such code uses Python's `logging`, because structlog would print to the standard output of a command. A daemon writes
the events to its log, and a child sends them to its daemon. A command prints the warnings, and with QUIESCE_DEBUG also
the decisions, as restic does with DEBUG_LOG. Events must contain neither records nor secrets.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator

DEBUG_VARIABLE = "QUIESCE_DEBUG"

# Gets the level as `logging` numbers it, the event, and its fields. Any thread may call it.
EventSink = Callable[[int, str, dict[str, str]], object]

# The client library logs below this name, too.
_ROOT_NAME = "quiesce"
_logger = logging.getLogger(f"{_ROOT_NAME}.events")


class _SinkHandler(logging.Handler):
    def __init__(self, sink: EventSink) -> None:
        super().__init__()
        self._sink = sink

    def emit(self, record: logging.LogRecord) -> None:
        event = getattr(record, "event", None) or _make_encodable(record.getMessage())
        self._sink(record.levelno, event, getattr(record, "fields", {}))


def set_sink(sink: EventSink, *, with_debug: bool) -> None:
    """Send all later events of this process to `sink`."""
    root = logging.getLogger(_ROOT_NAME)
    root.handlers = [_SinkHandler(sink)]
    root.setLevel(logging.DEBUG if with_debug else logging.WARNING)


def is_debug_enabled() -> bool:
    """Return whether the log of this process gets the events of `debug`."""
    return _logger.isEnabledFor(logging.DEBUG)


def debug(event: str, **fields: object) -> None:
    """Log a decision with the facts on which it rests. `event` is a fixed string, so that it can be searched for."""
    if is_debug_enabled():
        _send(logging.DEBUG, event, fields)


def warning(event: str, **fields: object) -> None:
    """Log a failure that does not stop the work."""
    _send(logging.WARNING, event, fields)


def format_event(event: str, fields: dict[str, str]) -> str:
    """Return an event as one line for a terminal."""
    return " ".join([event, *(f"{name}={value!r}" for name, value in fields.items())])


def _send(level: int, event: str, fields: dict[str, object]) -> None:
    texts = {name: _make_encodable(str(value)) for name, value in fields.items()}
    _logger.log(level, format_event(event, texts), extra={"event": event, "fields": texts})


def _make_encodable(text: str) -> str:
    # The name of a file may be invalid Unicode, which JSON cannot encode.
    return text.encode(errors="backslashreplace").decode()


@contextlib.contextmanager
def warn_on_error(event: str, *error_types: type[Exception], **fields: object) -> Iterator[None]:
    """Like `contextlib.suppress`, but log the error. Use it for a step whose failure must not fail the caller."""
    try:
        yield
    except error_types as error:
        warning(event, **fields, error=str(error) or type(error).__name__)
