"""A worker runs at full speed on a drained node, and limits itself on a node that serves clients."""

from types import SimpleNamespace

import pytest

from quiesce_node.worker import priority
from quiesce_node.worker.priority import YieldingThrottle


@pytest.mark.parametrize(
    ("is_drained", "has_clients", "cpu_limit", "used_cores"),
    [(True, True, 0.4, 1), (False, False, 0.4, 1), (False, True, 0.4, 0.1), (False, True, 2, 0.5), (False, True, 8, 1)],
)
def test_worker_uses_a_quarter_of_a_serving_node(
    monkeypatch: pytest.MonkeyPatch, is_drained: bool, has_clients: bool, cpu_limit: float, used_cores: float
) -> None:
    worked_s: list[float] = []
    slept_s: list[float] = []
    clock = SimpleNamespace(
        process_time=lambda: sum(worked_s), monotonic=lambda: sum(worked_s + slept_s), sleep=slept_s.append
    )
    monkeypatch.setattr(priority, "time", clock)
    monkeypatch.setattr(priority, "read_cpu_limit", lambda: cpu_limit)
    throttle = YieldingThrottle(0)
    throttle.is_drained = is_drained
    throttle.has_clients = has_clients
    for _ in range(10):
        worked_s.append(0.003)
        throttle.consume(300_000)
    assert clock.process_time() / clock.monotonic() == pytest.approx(used_cores)


@pytest.mark.parametrize(("is_drained", "has_clients", "cores"), [(True, True, 6), (False, True, 1), (False, False, 2)])
def test_only_a_drained_node_gives_all_cores_to_its_worker(
    monkeypatch: pytest.MonkeyPatch, is_drained: bool, has_clients: bool, cores: int
) -> None:
    monkeypatch.setattr(priority, "count_usable_cores", lambda: 6)
    throttle = YieldingThrottle(0)
    throttle.is_drained = is_drained
    throttle.has_clients = has_clients
    assert throttle.choose_cores() == cores
