"""`make test-interop` compares exports and generated SQL with the real OrientDB.

`make test-long PARTS=interop` adds large files, and runs the Go and Java examples.

Both need Java and Maven, and the second also needs Go. These environment variables extend a run:

* QUERIES=10000 and CHANGES=2000 set the numbers of generated queries and changes.
* SEEDS=500 sets the number of databases with random writes, and SEED=1000 the first seed of all three generators.
* ORIENTDB_EXPORTS names a directory with additional exports to test. For the results in docs/interop.md, we also used
  test files from the GitHub projects ArcadeData/arcadedb, orientechnologies/orientdb and lukeasrodgers/odb2graphml.
  Those files are not included in this repository.
"""
