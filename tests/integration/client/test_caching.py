"""Concurrent callers share one load of a missing value."""

import asyncio
import multiprocessing
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from dev.harness.waiting import until
from quiesce.caching import cache_once, cached_attribute, load_in_task
from quiesce.locks import InterruptSafeLock

CALLERS = 8
HANG_S = 30


class SlowSource:
    """Its first load waits for `may_finish`, and then raises `first_error`, if there is one."""

    def __init__(self, first_error: BaseException | None = None) -> None:
        self.loads = 0
        self.has_started = threading.Event()
        self.may_finish = threading.Event()
        self._first_error = first_error

    def load(self, _key: str = "") -> object:
        self.loads += 1
        if not self.has_started.is_set():
            self.has_started.set()
            assert self.may_finish.wait(HANG_S)
            if self._first_error is not None:
                raise self._first_error
        return object()

    @cached_attribute
    def value(self) -> object:
        return self.load()


@pytest.fixture(params=["function", "attribute"])
def build_getter(request: pytest.FixtureRequest) -> Callable[[SlowSource], Callable[[], object]]:
    if request.param == "function":
        return lambda source: cache_once()(source.load)
    return lambda source: lambda: source.value


def count_waiting_threads() -> int:
    """Count the threads that have found the running load, and wait for its lock."""
    frames = sys._current_frames().values()  # noqa: SLF001 - documented, despite its name
    return sum(frame.f_code is InterruptSafeLock.__enter__.__code__ for frame in frames)


def call_during_load(source: SlowSource, get_value: Callable[[], object]) -> Sequence[Future[object]]:
    """Start a load, and let it finish when all other callers wait for it."""
    with ThreadPoolExecutor(CALLERS) as pool:
        calls = [pool.submit(get_value)]
        source.has_started.wait(HANG_S)
        calls += [pool.submit(get_value) for _ in range(CALLERS - 1)]
        until(lambda: count_waiting_threads() == CALLERS - 1, description="the other callers wait", every_s=0.001)
        source.may_finish.set()
    return calls


def test_threads_share_one_load(build_getter) -> None:
    source = SlowSource()
    calls = call_during_load(source, build_getter(source))
    assert len({call.result() for call in calls}) == 1
    assert source.loads == 1


def test_error_reaches_the_waiting_threads_and_is_not_cached(build_getter) -> None:
    error = OSError("unreachable")
    source = SlowSource(error)
    get_value = build_getter(source)
    assert {call.exception() for call in call_during_load(source, get_value)} == {error}
    assert get_value() is get_value()
    assert source.loads == 2


def test_waiting_thread_takes_over_an_interrupted_load(build_getter) -> None:
    source = SlowSource(asyncio.CancelledError())
    interrupted, *others = call_during_load(source, build_getter(source))
    assert isinstance(interrupted.exception(), asyncio.CancelledError)
    assert len({call.result() for call in others}) == 1
    assert source.loads == 2


def test_slow_load_delays_no_other_key_or_instance() -> None:
    slow = SlowSource()
    fast = SlowSource()
    fast.may_finish.set()
    get_value = cache_once()(lambda source: source.value)
    with ThreadPoolExecutor() as pool:
        slow_call = pool.submit(get_value, slow)
        slow.has_started.wait(HANG_S)
        get_value(fast)
        slow.may_finish.set()
        slow_call.result()


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_does_not_wait_for_its_parent(build_getter) -> None:
    source = SlowSource()
    get_value = build_getter(source)
    with ThreadPoolExecutor() as pool:
        pool.submit(get_value)
        source.has_started.wait(HANG_S)
        child = multiprocessing.get_context("fork").Process(target=get_value)
        child.start()
        source.may_finish.set()
    child.join(HANG_S)
    child.kill()
    assert child.exitcode == 0


@pytest.mark.parametrize(("outcome", "expected_loads"), [("value", 1), ("error", 1), ("cancellation", 2)])
async def test_tasks_share_one_load(outcome: str, expected_loads: int) -> None:
    cache: list[object] = []
    loads = 0
    may_finish = asyncio.Event()

    async def get_or_load() -> object:
        nonlocal loads
        if not cache:
            loads += 1
            await may_finish.wait()
            if outcome == "error":
                raise OSError("unreachable")
            cache.append(object())
        return cache[0]

    first, *others = [asyncio.create_task(load_in_task("key", get_or_load)) for _ in range(CALLERS)]
    await asyncio.sleep(0)
    if outcome == "cancellation":
        first.cancel()
    may_finish.set()
    _, *results = await asyncio.gather(first, *others, return_exceptions=True)
    assert len(set(results)) == 1
    assert isinstance(results[0], OSError) == (outcome == "error")
    assert loads == expected_loads
