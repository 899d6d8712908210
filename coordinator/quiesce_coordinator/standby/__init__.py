"""A standby at a second site: it follows the primary's archive, and takes over the writes when an operator says so.

`supervisor.py`, `reporting.py` and `fencing.py` plan items of the work queue, and `switchover.py` serves the commands
of operators. The two sites never call each other. Before its promotion, a standby writes nothing to a repository except
the reports that its primary asks for.
"""
