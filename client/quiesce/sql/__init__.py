"""The SQL engine. It implements OrientDB's dialect, and runs in the client rather than on the nodes.

parsing/ turns a statement into a syntax tree, and execution.py runs it: queries through reads/, record changes
through writes/, and schema changes through schema_statements.py. scripts.py adds variables and transactions, and
point_queries.py runs queries against a backup.

The engine accesses the database only through the interfaces in database_access.py. It never prints anything:
quiesce_cli.terminal.console displays the results.
"""
