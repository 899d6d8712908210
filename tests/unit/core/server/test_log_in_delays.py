"""Wrong passwords delay their own address, whatever the caller says about its clients."""

from asyncio import CancelledError
from contextlib import suppress

import pytest

from quiesce.errors import TooManyLogIns
from quiesce_core.server.log_in_delays import FAILURES_WITHOUT_DELAY, FORWARDED_HOSTS, LogInDelays, LogInSource


def count_allowed_guesses(delays: LogInDelays, sources: list[LogInSource]) -> int:
    allowed = 0
    for source in sources:
        with suppress(CancelledError), suppress(TooManyLogIns), delays.track_attempt(source):
            allowed += 1
            raise CancelledError
    return allowed


def test_each_failure_after_the_first_ones_doubles_the_wait() -> None:
    now = 0.0
    source = LogInSource("ada", "10.0.0.1")
    waits = []
    delays = LogInDelays(lambda: now)
    for _ in range(8):
        count_allowed_guesses(delays, [source] * 10)
        with pytest.raises(TooManyLogIns) as refused:
            delays.check(source)
        waits.append(int(refused.value.fields["retry_ms"]) // 1000)
        now += waits[-1] + 1
    assert waits == [2, 4, 8, 16, 32, 60, 60, 60]
    with delays.track_attempt(source):
        pass
    assert count_allowed_guesses(delays, [source] * 10) == FAILURES_WITHOUT_DELAY + 1


def test_a_guesser_does_not_lock_out_another_client_of_the_same_proxy() -> None:
    delays = LogInDelays(lambda: 0.0)
    # One machine has a whole IPv6 network.
    guesses = [LogInSource("ada", "10.0.0.1", f"fd00::{number:x}") for number in range(100)]
    assert count_allowed_guesses(delays, guesses) == FAILURES_WITHOUT_DELAY + 1
    delays.check(LogInSource("ada", "10.0.0.1", "192.0.2.5"))


def test_forged_clients_gain_few_guesses_and_delay_no_other_caller() -> None:
    delays = LogInDelays(lambda: 0.0)
    guesses = [LogInSource("ada", "10.0.0.9", f"192.0.2.{number % 250}") for number in range(2_000)]
    assert count_allowed_guesses(delays, guesses) == (FORWARDED_HOSTS + 1) * (FAILURES_WITHOUT_DELAY + 1)
    delays.check(LogInSource("ada", "192.0.2.1"))
    delays.check(LogInSource("ada", "10.0.0.1", "192.0.2.1"))
