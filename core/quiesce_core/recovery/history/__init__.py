"""Implements `quiesce history`: lists the statements of a database, or the versions of a record, from an archive.

No running cluster is needed. Normally the coordinator calls `read_history` on behalf of a client. With
`--repository ADDRESS`, the CLI calls it directly.

`reader.py` has the entry points and lists statements, `record_versions.py` follows one record, and `filter_names.py`
refuses a filter that names nothing.
"""
