"""Repository maintenance: checks, repairs, copies, garbage collection, and the recovery kit.

Start with damage.py. Every task can run concurrently with backups and restores, and is safe to retry after a crash.
"""
