"""Decides whether a node serves clients and whether it leads, and takes admitted changes to the log.

Start with `gate.py`, which has the states of a drain; `control.py` drives it. A request passes `calls.py`, and a change
also `proposals.py`. Nothing here may keep a node from storing, acknowledging or voting.
"""
