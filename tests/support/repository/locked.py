"""Backups into a locked bucket, attacks on it, and lock periods that pass within a test."""

import time
from datetime import UTC, datetime

import msgspec

from dev.harness.s3_server import LOCKED_BUCKET, S3Server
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


def build_short_lock_code(day_s: float) -> str:
    """Return startup code for a coordinator, with which each day of a lock period lasts only `day_s` seconds.

    A test cannot move MinIO's clock, so this is the only way to let locks really expire. Add the code before the first
    backup, because a lock cannot be shortened. A renewal is overdue after half a period, so allow for a busy machine.
    """
    return f"from quiesce_core.repository.storage import protection\nprotection.DAY_MS = {int(day_s * 1000)}\n"


def wait_for_first_locks_to_expire(period_s: float) -> None:
    """Wait until every lock that exists now has expired, unless it is renewed. Expiries are rounded up by a quarter."""
    time.sleep(1.25 * period_s + 1)


def destroy_unlocked_versions(s3: S3Server, address: str) -> set[str]:
    """Permanently delete every version and delete marker that the bucket lets go. Return the keys that remain."""
    client = s3.client()
    prefix = address.partition("?")[0].rpartition("/")[2]
    kept_keys = set()
    pages = list(client.get_paginator("list_object_versions").paginate(Bucket=LOCKED_BUCKET, Prefix=f"{prefix}/"))
    for page in pages:
        for entry in (*page.get("Versions", ()), *page.get("DeleteMarkers", ())):
            version = {"Bucket": LOCKED_BUCKET, "Key": entry["Key"], "VersionId": entry["VersionId"]}
            try:
                client.delete_object(**version, BypassGovernanceRetention=True)
            except client.exceptions.ClientError:
                kept_keys.add(entry["Key"])
    return kept_keys


def attack(s3: S3Server, address: str) -> None:
    """Delete every version that can be deleted, and hide the others behind a new version or a delete marker."""
    client = s3.client()
    kept_keys = destroy_unlocked_versions(s3, address)
    assert kept_keys
    for number, key in enumerate(sorted(kept_keys)):
        if number % 2:
            client.delete_object(Bucket=LOCKED_BUCKET, Key=key)
        else:
            client.put_object(Bucket=LOCKED_BUCKET, Key=key, Body=b"pay")
