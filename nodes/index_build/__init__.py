"""Builds an index over many existing records, while clients write. See docs/decisions/0059.

`builder.IndexBuilder` runs in the leader, and `steps` in its child process. Neither writes to the store: the sorted
entries go through the log.
"""
