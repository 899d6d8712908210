"""Finds and reads snapshots, and the recovery points between them.

targets.py resolves a user's target to a recovery point, and `RecoveryPoint` in recovery_point.py reads its data.
"""
