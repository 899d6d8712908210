"""Builds the chart in the status page's Backups view, which shows each node's request rate over time.

Each node keeps its own history, so the chart is complete even if the page is opened in the middle of a backup.
"""

import asyncio
import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from quiesce.client import AsyncClient
from quiesce.durations import NODE_STATUS_TIMEOUT_S
from quiesce.errors import InvalidRequest, NotAllowed, NotAuthenticated, QuiesceError
from quiesce.limits import REQUEST_RATE_S
from quiesce.text import clock_ms
from quiesce.v1.node_pb2 import RequestRate

_MIN_PERIOD_S = 60
# For longer periods, each point is an average over several seconds.
_MAX_POINTS = 240


async def fetch_traffic(client: AsyncClient, options: Mapping[str, str]) -> dict[str, Any]:
    """Fetch every node's request rate, and return the chart data.

    The chart covers the last minute. The `since_ms` query parameter extends it, up to REQUEST_RATE_S seconds.

    Raises:
        NotAllowed: the user does not have the `monitor` right.
    """
    try:
        since_ms = int(options.get("since_ms") or clock_ms())
    except ValueError:
        raise InvalidRequest(detail="`since_ms` must be an integer") from None
    period_s = min(max((clock_ms() - since_ms) // 1000, _MIN_PERIOD_S), REQUEST_RATE_S)

    async def fetch_rate(node_id: int) -> tuple[RequestRate, int]:
        try:
            rate = (await client.admin.request_rate(node_id, period_s, timeout=NODE_STATUS_TIMEOUT_S)).proto
        except NotAllowed, NotAuthenticated:
            raise
        except QuiesceError:
            # Draw no line for a node that is down. The conditions at the top of the page explain why.
            rate = RequestRate()
        return rate, clock_ms()

    node_ids = sorted(member.node_id for member in (await client.admin.members()).members)
    now_ms = clock_ms()
    answers = await asyncio.gather(*map(fetch_rate, node_ids))
    return build_traffic_chart(dict(zip(node_ids, answers, strict=True)), period_s, now_ms)


def build_traffic_chart(answers: Mapping[int, tuple[RequestRate, int]], period_s: int, now_ms: int) -> dict[str, Any]:
    """Align the nodes' per-second request counts on one time axis, averaging them down to at most _MAX_POINTS points.

    Args:
        answers: each node's response and the time it arrived in Unix milliseconds, keyed by node id.
        period_s: the length of the axis.
        now_ms: the end of the axis, in Unix milliseconds.

    Returns:
        `times_ms` lists the midpoint of each interval. `nodes` lists each node's requests per second in every
        interval, and its reads and writes in the last second. An unknown rate is None.
    """
    step_s = math.ceil(period_s / _MAX_POINTS)
    now_s = now_ms // 1000
    # Align the intervals to multiples of the step, so that points keep their values as the chart scrolls.
    point_ends_s = [end_s for end_s in range(now_s - period_s + 1, now_s + 1) if end_s % step_s == 0]

    def describe_node(node_id: int, rate: RequestRate, arrived_ms: int) -> dict[str, Any]:
        # A node's seconds are not aligned with ours. Taking the nearest one keeps a dip inside its backup's period.
        last_end_s = round((arrived_ms - rate.age_ms) / 1000)
        first_end_s = last_end_s - len(rate.reads) + 1
        totals = (reads + writes for reads, writes in zip(rate.reads, rate.writes, strict=True))
        totals_by_end_s = dict(enumerate(totals, start=first_end_s))
        return {
            "node_id": node_id,
            "rates": [_average_rate(totals_by_end_s, end_s, step_s) for end_s in point_ends_s],
            "reads": rate.reads[-1] if rate.reads else None,
            "writes": rate.writes[-1] if rate.writes else None,
        }

    return {
        "times_ms": [1000 * end_s - 500 * step_s for end_s in point_ends_s],
        "nodes": [describe_node(node_id, *answer) for node_id, answer in answers.items()],
    }


def _average_rate(totals_by_end_s: Mapping[int, int], end_s: int, step_s: int) -> float | None:
    known = [totals_by_end_s[second] for second in range(end_s - step_s + 1, end_s + 1) if second in totals_by_end_s]
    return round(fmean(known), 1) if known else None
