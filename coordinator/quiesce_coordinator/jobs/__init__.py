"""Jobs are the coordinator's long-running operations: backups, recoveries, undos and restore drills.

`manager.py` starts jobs, and takes them over from a failed coordinator. `runner.py` persists the state of one job, and
enforces its step timeouts. Each kind of job has a subpackage with a `JobHandler` that does the actual work.

An interrupted job never resumes in the middle. It starts a new attempt from the first step.
"""
