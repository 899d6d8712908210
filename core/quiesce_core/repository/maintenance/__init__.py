"""The maintenance of a repository: checks, repairs, copies, garbage collection, and the recovery kit.

Start with damage.py. Each task can run beside backups and restores, and can be repeated after a crash.
"""
