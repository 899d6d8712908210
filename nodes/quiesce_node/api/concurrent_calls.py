"""Executes small calls as one batch if they arrive in the same iteration of the event loop.

A client that does not combine its requests thereby gets most of the savings of `Combine` (`batching.py`). Under load,
the completion queue delivers many calls at once, so no call has to wait for others that may never come. Reads wait only
for their caller's previous batch, if one is running.

Each call has already been admitted and authorized by itself. A batch contains the calls of one caller, so that it is
charged, paced and recorded in the change log under the right user.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Any, NamedTuple

from quiesce.errors import NotAllowed, NotAuthenticated, QuiesceError
from quiesce.limits import BATCHED_REQUESTS
from quiesce_core.server.access import CALLER, USER_CALLS, UserCall
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_core.server.shares import PRINCIPAL, Pool, Principal

# The caller and the user on whose behalf it acts, and the remaining seconds of its calls, rounded to a tenth.
_BatchKey = tuple[tuple[Principal, str] | None, float]
# How long a batch may wait for the previous one. This keeps the deadlines of its calls close together during an outage.
_MAX_WAIT_S = 0.05


class _Call(NamedTuple):
    request: Any
    context: Context
    user_calls: tuple[UserCall, ...]
    timeout_s: float
    result: asyncio.Future[Any]


@dataclass(slots=True)
class _Batch:
    calls: list[_Call] = field(default_factory=list)
    is_started: bool = False
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None


class CallBatcher[Request, Response]:
    """Collects concurrent calls of one kind into batches.

    Args:
        execute: returns a response or an error for each request, in order. It may leave out the last requests.
        open_requests: a running batch is charged to this pool, because it keeps the requests of cancelled calls too.
        is_pipelined: whether a batch may start while the caller's previous batch is running. If not, it keeps growing
            meanwhile, as in Nagle's algorithm.
    """

    def __init__(
        self,
        execute: Callable[[Sequence[Request], Context], Awaitable[Sequence[Response | Exception]]],
        open_requests: Pool,
        *,
        is_pipelined: bool,
    ) -> None:
        self._execute = execute
        self._open_requests = open_requests
        self._is_pipelined = is_pipelined
        # Whether the latest batch found no concurrent calls.
        self._is_quiet = False
        self._collecting: dict[_BatchKey, _Batch] = {}
        # The latest task of each key, until it is done.
        self._running: dict[_BatchKey, asyncio.Task[None]] = {}

    async def execute_in_batch(self, request: Request, context: Context) -> Response | None:
        """Return the response to a request, or None if it was not executed, for example because it was alone.

        Raises:
            QuiesceError: the request failed, or its whole batch did.
        """
        timeout_s = get_remaining_timeout_s(context)
        caller = CALLER.get()
        identity = None if caller is None else (caller.principal, caller.on_behalf_of)
        # A batch has one deadline, so only calls with nearly the same deadline may share it.
        key = (identity, round(timeout_s, 1))
        batch = self._collecting.get(key)
        if batch is None or len(batch.calls) == BATCHED_REQUESTS:
            batch = self._open_batch(key)
            if self._is_quiet:
                # This call is probably alone too, and waiting to find out would add 5 % to its latency. If more calls
                # follow in this iteration, they still form a batch.
                return None

        result: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
        batch.calls.append(_Call(request, context, USER_CALLS.get(), timeout_s, result))
        try:
            return await result
        except asyncio.CancelledError:
            if batch.task is not None and all(call.result.done() for call in batch.calls):
                batch.task.cancel()
            raise

    def _open_batch(self, key: _BatchKey) -> _Batch:
        """Return a new batch, which collects calls until it is started."""
        loop = asyncio.get_running_loop()
        batch = self._collecting[key] = _Batch()
        previous_task = None if self._is_pipelined else self._running.get(key)
        if previous_task is None:
            loop.call_soon(self._start_batch, key, batch)
        else:
            previous_task.add_done_callback(lambda _: self._start_batch(key, batch))
            batch.timer = loop.call_later(_MAX_WAIT_S, self._start_batch, key, batch)
        return batch

    def _start_batch(self, key: _BatchKey, batch: _Batch) -> None:
        if batch.is_started:
            return
        batch.is_started = True
        if batch.timer is not None:
            batch.timer.cancel()
        if self._collecting.get(key) is batch:
            del self._collecting[key]

        calls = [call for call in batch.calls if not call.result.cancelled()]
        self._is_quiet = len(calls) <= 1
        if len(calls) == 1:
            calls[0].result.set_result(None)
        elif calls:
            batch.task = self._running[key] = asyncio.create_task(self._run_batch(calls))
            batch.task.add_done_callback(partial(self._forget_task, key))

    def _forget_task(self, key: _BatchKey, task: asyncio.Task[None]) -> None:
        if self._running.get(key) is task:
            del self._running[key]

    async def _run_batch(self, calls: list[_Call]) -> None:
        most_patient_call = max(calls, key=lambda call: call.timeout_s)
        # The calls of one user may have different tokens, and each token can be revoked separately.
        USER_CALLS.set(tuple([user_call for call in calls for user_call in call.user_calls]))
        outcomes: Sequence[Response | Exception]
        try:
            with self._open_requests.acquire(PRINCIPAL.get(), len(calls)):
                outcomes = await self._execute([call.request for call in calls], most_patient_call.context)
        except NotAuthenticated, NotAllowed:
            # Nothing was executed. Each call now runs by itself, so that only the revoked ones fail.
            outcomes = []
        except QuiesceError as error:
            # Each call gets a copy, because raising an error modifies its traceback.
            outcomes = [error.with_fields() for _ in calls]
        except Exception as error:  # noqa: BLE001  each call reports it
            outcomes = [error] * len(calls)

        for call, outcome in zip_longest(calls, outcomes):
            if call.result.cancelled():
                continue
            if isinstance(outcome, Exception):
                call.result.set_exception(outcome)
            else:
                call.result.set_result(outcome)
