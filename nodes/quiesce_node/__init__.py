"""The node daemon: it replicates records with Raft, stores them, and serves them to clients.

Start reading in `daemon.py`, which creates and connects all components. The packages build on each other: `raft`
replicates the log, `state` applies it to the `store`, and `api` serves clients. This package never imports
`quiesce_coordinator` or `quiesce_cli`.
"""
