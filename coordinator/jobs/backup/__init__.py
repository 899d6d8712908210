"""A backup, from the request to the published snapshot.

Start with `jobs.py`, which starts and lists jobs, and `machine.py`, which decides each step; `runner.py` carries the
steps out. The step machine and its data types (`machine.py`, `transitions.py`, `replicas.py`,
`model.py`, `effects.py`) never use a clock, a network or a disk.
"""
