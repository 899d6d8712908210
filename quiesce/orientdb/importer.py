"""Import an export of OrientDB into a cluster: the whole file, or nothing.

The first pass over the file reads everything and writes nothing, so a damaged file is refused before the import creates
anything. The last pass fills a hidden database, or hidden record clusters in an existing one. The import then checks
the record counts and publishes the result. If a step fails, the import drops everything that it created.

A pass in between finds all records that would be refused. It runs if record ids change, if records may be skipped, and
for merges and dry runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotEmpty,
    DuplicateKey,
    DuplicateKeyInExport,
    ImportIncomplete,
    ImportLeftBehind,
    InvalidDocument,
    OutcomeUnknown,
    QuiesceError,
    RecordTooLarge,
    UnfinishedImport,
    UnknownDatabase,
)
from quiesce.limits import MEBIBYTE, RECORD_BYTES
from quiesce.orientdb.import_check import (
    ClusterIndexes,
    ImportCheck,
    ImportFaults,
    ignore_refused,
    indexes_by_cluster,
)
from quiesce.orientdb.import_plan import (
    MAPPING_CLUSTER,
    ImportClient,
    ImportPlan,
    RecordConverter,
    mapping_class,
    mapping_index,
    mapping_records,
    new_database_map,
    reserve_dangling_ids,
    with_unknown_clusters,
)
from quiesce.orientdb.import_report import ImportProgress, ImportReport, import_report
from quiesce.orientdb.merging import DatabaseMerge, discard_merge, has_unfinished_merge
from quiesce.orientdb.options import ImportOptions
from quiesce.orientdb.reader import ExportReader
from quiesce.orientdb.record_text import ExportedRecord
from quiesce.orientdb.survey import ExportSurvey, SkippedRecord, select_for_import, survey_steps
from quiesce.schema_changes import check_database_name
from quiesce.text import duration_text
from quiesce.v1.database_pb2 import Database, DatabaseState, RecordCluster, SchemaChange
from quiesce.v1.record_pb2 import Fill, Operation

CLEANUP_TIMEOUT_S = 30.0


async def import_export(
    client: ImportClient | None,
    path: Path,
    database: str,
    options: ImportOptions | None = None,
    *,
    progress: ImportProgress | None = None,
) -> ImportReport:
    """Import an export. Ids, versions and values stay as in the file, unless the options change them.

    Args:
        client: the client of the cluster. None is allowed in a dry run without `merge`.
        path: the file.
        database: the name of the new database. With `merge` or `replace_empty`, the name of an existing one.
        options: the options of the import.
        progress: receives the progress.

    Raises:
        InvalidDatabaseName, DatabaseExists, UnknownDatabase, DatabaseNotEmpty, UnfinishedImport, InvalidRequest: raised
            before the file is read.
        MalformedExport, TruncatedExport, FileUnusable, MergeConflict: raised before anything is created.
        UnfitRecordInExport, DuplicateKeyInExport, ...: the import dropped everything that it had created.
        ImportLeftBehind: the import failed, and so did the cleanup.
        OutcomeUnknown: the connection was lost during the last step. Everything may have been imported.
        asyncio.CancelledError: `progress.published` says whether everything was imported before.
    """
    work = _Import(client, path, database, options or ImportOptions(), progress or ImportProgress())
    return await work.run()


class _Import:
    def __init__(
        self, client: ImportClient | None, path: Path, database: str, options: ImportOptions, progress: ImportProgress
    ) -> None:
        self._client = client
        self.options = options
        self._database = database
        # The name of the new database until it is published. The name must not be longer than 128 characters.
        self._hidden = f"{database[:120]}$import" if self.options.replace_empty else database
        self._progress = progress
        self._progress.published = False
        self._found = ExportSurvey(path, new_ids=options.merge)
        self._skipped: list[SkippedRecord] = []
        self._skipped_count = 0

    @property
    def client(self) -> ImportClient:
        assert self._client is not None  # noqa: S101 - only a dry run has no client, and it sends no requests
        return self._client

    async def run(self) -> ImportReport:
        """Run the import, or only its checks."""
        options, found = self.options, self._found
        target = await self._look_at_target()
        await self._survey()
        found.target_classes = list(target.classes) if target is not None else []
        select_for_import(found, options)
        if target is not None:
            return await self._merge(target)
        plan = ImportPlan(found, options, new_database_map(found, options))
        plan.check_sizes()
        plan.check_definitions(self._database)
        self._progress.surveyed(found)
        if options.dry_run or plan.skips or not plan.map.identity:
            check = self._check(plan, self._keys())
            converter = await self._run_check(check)
            if options.dry_run:
                return self._report(converter, check.found)
            plan.map = with_unknown_clusters(plan.map, converter.check.reach, set())
        return await self._into_new_database(plan)

    # --- checks before anything is created

    async def _look_at_target(self) -> Database | None:
        """Return the database to merge into, or None for a new one. Raises if the target cannot be used."""
        if self.options.merge:
            return await self._merge_target()
        check_database_name(self._hidden)
        if self._client is None:
            return None
        if self.options.replace_empty:
            existing = await self.client.database(self._database)
            if any(one.records for one in existing.clusters):
                raise DatabaseNotEmpty(database=self._database)
        for one in await self.client.list_databases(all=True):
            if one.name == self._hidden:
                if one.state != DatabaseState.DATABASE_STATE_IMPORTING:
                    raise DatabaseExists(database=self._hidden)
                # Users do not know the hidden name. So drop the remains of `replace_empty` without a question.
                if not (self.options.discard_unfinished or self.options.replace_empty):
                    raise UnfinishedImport(database=self._database)
                if not self.options.dry_run:
                    await self.client.drop_database(self._hidden)
        return None

    async def _merge_target(self) -> Database:
        target = await self.client.database(self._database)
        if target.state == DatabaseState.DATABASE_STATE_IMPORTING:
            raise DatabaseImporting(database=self._database)
        if has_unfinished_merge(target):
            if not self.options.discard_unfinished:
                raise UnfinishedImport(database=self._database)
            if not self.options.dry_run:
                target = await discard_merge(self.client, target)
        return target

    async def _survey(self) -> None:
        skip = self._skip if self.options.on_error == "skip" else None
        for part in survey_steps(self._found, skip):
            self._progress.surveying(part)
            await asyncio.sleep(0)

    def _skip(self, one: SkippedRecord) -> None:
        self._skipped_count += 1
        if len(self._skipped) < 100:
            self._skipped.append(one)
        self._progress.skipped(one)

    def _check(self, plan: ImportPlan, keys: dict[int, ClusterIndexes]) -> ImportCheck:
        return ImportCheck(plan, keys, skip=self._skip if plan.skips else None, read=self._progress.checking)

    def _keys(self) -> dict[int, ClusterIndexes]:
        return indexes_by_cluster(self._found.schema.classes, (one.definition for one in self._found.indexes))

    async def _run_check(self, check: ImportCheck) -> RecordConverter:
        """Run the check and report duplicate keys.

        Raises:
            UnfitRecordInExport, DuplicateKeyInExport: there are such records, they are not skipped, and this is no dry
                run.
        """
        converter = await check.run()
        for one in check.found.shared:
            self._progress.shared_key(one)
        error = check.found.error(self._found.path)
        if error and check.skip is None and not self.options.dry_run:
            raise error
        return converter

    # --- a new database

    async def _into_new_database(self, plan: ImportPlan) -> ImportReport:
        made = await self.client.create_database(self._hidden, importing=True)
        try:
            return await self._fill(plan, made)
        except BaseException as error:
            await self._undo(error, lambda: self._drop(made))
            raise

    async def _fill(self, plan: ImportPlan, made: Database) -> ImportReport:
        for changes in plan.schema_changes():
            await self.client.alter_schema(self._hidden, changes)
        expected = {plan.map.cluster(one.id): plan.found.counts.get(one.id, 0) for one in plan.found.clusters}
        extra: Iterable[ExportedRecord] = ()
        if not self.options.delete_rid_mapping and not plan.map.identity:
            number = max(expected, default=0) + 1
            await self.client.alter_schema(
                self._hidden,
                [
                    SchemaChange(create_cluster=RecordCluster(id=number, name=MAPPING_CLUSTER)),
                    SchemaChange(create_class=mapping_class(number)),
                    SchemaChange(create_index=mapping_index()),
                ],
            )
            expected[number] = sum(1 for _ in mapping_records(plan.found, plan.map, number))
            extra = mapping_records(plan.found, plan.map, number)
        converter = RecordConverter(plan)
        try:
            await RecordWriter(self.client, self._hidden, converter, self._progress).run(extra)
        except (DuplicateKey, InvalidDocument, RecordTooLarge) as error:
            await self._name_all(plan, error)
        await check_counts(self.client, self._hidden, expected)
        reserved = reserve_dangling_ids(plan, converter.check.reach)
        if reserved:
            await self.client.alter_schema(self._hidden, reserved)
        replaces = self._database if self.options.replace_empty else ""
        request = self.client.publish_database(self._hidden, replaces=replaces)
        await self._publish(request, lambda: self._is_published(made))
        return self._report(converter)

    async def _name_all(self, plan: ImportPlan, error: QuiesceError) -> None:
        """Find all records that the cluster refuses, because its error names only one, without its place. Raises."""
        await self._run_check(ImportCheck(plan, self._keys(), read=self._progress.checking))
        raise error

    async def _is_published(self, made: Database) -> bool:
        found = await self.client.database(self._database)
        return found.id == made.id and found.state == DatabaseState.DATABASE_STATE_ONLINE

    async def _drop(self, made: Database) -> None:
        """Drop the unfinished database, which no client has seen.

        Compare the id, not only the name: another import with --discard-unfinished may have dropped this database. The
        database that has the name now then belongs to that import, and may be published.
        """
        if any(one.id == made.id for one in await self.client.list_databases(all=True)):
            await self.client.drop_database(made.name)

    # --- the last step, and the cleanup

    async def _publish(self, request: Coroutine[Any, Any, object], is_published: Callable[[], Awaitable[bool]]) -> None:
        """Send the request that publishes everything, and find out its outcome.

        The cluster may apply the request after a cancellation. So wait for the outcome, until a second cancellation.
        """

        async def publish() -> None:
            try:
                await request
                self._progress.published = True
            except QuiesceError:
                # Perhaps only the answer was lost.
                self._progress.published = await is_published()
                if not self._progress.published:
                    raise

        self._progress.published = None
        publishing = asyncio.create_task(publish())
        try:
            await asyncio.wait([publishing])
        except asyncio.CancelledError:
            with suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    await publishing
            raise
        await publishing

    async def _undo(self, error: BaseException, undo: Callable[[], Awaitable[None]]) -> None:
        """Remove what the import has created, unless it may be published."""
        if self._progress.published is None and isinstance(error, QuiesceError):
            raise OutcomeUnknown(detail=error) from error
        if self._progress.published is not False:
            return
        try:
            # A second cancellation ends the cleanup at once. The next import can discard the remains.
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                await undo()
        except UnknownDatabase:
            return
        except (QuiesceError, TimeoutError) as failure:
            detail = error if isinstance(error, QuiesceError) else type(error).__name__
            silence = f"no answer in {duration_text(CLEANUP_TIMEOUT_S)}"
            cleanup = failure if isinstance(failure, QuiesceError) else silence
            raise ImportLeftBehind(database=self._database, detail=detail, cleanup=cleanup) from error

    # --- merge into an existing database

    async def _merge(self, target: Database) -> ImportReport:
        merge = DatabaseMerge(self._found, self.options, target)
        merge.check_definitions()
        merge.check_changes()
        plan = merge.predicted()
        plan.check_sizes()
        self._progress.surveyed(self._found)
        check = self._check(plan, merge.keys())
        check.client, check.database, check.there = self.client, self._database, merge.unique_indexes()
        check.check_record = merge.check_record
        converter = await self._run_check(check)
        if self.options.dry_run:
            return self._report(converter, check.found)
        made = merge.hidden_clusters(converter.check.reach)
        try:
            plan = await merge.make(self.client, made)
            converter = RecordConverter(plan)
            extra = merge.mapping_records(plan)
            await RecordWriter(self.client, self._database, converter, self._progress).run(extra)
            await check_counts(self.client, self._database, merge.expected(plan))
            request = merge.publish(self.client, plan, reserve_dangling_ids(plan, converter.check.reach))
            await self._publish(request, lambda: merge.is_published(self.client, plan))
        except BaseException as error:
            await self._undo(error, lambda: merge.drop(self.client))
            if isinstance(error, DuplicateKey):
                # The key was written to the database in the meantime, or a new index also covers existing records.
                raise DuplicateKeyInExport(**{**error.fields, "file": self._found.path, "count": 1}) from error
            raise
        return self._report(converter)

    def _report(self, converter: RecordConverter, faults: ImportFaults | None = None) -> ImportReport:
        report = import_report(self._database, converter, faults or ImportFaults())
        report.skipped, report.skipped_listed = self._skipped_count, self._skipped
        return report


async def check_counts(client: ImportClient, database: str, expected: dict[int, int]) -> None:
    """Check the number of records in each record cluster. Raises ImportIncomplete."""
    clusters = {one.id: one for one in (await client.database(database)).clusters}
    for number, count in expected.items():
        actual = clusters[number].records if number in clusters else 0
        if actual != count:
            name = clusters[number].name if number in clusters else f"#{number}"
            raise ImportIncomplete(database=database, cluster=name, actual=actual, expected=count)


BATCH_RECORDS = 1_000
BATCH_BYTES = MEBIBYTE
# Enough to keep the leader's disk and two followers busy. Each batch needs memory on both sides.
BATCHES_IN_FLIGHT = 8
WRITE_TIMEOUT_S = 60.0


def batches(records: Iterable[ExportedRecord]) -> Iterator[list[ExportedRecord]]:
    """Split records into batches of at most BATCH_RECORDS and BATCH_BYTES. A larger record gets its own batch."""
    batch: list[ExportedRecord] = []
    size = 0
    for record in records:
        length = len(record.body)
        if length > RECORD_BYTES:
            raise RecordTooLarge(size=length, limit=RECORD_BYTES)
        if batch and (len(batch) >= BATCH_RECORDS or size + length > BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(record)
        size += length
    if batch:
        yield batch


class RecordWriter:
    """Writes the records of a plan into hidden record clusters."""

    def __init__(
        self, client: ImportClient, database: str, converter: RecordConverter, progress: ImportProgress
    ) -> None:
        plan = converter.plan
        self._client = client
        self._database = database
        self._plan = plan
        self._converter = converter
        self._progress = progress
        self._written = 0
        self._writes: set[asyncio.Task[None]] = set()
        self._names = {one.id: plan.names.get(one.id, one.name) for one in plan.found.clusters}
        # In a dictionary index, the last record with a key wins. So the records must be written in the order of the
        # file.
        ordered = any(one.definition.type.startswith("DICTIONARY") for one in plan.found.indexes)
        self._limit = 1 if ordered else BATCHES_IN_FLIGHT
        self._cluster, self._in_cluster = -1, 0

    async def run(self, extra: Iterable[ExportedRecord] = ()) -> None:
        """Write all records of the file, then the `extra` records, which already have their final ids.

        Raises:
            DuplicateKey, ...: the answer of the cluster. Other batches may have been written.
        """
        try:
            with self._plan.found.reader(ignore_refused if self._plan.skips else None) as reader:
                for batch in batches(self._records(reader)):
                    await self._send(batch, self._converter.new_ids(batch))
            for batch in batches(extra):
                await self._send(batch, [one[:2] for one in batch])
            await self._wait(0)
        finally:
            for task in self._writes:
                task.cancel()
            await asyncio.gather(*self._writes, return_exceptions=True)
        if self._in_cluster:
            self._progress.cluster_done(self._names[self._cluster], self._in_cluster)

    async def _send(self, batch: list[ExportedRecord], ids: Sequence[tuple[int, int]]) -> None:
        """Start to write a batch as soon as fewer than `limit` others are being written."""
        operations = fill_operations(batch, ids)
        await self._wait(self._limit - 1)
        self._writes.add(asyncio.create_task(self._write(operations, len(batch))))

    async def _wait(self, maximum: int) -> None:
        """Wait until at most `most` batches are being written. Raises the error of a failed one."""
        while len(self._writes) > maximum:
            done, _ = await asyncio.wait(self._writes, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                self._writes.remove(task)
                task.result()

    def _records(self, reader: ExportReader) -> Iterator[ExportedRecord]:
        for part in reader:
            if isinstance(part, list):
                records = self._converter.convert(part)
                yield from records
                self._note(records)

    async def _write(self, operations: list[Operation], records: int) -> None:
        await self._client.write(self._database, operations, timeout_s=WRITE_TIMEOUT_S)
        self._written += records
        self._progress.written(self._written, self._plan.found.records)

    def _note(self, records: list[ExportedRecord]) -> None:
        for record in records:
            if record.cluster != self._cluster:
                if self._in_cluster:
                    self._progress.cluster_done(self._names[self._cluster], self._in_cluster)
                self._cluster, self._in_cluster = record.cluster, 0
            self._in_cluster += 1


def fill_operations(records: Sequence[ExportedRecord], places: Sequence[tuple[int, int]]) -> list[Operation]:
    """Return the operations that write records at the given ids, one for each run of ascending positions."""
    found = []
    begin, (cluster, last), kind = 0, places[0], records[0].kind
    for at, ((placed, position), record) in enumerate(zip(places, records, strict=True)):
        if at > begin and (placed != cluster or position <= last or record.kind != kind):
            found.append(_fill(records[begin:at], places[begin:at]))
            begin = at
        cluster, last, kind = placed, position, record.kind
    found.append(_fill(records[begin:], places[begin:]))
    return found


def _fill(records: Sequence[ExportedRecord], places: Sequence[tuple[int, int]]) -> Operation:
    return Operation(
        fill=Fill(
            cluster=places[0][0],
            kind=records[0].kind,
            positions=[position for _, position in places],
            versions=[one.version for one in records],
            bodies=[one.body for one in records],
        )
    )
