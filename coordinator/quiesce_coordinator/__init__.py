"""The coordinator daemon. It backs up the cluster, tests the snapshots and removes old ones.

Start with `daemon.py`, which creates all parts, and `jobs/backup/`, which contains a backup from its request to the
manifest. The coordinator keeps its state in the database `system` of the cluster, never on its own disk: another
coordinator must be able to continue at any time. It never imports `quiesce_node` or `quiesce_cli`.
"""
