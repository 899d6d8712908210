"""Backups into a locked bucket."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import msgspec

from quiesce.text import clock_ms
from quiesce_core.base.paths import normalize_utc_time
from quiesce_core.repository import Repository
from quiesce_core.repository.repository import publish_snapshot
from quiesce_core.snapshot.manifest import Manifest
from tests.support.nodes.snapshots import MemoryStore, take_snapshot


def back_up(store: MemoryStore, repository: Repository, snapshot_id: str, now_ms: int = 0) -> Manifest:
    """Publish a snapshot, as if it ended at `now_ms`."""
    draft, _ = take_snapshot(store, repository, snapshot_id, publish=False)
    now_ms = now_ms or clock_ms()
    manifest = msgspec.structs.replace(draft, ended_ms=now_ms)
    publish_snapshot(repository, manifest, now_ms)
    return manifest


def capture_time_between_changes() -> str:
    """Return the time between two changes of the repository."""
    time.sleep(0.01)
    found = normalize_utc_time(datetime.now(UTC).isoformat())
    time.sleep(0.01)
    return found
