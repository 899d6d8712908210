"""Decides whether a node serves clients and whether it should lead, and proposes admitted changes to the log.

Start with `gate.py`, which defines the serving states, and `control.py`, which drives them. Requests are admitted by
`calls.py`, and changes then pass through `proposals.py` and `pacing.py`. All of this runs on the event loop.
This package must never prevent a node from storing entries, acknowledging them or voting.
"""
