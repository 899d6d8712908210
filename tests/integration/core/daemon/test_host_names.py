"""Slow or failing DNS lookups delay only the first connection to a host, and occupy one thread for each name."""

import asyncio
import socket
import threading
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from structlog.testing import capture_logs

from quiesce_core.daemon.host_names import resolve_host


class Resolver:
    """Replaces the system's resolver. A lookup blocks while `responds` is not set."""

    def __init__(self) -> None:
        self.answer: str | socket.gaierror = "10.0.0.1"
        self.responds = threading.Event()
        self.lookup_count = 0

    def look_up(self, *_: object, **__: object) -> list[Any]:
        self.lookup_count += 1
        assert self.responds.wait(60)
        if isinstance(self.answer, socket.gaierror):
            raise self.answer
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (self.answer, 0))]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver.look_up)
    yield resolver
    resolver.responds.set()


@pytest.fixture
def name() -> str:
    return f"{uuid.uuid4().hex}.test"


async def test_callers_share_one_lookup_and_leave_the_thread_pool_free(resolver: Resolver, name: str) -> None:
    leaving, *staying = [asyncio.create_task(resolve_host(name)) for _ in range(100)]
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.to_thread(resolver.responds.set)
    assert await asyncio.gather(*staying) == [["10.0.0.1"]] * 99
    assert resolver.lookup_count == 1


async def test_last_answer_is_used_until_the_name_servers_respond(resolver: Resolver, name: str) -> None:
    resolver.responds.set()
    await resolve_host(name)
    resolver.responds.clear()
    resolver.answer = "10.0.0.2"
    assert await resolve_host(name) == ["10.0.0.1"]
    with capture_logs() as logs:
        resolver.responds.set()
        assert await resolve_host(name) == ["10.0.0.2"]
    assert [log["host"] for log in logs if "DNS lookup was slow" in log["event"]] == [name]


async def test_last_answer_outlives_an_outage_but_not_the_name(resolver: Resolver, name: str) -> None:
    resolver.responds.set()
    await resolve_host(name)
    resolver.answer = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    with capture_logs() as logs:
        assert await resolve_host(name) == ["10.0.0.1"]
    assert "DNS lookup failed" in logs[0]["event"]

    resolver.answer = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    with pytest.raises(socket.gaierror):
        await resolve_host(name)
