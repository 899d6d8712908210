"""Shortens the timeouts for requests to repositories, in this process and in the processes that it starts."""

import json
import os

import pytest

from quiesce_core.base.store_timeouts import TEST_VARIABLE


def set_store_timeouts(monkeypatch: pytest.MonkeyPatch, **timeouts: float) -> None:
    """Change fields of `StoreTimeouts` until the test ends. The other fields keep their present values."""
    monkeypatch.setenv(TEST_VARIABLE, json.dumps(json.loads(os.environ.get(TEST_VARIABLE, "{}")) | timeouts))
