"""The client for recoveries, which bring all or part of a database from a backup into the running cluster."""

import contextlib
from collections.abc import AsyncGenerator, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Literal

from quiesce import models
from quiesce.client.coordinator.calls import stream_models
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.errors import InvalidRequest, LatestLosesWrites
from quiesce.records import RID, arguments
from quiesce.records.changes import parse_statement_id
from quiesce.records.recovery_target import to_period_fields, to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_enum_value
from quiesce.rpc.method import Idempotency, RpcCall
from quiesce.text import join_shell_words
from quiesce.v1.changes_pb2 import StatementPeriod
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, JobProgress
from quiesce.v1.recoveries_pb2 import UploadRequest
from quiesce.v1.recovery_job_pb2 import (
    ON_CONFLICT_OVERWRITE,
    ON_CONFLICT_SKIP,
    ON_CONFLICT_UNSPECIFIED,
    OnConflict,
    RecoverRequest,
    RecoverySelection,
    UndoSelection,
)
from quiesce.v1.recovery_target_pb2 import RecoveryTarget

# This prefix distinguishes the id of a recovery from all other job ids.
RECOVERY_ID_PREFIX = "recovery-"
ConflictRule = Literal["fail", "skip", "overwrite"]
_CONFLICT_WORDS = {ON_CONFLICT_SKIP: "skip", ON_CONFLICT_OVERWRITE: "overwrite"}


