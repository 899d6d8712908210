"""All asynchronous tests here run in virtual time, so that no lease or deadline depends on the machine's speed."""

from tests.support.virtual_time import VirtualClocksLoop


def pytest_asyncio_loop_factories() -> dict[str, type[VirtualClocksLoop]]:
    return {"virtual": VirtualClocksLoop}
