"""The children of a coordinator that do the work of a command: a drill's node and its check, an import, an export.

They are here because `quiesce_coordinator` may import neither `quiesce_node` nor the commands. It names each in a
`ChildProgram`. They send typed reports, and print nothing.
"""
