"""Schedule a daily backup, take one backup now, and verify its snapshot. The user needs the role `operator`."""

import os
from datetime import timedelta

import quiesce

with quiesce.Coordinator(os.environ["COORDINATOR_URL"]) as coordinator:
    if "daily" not in [policy.name for policy in coordinator.policies.list()]:
        coordinator.policies.create("daily", cron="30 2 * * *", keep_daily=7, keep_within=timedelta(days=2))
    print(f"The next scheduled backup starts at {coordinator.policies.get('daily').next_run:%H:%M %Z}.")

    # `wait` raises the error of a backup that fails.
    job = coordinator.backups.create().wait(timeout=timedelta(minutes=10))
    print(f"The backup {job.state} at {job.ended:%H:%M:%S %Z}.")

    coordinator.snapshots.verify(job.snapshot_id)
    snapshot = coordinator.snapshots.get(job.snapshot_id)
    print(f"Snapshot {snapshot.id} is intact, and contains {snapshot.records} records.")
