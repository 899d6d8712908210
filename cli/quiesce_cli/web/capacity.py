"""What `quiesce web` has little of, as pools with fair shares, and the thread that limits the memory of a statement."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from quiesce import reasons
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import InvalidRequest, QuiesceError, wrap_errors_after_change
from quiesce.limits import (
    HTTP_CONNECTIONS,
    HTTP_IMPORTS_EXPORTS,
    HTTP_LOG_INS,
    HTTP_MEMORY_BYTES,
    HTTP_REQUESTS,
    HTTP_STATEMENT_BYTES,
    HTTP_STATEMENTS,
    HTTP_WAIT_S,
    MEBIBYTE,
)
from quiesce_core._native import MemoryLimit
from quiesce_core.server.shares import AdmissionController, Principal

Result = TypeVar("Result")

_REPORT_INTERVAL_S = 60.0
_log = logging.getLogger(__name__)


class WebCapacity:
    """The pools of one web server. HTTP and gRPC share the statements. Only the event loop may use them."""

    def __init__(self, address: str) -> None:
        self._admission = AdmissionController(address)
        create_pool = self._admission.create_pool
        # The owners of connections and log-ins are not known yet.
        self.connections = create_pool("connections", HTTP_CONNECTIONS, stranger_share=1)
        self.log_ins = create_pool("log_ins", HTTP_LOG_INS, stranger_share=1)
        # An application that starts sends many requests before its first log-in has ended.
        self.requests = create_pool("requests", HTTP_REQUESTS, stranger_share=1 / 4)
        self.memory = create_pool("bytes_of_memory", HTTP_MEMORY_BYTES)
        self.statements = create_pool("statements", HTTP_STATEMENTS)
        self.imports_exports = create_pool("imports_exports", HTTP_IMPORTS_EXPORTS)
        self._threads = ThreadPoolExecutor(HTTP_STATEMENTS, "quiesce-statement")

    @contextlib.asynccontextmanager
    async def admit_statement(self, principal: Principal, *, streams: bool = False) -> AsyncGenerator[StatementThread]:
        """Wait for a slot, and provide the thread for one statement. The slot is held until the thread has stopped.

        Args:
            principal: whose share it is.
            streams: the caller uses `stream_rows`, which needs a thread of its own.

        Raises:
            ServerOverloaded: no slot was free in time.
        """
        slot = await self.statements.wait_and_acquire(principal, HTTP_WAIT_S)
        thread = LimitedStatementThread(None if streams else self._threads)
        try:
            yield thread
        finally:
            thread.call_when_idle(slot.release)

    async def log_refusals(self) -> None:
        """Log who was refused, once a minute, until cancelled. This server has no metrics."""
        logged: dict[str, Counter[Principal]] = {}
        while True:
            await asyncio.sleep(_REPORT_INTERVAL_S)
            for pool in self._admission:
                if refusals := pool.refusals - logged.get(pool.name, Counter()):
                    counts = ", ".join(f"{count:,} of {principal}" for principal, count in refusals.most_common(5))
                    _log.warning("Refused in the last minute, for lack of %s: %s", pool.name.replace("_", " "), counts)
                logged[pool.name] = pool.refusals.copy()


def build_nesting_error() -> InvalidRequest:
    """Return the error for a RecursionError. JSON may be nested more deeply than a later step can follow."""
    return InvalidRequest(detail="a value is nested too deeply")


class LimitedStatementThread(StatementThread):
    """Ends its statement if Python holds more than HTTP_STATEMENT_BYTES for it, whichever code has allocated them."""

    def __init__(self, pool: ThreadPoolExecutor | None) -> None:
        super().__init__(pool)
        self._memory = MemoryLimit(HTTP_STATEMENT_BYTES)

    def _run_step(self, function: Callable[[], Result]) -> Result:
        error: QuiesceError
        try:
            return super()._run_step(lambda: self._memory.call(function))  # type: ignore[no-any-return]
        except RecursionError:
            error = build_nesting_error()
        except MemoryError:
            error = reasons.statement_too_large(
                limit=HTTP_STATEMENT_BYTES // MEBIBYTE,
                unit="MiB",
                purpose="one statement in `quiesce web`",
                remedy="add a LIMIT, or compute smaller values",
            )
        # Outside the handlers, so that the error has no reference to the values of the statement.
        with wrap_errors_after_change("The statement may have changed the database", has_changed=self.has_sent_change):
            raise error
