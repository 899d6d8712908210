"""Recovery: writes a database, or a part of one, from a backup into the running cluster.

There are three *engines* with the same signature: `database.py` recovers a whole database, `part.py` recovers classes
and records, and `undo.py` reverts statements.

    async def recover_…(client: AsyncClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt)
        -> RecoveryReport

An engine is a cluster client with the rights of a daemon. It runs in a child process of the coordinator, never inside
a daemon. The coordinator is responsible for checking the user's rights and for pinning the snapshot.

An engine can be cancelled or killed at any point. The next attempt then runs the same request from the start, so an
engine must tolerate whatever an earlier attempt wrote.

Two more entry points are read-only. `diff.py` compares a snapshot with another snapshot or with the live database,
and `history/` lists the statements and record versions in an archive. It shares `periods.py` with the undo.
"""
