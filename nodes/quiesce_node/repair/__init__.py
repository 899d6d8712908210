"""Compares a replica with the others, and replaces a store that is damaged or has diverged.

`ReplicaMonitor` runs while a node serves, and decides when its store must be set aside. `RepairingNode` then runs in
place of the node, until it has received a new store. Both base their decisions on `comparison.py`.
`ties.py` keeps the evidence that must survive a restart.

A repair never changes the term, the vote or the log, and never accepts a store that neither a majority nor an operator
has confirmed. The safety argument is in docs/decisions/0190-a-node-repairs-its-store.md.
"""
