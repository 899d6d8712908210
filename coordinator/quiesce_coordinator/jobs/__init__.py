"""Jobs: backups, recoveries, undos and restore drills.

`manager.py` starts jobs and takes them over. `runner.py` records one job, and limits the time of its steps. Each kind
has a folder, with a module for its handler. A job never resumes in the middle: it begins a new attempt.
"""
