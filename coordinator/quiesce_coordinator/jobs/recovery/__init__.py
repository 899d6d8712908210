"""Recoveries as jobs of the coordinator: a database of a snapshot, or a part of one, goes into the running cluster.

Start with `recovery_handler.py`, which admits the jobs, and decides what follows each attempt. `process.py` runs each
attempt in a child process, whose program is `child.py`. The engines are in `quiesce_core.recovery`.

The daemon itself never reads a record of a snapshot, and runs no SQL.
"""
