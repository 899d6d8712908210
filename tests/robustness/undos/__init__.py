"""Generated histories of statements, undos and recoveries beside writers, with kills, compared with a model: P20.

`history.run_history` runs one seed on a backend. `model` has the rules, and must never import the engine.
`migrations.run_migration` does the same for a migration with schema changes, whose rules are in `migration_model`.
"""
