"""The storage backends of a repository: a directory, a bucket, or a single file.

All three implement `ObjectStore` in storage.py. format_file.py opens the right store for an address. gateway.py
handles slow links, outages and hangs, so callers need no retry logic of their own. This layer is independent of
encryption keys and snapshots.
"""
