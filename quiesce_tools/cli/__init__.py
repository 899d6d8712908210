"""The `quiesce` command. Start reading in `main.py`, which finds and runs the commands.

`commands/` has one module for each command group, with its options and texts. Commands print only through `Output`.
They never import `nodes` or `coordinator`: the daemons add their own commands through entry points.
"""
