"""Standby clusters, which follow the primary's archive from a second site until an operator promotes them.

`supervisor.py`, `reporting.py` and `fencing.py` plan items for the work queue, and `switchover.py` handles the
operator commands. The two sites communicate only through repositories. Until it is promoted, a standby writes nothing
to a repository except the progress reports that its primary requests.
"""
