"""Generated histories of backups, compared with a model.

`make test-backup-histories` runs 2,000, and `make test` a sample.
"""
