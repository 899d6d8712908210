"""A daemon's part of the audit log, which `server/access.py` uses for each audited call.

`subjects.py` summarizes a request, and `trail.py` sends the entries to the cluster. An entry must never contain secrets
or record data.
"""
