"""Reports the state of backups: metrics, webhook, heartbeats, and missing snapshots. It never changes a repository."""
