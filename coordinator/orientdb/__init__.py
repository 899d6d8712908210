"""Imports and exports of OrientDB files through the coordinator.

Start with `service.py`, which receives and sends the files. A child process does the work (`process.py`), so that a
large file never delays the backups of the coordinator.
"""
