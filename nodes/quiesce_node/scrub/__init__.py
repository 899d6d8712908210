"""The scrub: a running node periodically checks its entire store, using the same rules as `quiesce nodes check`.

Backups miss most damage, because they read only the changed pages of one replica. The scrub reads everything, and
never modifies the store.

One complete check is called a pass. A pass is split into steps, because holding a single checkpoint for hours could
double the store's disk usage. For each step, `scheduler.Scrubber` takes a new checkpoint in the daemon, and starts the
worker process in `worker.py`.
"""
