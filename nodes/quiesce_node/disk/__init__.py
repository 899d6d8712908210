"""Keeps a node working on a full or slow disk, and reclaims the space used by dropped data.

Start with `watermark.py`, which defines the free space thresholds. `free_space.py` enforces them, and `latency.py`
detects a slow disk. This package must never delete the Raft log, the node's vote, or a file that the store uses.
"""
