"""Scheduled backups and restore drills: policies, and when their runs are due.

Start with `policies.py`, the settings and results of a policy, and `scheduler.py`, which starts the runs.
`timing.py`, `timetable.py` and `policies.py` are pure: they never read a clock, so that a test can simulate two years
in a second.
"""
