"""Entry points of the coordinator's child processes for restore drills, imports and exports.

They live in this package because they reuse `quiesce_node` and the CLI commands, which `quiesce_coordinator` must
not import. The coordinator references each entry point by name in a `ChildProgram`. A child sends typed reports to
its parent and prints nothing.
"""
