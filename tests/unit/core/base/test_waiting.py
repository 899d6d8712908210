"""Retries, polls and background loops, in virtual time."""

import asyncio
import logging
from itertools import pairwise

import pytest

from quiesce.durations import WARNING_INTERVAL_S, choose_pause_s
from quiesce_core.base.waiting import Notifier, poll_until, retry, run_periodically
from tests.support.virtual_time import in_virtual_time


class ScriptedCall:
    """Returns or raises the given outcomes in turn, and then repeats the last one."""

    def __init__(self, *outcomes: float | Exception | None) -> None:
        self._outcomes = outcomes
        self._clock = asyncio.get_running_loop().time
        self._started_s = self._clock()
        self.times_s: list[float] = []

    async def __call__(self) -> float | None:
        outcome = self._outcomes[min(len(self.times_s), len(self._outcomes) - 1)]
        self.times_s.append(self._clock() - self._started_s)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


def test_pauses_double_up_to_the_maximum_and_have_jitter() -> None:
    assert [choose_pause_s(count, 64, max) for count in (0, 1, 5, 6, 7, 10**6)] == [1, 2, 32, 64, 64, 64]
    assert choose_pause_s(6, 64, min) == 32
    assert len({choose_pause_s(6, 64) for _ in range(10)}) > 1


@in_virtual_time
async def test_only_the_chosen_errors_are_retried() -> None:
    assert await retry(ScriptedCall(OSError(), OSError(), 7), OSError) == 7
    with pytest.raises(KeyError):
        await retry(ScriptedCall(OSError(), KeyError(), 7), OSError)
    with pytest.raises(PermissionError):
        await retry(ScriptedCall(OSError(), PermissionError(), 7), OSError, when=lambda error: type(error) is OSError)


@in_virtual_time
async def test_last_attempt_is_made_at_the_deadline() -> None:
    call = ScriptedCall(OSError())
    with pytest.raises(OSError):  # noqa: PT011
        await retry(call, OSError, max_pause_s=4, timeout_s=60)
    assert call.times_s[-1] == pytest.approx(60, abs=0.01)
    assert max(later - earlier for earlier, later in pairwise(call.times_s)) <= 4.01


@in_virtual_time
async def test_lasting_failure_is_logged_at_intervals(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "quiesce"), pytest.raises(OSError, match="full"):
        await retry(ScriptedCall(OSError("full")), OSError, timeout_s=2.5 * WARNING_INTERVAL_S, warning="no write")
    assert caplog.messages == ["no write error='full'"] * 3


@in_virtual_time
async def test_poll_returns_the_first_true_result_or_the_last_false_one() -> None:
    assert await poll_until(ScriptedCall(None, None, 5), 1) == 5
    check = ScriptedCall(0)
    assert await poll_until(check, 1, timeout_s=10) == 0
    assert check.times_s[-1] == pytest.approx(10, abs=0.01)


@in_virtual_time
async def test_step_runs_after_its_interval_a_notification_or_its_own_pause() -> None:
    step = ScriptedCall(None, None, 2, KeyError())
    changed = Notifier()
    asyncio.get_running_loop().call_later(13, changed.notify)
    with pytest.raises(KeyError):
        await run_periodically(step, 10, wake_on=[changed], errors=OSError)
    assert step.times_s == pytest.approx([0, 10, 13, 15], abs=0.01)
    assert not changed.subscriptions


@in_virtual_time
async def test_failed_step_is_retried_before_its_interval_ends() -> None:
    step = ScriptedCall(OSError(), KeyError())
    with pytest.raises(KeyError):
        await run_periodically(step, 600, errors=OSError)
    assert step.times_s[1] < 1
