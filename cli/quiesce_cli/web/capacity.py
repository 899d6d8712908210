"""Resource limits for `quiesce web`, which keep one caller from exhausting the server.

Each limited resource is a pool that callers share fairly (see `quiesce_core.server.shares`). In addition, each SQL
statement runs in a thread with its own memory limit.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor

from quiesce.client.sql.statements import StatementThread
from quiesce.errors import InvalidRequest, QuiesceError, StatementTooLarge, wrap_errors_after_change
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
from quiesce_core.base.waiting import run_periodically
from quiesce_core.server.shares import AdmissionController, Principal

_REPORT_INTERVAL_S = 60.0
_log = logging.getLogger(__name__)


class WebCapacity:
    """A web server's resource pools. HTTP and gRPC share the statement pool. Use only from the event loop."""

    def __init__(self, address: str) -> None:
        self._admission = AdmissionController(address)
        create_pool = self._admission.create_pool
        # These two pools are used before the caller is authenticated.
        self.connections = create_pool("connections", HTTP_CONNECTIONS, unauthenticated_share=1)
        self.log_ins = create_pool("log_ins", HTTP_LOG_INS, unauthenticated_share=1)
        # At startup, an application may send many requests before its first login completes.
        self.requests = create_pool("requests", HTTP_REQUESTS, unauthenticated_share=1 / 4)
        self.memory = create_pool("bytes_of_memory", HTTP_MEMORY_BYTES)
        self.statements = create_pool("statements", HTTP_STATEMENTS)
        self.imports_exports = create_pool("imports_exports", HTTP_IMPORTS_EXPORTS)
        self._threads = ThreadPoolExecutor(HTTP_STATEMENTS, "quiesce-statement")

    @contextlib.asynccontextmanager
    async def admit_statement(self, principal: Principal, *, streams: bool = False) -> AsyncGenerator[StatementThread]:
        """Wait for a slot, then yield a thread to run one statement. The slot is held until the thread is idle.

        Args:
            principal: the caller that the slot is charged to.
            streams: whether the caller uses `stream_rows`, which needs a dedicated thread.

        Raises:
            ServerOverloaded: no slot became available in time.
        """
        slot = await self.statements.wait_and_acquire(principal, HTTP_WAIT_S)
        thread = LimitedStatementThread(None if streams else self._threads)
        try:
            yield thread
        finally:
            thread.call_when_idle(slot.release)

    async def log_refusals(self) -> None:
        """Log the most frequently refused callers once a minute until cancelled, since this server has no metrics."""
        logged: dict[str, Counter[Principal]] = {}

        def log_new_refusals() -> None:
            for pool in self._admission:
                if refusals := pool.refusals - logged.get(pool.name, Counter()):
                    counts = ", ".join(f"{count:,} from {principal}" for principal, count in refusals.most_common(5))
                    resource = pool.name.replace("_", " ")
                    _log.warning("Refused in the last minute because of the limit on %s: %s", resource, counts)
                logged[pool.name] = pool.refusals.copy()

        await run_periodically(log_new_refusals, _REPORT_INTERVAL_S)


def build_nesting_error() -> InvalidRequest:
    """Return the error to report for a RecursionError. JSON that parses may still be too deep for a later step."""
    return InvalidRequest(detail="a value is nested too deeply")


class LimitedStatementThread(StatementThread):
    """Aborts its statement when the statement's Python allocations, from any code, exceed HTTP_STATEMENT_BYTES."""

    def __init__(self, pool: ThreadPoolExecutor | None) -> None:
        super().__init__(pool)
        self._memory = MemoryLimit(HTTP_STATEMENT_BYTES)

    def _run_step[Result](self, function: Callable[[], Result]) -> Result:
        error: QuiesceError
        try:
            return super()._run_step(lambda: self._memory.call(function))  # type: ignore[no-any-return]
        except RecursionError:
            error = build_nesting_error()
        except MemoryError:
            error = StatementTooLarge(
                limit=HTTP_STATEMENT_BYTES // MEBIBYTE,
                unit="MiB",
                purpose="one statement in `quiesce web`",
                remedy="add a LIMIT, or compute smaller values",
            )
        # Raise outside the `except` blocks, so that the error's context does not keep the statement's values alive.
        with wrap_errors_after_change("The statement may have changed the database", has_changed=self.has_sent_change):
            raise error
