"""Online index builds: indexes a large number of existing records while clients keep writing.

Building the whole index in one log entry would stall all writes, and building it separately on each node would require
a second protocol to enforce uniqueness. Instead, the leader computes and sorts the index entries from a checkpoint, and
replicates them in small steps, similar to CockroachDB's index backfill. A new leader restarts the build.

`builder.IndexBuilder` runs on the leader, and `steps` runs in its child process. Neither writes to the store directly,
because the sorted entries go through the Raft log.
"""
