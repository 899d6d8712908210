"""The process pool streams results, reports failed processes, and leaves no process behind."""

from __future__ import annotations

import itertools
import operator
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest

from quiesce import reasons
from quiesce.errors import DamagedStore
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool
from tests.support.children import is_dead

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")]


def test_tasks_and_results_may_be_larger_than_the_socket() -> None:
    tasks = [bytes([number]) * (1 << 20) for number in range(6)]
    with closing(ProcessPool(lambda task: (task, os.getpid()), 2, "fork")) as pool:
        submitted = [pool.submit(task) for task in tasks]
        echoes, pids = zip(*map(tuple, submitted), strict=True)
    assert list(echoes) == tasks
    assert [is_dead(pid) for pid in set(pids)] == [True, True]


def test_results_arrive_before_their_task_ends() -> None:
    with closing(ProcessPool(itertools.count, 1, "fork")) as pool:
        assert list(itertools.islice(pool.submit(5), 3)) == [5, 6, 7]


def test_results_can_be_read_in_any_order() -> None:
    with closing(ProcessPool(iter, 1, "fork")) as pool:
        first = pool.submit("ab")
        assert list(pool.submit("cd")) == ["c", "d"]
        assert list(first) == ["a", "b"]


@pytest.mark.parametrize(
    "error",
    [
        DamagedStore(path="records", detail="bad block"),
        reasons.snapshot_unreadable(object="delta", detail="it differs"),
        OSError("page 3"),
    ],
)
def test_error_of_a_task_keeps_its_type(error: Exception) -> None:
    with closing(ProcessPool(Mock(side_effect=error), 1, "fork")) as pool, pytest.raises(type(error)) as caught:
        list(pool.submit(0))
    assert str(caught.value) == str(error)


def test_killed_process_fails_its_task_and_later_tasks() -> None:
    def yield_and_die(task: int) -> Iterator[int]:
        yield task
        os.kill(os.getpid(), signal.SIGKILL)

    with closing(ProcessPool(yield_and_die, 1, "fork")) as pool:
        for task in range(2):
            with pytest.raises(PoolProcessFailed, match="code -9"):
                list(pool.submit(task))


@pytest.mark.parametrize("task_bytes", [1, 16 << 20])
def test_stopped_process_times_out(task_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fork = os.fork

    def fork_and_stop() -> int:
        if not (pid := fork()):
            os.kill(os.getpid(), signal.SIGSTOP)
        return pid

    monkeypatch.setattr(os, "fork", fork_and_stop)
    with (
        closing(ProcessPool(iter, 1, "fork", timeout_s=1)) as pool,
        pytest.raises(PoolProcessFailed, match="within 1 s"),
    ):
        list(pool.submit(bytes(task_bytes)))


def test_caller_can_cancel_a_wait() -> None:
    cancel = Mock(side_effect=InterruptedError)
    with closing(ProcessPool(threading.Event().wait, 1, "fork", on_wait=cancel)) as pool:
        while pool.has_capacity():
            pool.submit(None)
        with pytest.raises(InterruptedError):
            pool.wait_until_idle()


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_process_inherits_the_priority_and_dies_with_its_parent(start_method: str) -> None:
    def start_pool() -> ProcessPool:
        # In Linux, both the priority and the children belong to a thread.
        os.nice(1)
        pool = ProcessPool(partial(map, operator.call), 1, start_method, timeout_s=30)
        assert list(pool.submit([partial(os.nice, 0)])) == [os.nice(0)]
        return pool

    with ThreadPoolExecutor(1) as parent:
        pool = parent.submit(start_pool).result()
    with closing(pool), pytest.raises(PoolProcessFailed, match="code -9"):
        list(pool.submit([signal.pause]))


def test_caller_runs_the_tasks_if_no_process_can_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(os, "fork", Mock(side_effect=BlockingIOError))
    with closing(ProcessPool(iter, 2, "fork")) as pool:
        assert not pool.has_capacity()
        assert list(pool.submit("ab")) == ["a", "b"]
    assert "could not start a worker process" in caplog.text
