"""The `quiesce` command. Start reading in `main.py`, which finds and runs the commands.

`commands/` has one module for each command group, with its options and texts. Commands print only through `Output`.
`console/` and `doctor/` are larger commands. The work of a daemon's command belongs to `quiesce_node` or
`quiesce_coordinator`.
"""
