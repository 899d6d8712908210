"""The client's timeouts must follow the real clock. tests/e2e/clients/test_processes.py runs it with faked ones."""

import time

import pytest

from dev.harness.paths import ROOT
from quiesce.clocks import GrpcTimeout


def test_grpc_deadline_follows_the_real_clock_and_other_sums_are_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    real_now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: 1_000_000_000.0)
    assert real_now_s + 5 <= time.time() + GrpcTimeout(5) < real_now_s + 600
    assert 100.0 + GrpcTimeout(5) == 105


def test_client_reads_the_monotonic_clock_only_through_its_clocks_module() -> None:
    """Otherwise, freezegun could stop a timeout, or leave a timestamp decades in the future."""
    files = (ROOT / "client/quiesce").rglob("*.py")
    assert [file.name for file in files if "time.monotonic()" in file.read_text()] == ["clocks.py"]
