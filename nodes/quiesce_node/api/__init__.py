"""The gRPC services of a node.

Start with `records.py`, the entry point for reads and writes. Services never write to the store directly: they
propose each change as a command in the Raft log.
"""
