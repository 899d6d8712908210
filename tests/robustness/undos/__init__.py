"""Compares generated undos, recoveries and undone migrations with a model.

This checks promise P20, under concurrent writes and crashes. New seeds may find more bugs in overlapping undos. The
suite has four parts, which --only selects:

    histories in one process     500 seeds of statements, undos and recoveries
    migrations in one process    500 seeds of a migration with schema changes, and its undo while an application writes
    histories with daemons       20 seeds, with a coordinator that is killed at failpoints
    migrations with daemons      20 seeds

--count sets the number of seeds of each selected part. Daemons are slow, so combine a large count with
`--only "one process"`.

If a seed fails, the test prints its steps. With daemons, the seeds of a job share a cluster, so a seed that runs alone
may meet other failpoints.

In the code, `history.run_history` runs one seed on a backend. `model` has the rules, and must never import the engine.
`migrations.run_migration` runs one migration and its undo, beside an application that writes freely. `migration_model`
predicts the result, and `migration_rules` has the rules that must hold meanwhile.
"""
