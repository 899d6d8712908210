"""Encryption: the keys of a repository, the files that hold them, and the store that encrypts its objects.

Start with keys.py. Keys must never appear in messages or logs.
"""
