"""How a node becomes a member of a cluster: with the initial members, or by joining a running cluster.

Start with `bootstrap.py` or `join.py`; `addresses.py` keeps the addresses of the members up to date. Nothing here may
change the membership itself: that is a command in the log.
"""
