"""Entry points of the coordinator's child processes for restore drills.

They live in this package because they reuse `quiesce_node` and the command that starts a node, which
`quiesce_coordinator` must not import. The coordinator references each entry point by name in a `ChildProgram`. A child
sends typed reports to its parent and prints nothing.
"""
