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

from quiesce import reasons
from quiesce.errors import (
    BatchTooLarge,
    DatabaseExists,
    DuplicateKey,
    FailedAfterChange,
    InvalidDocument,
    OutcomeUnknown,
    QuiesceError,
    UnknownDatabase,
    is_error,
)
from quiesce.limits import MEBIBYTE, RECORD_BYTES
from quiesce.text import format_duration
from quiesce.v1.database_pb2 import Database, DatabaseState, RecordCluster, SchemaChange
from quiesce.v1.record_pb2 import Fill, Operation
from quiesce_core.orientdb.imports.check import (
    ClusterIndexes,
    ImportCheck,
    ImportFaults,
    group_indexes_by_cluster,
    ignore_malformed_record,
)
from quiesce_core.orientdb.imports.merging import DatabaseMerge, discard_merge, has_unfinished_merge
from quiesce_core.orientdb.imports.plan import (
    MAPPING_CLUSTER,
    ImportClient,
    ImportPlan,
    RecordConverter,
    add_unknown_clusters,
    build_rid_map_for_new_database,
    build_rid_mapping_class,
    build_rid_mapping_index,
    generate_rid_mapping_records,
    reserve_dangling_ids,
)
from quiesce_core.orientdb.imports.report import ImportProgress, ImportReport, build_import_report
from quiesce_core.orientdb.options import ImportOptions
from quiesce_core.orientdb.reader import ExportReader
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.survey import ExportSurvey, SkippedRecord, select_for_import, survey_export_incrementally
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.patterns import check_pattern_steps, list_class_patterns

CLEANUP_TIMEOUT_S = 30.0


