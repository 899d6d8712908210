"""The gRPC services of a node.

Start with `records.py`, which has the whole path of a read and of a write. A service never writes to the store: every
change is a command in the log.
"""
