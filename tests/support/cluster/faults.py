"""Scripted faults around the methods of a real client. An error here is one that remains after all its retries."""

import asyncio
import functools
import inspect
from annotationlib import Format, get_annotations
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container
from contextlib import aclosing
from typing import Any


async def hang(*_arguments: object, **_options: object) -> None:
    await asyncio.Event().wait()


class Faults:
    """Faults by the name of a point.

    The point `write` is before each call of that method. `write_answer` is after it has taken effect, or before each
    message if the method is a stream.

    Attributes:
        calls: how often each point was reached.
        fail: the errors of the next visits of a point. None lets a visit pass.
        hooks: a function or coroutine function for each visit. It gets the positional arguments, or the answer.
    """

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.fail: dict[str, list[Any]] = {}
        self.hooks: dict[str, Callable[..., Any]] = {}

    async def visit(self, point: str, *arguments: Any) -> None:
        self.calls[point] += 1
        if point in self.hooks and inspect.isawaitable(result := self.hooks[point](*arguments)):
            await result
        if self.fail.get(point) and (error := self.fail[point].pop(0)):
            raise error

    def instrument(self, client: Any) -> None:
        """Add the points to a client and to the handles of its databases. Each call passes a point only once."""
        open_database = client.database

        def open_instrumented_database(name: str) -> object:
            database = open_database(name)
            self._add_points(database, skipped=dir(client.raw))
            return database

        client.database = open_instrumented_database
        self._add_points(client, skipped=dir(client.raw))
        self._add_points(client.raw)
        self._add_points(client.admin)
        self._add_points(client.system)

    def _add_points(self, client: object, skipped: Container[str] = ()) -> None:
        """Add the points to all public methods of a client that call the cluster."""
        for name, method in inspect.getmembers(type(client)):
            if name.startswith("_") or name == "close" or name in skipped or not inspect.isfunction(method):
                continue
            result_type = get_annotations(method, format=Format.STRING)["return"]
            if inspect.iscoroutinefunction(method):
                wrapper: Any = self._call
            elif result_type.startswith(("AsyncIterator", "AsyncGenerator")):
                wrapper = self._stream
            else:
                continue
            setattr(client, name, functools.partial(wrapper, name, getattr(client, name)))

    async def _call(self, name: str, method: Any, /, *arguments: Any, **options: Any) -> Any:
        await self.visit(name, *arguments)
        answer = await method(*arguments, **options)
        await self.visit(f"{name}_answer", answer)
        return answer

    async def _stream(self, name: str, method: Any, /, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        await self.visit(name, *arguments)
        async with aclosing(method(*arguments, **options)) as answers:
            async for answer in answers:
                await self.visit(f"{name}_answer", answer)
                yield answer
