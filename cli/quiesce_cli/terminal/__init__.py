"""The `quiesce` command. Start reading in `main.py`, which finds and runs the commands.

`commands/` contains one module per command group, with its options and help. `console/` and `doctor/` are larger
commands with their own packages. The commands that run daemons delegate to `quiesce_node` or `quiesce_coordinator`.

Commands must print only through `Output`.
"""
