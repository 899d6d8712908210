"""A backup, from the request to the published snapshot.

Start with `attempt.py`, which has the whole course and all decisions after failures.
`backup_handler.py` admits requests.
"""
