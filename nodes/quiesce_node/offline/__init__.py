"""Works on the data directories of stopped nodes: `quiesce nodes check`, `quiesce nodes salvage` and `quiesce restore`.

Start with `check.py`, `salvage.py` or `restore.py`. Options and output are in `quiesce_cli.terminal.commands`. Nothing
here runs in a node that serves clients, and neither a check nor a salvage changes the directory that it reads.
"""
