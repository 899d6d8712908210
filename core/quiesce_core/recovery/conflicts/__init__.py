"""What an undo checks beyond the single record or definition, before it changes anything.

`same_values.py` decides which fields a later write that changed nothing may have assigned.
"""
