"""Recoveries: a database of a snapshot, or a part of one, is written into the running cluster.

There are three engines with the same signature: `database.py` for a whole database, `part.py` for classes and
records, and `undo.py` for statements.

    async def recover_…(client: AsyncClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt)
        -> RecoveryReport

An engine is a client of the cluster with the rights of a daemon. It runs in a child process of the coordinator, never
in a daemon. The coordinator checks the rights of the user, and pins the snapshot.

An engine can be cancelled or killed at any point. Another attempt then runs the same request from the start, so an
engine must accept what an earlier attempt has written.

`diff.py` and `history.py` are no engines, and write nothing. One compares a snapshot with another one, or with the
cluster. The other lists the statements and the versions in an archive.
"""
