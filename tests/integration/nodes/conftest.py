import pytest


@pytest.fixture(autouse=True)
def _workers_keep_their_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    """At idle priority, a worker would starve for ten seconds beside other tests. test_priority.py covers that."""
    monkeypatch.setattr("quiesce_node.worker.process.lower_priority", lambda _pid, *, idle: idle)
