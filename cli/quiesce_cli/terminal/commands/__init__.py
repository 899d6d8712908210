"""The commands, one module for each command group. `cli/quiesce_cli/terminal/main.py` lists them."""
