"""OrientDB's SQL, executed in the client: parser, syntax tree, query planner, queries and changes.

parsing/ turns the text of a statement into a syntax tree, and execution.py runs it: a SELECT with reads/, and other
statements with writes/ and schema_statements.py. scripts.py adds variables and transactions.
They reach the database only through the protocols in database_access.py. point_queries.py runs queries on snapshots.
The package prints nothing: that is the task of quiesce_cli.terminal.console.
"""
