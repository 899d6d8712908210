"""Backup jobs. Start with `BackupAttempt.run` in `attempt.py`, which lists the steps of a backup.

The path from the gRPC call to the manifest:

1. `BackupsService.Create` (api/jobs.py) passes a new job to `JobManager.start` (jobs/manager.py).
   The scheduler (scheduling/scheduler.py) passes the same kind of job.
2. The manager has `BackupHandler` (backup_handler.py) validate the request (request.py), and stores the job in the
   cluster. A `JobRunner` (jobs/runner.py) then calls `BackupHandler.run`, which waits for its turn (queue.py).
3. `run_backup` (attempt.py) calls `BackupAttempt.run`, and retries it after failures.
4. The attempt checks the repository (precheck.py), chooses a replica (replicas.py), drains it under a lease (lease.py),
   and requests a checkpoint.
5. `upload_pages` (workers.py) has the replica upload its checkpoint directly to the repository, and receives a draft
   manifest. `confirm_with_replicas` compares the result with the other replicas.
6. `BackupAttempt._record_intent_and_publish` records in the job that the manifest is about to be written.
7. `RepositoryHandle.publish_draft` (repositories/access.py) adds the coordinator's fields to the draft.
8. `Repository.publish_manifest` (in `quiesce_core`) calls `publish_snapshot`, which checks the objects and writes the
   manifest. Only now does the snapshot exist.
9. `share_label` (labels.py) records its label, and finds out whether that was used before.
"""
