"""Restore drills. A drill restores a snapshot into a temporary cluster of one node and checks the result.

Start with `drill.py`, which contains one drill from start to end; `drill_handler.py` admits them. A drill never
touches the cluster that the snapshot comes from, and it always removes its files.
"""
