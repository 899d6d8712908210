"""A console that understands the commands of OrientDB's console.

Start reading in `interpreter.py`, which executes one statement after another; `quiesce.sql` parses and plans them. The
console is a client like any other, and never accesses a node's data directly.
"""
