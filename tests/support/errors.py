"""`pytest.raises` for the rows of `quiesce.reasons`."""

from __future__ import annotations

import pytest

from quiesce.errors import ErrorKind, QuiesceError, is_error


def raises_error(*kinds: ErrorKind, match: str | None = None) -> pytest.RaisesExc[QuiesceError]:
    """Expect an error of one of these classes or rows."""
    return pytest.RaisesExc(QuiesceError, match=match, check=lambda error: is_error(error, *kinds))
