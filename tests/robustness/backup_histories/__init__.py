"""Generated histories of backups, compared with a model. `make histories` runs 2,000, and `make test` a sample."""
