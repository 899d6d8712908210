"""The coordinator daemon, which backs up the cluster, tests the snapshots and deletes old ones.

Start reading at `daemon.py`, which creates all components, and at `jobs/backup/`, which takes a backup from the
request to the manifest.

The coordinator keeps its state in the cluster's `system` database and never on its own disk, because another
coordinator must be able to take over at any time. It never imports `quiesce_node` or `quiesce_cli`.
"""
