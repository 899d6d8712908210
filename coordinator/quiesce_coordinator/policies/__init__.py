"""Policies: their settings, when their runs are due, and which snapshots they keep. `upkeep` acts on them.

Start with `spec.py`, the settings, and `policies.py`, the stored state. All modules but `store.py` are pure: they never
read a clock, so that a test can simulate two years in a second.
"""
