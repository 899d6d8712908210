"""What the leading coordinator does by itself: scheduled jobs, the archive, copies, retention and checks.

`scheduler.py` starts the backups and drills of policies. Everything else is an item of the work queue in `queue.py`:
read the `plan` methods of `supervisor.py`, `copier.py`, `pruner.py` and `repository_monitor.py`.

No position is reported to the cluster before its change file is durable and locked. The daemon itself never reads a
change: `archiver.py` does, in a child process.
"""
