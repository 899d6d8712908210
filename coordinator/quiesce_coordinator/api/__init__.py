"""The coordinator's gRPC services. They validate requests and delegate the work, and keep no cluster state themselves.

A backup request enters at `BackupsService.Create` in `jobs.py`, and a restore at `SnapshotsService.Restore` in
`snapshots.py`. `forwarding.py` wraps the handlers, so that a client can send any call to any coordinator.
"""
