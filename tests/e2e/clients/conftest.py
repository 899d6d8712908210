"""A client's machine, for the tests of tunnels and of slow links."""

from collections.abc import Iterator

import pytest

from dev.harness.paths import skip_for_missing_tool
from dev.harness.tunnels import IsolatedHost, IsolationUnavailable


@pytest.fixture
def host() -> Iterator[IsolatedHost]:
    try:
        with IsolatedHost() as isolated:
            yield isolated
    except IsolationUnavailable as error:
        skip_for_missing_tool(str(error))
