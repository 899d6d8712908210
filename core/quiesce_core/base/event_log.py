"""Logging for shared code, such as the repository, that runs in daemons, child processes and CLI commands alike.

It is built on Python's `logging`, because structlog would print to a command's standard output. A daemon writes the
events to its log, and a child process forwards them to its daemon. A command prints only warnings unless QUIESCE_DEBUG
is set, much like restic's DEBUG_LOG. Events must never contain record data or secrets.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator

DEBUG_VARIABLE = "QUIESCE_DEBUG"

# Called from any thread with the numeric `logging` level, the event name, and the event's fields.
EventSink = Callable[[int, str, dict[str, str]], object]

# The client library's loggers are also under this name.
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
    """Route this process's events to `sink` from now on."""
    root = logging.getLogger(_ROOT_NAME)
    root.handlers = [_SinkHandler(sink)]
    root.setLevel(logging.DEBUG if with_debug else logging.WARNING)


def is_debug_enabled() -> bool:
    """Return whether this process logs debug events."""
    return _logger.isEnabledFor(logging.DEBUG)


def debug(event: str, **fields: object) -> None:
    """Log a decision and the facts behind it. Keep `event` constant, so that it is easy to search for."""
    if is_debug_enabled():
        _send(logging.DEBUG, event, fields)


def warning(event: str, **fields: object) -> None:
    """Log a non-fatal failure."""
    _send(logging.WARNING, event, fields)


def format_event(event: str, fields: dict[str, str]) -> str:
    """Return an event as one line for a terminal."""
    return " ".join([event, *(f"{name}={value!r}" for name, value in fields.items())])


def _send(level: int, event: str, fields: dict[str, object]) -> None:
    texts = {name: _make_encodable(str(value)) for name, value in fields.items()}
    _logger.log(level, format_event(event, texts), extra={"event": event, "fields": texts})


def _make_encodable(text: str) -> str:
    # A file name may contain invalid Unicode, which JSON cannot encode.
    return text.encode(errors="backslashreplace").decode()


@contextlib.contextmanager
def warn_on_error(event: str, *error_types: type[Exception], **fields: object) -> Iterator[None]:
    """Like `contextlib.suppress`, but log the error as a warning. Use it for best-effort steps."""
    try:
        yield
    except error_types as error:
        warning(event, **fields, error=str(error) or type(error).__name__)
