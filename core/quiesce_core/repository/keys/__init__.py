"""Encryption: the keys of a repository, the files that hold them, and the store that encrypts its objects.

Start with keys.py. A key never appears in a message or a log.
"""
