"""OrientDB's SQL, executed in the client: parser, syntax tree, query planner, queries and changes.

parser.py turns the text of a statement into a syntax tree, and execution.py runs it: a SELECT with planner.py and
queries.py, other statements with changes.py and schema_statements.py. scripts.py adds variables and transactions.
They reach the database only through the protocols in database_access.py. point_queries.py runs queries on snapshots.
The package prints nothing: that is the task of quiesce_tools.cli.console.
"""
