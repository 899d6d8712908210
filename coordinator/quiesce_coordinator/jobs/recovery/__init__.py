"""Recovery jobs, which bring a database or part of a database from a backup into the running cluster.

Start with `recovery_handler.py`, which admits the jobs and decides whether to retry them. `process.py` runs each
attempt in a child process, whose entry point is in `child.py`. The recovery engines, which read and write the records,
are in `quiesce_core.recovery`.

During a recovery, the daemon itself never reads snapshot records or runs SQL.
"""
