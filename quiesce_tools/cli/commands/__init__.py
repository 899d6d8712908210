"""The commands, one module for each command group. `quiesce_tools/cli/main.py` lists them."""
