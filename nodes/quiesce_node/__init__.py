"""The node daemon: it replicates records with Raft, stores them, and serves them to clients.

Start reading in `daemon.py`, which starts and connects all parts. The packages build on each other: `raft` agrees on a
log, `state` applies it to the `store`, and `api` is what clients call. It never imports `quiesce_coordinator` or
`quiesce_cli`.
"""
