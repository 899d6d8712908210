"""What an undo checks beyond the single record or definition, before it changes anything.

`kept_schema.py` and `copies.py` extend each conflict to the data that belongs to it, so that skipping it loses nothing.
`indexes.py` checks the records against the indexes that return, and `violations.py` against the constraints.
`same_values.py` decides which fields a later write that changed nothing may have assigned.

Their messages name records, properties and indexes, but never values, which the user may not be allowed to read.
"""
