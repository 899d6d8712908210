"""The upkeep of a repository: checks, repairs, copies, garbage collection, and the recovery kit.

Start with check.py. Each task can run beside backups and restores, and can be repeated after a crash.
"""
