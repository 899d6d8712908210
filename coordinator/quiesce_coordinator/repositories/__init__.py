"""The coordinator's access to backup repositories.

`access.py` provides the handles through which the coordinator calls a repository. `known_repositories.py` detects a
repository that was replaced, `lineage.py` detects a cluster that was replaced or rolled back, and `statements.py`
searches the archive.
"""
