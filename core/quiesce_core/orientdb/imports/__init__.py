"""Imports an export file into a cluster: plans, checks, then writes. Start with importer.py."""
