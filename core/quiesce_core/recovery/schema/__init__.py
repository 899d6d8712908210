"""The schema's part in a partial recovery and in an undo.

`comparison.py` finds the classes that a recovery must recreate. An undo follows the definition through the archive in
`tracing.py`, merges the result with the live definition in `planning.py`, and applies it in `undo.py`.
`relaxing.py` plans the definition under which the undo writes its records, and `indexes.py` the indexes of each step.
`subclasses.py` finds the subclasses that a class had in the past, so that `history --class` includes their changes.
"""
