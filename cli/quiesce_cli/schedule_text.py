"""Formats schedules for `quiesce policies` and the status page."""

from quiesce.text import format_exact_duration
from quiesce.v1.policies_pb2 import Schedule


def format_schedule(schedule: Schedule, *, with_zone: bool = True) -> str:
    """Return the timing of a schedule, such as `30 2 * * * Europe/Berlin` or `every 6 h`."""
    if schedule.WhichOneof("timing") == "cron":
        return f"{schedule.cron} {schedule.zone}" if with_zone else schedule.cron
    return f"every {format_exact_duration(schedule.every_ms)}"
