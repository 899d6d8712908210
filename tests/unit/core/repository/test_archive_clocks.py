"""Which times a sequence of jumps and restarts makes unusable."""

import pytest

from quiesce_core.repository.archive.clocks import ClockJump, find_wrong_times, merge_intervals

DAY = 86_400


@pytest.mark.parametrize(
    ("jumps", "expected"),
    [
        pytest.param([(100, 130, False)], [], id="a restart"),
        pytest.param([(100, 130, True)], [(100, 130)], id="a jump forwards"),
        pytest.param([(100, 900, False)], [(100, 900)], id="long downtime"),
        pytest.param([(100, 150, False), (500, 480, True)], [(100, 500)], id="a start with a clock that is ahead"),
        pytest.param([(9 * DAY, 40, False), (60, 9 * DAY + 90, True)], [(9 * DAY, 9 * DAY + 90)], id="a start in 1970"),
        pytest.param([(100, 400, True), (900, 1200, True), (5000, 4400, True)], [(100, 5000)], id="two steps ahead"),
        pytest.param(
            [(100, 130, False), (DAY, DAY - 6, True), (3 * DAY, 3 * DAY + 30, False)], [(DAY - 6, DAY)], id="drift"
        ),
    ],
)
def test_clock_jumps_make_time_ranges_unusable(
    jumps: list[tuple[int, int, bool]], expected: list[tuple[int, int]]
) -> None:
    faults = find_wrong_times([ClockJump(1000 * before, 1000 * after, measured) for before, after, measured in jumps])
    assert merge_intervals((start_ms // 1000, end_ms // 1000) for (start_ms, end_ms), _ in faults) == expected
