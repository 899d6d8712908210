"""The client's process-wide hooks leave a process alone that has not used a client, such as a gRPC server."""

import gc
from unittest.mock import Mock

import pytest

from quiesce.client import lifecycle


def test_hooks_do_not_try_to_stop_the_grpc_of_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "_is_poller_running", lambda: True)
    monkeypatch.setattr(gc, "collect", Mock(side_effect=AssertionError("the whole heap was collected")))
    process = lifecycle.ProcessState()
    for _ in range(2):
        process.prepare_fork()
        process.resume_parent()
    process.prepare_exit()
