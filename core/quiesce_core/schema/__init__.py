"""The rules of a schema, and of the documents in it. Nothing here does any I/O.

Start with `changes.py`, which applies changes to a schema. `bodies.py` checks the form of a document, and
`constraints.py` its values. `compiled_schema.py` finds the rules for a record. Replicas apply these rules, so a
change of a rule needs a cluster level.
"""
