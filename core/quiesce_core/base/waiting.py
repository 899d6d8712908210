"""The ways in which a daemon waits.

* `retry` repeats a call that has failed.
* `poll_until` waits for a state that only another process knows.
* `run_periodically` runs a background task.
* `subscribe` waits for a change in this process, so that an idle daemon does not poll.
* `run_until_first_completes` ends a wait when something else happens, such as a stop signal.

The first three share the backoff of `quiesce.durations`. None of them interrupts a call, so a call that may hang needs
its own timeout. `make lint` refuses any other loop that sleeps, unless a comment gives the reason.

A notification carries no data. The task reads the current state again, so several notifications can count as one:

    with subscribe(state.changed, consensus.leader_changed) as changes:
        while True:
            reconcile()
            await changes.wait()
"""

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from quiesce.durations import SLOW_POLL_S, WARNING_INTERVAL_S, choose_pause_s
from quiesce.tasks import cancel_tasks
from quiesce_core.base import event_log


async def retry[Result, Failure: Exception](
    attempt: Callable[[], Awaitable[Result]],
    errors: type[Failure] | tuple[type[Failure], ...],
    *,
    when: Callable[[Failure], bool] = lambda _: True,
    max_pause_s: float = SLOW_POLL_S,
    timeout_s: float = math.inf,
    warning: str = "",
    log_fields: Mapping[str, object] | None = None,
) -> Result:
    """Call `attempt` until it succeeds, and return its result.

    Args:
        attempt: must be safe to repeat.
        errors: the errors to retry. Any other error is raised at once.
        when: decides whether one of these errors is retried.
        max_pause_s: the longest pause between two attempts.
        timeout_s: the time that the caller has left. If an attempt fails after this time, its error is raised.
        warning: the event to log for the first failure, and then every WARNING_INTERVAL_S. Leave it empty if failures
            are expected, or if the caller reports them.
        log_fields: further fields of that event.
    """
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + timeout_s
    warned_s = -math.inf
    pauses = 0
    while True:
        try:
            return await attempt()
        except errors as error:
            if not when(error) or clock() >= deadline_s:
                raise
            if warning and clock() - warned_s >= WARNING_INTERVAL_S:
                warned_s = clock()
                event_log.warning(warning, **(log_fields or {}), error=str(error) or type(error).__name__)
        await asyncio.sleep(min(choose_pause_s(pauses, max_pause_s), deadline_s - clock()))
        pauses += 1


async def poll_until[Result](
    check: Callable[[], Awaitable[Result]], max_pause_s: float, timeout_s: float = math.inf
) -> Result:
    """Call `check` until its result is true, or until `timeout_s` has passed. Return its last result."""
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + timeout_s
    pauses = 0
    while not (result := await check()) and clock() < deadline_s:
        await asyncio.sleep(min(choose_pause_s(pauses, max_pause_s), deadline_s - clock()))
        pauses += 1
    return result


async def run_periodically(
    step: Callable[[], Awaitable[float | None] | float | None],
    interval_s: float = math.inf,
    *,
    wake_on: Sequence[Notifier] = (),
    errors: type[Exception] | tuple[type[Exception], ...] = (),
    max_pause_s: float = SLOW_POLL_S,
    warning: str = "",
) -> NoReturn:
    """Call `step` now, and again after each `interval_s` or notification, until cancelled.

    A step may return the seconds until its next call, in place of `interval_s`. If it raises one of `errors`, it is
    repeated as by `retry`. Any other error ends the task.
    """

    async def run_step() -> float | None:
        result = step()
        return await result if inspect.isawaitable(result) else result

    with subscribe(*wake_on) as changes:
        while True:
            requested_s = await retry(run_step, errors, max_pause_s=max_pause_s, warning=warning)
            wait_s = interval_s if requested_s is None else requested_s
            await changes.wait(None if wait_s == math.inf else wait_s)


async def run_until_first_completes[Result](work: Awaitable[Result], *others: Awaitable[object]) -> Result | None:
    """Await all arguments until one of them ends, and cancel the rest. If it has failed, raise its error.

    Return the result of `work`, or None if one of the others has ended first.
    """
    work_task = asyncio.ensure_future(work)
    tasks: list[asyncio.Future[Any]] = [work_task, *map(asyncio.ensure_future, others)]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_tasks(*tasks)
    for task in done:
        task.result()
    return work_task.result() if work_task in done else None


class Notifier:
    """Announces one kind of change to the tasks that have subscribed to it."""

    def __init__(self) -> None:
        # Replaced rather than modified, because other threads iterate over it.
        self.subscriptions: frozenset[Subscription] = frozenset()

    def notify(self) -> None:
        """Wake the subscribers. Call this after the change is visible. Any thread may call it, and it never blocks."""
        for subscription in self.subscriptions:
            subscription.wake()


class Subscription:
    """Remembers whether there was a notification since its task last waited, so that none is missed."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()
        # Spares the event loop a callback for each notification while the task is busy.
        self._is_notified = False

    def wake(self) -> None:
        """End the current or the next `wait`. Any thread may call this."""
        if not self._is_notified:
            self._is_notified = True
            # The task may have ended, and its event loop may be closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for a notification since the previous call, for at most `timeout_s`. It may also return early."""
        timer = None if timeout_s is None else self._loop.call_later(timeout_s, self._event.set)
        try:
            await self._event.wait()
        finally:
            if timer is not None:
                timer.cancel()
        self._event.clear()
        self._is_notified = False


@contextmanager
def subscribe(*notifiers: Notifier) -> Iterator[Subscription]:
    """Subscribe to `notifiers` during the block. Call this on the event loop, before reading what they announce."""
    subscription = Subscription()
    for notifier in notifiers:
        notifier.subscriptions |= {subscription}
    try:
        yield subscription
    finally:
        for notifier in notifiers:
            notifier.subscriptions -= {subscription}
