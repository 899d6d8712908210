"""`pytest.raises` for the rows of `quiesce.reasons`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from quiesce.errors import ErrorKind, QuiesceError, is_error


@contextlib.contextmanager
def raises_error(*kinds: ErrorKind, match: str | None = None) -> Iterator[pytest.ExceptionInfo[QuiesceError]]:
    """Expect an error of one of these classes or rows."""
    with pytest.raises(QuiesceError, match=match) as raised:
        yield raised
    if not is_error(raised.value, *kinds):
        raise raised.value
