"""Where the objects of a repository are kept: a directory, a bucket, or one file.

`ObjectStore` in storage.py is the interface of all three. format_file.py opens a store by its address.
link.py and retries.py apply the one policy for slow links and outages. No caller needs its own.
Nothing here knows keys or snapshots.
"""
