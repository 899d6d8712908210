"""What the clients saw during a backup: their latencies, and whether all requests were answered."""

import os
from collections import defaultdict
from collections.abc import Sequence

from rich.table import Table

from dev.demo.backup import Backup
from dev.demo.journal import Request
from dev.demo.report import Claims, console, print_line, print_table
from quiesce.text import format_duration

# How far the answers may be behind at the end of the backup, because a shared machine can hang for a moment.
MAX_BACKLOG_S = 1.0
CHART_COLUMNS = 60
BARS = "▁▂▃▄▅▆▇█"
ASCII_BARS = "_.:-=+*#"


def compute_latency(requests: Sequence[Request], quantile: float) -> float:
    """Return the seconds within which a `quantile` of the requests were answered; 0 if there are no requests."""
    latencies = sorted(request.latency for request in requests)
    if not latencies:
        return 0.0
    return latencies[min(len(latencies) - 1, int(quantile * len(latencies)))]


def count_failures(requests: Sequence[Request]) -> int:
    return sum(bool(request.error) for request in requests)


def print_errors(requests: Sequence[Request]) -> None:
    """If any requests have failed, print when, and one example for each type of error."""
    failed = [request for request in requests if request.error]
    if not failed:
        return

    messages_by_name = defaultdict(list)
    for request in requests:
        if request.error:
            messages_by_name[request.error.name].append(request.error.message)
    for name, messages in messages_by_name.items():
        print_line(f"{len(messages):,} errors such as {name}: {messages[0]}", style="red")

    began_s = min(request.due for request in requests)
    failure_times_s = [request.due - began_s for request in failed]
    print_line(f"These requests were sent {min(failure_times_s):.0f} to {max(failure_times_s):.0f} s into the load.")
    print_line("The clients keep a fixed rate, so requests time out if other programs take the CPUs during the demo.")
    print_line(f"The load average of the last five minutes is {os.getloadavg()[1]:.1f}, on {os.cpu_count()} cores.")


def print_chart(requests: Sequence[Request], backup: Backup) -> None:
    """Draw the p99 over time as a line of bars, and mark the backup below it."""
    begin = min(request.due for request in requests)
    end = max(request.due for request in requests)
    column_s = (end - begin) / CHART_COLUMNS

    def find_column(at: float) -> int:
        return min(CHART_COLUMNS - 1, int((at - begin) / column_s))

    columns: list[list[Request]] = [[] for _ in range(CHART_COLUMNS)]
    for request in requests:
        columns[find_column(request.due)].append(request)
    heights = [compute_latency(column, 0.99) for column in columns]
    highest = max(heights)
    bars = ASCII_BARS if console.options.ascii_only else BARS
    first_column = find_column(backup.started)
    last_column = find_column(backup.ended)
    print_line(f"p99 latency over time ({format_duration(column_s)} per bar, peak {format_duration(highest)}):")
    print_line("".join(bars[min(len(bars) - 1, int(height / highest * len(bars)))] for height in heights))
    print_line(" " * first_column + "backup".center(last_column - first_column + 1, "-"))


def add_latency_row(table: Table, name: str, requests: Sequence[Request], seconds: float) -> None:
    latencies = [format_duration(compute_latency(requests, quantile)) for quantile in (0.5, 0.99, 1)]
    per_second = len(requests) / seconds
    table.add_row(name, f"{len(requests):,}", f"{count_failures(requests):,}", f"{per_second:,.0f}", *latencies)


def report_latency(requests: Sequence[Request], backup: Backup, rate: float, claims: Claims) -> None:
    """Print the latencies during the backup and around it. Check that `rate` requests per second were answered."""
    inside = [request for request in requests if backup.started <= request.due < backup.ended]
    outside = [request for request in requests if not backup.started <= request.due < backup.ended]
    total_s = max(request.due for request in requests) - min(request.due for request in requests)
    backup_s = backup.ended - backup.started

    table = Table("client latency", box=None)
    for heading in ("requests", "failed", "per second", "p50", "p99", "max"):
        table.add_column(heading, justify="right")
    add_latency_row(table, "during the backup", inside, backup_s)
    add_latency_row(table, "before and after", outside, total_s - backup_s)
    print_table(table)
    ratio = compute_latency(inside, 0.99) / compute_latency(outside, 0.99)
    print_line(f"During the backup, p99 latency was {ratio:.2f} times the baseline.")
    print_line("In this demo, the backup shares CPUs with all nodes. For isolated nodes, see docs/benchmarks.md.")
    print_chart(requests, backup)

    print_errors(requests)
    failures = count_failures(inside)
    claims.check(
        "no client request failed during the backup", bool(inside) and failures == 0, f"{failures} of {len(inside):,}"
    )
    deadline = backup.ended + MAX_BACKLOG_S
    answered = [request for request in inside if not request.error and request.due + request.latency < deadline]
    answered_rate = len(answered) / backup_s
    claims.check(
        "the cluster kept up with the load",
        answered_rate > 0.95 * rate,
        f"{answered_rate:,.0f} requests per second (target: {rate:,.0f})",
    )
