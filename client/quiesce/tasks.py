"""Runs and stops groups of asyncio tasks. `ask_all` is the way to send one question to several servers."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import Any

from quiesce.errors import QuiesceError


async def cancel_tasks(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the given background tasks and wait for them to finish."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


async def ask_all[Server: Hashable, Response](
    servers: Iterable[Server],
    ask: Callable[[Server], Awaitable[Response]],
    *,
    until: Callable[[Response | QuiesceError], bool] = lambda _: False,
) -> dict[Server, Response | QuiesceError]:
    """Ask several servers at once, so that one that hangs does not delay the others.

    Args:
        servers: their addresses or ids. Duplicates are asked only once.
        ask: makes the call for one server, with its own timeout.
        until: receives each response or error. Once it returns true, the other calls are cancelled.

    Returns:
        The response or the error of each call that has ended, in the order of `servers`.
    """
    answers: dict[Server, Response | QuiesceError] = {}

    async def record_answer(server: Server) -> bool:
        try:
            answers[server] = await ask(server)
        except QuiesceError as error:
            answers[server] = error
        return until(answers[server])

    tasks = {server: asyncio.create_task(record_answer(server)) for server in dict.fromkeys(servers)}
    try:
        for is_enough in asyncio.as_completed(tasks.values()):
            if await is_enough:
                break
    finally:
        await cancel_tasks(*tasks.values())
    return {server: answers[server] for server in tasks if server in answers}
