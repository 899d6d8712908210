"""The client for recoveries: a database of a snapshot, or a part of one, is written into the running cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Literal

from quiesce import models
from quiesce.client.coordinator.calls import stream_models
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.records import RID, arguments
from quiesce.records.changes import parse_statement_id
from quiesce.records.recovery_target import to_target, to_time_ms
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_enum_value
from quiesce.rpc.method import Idempotency, RpcCall
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, JobProgress
from quiesce.v1.recoveries_pb2 import UploadRequest
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_UNSPECIFIED, OnConflict, RecoverySelection, UndoSelection
from quiesce.v1.recovery_target_pb2 import RecoveryTarget

# The id of each recovery begins with this, and that of no other job does.
RECOVERY_ID_PREFIX = "recovery-"
ConflictRule = Literal["fail", "skip", "overwrite"]


class AsyncRecoveries(AsyncJobClient):
    """A client for the recoveries of a coordinator. It needs neither the credentials of a bucket nor its key."""

    _kind = JOB_KIND_RECOVERY

    async def run(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
        upload_id: str = "",
        expected_cluster_id: str = "",
        target_database: str = "",
        replace: bool = False,
        classes: Sequence[str] | None = None,
        records: Iterable[RID | str] | None = None,
        where: str | None = None,
        with_links: int = 0,
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> AsyncJobHandle:
        """Start a recovery, and return as soon as the cluster has recorded the job.

        `wait` on the result returns the job with its report, or raises the error with which it has ended.
        A dry run is no job: it has no id, and you can follow it only once, with either `watch` or `wait`.

        Args:
            snapshot_id: the snapshot, or `latest`.
            database: the name of the database in the snapshot.
            repository: the repository of the snapshot; empty: the main repository.
            source_cluster: name or id of the cluster that `latest` means; empty: this one, if it has snapshots there.
            at: with `latest`, recover this state, which needs continuous backup. It is a `datetime` with a time zone,
                or a string such as `"10 minutes ago"`.
            upload_id: read a file from `upload` in place of a repository. It also needs the right `write`.
            expected_cluster_id: refuse the recovery if the coordinator belongs to another cluster; empty: no check.
            target_database: the name of the database in the cluster; empty: the same name.
            replace: if a whole database finds its name taken, the database that has it gets another name.
            classes: recover only the records of these classes. Without `classes`, `records` and `where`, the whole
                database is recovered.
            records: recover only these records.
            where: of `classes`, only the records that meet this SQL condition in the snapshot. It needs `read`.
            with_links: also recover missing records that the selected ones link to, up to this depth.
            on_conflict: for selected records that differ, or that today's schema refuses: `"fail"` (default), `"skip"`
                or `"overwrite"`.
            allow_steps: write a part in steps if other clients keep changing the records of its atomic write.
            dry_run: change nothing. Callers with the right `read` get each change of a part from `watch`.
            change_limit: in a dry run, report only about this number of changes; 0: all.

        Returns:
            The handle of the running job. The finished job has its report in `recovery.report`.

        Raises:
            UnknownSnapshot, DatabaseNotInSnapshot, RecoveryTargetExists, RecoveryRefused, ...: it was refused.
            PartOfOtherDatabase, NotInSnapshot, RecordsConflict, AtomicWriteContended: a part was refused.
            DamagedObject, RecoveryCancelled, RecoveryInterrupted, ...: it has ended without a change.
            RecoveryUnfinished, FailedAfterChange: a part has ended early, and some of its records may be written.

        Example:
            >>> before = datetime.now(UTC)
            >>> result = shop.command("DELETE VERTEX Person")
            >>> job = coordinator.recoveries.run("latest", "shop", at=before, target_database="shop_before").wait()
            >>> job.recovery.report.records
            2
        """
        call = rpc.Recoveries.Run(
            snapshot_id=snapshot_id,
            database=database,
            repository=repository,
            source_cluster=source_cluster,
            at=to_target(at),
            upload_id=upload_id,
            expected_cluster_id=expected_cluster_id,
            target_database=target_database,
            replace=replace,
            on_conflict=_to_conflict_rule(on_conflict),
            allow_steps=allow_steps,
            dry_run=dry_run,
            change_limit=change_limit,
        )
        if where == "":
            raise arguments.build_argument_error("where", "an SQL condition", where)
        # An empty list selects nothing. It must not mean the whole database.
        if classes is not None or records is not None or where is not None or with_links:
            ids = [
                arguments.check_record_id(f"records[{index}]", rid).to_proto()
                for index, rid in enumerate(arguments.check_list("records", records or (), "RIDs"))
            ]
            call.request.selection.CopyFrom(
                arguments.build_message(
                    RecoverySelection,
                    classes=arguments.check_list("classes", classes or (), "names of classes"),
                    records=ids,
                    where=where or "",
                    with_links=with_links,
                )
            )
        return await self._start_job(call)

    async def undo(
        self,
        *statements: int | str,
        since: datetime | None = None,
        until: datetime | None = None,
        database: str = "",
        user: str | None = None,
        repository: str = "",
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> AsyncJobHandle:
        """Start the undo of statements or transactions of one database. `run` describes the result.

        Args:
            *statements: their ids from `snapshot_records.get_history`.
            since: without ids, undo all statements of `user` or `database` from this time on.
            until: the end of that period. The default is now, which needs `user`.
            database: look only in this database.
            user: look only at the statements of this user.
            repository: the repository of the archive; empty: the main repository.
            on_conflict: for later changes and deletions, taken keys and constraints: `"fail"` (default), `"skip"` or
                `"overwrite"`.
            allow_steps: as in `run`.
            dry_run: as in `run`.
            change_limit: as in `run`.

        Returns:
            The handle of the running job.

        Raises:
            ChangeLogOff, NoArchive, ArchiveBehind, ArchiveGap: the archive lacks the statement or the later changes.
            UnknownStatement, AmbiguousStatement: no statement has the id, or several.
            UndoConflict, SchemaChangeNotUndone, AtomicWriteContended: it was refused.
            RecoveryUnfinished, FailedAfterChange: it has ended early. The same undo, run again, does the rest.

        Example:
            >>> result = shop.command("UPDATE Person SET born = 0")
            >>> mistake = coordinator.snapshot_records.get_history("shop").statements[0]
            >>> coordinator.recoveries.undo(mistake.id).wait().recovery.report.records
            2
        """
        ids = [parse_statement_id(statement) if isinstance(statement, str) else statement for statement in statements]
        call = rpc.Recoveries.Run(
            undo=arguments.build_message(
                UndoSelection,
                statement_ids=ids,
                user=user,
                since_ms=to_time_ms("since", since),
                until_ms=to_time_ms("until", until),
            ),
            database=database,
            repository=repository,
            on_conflict=_to_conflict_rule(on_conflict),
            allow_steps=allow_steps,
            dry_run=dry_run,
            change_limit=change_limit,
        )
        return await self._start_job(call)

    async def _start_job(self, call: RpcCall[JobProgress]) -> AsyncJobHandle:
        if call.request.dry_run:
            call.idempotency = Idempotency.READ_ONLY
        return await super()._start_job(call)

    def upload(self, path: str | Path, *, passphrase: str = "") -> AsyncGenerator[models.UploadResponse, None]:
        """Send a snapshot file, and yield the number of received bytes, and last the `upload_id` for `run`.

        Keep the iterator open, and read no further, until `run` has started the job. Until then, closing it
        removes the file.

        Args:
            path: the snapshot file, on this machine.
            passphrase: the passphrase of an encrypted file.

        Yields:
            Answers with the `received` bytes. Only the last one has an `upload_id`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator has too many files, or this one is too large for it.

        Example:
            The file is opened when the iteration begins:

            >>> answers = coordinator.recoveries.upload("missing.snapshot")
            >>> upload_id = next(answer.upload_id for answer in answers if answer.upload_id)
            Traceback (most recent call last):
            quiesce.errors.FileUnusable: missing.snapshot cannot be used: ...
        """
        header = arguments.build_message(UploadRequest.Header, file_name=str(path), passphrase=passphrase)
        return stream_models(self._upload(path, rpc.Recoveries.Upload(header=header)), models.UploadResponse)


def _to_conflict_rule(word: ConflictRule | None) -> OnConflict.ValueType:
    if word is None:
        return ON_CONFLICT_UNSPECIFIED
    return OnConflict.ValueType(to_enum_value("on_conflict", OnConflict.DESCRIPTOR, word))
