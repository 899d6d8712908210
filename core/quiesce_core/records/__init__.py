"""Work on many records, shared by recoveries, checks, imports and exports.

`loader.py` writes records into a cluster, and `scans.py` reads them for an export. `differences.py` compares records
and schemas, and `links.py` finds the links of a record. Nothing here knows the format of OrientDB's files.
"""
