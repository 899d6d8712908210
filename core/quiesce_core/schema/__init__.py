"""Validation rules for schemas and documents. Nothing here does any I/O.

Start with `changes.py`, which applies changes to a schema. `bodies.py` checks that a document is well-formed, and
`constraints.py` checks its values. `compiled_schema.py` finds the rules that apply to a record, `parts.py` lets it
reuse what a change leaves alone, and `security.py` finds the classes that only administrators may use. All replicas
must apply the same rules, so changing a rule requires a new cluster level.
"""
