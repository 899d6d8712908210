"""Offline operations on data directories: `quiesce nodes check`, `quiesce nodes salvage` and `quiesce restore`.

Start with `check.py`, `salvage.py` or `restore.py`. Their options and output are in `quiesce_cli.terminal.commands`.
They never operate on a node that is serving clients, and neither a check nor a salvage modifies its source directory.
"""
