"""Restore drills. A drill restores a snapshot into a temporary single-node cluster and checks the result.

Start with `drill.py`, which runs one drill from start to finish. `drill_handler.py` admits new drills. A drill never
touches the cluster that the snapshot came from, and it always removes its temporary files.
"""
