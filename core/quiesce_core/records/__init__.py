"""Bulk operations on records, shared by recoveries, checks, imports and exports.

`loader.py` writes records into a cluster, and `scans.py` reads them for an export. `differences.py` compares records
and schemas, `display.py` formats values for people, and `links.py` finds the links in a record. Nothing here depends on
OrientDB's file format.
"""
