"""Converts a backup's measured impact on client latency to the format stored in snapshot manifests."""

from __future__ import annotations

from typing import Any

from quiesce.v1.backup_job_pb2 import ClientImpact, ClientWait


def impact_to_json(impact: ClientImpact) -> dict[str, Any]:
    """Return the latencies before and during a backup as JSON. A period that was not measured is None."""
    return {
        "before": _wait_to_json(impact.before) if impact.HasField("before") else None,
        "during": _wait_to_json(impact.during) if impact.HasField("during") else None,
    }


def _wait_to_json(wait: ClientWait) -> dict[str, Any]:
    return {
        "seconds": wait.seconds,
        "reads": {"calls": wait.reads, "p50_us": wait.reads_p50_us, "p99_us": wait.reads_p99_us},
        "writes": {"calls": wait.writes, "p50_us": wait.writes_p50_us, "p99_us": wait.writes_p99_us},
    }
