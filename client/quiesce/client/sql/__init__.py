"""Connects the SQL engine, which runs in the client's process, to the cluster.

`queries.py` runs queries, `statements.py` runs commands and holds views, and `transactions.py` implements transactions.
The engine is slow to import, so the rest of the client imports these modules only when a statement runs.
"""
