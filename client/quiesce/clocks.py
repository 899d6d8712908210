"""Keeps timeouts working while an application's tests fake the time, with freezegun, time-machine or a mock.

Timeouts follow the real clock. Values, such as the result of `sysdate()` in SQL, follow the faked one.
"""

from __future__ import annotations

import sys
import time
from types import BuiltinFunctionType
from typing import TYPE_CHECKING

from quiesce.errors import FrozenClock

if TYPE_CHECKING:
    import asyncio

_FREEZEGUN = "freezegun.api"
# Two readings that differ by less are from the same clock. Wall clocks and freezegun's clocks count from 1970, whereas
# the real monotonic clock counts from the start of the machine.
_MAX_CLOCK_OFFSET_S = 60.0
# A clock that returns the same value this many times in a row is considered frozen.
_FROZEN_READINGS = 100
# About three years. A much later deadline overflows in gRPC, and every attempt would then time out at once.
MAX_TIMEOUT_S = 1e8


def monotonic() -> float:
    """Return `time.monotonic()`, but the real value while freezegun is active. Use this for all timeouts."""
    # Each request reads the clock several times, so the cheapest test comes first.
    if type(time.monotonic) is not BuiltinFunctionType and _is_freezegun_active():
        return float(sys.modules[_FREEZEGUN].real_monotonic())
    return time.monotonic()


def check_timers_run(loop: asyncio.AbstractEventLoop) -> None:
    """Raise FrozenClock if timeouts and pauses in the loop would never end."""
    if isinstance(time.monotonic, BuiltinFunctionType):
        return
    if _is_freezegun_active():
        if abs(loop.time() - monotonic()) > _MAX_CLOCK_OFFSET_S:
            raise FrozenClock(clock="the event loop", remedy="Pass `real_asyncio=True` to `freeze_time`")
    elif len({time.monotonic() for _ in range(_FROZEN_READINGS)}) == 1:
        raise FrozenClock(clock="`time.monotonic`", remedy="Do not replace this function, or use freezegun")


class GrpcTimeout(float):
    """Seconds for the `timeout` argument of a gRPC call.

    grpcio computes the deadline as `time.time() + timeout`, and its C core compares that with the real clock. If the
    time is faked, the call would fail at once, or never time out. This class replaces the left side of that sum.
    """

    __slots__ = ()

    def __radd__(self, now_s: float) -> float:
        # The timeout may also be added to another clock, such as that of the event loop.
        is_wall_clock = abs(now_s - time.time()) < _MAX_CLOCK_OFFSET_S
        return (_read_real_time_s() if is_wall_clock else now_s) + min(float(self), MAX_TIMEOUT_S)


def _is_freezegun_active() -> bool:
    return getattr(time.monotonic, "__module__", None) == _FREEZEGUN


def _read_real_time_s() -> float:
    """Return the operating system's time, in seconds since the epoch."""
    # time-machine also replaces `clock_gettime`.
    time_machine = sys.modules.get("time_machine")
    if time_machine is not None and time_machine.escape_hatch.is_travelling():
        return float(time_machine.escape_hatch.time.time())
    if sys.platform == "win32":
        return float(sys.modules[_FREEZEGUN].real_time()) if _is_freezegun_active() else time.time()
    return time.clock_gettime(time.CLOCK_REALTIME)
