"""Workers use only spare CPU time, but still finish. See nodes/quiesce_node/worker/priority.py."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile

import pytest

from dev.harness.paths import ROOT
from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce_node.worker import priority
from quiesce_node.worker.priority import NICE, SHARE_WINDOW_S, ProcessorShare, YieldingThrottle, lower_priority
from tests.support.nodes import busy_machine

_NOBODY = 65534
# Let the user read any file, because the interpreter may be in a directory that only root can access.
_READ = "-all,+dac_read_search"
_AS_ORDINARY_USER = (
    *("setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"),
    *(f"--inh-caps={_READ}", f"--ambient-caps={_READ}", f"--bounding-set={_READ}"),
)


@pytest.mark.long
def test_starved_idle_worker_is_replaced() -> None:
    # Not `tmp_path`: its parents are closed to other users.
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-m", busy_machine.__name__, directory]
        if os.geteuid() == 0:
            os.chown(directory, _NOBODY, _NOBODY)
            command = [*_AS_ORDINARY_USER, *command]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["priorities"] == [[os.SCHED_IDLE, os.nice(0)], [os.SCHED_OTHER, NICE]]
    assert (found["phase"], found["records"]) == (SnapshotProgress.PHASE_DONE, busy_machine.RECORDS)


@pytest.mark.parametrize(
    ("ran_s", "waited_s", "too_small"),
    [
        (0.0, 0.0, False),  # it waits for the disk, or for its read rate
        (0.01, 1.0, False),
        (0.1, 9.9, True),
        (0.5, 9.5, False),
        (0.5, 19.5, True),  # two threads
    ],
)
def test_only_worker_waiting_for_cpu_is_starved(
    monkeypatch: pytest.MonkeyPatch, ran_s: float, waited_s: float, too_small: bool
) -> None:
    """A starved worker waits for a CPU for over half of the 10 s window, and gets under 3% of the time it wants."""
    now = 100.0
    times = (5 * 10**9, 7 * 10**9)
    monkeypatch.setattr(priority.time, "monotonic", lambda: now)
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: {1: times})
    share = ProcessorShare(1)
    now += SHARE_WINDOW_S
    share.is_starved()
    times = (times[0] + int(ran_s * 1e9), times[1] + int(waited_s * 1e9))
    now += SHARE_WINDOW_S / 2
    assert not share.is_starved()
    now += SHARE_WINDOW_S / 2
    assert share.is_starved() is too_small


@pytest.mark.parametrize(
    ("scheduler", "serves", "ran_s", "waited_s", "must_pause"),
    [
        (os.SCHED_IDLE, True, 0.02, 0.0, False),  # a processor is free
        (os.SCHED_IDLE, True, 0.02, 0.03, True),
        (os.SCHED_IDLE, True, 0.02, 60.0, True),
        (os.SCHED_IDLE, False, 0.02, 0.03, False),  # it waited for other workers
        (os.SCHED_OTHER, True, 0.02, 0.5, False),  # it replaces a starved worker
    ],
)
def test_worker_pauses_while_clients_need_the_cpu(
    monkeypatch: pytest.MonkeyPatch, scheduler: int, serves: bool, ran_s: float, waited_s: float, must_pause: bool
) -> None:
    now = 100.0
    pauses = list[float]()
    times = (5 * 10**9, 7 * 10**9)
    monkeypatch.setattr(priority.time, "monotonic", lambda: now)
    monkeypatch.setattr(priority.time, "sleep", pauses.append)
    monkeypatch.setattr(priority.os, "sched_getscheduler", lambda _: scheduler)
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: {1: times})
    throttle = YieldingThrottle(0)
    throttle.has_clients = serves
    times = (times[0] + int(ran_s * 1e9), times[1] + int(waited_s * 1e9))
    now += ran_s + waited_s
    throttle.consume(1000)
    pause_s = sum(pauses)
    assert (pause_s > 0) is must_pause
    assert pause_s < 1, "the pause is limited, so that the worker ends"
    # The same time counts only once.
    now += 1.0
    throttle.consume(1000)
    assert sum(pauses) == pause_s


def test_the_time_before_clients_arrive_causes_no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100
    pauses = list[float]()
    monkeypatch.setattr(priority.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(priority.time, "sleep", pauses.append)
    monkeypatch.setattr(priority.os, "sched_getscheduler", lambda _: os.SCHED_IDLE)
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: {1: (now_s * 10**9 // 2, now_s * 10**9 // 2)})
    throttle = YieldingThrottle(0)
    for elapsed_s, has_clients in ((3600, False), (1, True), (1, True)):
        throttle.has_clients = has_clients
        now_s += elapsed_s
        throttle.consume(1000)
    assert 0 < sum(pauses) < 10


def test_worker_pauses_only_after_its_drain_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100
    pauses = list[float]()
    monkeypatch.setattr(priority.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(priority.time, "sleep", pauses.append)
    monkeypatch.setattr(priority.os, "sched_getscheduler", lambda _: os.SCHED_IDLE)
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: {1: (now_s * 10**9 // 2, now_s * 10**9 // 2)})
    throttle = YieldingThrottle(0)
    for is_drained in (True, False):
        throttle.is_drained = is_drained
        for _ in range(2):
            now_s += 1
            throttle.consume(1000)
        assert any(pauses) is not is_drained


@pytest.mark.parametrize(
    ("scheduler", "work_bytes", "must_yield"),
    [(os.SCHED_IDLE, 300_000, True), (os.SCHED_IDLE, 300, False), (os.SCHED_OTHER, 300_000, False)],
)
def test_only_an_idle_worker_yields_and_only_after_a_large_segment(
    monkeypatch: pytest.MonkeyPatch, scheduler: int, work_bytes: int, must_yield: bool
) -> None:
    calls: list[None] = []
    monkeypatch.setattr(priority.os, "sched_getscheduler", lambda _: scheduler)
    monkeypatch.setattr(priority.os, "sched_yield", lambda: calls.append(None))
    priority.yield_processor(work_bytes)
    assert bool(calls) is must_yield


@pytest.mark.parametrize(("is_drained", "has_clients", "cores"), [(True, True, 6), (False, True, 1), (False, False, 2)])
def test_only_a_drained_node_gives_all_cores_to_its_worker(
    monkeypatch: pytest.MonkeyPatch, is_drained: bool, has_clients: bool, cores: int
) -> None:
    monkeypatch.setattr(priority, "count_usable_cores", lambda: 6)
    throttle = YieldingThrottle(0)
    throttle.is_drained = is_drained
    throttle.has_clients = has_clients
    assert throttle.choose_cores() == cores


def test_times_of_a_worker_include_its_children() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in priority.read_thread_times_ns(os.getpid())


def test_a_thread_that_ends_does_not_prevent_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: when a request thread exited, the total thread time dropped and the pause became negative."""
    now = 100.0
    pauses = list[float]()
    times_ns = {1: (5 * 10**9, 7 * 10**9), 2: (10**9, 0)}
    monkeypatch.setattr(priority.time, "monotonic", lambda: now)
    monkeypatch.setattr(priority.time, "sleep", pauses.append)
    monkeypatch.setattr(priority.os, "sched_getscheduler", lambda _: os.SCHED_IDLE)
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: times_ns)
    throttle = YieldingThrottle(0)
    times_ns = {1: (5_020_000_000, 7_030_000_000)}
    now += 0.05
    throttle.consume(1000)
    assert 0 < sum(pauses) < 1


def test_without_measurements_there_is_no_idle_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(priority, "read_thread_times_ns", lambda _: {1: (0, 0)})
    with subprocess.Popen(["sleep", "60"]) as process:
        try:
            assert not lower_priority(process.pid, idle=True)
            assert os.sched_getscheduler(process.pid) == os.SCHED_OTHER
            assert os.getpriority(os.PRIO_PROCESS, process.pid) == NICE
        finally:
            process.kill()
