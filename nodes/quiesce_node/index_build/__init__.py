"""Builds an index over many existing records, while clients write.

One log entry for the whole index would stall all writes. Separate builds on each node would need a second protocol for
uniqueness. So the leader sorts a checkpoint, as in CockroachDB's backfill, and a new leader starts again.

`builder.IndexBuilder` runs in the leader, and `steps` in its child process. Neither writes to the store: the sorted
entries go through the log.
"""
