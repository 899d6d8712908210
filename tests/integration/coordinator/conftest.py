"""The asynchronous tests and fixtures of a module with `VIRTUAL_TIME = True` run in virtual time."""

import asyncio
from collections.abc import Callable

import pytest

from tests.support.virtual_time import VirtualClocksLoop


def pytest_asyncio_loop_factories(item: pytest.Function) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    if getattr(item.module, "VIRTUAL_TIME", False):
        return {"virtual": VirtualClocksLoop}
    return {"real": asyncio.new_event_loop}
