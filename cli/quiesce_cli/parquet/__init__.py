"""Exports a database as Parquet files, for DuckDB, Spark and other engines. Format: docs/formats/parquet.md.

The entry point is `export_parquet` in exporter.py, which reads one consistent scan. datasets.py plans the directories
and columns, files.py encodes the rows, and destination.py stores the files. Only files.py imports pyarrow, which is
an optional dependency.

An export never changes or drops a value, and an unfinished export never looks complete.
"""
