"""Retention: decides which snapshots to keep, and removes the others in steps that tolerate a crash.

Start with `planning.py`, which applies the rules of a policy and explains each decision; `pruner.py` carries them
out, and deletes old change files. A snapshot that is pinned, or that a restore or a backup uses, is never removed.
"""
