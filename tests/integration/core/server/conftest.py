from __future__ import annotations

import pytest


@pytest.fixture(params=["completion-queue", "aio"])
def each_transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with the completion queue, and with a grpcio that makes the server fall back to `grpc.aio`."""
    if request.param == "aio":
        monkeypatch.delattr("grpc._cython.cygrpc.CompletionQueue")
