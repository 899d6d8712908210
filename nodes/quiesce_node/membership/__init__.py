"""Cluster membership: how a node becomes a member, and how the leader adds, promotes and removes members.

Start with `bootstrap.py` for a new cluster, `join.py` for a node that joins a running cluster, and `members.py` for
the leader's side. `addresses.py` keeps member addresses up to date. This package must never modify the membership
directly: every change is a command in the Raft log.
"""
