"""Reports the state of backups: metrics, the webhook, and missing snapshots. It never changes a repository."""
