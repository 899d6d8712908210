"""Decides whether a node serves clients and leads, and takes the admitted requests to the store or to the log.

Start with `gate.py`, which has the states of a drain; `control.py` drives it. Nothing here may keep a node from
storing, acknowledging or voting.
"""
