"""Imports an OrientDB export into a cluster in three steps: plan, check and write. Start with importer.py."""