class AsyncRecoveries(AsyncJobClient):
    """Runs recoveries through a coordinator, so the caller needs neither bucket credentials nor the repository key."""

    _kind = JOB_KIND_RECOVERY

    async def run(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        policy: str = "",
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
        force: bool = False,
        protects_later_writes: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> AsyncJobHandle:
        """Start a recovery, and return as soon as the cluster has recorded the job.

        By default, the whole database is recovered. Use `classes`, `records` or `where` for a partial recovery.

        Call `wait` on the result to get the finished job, or the error that it failed with. A dry run does not create
        a job: it has no id, and you can follow it only once, with either `watch` or `wait`.

        Args:
            snapshot_id: the snapshot id, a label, or `latest`.
            database: the name of the database in the snapshot.
            repository: the repository of the snapshot (default: the main repository).
            source_cluster: the name or id of the cluster that `latest` refers to (default: this cluster, if the
                repository contains snapshots of it).
            policy: use this policy's repository. `latest` is then the policy's newest snapshot.
            at: with `latest`, the point in time to recover: a timezone-aware `datetime`, or a string such as
                `"10 minutes ago"`. Requires continuous backup.
            upload_id: recover from a file sent with `upload` instead of a repository. Also requires the `write` right.
            expected_cluster_id: if set, reject the recovery unless the coordinator belongs to this cluster.
            target_database: the database to recover into (default: the same name as `database`).
            replace: when recovering a whole database, replace an existing database, which is renamed, not deleted.
            classes: recover only the records of these classes.
            records: recover only these records.
            where: recover only the records of `classes` that match this SQL condition in the snapshot. Requires the
                `read` right.
            with_links: also recover missing records that the selected records link to, up to this depth.
            on_conflict: what to do with selected records that differ from their current version or violate the current
                schema: `"fail"` (default), `"skip"` or `"overwrite"`.
            allow_steps: let a partial recovery write in several steps instead of atomically, if other clients keep
                changing the affected records.
            force: finish an interrupted partial recovery even if that could revert clients' changes since it began.
            protects_later_writes: raise LatestLosesWrites as `latest` does, although `snapshot_id` is an id. Use this
                to run exactly what a dry run with `latest` has shown.
            dry_run: do not change anything. For a partial recovery, `watch` reports each planned change to callers
                with the `read` right.
            change_limit: the approximate maximum number of changes that a dry run reports (default: no limit).

        Returns:
            A handle to the running job. The finished job contains its report in `recovery.report`.

        Raises:
            UnknownSnapshot, DatabaseNotInSnapshot, RecoveryTargetExists, RecoveryRefused, ...: the job was rejected.
            PartOfOtherDatabase, NotInSnapshot, RecordsConflict, AtomicWriteContended: a partial recovery was rejected.
            LatestLosesWrites: `latest` would lose writes that continuous backup has. Pass `at`, or the snapshot's id.
            RepeatedRecoveryUnsafe: see `force`.
            DamagedObject, RecoveryCancelled, RecoveryInterrupted, ...: the job stopped without changing anything.
            RecoveryUnfinished, FailedAfterChange: a partial recovery stopped early, and may have written some records.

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
            policy=policy,
            at=to_target(at),
            upload_id=upload_id,
            expected_cluster_id=expected_cluster_id,
            target_database=target_database,
            replace=replace,
            on_conflict=_to_conflict_rule(on_conflict),
            allow_steps=allow_steps,
            force=force,
            protects_later_writes=protects_later_writes,
            dry_run=dry_run,
            change_limit=change_limit,
        )
        if where == "":
            raise arguments.build_argument_error("where", "an SQL condition", where)

        # Compare with None, because an empty list must select nothing rather than the whole database.
        has_selection = classes is not None or records is not None or where is not None or bool(with_links)
        if has_selection:
            ids = [
                arguments.check_record_id(f"records[{index}]", rid).to_proto()
                for index, rid in enumerate(arguments.check_list("records", records or (), "RIDs"))
            ]
            call.request.selection.CopyFrom(
                arguments.build_message(
                    RecoverySelection,
                    classes=arguments.check_list("classes", classes or (), "class names"),
                    records=ids,
                    where=where or "",
                    with_links=with_links,
                )
            )
        return await self._start_job(call)

    async def undo(
        self,
        *statements: int | str,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        database: str = "",
        user: str | None = None,
        period: StatementPeriod | None = None,
        finish: bool = False,
        repository: str = "",
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        force: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> AsyncJobHandle:
        """Start a job that undoes statements or transactions in one database. See `run` for how to follow the job.

        Schema changes are undone too. Such an undo is not atomic.

        Args:
            *statements: the ids of the statements to undo, as listed by `snapshot_records.get_history`.
            since: if no ids are given, undo all statements by `user` or in `database` since this time. A string is a
                time such as `"2 hours ago"`, the name of a restore point, or the label or id of a snapshot.
            until: the end of that period, as a time or a name. It defaults to now. If `since` is a time, `user` is then
                required.
            database: consider only statements in this database.
            user: consider only statements by this user.
            period: to undo exactly the statements that a dry run with `since` has shown, repeat its arguments, and pass
                the `proto.recovery.request.undo.resolved.period` of its finished job.
            finish: instead of selecting statements, finish the undo of schema changes that has stopped halfway in
                `database`. It keeps its `on_conflict`, unless you pass one.
            repository: the repository that contains the archive (default: the main repository).
            on_conflict: what to do if a record was later changed or deleted, or if the undo would violate a unique key
                or a constraint: `"fail"` (default), `"skip"` or `"overwrite"`.
            allow_steps: see `run`.
            force: also undo a statement that has not finished. Make sure first that it has failed or was stopped.
            dry_run: see `run`.
            change_limit: see `run`.

        Returns:
            A handle to the running job.

        Raises:
            ChangeLogOff, NoArchive, ArchiveBehind, ArchiveGap: the statement or the later changes are not archived.
            ChangesSinceNotArchived: no unbroken archive follows the restore point or the snapshot.
            UnknownStatement, AmbiguousStatement: an id matches no statement, or more than one.
            UndoConflict, SchemaChangeNotUndone, StatementUnfinished, AtomicWriteContended: the undo was rejected.
            EarlierUndoUnfinished: first finish or abandon the undo of other schema changes in this database.
            NoUnfinishedUndo: there is nothing to `finish`.
            RecoveryUnfinished, FailedAfterChange: the undo stopped early. Run it again to complete it.

        Example:
            >>> result = shop.command("UPDATE Person SET born = 0")
            >>> mistake = coordinator.snapshot_records.get_history("shop").statements[0]
            >>> coordinator.recoveries.undo(mistake.id).wait().recovery.report.records
            2
        """
        call = rpc.Recoveries.Run(
            undo=arguments.build_message(
                UndoSelection,
                statement_ids=[_to_statement_id(statement) for statement in statements],
                user=user,
                period=period,
                finish=finish,
                **to_period_fields(since, until),
            ),
            database=database,
            repository=repository,
            on_conflict=_to_conflict_rule(on_conflict),
            allow_steps=allow_steps,
            force=force,
            dry_run=dry_run,
            change_limit=change_limit,
        )
        return await self._start_job(call)

    async def abandon_undo(self, database: str, *, dry_run: bool = False) -> models.AbandonUndoResponse:
        """Give up an undo of schema changes that has stopped halfway, and reopen the classes that it has closed.

        The records and the schema stay half reverted. To complete the undo instead, call `undo` with `finish=True`.

        Args:
            database: the database that the `undo-unfinished` condition names.
            dry_run: only report what would remain.

        Returns:
            The `reopened_classes`, and the `remaining_changes` that the undo has not made to the schema.

        Raises:
            NoUnfinishedUndo, UndoRunning: the database has no undo that has stopped halfway.

        Example:
            >>> coordinator.recoveries.abandon_undo("shop")
            Traceback (most recent call last):
            quiesce.errors.NoUnfinishedUndo: Database `shop` has no unfinished undo. Nothing was changed.
        """
        call = rpc.Recoveries.AbandonUndo(database=database, dry_run=dry_run)
        return models.AbandonUndoResponse.from_proto(await self._call(call))

    async def _start_job(self, call: RpcCall[JobProgress]) -> AsyncJobHandle:
        if call.request.dry_run:
            call.idempotency = Idempotency.READ_ONLY
        return await super()._start_job(call)

    def upload(self, path: str | Path, *, passphrase: str = "") -> AsyncGenerator[models.UploadResponse]:
        """Upload a snapshot file to the coordinator, to recover from it with `run`.

        Once you have the `upload_id`, keep the iterator open without advancing it until `run` has started the job.
        Closing it earlier deletes the uploaded file.

        Args:
            path: the snapshot file, on this machine.
            passphrase: the passphrase of an encrypted file.

        Yields:
            Progress updates with the number of bytes `received`. Only the last update contains the `upload_id`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator is holding too many files, or this file is too large.

        Example:
            The file is opened when the iteration begins:

            >>> answers = coordinator.recoveries.upload("missing.snapshot")
            >>> upload_id = next(answer.upload_id for answer in answers if answer.upload_id)
            Traceback (most recent call last):
            quiesce.errors.FileUnusable: missing.snapshot cannot be used: ...
        """
        header = arguments.build_message(UploadRequest.Header, file_name=str(path), passphrase=passphrase)
        return stream_models(self._upload(path, rpc.Recoveries.Upload(header=header)), models.UploadResponse)

    async def _follow_job(
        self, call: RpcCall[JobProgress], running_job_id: str = ""
    ) -> AsyncGenerator[models.JobProgress]:
        """Also complete the commands in LatestLosesWrites. The job, with its request, arrives before its error."""
        request = None
        try:
            async with contextlib.aclosing(super()._follow_job(call, running_job_id)) as updates:
                async for update in updates:
                    if update.job is not None:
                        request = update.job.proto.recovery.request
                    yield update
        except LatestLosesWrites as error:
            if request is not None:
                error.fields["options"] = format_recovery_options(request)
                error.args = (error.message(),)
            raise


def format_recovery_options(request: RecoverRequest) -> str:
    """Return the options of `quiesce recover` that say what a request recovers, and how."""
    selection = request.selection
    words = ["--database", request.database]
    for name in selection.classes:
        words += ["--class", name]
    if selection.where:
        words += ["--where", selection.where]
    for rid in map(RID.from_proto, selection.records):
        words += ["--record", str(rid)]
    if selection.with_links:
        words += ["--with-links", str(selection.with_links)]
    if request.on_conflict in _CONFLICT_WORDS:
        words += ["--on-conflict", _CONFLICT_WORDS[request.on_conflict]]
    if request.allow_steps:
        words.append("--allow-steps")
    if request.replace:
        words.append("--replace")
    return join_shell_words(words)


def _to_statement_id(statement: int | str) -> int:
    if not isinstance(statement, str):
        return statement
    try:
        return parse_statement_id(statement)
    except InvalidRequest as error:
        hint = "To undo everything since a restore point or a label, pass its name with `since=`"
        raise InvalidRequest(detail=f"{error.fields['detail']}. {hint}") from None


def _to_conflict_rule(word: ConflictRule | None) -> OnConflict.ValueType:
    if word is None:
        return ON_CONFLICT_UNSPECIFIED
    return OnConflict.ValueType(to_enum_value("on_conflict", OnConflict.DESCRIPTOR, word))
