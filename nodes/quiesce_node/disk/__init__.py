"""Keeps a node working on a full or slow disk, and frees the space of dropped data.

Start with `watermark.py`, which has the thresholds; `free_space.py` acts on them. `latency.py` detects a slow disk.
Nothing here may remove the log, the vote, or a file that the store uses.
"""
