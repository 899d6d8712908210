"""Applications that start under traffic. Tests run them like the programs in `process_programs`."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import grpc.aio
import lark

import quiesce
from quiesce.sql.parsing import tables

PROGRAM, NODES, _ = sys.argv[1:]
CALLERS = 100
QUERY = "SELECT number FROM Person WHERE number = ?"
HANG_S = 30


@contextmanager
def _count_calls(owner: object, name: str) -> Iterator[Callable[[], int]]:
    """Yield a function that returns how often a function was called. Unlike a mock's counter, a list is thread-safe."""
    function = getattr(owner, name)
    calls = []

    def record_call(*arguments: object, **options: object) -> object:
        calls.append(name)
        return function(*arguments, **options)

    with mock.patch.object(owner, name, record_call):
        yield calls.__len__


@contextmanager
def _expect_one_setup() -> Iterator[None]:
    with (
        _count_calls(tables, "load_parser") as count_loads,
        _count_calls(lark.Lark, "parse") as count_parses,
        _count_calls(grpc.aio, "secure_channel") as count_channels,
    ):
        yield
        assert count_loads() == 1, f"the parser was loaded {count_loads()} times"
        assert count_parses() == 1, f"the statement was parsed {count_parses()} times"
        # A node that responds slowly may get a second connection.
        assert 0 < count_channels() < CALLERS / 4, f"{count_channels()} connections were opened"


async def _fetch_numbers(people: quiesce.AsyncDatabase, number: int) -> list[int]:
    return [row["number"] async for row in people.query(QUERY, [number])]


def query_in_tasks() -> None:
    async def main() -> None:
        people = quiesce.AsyncClient(NODES, timeout=60).database("people")
        with _expect_one_setup():
            results = await asyncio.gather(*(_fetch_numbers(people, number) for number in range(CALLERS)))
        assert results == [[number] for number in range(CALLERS)]

    asyncio.run(main())


def query_in_threads() -> None:
    people = quiesce.Client(NODES, timeout=60).database("people")
    all_started = threading.Barrier(CALLERS)

    def fetch_numbers(number: int) -> list[int]:
        all_started.wait()
        return [row["number"] for row in people.query(QUERY, [number])]

    with _expect_one_setup(), ThreadPoolExecutor(CALLERS) as pool:
        assert list(pool.map(fetch_numbers, range(CALLERS))) == [[number] for number in range(CALLERS)]


def query_while_parser_loads() -> None:
    """A client that knows the schema parses short queries on its event loop, which must not wait for the parser."""
    load_parser = tables.load_parser
    loop_has_run = threading.Event()

    def load_after_loop_has_run() -> lark.Lark | None:
        assert loop_has_run.wait(HANG_S), "the event loop is blocked"
        return load_parser()

    async def main() -> None:
        people = quiesce.AsyncClient(NODES, timeout=60).database("people")
        await _fetch_numbers(people, 0)
        tables.get_parser.cache_clear()
        with mock.patch.object(tables, "load_parser", load_after_loop_has_run):
            # The second form of the statement has no cached template.
            rows = asyncio.ensure_future(anext(people.query(f"{QUERY} LIMIT 1", [1])))
            await asyncio.sleep(0)
            loop_has_run.set()
            assert (await rows)["number"] == 1

    asyncio.run(main())


globals()[PROGRAM]()
