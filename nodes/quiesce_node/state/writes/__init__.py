"""Applies write requests to a `WriteSet`. The entry point is `applier.apply_write_request`.

`applier` executes the operations, and `graph` keeps vertices and edges consistent. Both change records through `draft`.
All replicas must get the same result or error, so nothing here may depend on a cache, a clock or the order of a set.
"""
