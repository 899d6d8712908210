"""The search for costly requests: `make test-costly-requests`. See docs/contributing.md."""
