"""Coverage-guided fuzzing of the native parsers, with atheris (libFuzzer). See docs/contributing.md, "Fuzzing".

Each target is a module with a function `check(data)` and its first inputs, `SEEDS`. A panic ends a node, so it is a
failure. So is an answer that differs from that of the Python code which the native code replaces or guards.
"""

TARGETS = ("documents", "messages", "patterns", "tables")
