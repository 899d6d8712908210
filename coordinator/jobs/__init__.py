"""Backups, recoveries and drills: work that has a document, and outlives its caller and its coordinator."""
