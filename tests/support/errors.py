"""`pytest.raises` for the errors in `quiesce.reasons`."""

from __future__ import annotations

import pytest

from quiesce.errors import ErrorKind, QuiesceError, is_error


def raises_error(*kinds: ErrorKind, match: str | None = None) -> pytest.RaisesExc[QuiesceError]:
    """Expect an error that matches one of these classes or reasons."""
    return pytest.RaisesExc(QuiesceError, match=match, check=lambda error: is_error(error, *kinds))
