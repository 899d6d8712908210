"""The throttle with the real clock."""

import _thread
import threading

import pytest

from quiesce_core.base.throttle import Throttle


def test_signal_that_missed_the_wait_still_ends_it() -> None:
    # This marks the signal as received, but wakes no thread. The same happens if it arrives just before the wait.
    timer = threading.Timer(0.1, _thread.interrupt_main)

    def wait_an_hour() -> None:
        timer.start()
        Throttle(1).consume(3_600)

    with pytest.raises(KeyboardInterrupt):
        wait_an_hour()
    timer.join()
