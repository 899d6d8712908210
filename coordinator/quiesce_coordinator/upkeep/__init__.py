"""Upkeep, the leading coordinator's background work: archiving, copies, retention and checks.

Everything runs as an item in the work queue, `queue.py`. To see those items, read the `plan` methods in
`supervisor.py`, `copier.py`, `pruner.py`, `expiry.py`, `lock_renewer.py` and `repository_monitor.py`. Only
`tamper_watch.py` also runs in the coordinators that do not lead.

A position is never reported to the cluster as archived until its change file is durable and locked. Changes are read
by `archiver.py` in a child process, never by the daemon itself.
"""
