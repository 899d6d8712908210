"""Backup policies: their settings, schedules and retention rules. The `upkeep` package carries out their decisions.

Start with `spec.py` for the settings, and `policies.py` for the stored state. Except for `store.py`, these modules do
no I/O and never read a clock, so that a test can simulate two years in a second.
"""
