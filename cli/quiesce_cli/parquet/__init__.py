"""Exports a database as Parquet files, for DuckDB, Spark and other engines. Format: docs/formats/parquet.md.

`export_parquet` in exporter.py reads one consistent scan. datasets.py decides the directories and the columns, files.py
writes the rows, and destination.py stores the files. Only files.py imports pyarrow, which is an extra.

An export never changes or drops a value, and an unfinished export never looks complete.
"""
