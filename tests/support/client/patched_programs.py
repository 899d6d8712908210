"""Applications that patch the standard library, for greenlets or to fake the time.

They are run like those in process_programs.py. Each imports the client itself, because the order of imports matters.
"""

import contextlib
import sys
import warnings
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

PROGRAM, NODES, COORDINATOR = sys.argv[1:]
PAST = datetime(2020, 1, 1, tzinfo=UTC)
FUTURE = datetime(2040, 1, 1, tzinfo=UTC)


@contextlib.contextmanager
def _raises(error_name: str, text: str = "") -> Iterator[None]:
    from quiesce import errors

    try:
        yield
    except getattr(errors, error_name) as error:
        message = str(error)
    else:
        raise AssertionError(f"{error_name} was not raised")
    assert text in message, message


def _open_people() -> Any:
    import quiesce

    return quiesce.Client(NODES, timeout=30).database("people")


def _write_and_read(people: Any) -> None:
    import datetime as dt

    import quiesce

    # freezegun returns a subclass of datetime.
    now = dt.datetime.now(UTC).replace(microsecond=0)
    [written] = people.write([quiesce.create({"time": now}, class_name="Note")])
    assert people.command(f"UPDATE {written.rid} SET seen = true").count == 1
    assert [row["time"] for row in people.query(f"SELECT time FROM {written.rid}")] == [now]


def _write_and_read_async() -> None:
    import asyncio

    import quiesce

    async def write_and_read() -> None:
        async with quiesce.AsyncClient(NODES, timeout=30) as client:
            people = client.database("people")
            # Concurrent writes are sent as a batch.
            await asyncio.gather(*(people.write([quiesce.create({}, class_name="Note")]) for _ in range(5)))
            assert [row async for row in people.query("SELECT FROM Person LIMIT 1")]

    asyncio.run(write_and_read())


def _call_coordinator() -> None:
    import quiesce

    with quiesce.Coordinator(COORDINATOR) as coordinator:
        assert coordinator.policies.list()


# --- greenlets


def _expect_refusal(people: Any) -> None:
    import asyncio

    import quiesce

    async def query_async() -> None:
        await anext(quiesce.AsyncClient(NODES).database("people").query("SELECT FROM Person"))

    async def insert_in_transaction() -> None:
        async with quiesce.AsyncClient(NODES).database("people").transaction() as transaction:
            await transaction.command("INSERT INTO Note SET text = 'x'")

    for call in (
        lambda: _write_and_read(people),
        lambda: next(people.query("SELECT FROM Person")),
        _call_coordinator,
        _write_and_read_async,
        lambda: asyncio.run(query_async()),
        lambda: asyncio.run(insert_in_transaction()),
    ):
        with _raises("MonkeyPatched", "--worker-class gthread"):
            call()


def _expect_success(people: Any) -> None:
    _write_and_read(people)
    _call_coordinator()
    _write_and_read_async()


def _patch_with_gevent(**options: bool) -> None:
    from gevent import monkey

    warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)
    monkey.patch_all(**options)


def _patch_with_eventlet(**options: bool) -> None:
    # eventlet warns that it is deprecated, and logs the locks that it could not convert.
    with contextlib.redirect_stderr(None):
        import eventlet

        eventlet.monkey_patch(**options)


def gevent_before_import() -> None:
    _patch_with_gevent()
    _expect_refusal(_open_people())


def gevent_after_first_call() -> None:
    people = _open_people()
    _write_and_read(people)
    # A thread that was started before the patch prints a KeyError when it ends.
    sys.unraisablehook = lambda _: None
    _patch_with_gevent()
    _expect_refusal(people)


def gevent_without_threads() -> None:
    _patch_with_gevent(thread=False)
    _expect_refusal(_open_people())


def gevent_without_threads_after_import() -> None:
    people = _open_people()
    _patch_with_gevent(thread=False)
    _expect_refusal(people)


def gevent_like_grequests() -> None:
    _patch_with_gevent(thread=False, select=False)
    _expect_refusal(_open_people())


def gevent_sockets_only() -> None:
    _patch_with_gevent(thread=False, select=False, queue=False)
    _expect_success(_open_people())


def eventlet_before_import() -> None:
    _patch_with_eventlet()
    _expect_refusal(_open_people())


def eventlet_after_first_call() -> None:
    people = _open_people()
    _write_and_read(people)
    _patch_with_eventlet()
    _expect_refusal(people)


def eventlet_without_threads() -> None:
    _patch_with_eventlet(thread=False)
    _expect_success(_open_people())


# --- clocks


def _expect_timeout() -> None:
    """Call a port that accepts connections and never responds."""
    import socket

    import quiesce

    with socket.create_server(("127.0.0.1", 0)) as silent, _raises("NotApplied"):
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        quiesce.Client(address, timeout=0.3).database("people").write([quiesce.create({}, class_name="Note")])


def fake_time_with_freezegun() -> None:
    from freezegun import freeze_time

    people = _open_people()
    _write_and_read(people)
    for freezer in (freeze_time(PAST), freeze_time(FUTURE, tick=True), freeze_time(PAST, ignore=["grpc"])):
        with freezer:
            _write_and_read(people)
            _write_and_read(_open_people())
            _call_coordinator()
            _expect_timeout()
            with _raises("FrozenClock", "real_asyncio=True"):
                _write_and_read_async()
        _write_and_read(people)
    with freeze_time(PAST, real_asyncio=True):
        _write_and_read_async()


def fake_time_with_time_machine() -> None:
    import time_machine

    for moment in (PAST, FUTURE):
        with time_machine.travel(moment, tick=False):
            _expect_success(_open_people())
            _expect_timeout()


def fake_time_with_mock() -> None:
    from unittest.mock import patch

    people = _open_people()
    with patch("time.time", return_value=PAST.timestamp()):
        _expect_success(people)
    with patch("time.monotonic", lambda: 1.0):
        for call in (lambda: _write_and_read(people), _write_and_read_async):
            with _raises("FrozenClock", "time.monotonic"):
                call()
    _write_and_read(people)


globals()[PROGRAM]()
