"""Scheduled backups: the policies, their timetables and retention rules, and the scheduler that starts their jobs.

Start with `spec.py` for the settings, `policies.py` for the stored state, and `scheduler.py` for a run. Except for
`store.py` and `scheduler.py`, these modules do no I/O and never read a clock, so that a test can simulate two years in
a second. The `upkeep` package copies and deletes the snapshots afterwards.
"""
