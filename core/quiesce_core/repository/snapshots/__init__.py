"""Finds and reads snapshots, and the recovery points between them.

targets.py finds the recovery point that a user names, and `RecoveryPoint` in recovery_point.py reads it.
"""
