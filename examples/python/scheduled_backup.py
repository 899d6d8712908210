"""Schedule a daily backup, take one backup now, and verify its snapshot. The user needs the role `operator`."""

import os
from datetime import UTC, datetime, timedelta

import quiesce

with quiesce.Coordinator(os.environ["COORDINATOR_URL"]) as coordinator:
    # `apply` creates the policy or updates it, so the program can run any number of times.
    daily = {"name": "daily", "cron": "30 2 * * *", "keep_daily": 7, "keep_within": timedelta(days=2)}
    [change] = coordinator.policies.apply([daily])
    print(f"The next scheduled backup starts at {change.policy.next_run:%H:%M %Z}.")

    # A label must be unique. The policy keeps a snapshot with a label for at least 14 days.
    backup = coordinator.backups.create(policy="daily", label=f"example-{datetime.now(UTC):%Y%m%d-%H%M%S}")
    # `wait` raises the error of a backup that fails.
    job = backup.wait(timeout=timedelta(minutes=10))
    print(f"The backup {job.state} at {job.ended:%H:%M:%S %Z}.")

    coordinator.snapshots.verify(job.snapshot_id)
    snapshot = coordinator.snapshots.get(job.snapshot_id)
    print(f"Snapshot {snapshot.id} is intact, and contains {snapshot.records} records.")
