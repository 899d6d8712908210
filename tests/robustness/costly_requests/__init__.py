"""The search for costly requests: `make costs`. See docs/contributing.md."""