async def import_database(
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
    importer = _Importer(client, path, database, options or ImportOptions(), progress or ImportProgress())
    return await importer.run()


class _Importer:
    def __init__(
        self, client: ImportClient | None, path: Path, database: str, options: ImportOptions, progress: ImportProgress
    ) -> None:
        self._client = client
        self.options = options
        self._database = database
        # The name of the new database until it is published. The name must not be longer than 128 characters.
        self._hidden_name = f"{database[:120]}$import" if self.options.replace_empty else database
        self._progress = progress
        self._progress.published = False
        self._survey = ExportSurvey(path, allocates_ids=options.merge)
        self._skipped: list[SkippedRecord] = []
        self._skipped_count = 0

    @property
    def client(self) -> ImportClient:
        assert self._client is not None  # noqa: S101 - only a dry run has no client, and it sends no requests
        return self._client

    async def run(self) -> ImportReport:
        """Run the import, or only its checks."""
        options, survey = self.options, self._survey
        target = await self._prepare_target_database()
        await self._survey_file()
        survey.target_classes = list(target.classes) if target is not None else []
        select_for_import(survey, options)
        await asyncio.to_thread(check_pattern_steps, self._database, list_class_patterns(survey.schema.classes))
        if target is not None:
            return await self._merge_into_database(target)
        plan = ImportPlan(survey, options, build_rid_map_for_new_database(survey, options))
        plan.check_section_sizes()
        plan.check_definitions(self._database)
        self._progress.on_survey_done(survey)
        if options.dry_run or plan.skips_invalid_records or not plan.rid_map.is_identity:
            check = self._create_import_check(plan, self._group_indexes_by_cluster())
            converter = await self._run_check(check)
            if options.dry_run:
                return self._build_report(converter, check.faults)
            plan.rid_map = add_unknown_clusters(plan.rid_map, converter.link_checker.max_dangling_positions, set())
        return await self._import_into_new_database(plan)

    # --- checks before anything is created

    async def _prepare_target_database(self) -> Database | None:
        """Return the database to merge into, or None for a new one. Raises if the target cannot be used."""
        if self.options.merge:
            return await self._prepare_merge_target()
        check_database_name(self._hidden_name)
        if self._client is None:
            return None
        if self.options.replace_empty:
            existing = await self.client.database(self._database)
            if any(cluster.records for cluster in existing.clusters):
                raise reasons.database_not_empty(database=self._database)
        for database in await self.client.list_databases(all=True):
            if database.name == self._hidden_name:
                if database.state != DatabaseState.DATABASE_STATE_IMPORTING:
                    raise DatabaseExists(database=self._hidden_name)
                # Users do not know the hidden name. So drop the remains of `replace_empty` without a question.
                if not (self.options.discard_unfinished or self.options.replace_empty):
                    raise reasons.unfinished_import(database=self._database)
                if not self.options.dry_run:
                    await self.client.drop_database(self._hidden_name)
        return None

    async def _prepare_merge_target(self) -> Database:
        target = await self.client.database(self._database)
        if target.state == DatabaseState.DATABASE_STATE_IMPORTING:
            raise reasons.database_importing(database=self._database)
        if has_unfinished_merge(target):
            if not self.options.discard_unfinished:
                raise reasons.unfinished_import(database=self._database)
            if not self.options.dry_run:
                target = await discard_merge(self.client, target)
        return target

    async def _survey_file(self) -> None:
        on_skip = self._report_skipped_record if self.options.on_error == "skip" else None
        for fraction in survey_export_incrementally(self._survey, on_skip):
            self._progress.on_survey_progress(fraction)
            await asyncio.sleep(0)

    def _report_skipped_record(self, skipped: SkippedRecord) -> None:
        self._skipped_count += 1
        if len(self._skipped) < 100:
            self._skipped.append(skipped)
        self._progress.on_record_skipped(skipped)

    def _create_import_check(self, plan: ImportPlan, cluster_indexes: dict[int, ClusterIndexes]) -> ImportCheck:
        return ImportCheck(
            plan,
            cluster_indexes,
            on_skip=self._report_skipped_record if plan.skips_invalid_records else None,
            on_progress=self._progress.on_check_progress,
        )

    def _group_indexes_by_cluster(self) -> dict[int, ClusterIndexes]:
        return group_indexes_by_cluster(
            self._survey.schema.classes, (index.definition for index in self._survey.indexes)
        )

    async def _run_check(self, check: ImportCheck) -> RecordConverter:
        """Run the check and report duplicate keys.

        Raises:
            UnfitRecordInExport, DuplicateKeyInExport: there are such records, they are not skipped, and this is no dry
                run.
        """
        converter = await check.run()
        for conflict in check.faults.conflicts:
            self._progress.on_key_conflict(conflict)
        error = check.faults.build_error(self._survey.path)
        if error and check.on_skip is None and not self.options.dry_run:
            raise error
        return converter

    # --- a new database

    async def _import_into_new_database(self, plan: ImportPlan) -> ImportReport:
        hidden_database = await self.client.create_database(self._hidden_name, importing=True)
        try:
            return await self._load_and_publish(plan, hidden_database)
        except BaseException as error:
            await self._roll_back(error, lambda: self._drop_unfinished_database(hidden_database))
            raise

    async def _load_and_publish(self, plan: ImportPlan, hidden_database: Database) -> ImportReport:
        for changes in plan.build_schema_changes():
            await self.client.alter_schema(self._hidden_name, changes)
        expected_counts = {
            plan.rid_map.map_cluster_id(cluster.id): plan.survey.counts.get(cluster.id, 0)
            for cluster in plan.survey.clusters
        }
        extra_records: Iterable[ExportedRecord] = ()
        if not self.options.delete_rid_mapping and not plan.rid_map.is_identity:
            mapping_cluster = max(expected_counts, default=0) + 1
            await self.client.alter_schema(
                self._hidden_name,
                [
                    SchemaChange(create_cluster=RecordCluster(id=mapping_cluster, name=MAPPING_CLUSTER)),
                    SchemaChange(create_class=build_rid_mapping_class(mapping_cluster)),
                    SchemaChange(create_index=build_rid_mapping_index()),
                ],
            )
            expected_counts[mapping_cluster] = sum(
                1 for _ in generate_rid_mapping_records(plan.survey, plan.rid_map, mapping_cluster)
            )
            extra_records = generate_rid_mapping_records(plan.survey, plan.rid_map, mapping_cluster)
        converter = RecordConverter(plan)
        try:
            await RecordWriter(self.client, self._hidden_name, converter, self._progress).run(extra_records)
        except QuiesceError as error:
            if not is_error(error, DuplicateKey, InvalidDocument, reasons.record_too_large):
                raise
            await self._raise_with_all_faults(plan, error)
        await check_record_counts(self.client, self._hidden_name, expected_counts)
        reserved = reserve_dangling_ids(plan, converter.link_checker.max_dangling_positions)
        if reserved:
            await self.client.alter_schema(self._hidden_name, reserved)
        replaces = self._database if self.options.replace_empty else ""
        request = self.client.publish_database(self._hidden_name, replaces=replaces)
        await self._publish(request, lambda: self._is_published(hidden_database))
        return self._build_report(converter)

    async def _raise_with_all_faults(self, plan: ImportPlan, error: QuiesceError) -> None:
        """Find all records that the cluster refuses, because its error names only one, without its place. Raises."""
        await self._run_check(
            ImportCheck(plan, self._group_indexes_by_cluster(), on_progress=self._progress.on_check_progress)
        )
        raise error

    async def _is_published(self, hidden_database: Database) -> bool:
        current = await self.client.database(self._database)
        return current.id == hidden_database.id and current.state == DatabaseState.DATABASE_STATE_ONLINE

    async def _drop_unfinished_database(self, hidden_database: Database) -> None:
        """Drop the unfinished database, which no client has seen.

        Compare the id, not only the name: another import with --discard-unfinished may have dropped this database. The
        database that has the name now then belongs to that import, and may be published.
        """
        if any(database.id == hidden_database.id for database in await self.client.list_databases(all=True)):
            await self.client.drop_database(hidden_database.name)

    # --- the last step, and the cleanup

    async def _publish(self, request: Coroutine[Any, Any, object], is_published: Callable[[], Awaitable[bool]]) -> None:
        """Send the request that publishes everything, and find out its outcome.

        The cluster may apply the request after a cancellation. So wait for the outcome, until a second cancellation.
        """

        async def publish() -> None:
            try:
                await request
                self._progress.published = True
            except QuiesceError as error:
                # Perhaps only the answer was lost.
                self._progress.published = await is_published()
                # A large merge builds its new indexes after the publication, and that can fail.
                if not self._progress.published or isinstance(error, FailedAfterChange):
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

    async def _roll_back(self, error: BaseException, undo: Callable[[], Awaitable[None]]) -> None:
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
            timeout_detail = f"no answer in {format_duration(CLEANUP_TIMEOUT_S)}"
            cleanup = failure if isinstance(failure, QuiesceError) else timeout_detail
            raise reasons.import_left_behind(database=self._database, detail=detail, cleanup=cleanup) from error

    # --- merge into an existing database

    async def _merge_into_database(self, target: Database) -> ImportReport:
        merge = DatabaseMerge(self._survey, self.options, target)
        merge.check_definitions()
        merge.check_schema_changes()
        plan = merge.predict_import_plan()
        plan.check_section_sizes()
        self._progress.on_survey_done(self._survey)
        check = self._create_import_check(plan, merge.group_indexes_by_cluster())
        check.client, check.database, check.existing_unique_indexes = (
            self.client,
            self._database,
            merge.list_existing_unique_indexes(),
        )
        check.check_record = merge.check_record
        converter = await self._run_check(check)
        if self.options.dry_run:
            return self._build_report(converter, check.faults)
        hidden_clusters = merge.plan_hidden_clusters(converter.link_checker.max_dangling_positions)
        try:
            plan = await merge.create_hidden_clusters(self.client, hidden_clusters)
            converter = RecordConverter(plan)
            extra_records = merge.generate_mapping_records(plan)
            await RecordWriter(self.client, self._database, converter, self._progress).run(extra_records)
            await check_record_counts(self.client, self._database, merge.compute_expected_counts(plan))
            request = merge.publish(
                self.client, plan, reserve_dangling_ids(plan, converter.link_checker.max_dangling_positions)
            )
            await self._publish(request, lambda: merge.is_published(self.client, plan))
        except BaseException as error:
            await self._roll_back(error, lambda: merge.drop_hidden_clusters(self.client))
            if isinstance(error, DuplicateKey):
                # The key was written to the database in the meantime, or a new index also covers existing records.
                raise reasons.duplicate_key_in_export(
                    **{**error.fields, "file": self._survey.path, "count": 1}
                ) from error
            raise
        return self._build_report(converter)

    def _build_report(self, converter: RecordConverter, faults: ImportFaults | None = None) -> ImportReport:
        report = build_import_report(self._database, converter, faults or ImportFaults())
        report.skipped, report.skipped_listed = self._skipped_count, self._skipped
        return report


async def check_record_counts(client: ImportClient, database: str, expected_by_cluster: dict[int, int]) -> None:
    """Check the number of records in each record cluster. Raises ImportIncomplete."""
    clusters = {cluster.id: cluster for cluster in (await client.database(database)).clusters}
    for cluster_id, count in expected_by_cluster.items():
        actual = clusters[cluster_id].records if cluster_id in clusters else 0
        if actual != count:
            name = clusters[cluster_id].name if cluster_id in clusters else f"#{cluster_id}"
            raise reasons.import_incomplete(database=database, cluster=name, actual=actual, expected=count)


BATCH_RECORDS = 1_000
BATCH_BYTES = MEBIBYTE
# Enough to keep the leader's disk and two followers busy. Each batch needs memory on both sides.
BATCHES_IN_FLIGHT = 8
WRITE_TIMEOUT_S = 60.0


def split_into_batches(records: Iterable[ExportedRecord]) -> Iterator[list[ExportedRecord]]:
    """Split records into batches of at most BATCH_RECORDS and BATCH_BYTES. A larger record gets its own batch."""
    batch: list[ExportedRecord] = []
    size = 0
    for record in records:
        length = len(record.body)
        if length > RECORD_BYTES:
            raise reasons.record_too_large(size=length, limit=RECORD_BYTES)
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
        self._written_count = 0
        self._writes: set[asyncio.Task[None]] = set()
        self._cluster_names = {
            cluster.id: plan.renamed_clusters.get(cluster.id, cluster.name) for cluster in plan.survey.clusters
        }
        # In a dictionary index, the last record with a key wins. So the records must be written in the order of the
        # file.
        ordered = any(index.definition.type.startswith("DICTIONARY") for index in plan.survey.indexes)
        self._max_in_flight = 1 if ordered else BATCHES_IN_FLIGHT
        self._current_cluster, self._cluster_record_count = -1, 0

    async def run(self, extra_records: Iterable[ExportedRecord] = ()) -> None:
        """Write all records of the file, then the `extra_records` records, which already have their final ids.

        Raises:
            DuplicateKey, ...: the answer of the cluster. Other batches may have been written.
        """
        try:
            with self._plan.survey.open_reader(
                ignore_malformed_record if self._plan.skips_invalid_records else None
            ) as reader:
                for batch in split_into_batches(self._read_converted_records(reader)):
                    await self._submit_batch(batch, self._converter.map_record_ids(batch))
            for batch in split_into_batches(extra_records):
                await self._submit_batch(batch, [record[:2] for record in batch])
            await self._wait_for_writes(0)
        finally:
            for task in self._writes:
                task.cancel()
            await asyncio.gather(*self._writes, return_exceptions=True)
        if self._cluster_record_count:
            self._progress.on_cluster_done(self._cluster_names[self._current_cluster], self._cluster_record_count)

    async def _submit_batch(self, batch: list[ExportedRecord], rids: Sequence[tuple[int, int]]) -> None:
        """Start to write a batch as soon as fewer than `limit` others are being written."""
        await self._wait_for_writes(self._max_in_flight - 1)
        self._writes.add(asyncio.create_task(self._write_batch(batch, rids)))

    async def _wait_for_writes(self, max_in_flight: int) -> None:
        """Wait until at most `most` batches are being written. Raises the error of a failed one."""
        while len(self._writes) > max_in_flight:
            done, _ = await asyncio.wait(self._writes, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                self._writes.remove(task)
                task.result()

    def _read_converted_records(self, reader: ExportReader) -> Iterator[ExportedRecord]:
        for part in reader:
            if isinstance(part, list):
                records = self._converter.convert(part)
                yield from records
                self._track_cluster_progress(records)

    async def _write_batch(self, batch: list[ExportedRecord], rids: Sequence[tuple[int, int]]) -> None:
        await load_records(self._client, self._database, batch, rids)
        self._written_count += len(batch)
        self._progress.on_records_written(self._written_count, self._plan.survey.records)

    def _track_cluster_progress(self, records: list[ExportedRecord]) -> None:
        for record in records:
            if record.cluster != self._current_cluster:
                if self._cluster_record_count:
                    self._progress.on_cluster_done(
                        self._cluster_names[self._current_cluster], self._cluster_record_count
                    )
                self._current_cluster, self._cluster_record_count = record.cluster, 0
            self._cluster_record_count += 1


async def load_records(
    client: ImportClient, database: str, records: Sequence[ExportedRecord], rids: Sequence[tuple[int, int]]
) -> None:
    """Write records at the given ids, in their order. If they are above the budget of one write, use several."""
    done, count = 0, len(records)
    while done < len(records):
        part = records[done : done + count]
        try:
            operations = build_bulk_load_operations(part, rids[done : done + count])
            await client.write(database, operations, timeout_s=WRITE_TIMEOUT_S)
        except BatchTooLarge:
            if len(part) == 1:
                raise
            count = len(part) // 2
        else:
            done += len(part)


def build_bulk_load_operations(records: Sequence[ExportedRecord], rids: Sequence[tuple[int, int]]) -> list[Operation]:
    """Return the operations that write records at the given ids, one for each run of ascending positions."""
    operations = []
    run_start, (cluster, last_position), kind = 0, rids[0], records[0].kind
    for index, ((record_cluster, position), record) in enumerate(zip(rids, records, strict=True)):
        if index > run_start and (record_cluster != cluster or position <= last_position or record.kind != kind):
            operations.append(_build_bulk_load_operation(records[run_start:index], rids[run_start:index]))
            run_start = index
        cluster, last_position, kind = record_cluster, position, record.kind
    operations.append(_build_bulk_load_operation(records[run_start:], rids[run_start:]))
    return operations


def _build_bulk_load_operation(records: Sequence[ExportedRecord], rids: Sequence[tuple[int, int]]) -> Operation:
    return Operation(
        fill=Fill(
            cluster=rids[0][0],
            kind=records[0].kind,
            positions=[position for _, position in rids],
            versions=[record.version for record in records],
            bodies=[record.body for record in records],
        )
    )
