"""Imports an OrientDB export into a cluster atomically: clients see either the whole import or none of it.

The file is read in up to three steps:

1. The survey reads everything and writes nothing, so a damaged file is rejected before anything is created.
2. The check finds all records that the cluster would reject. It runs only for merges and dry runs, if record ids
   change, or if bad records are to be skipped.
3. The load fills a hidden database, or hidden record clusters in an existing database.

The import then verifies the record counts and "publishes" the result, which makes it visible to clients. If a step
fails, the import drops everything that it created.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce.client.retries import describe_failure, is_unanswered
from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotEmpty,
    DuplicateKey,
    DuplicateKeyInExport,
    FailedAfterChange,
    ImportIncomplete,
    ImportLeftBehind,
    InvalidDocument,
    OutcomeUnknown,
    QuiesceError,
    RecordTooLarge,
    TimeZoneRequired,
    UnfinishedImport,
    UnknownDatabase,
)
from quiesce.records.schema import Schema
from quiesce.text import format_duration
from quiesce.v1.databases_pb2 import Database, DatabaseState, SchemaChange
from quiesce_core.orientdb.imports.check import ImportCheck, ImportFaults, ignore_malformed_record
from quiesce_core.orientdb.imports.days import DayConverter, ImportZones, choose_time_zones
from quiesce_core.orientdb.imports.inactive_features import refuse_restricted_records
from quiesce_core.orientdb.imports.merging import DatabaseMerge
from quiesce_core.orientdb.imports.plan import (
    ImportPlan,
    RecordConverter,
    add_unknown_clusters,
    build_rid_map_for_new_database,
    reserve_dangling_ids,
)
from quiesce_core.orientdb.imports.report import ImportProgress, ImportReport, build_import_report
from quiesce_core.orientdb.imports.staging import StagedDatabase, StagedMerge
from quiesce_core.orientdb.options import ImportOptions
from quiesce_core.orientdb.reader import ExportReader
from quiesce_core.orientdb.survey import ExportSurvey, SkippedRecord, select_for_import, survey_export_incrementally
from quiesce_core.records.loader import RecordTuple, load_records
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.patterns import check_pattern_steps, list_class_patterns

if TYPE_CHECKING:
    from quiesce.client import AsyncClient

CLEANUP_TIMEOUT_S = 30.0
_MAX_LISTED_SKIPPED_RECORDS = 100


async def import_database(
    client: AsyncClient | None,
    path: Path,
    database: str,
    options: ImportOptions | None = None,
    *,
    progress: ImportProgress | None = None,
) -> ImportReport:
    """Import an OrientDB export. Record ids, versions and values are preserved unless the options say otherwise.

    Args:
        client: a client connected to the cluster. May be None for a dry run without `merge`.
        path: the export file.
        database: the name of the new database, or of an existing one with `merge` or `replace_empty`.
        options: the import options, or None for the defaults.
        progress: progress callbacks.

    Raises:
        InvalidDatabaseName, DatabaseExists, UnknownDatabase, DatabaseNotEmpty, UnfinishedImport, InvalidRequest: raised
            before the file is read.
        MalformedExport, TruncatedExport, UnknownExportVersion, FileUnusable, MergeConflict, RestrictedRecords: raised
            before anything is created.
        UnfitRecordInExport, DuplicateKeyInExport, TimeZoneRequired, ...: the import dropped all that it had created.
        ImportLeftBehind: the import failed, and so did the cleanup.
        OutcomeUnknown: the connection was lost during the last step. Everything may have been imported.
        asyncio.CancelledError: check `progress.published` to see whether the import had already completed.
    """
    importer = _Importer(client, path, database, options or ImportOptions(), progress or ImportProgress())
    return await importer.run()


class _Importer:
    def __init__(
        self, client: AsyncClient | None, path: Path, database: str, options: ImportOptions, progress: ImportProgress
    ) -> None:
        self._client = client
        self.options = options
        self._database = database
        # The new database's name until it is published. It is truncated to stay within the 128-character limit.
        self._hidden_name = f"{database[:120]}$import" if self.options.replace_empty else database
        self._progress = progress
        self._progress.published = False
        self._survey = ExportSurvey(
            path, allocates_ids=options.merge, allows_unknown_version=options.allow_unknown_version
        )
        self._skipped: list[SkippedRecord] = []
        self._skipped_count = 0

    @property
    def client(self) -> AsyncClient:
        assert self._client is not None  # noqa: S101 - only a dry run has no client, and it sends no requests
        return self._client

    async def run(self) -> ImportReport:
        """Run the import. A dry run stops after the checks."""
        options = self.options
        survey = self._survey
        target = await self._prepare_target_database()
        await self._survey_file()
        survey.target_classes = list(target.classes) if target is not None else []
        select_for_import(survey, options)
        if not options.allow_restricted:
            refuse_restricted_records(survey)
        await asyncio.to_thread(check_pattern_steps, self._database, list_class_patterns(survey.classes))
        try:
            if target is not None:
                return await self._merge_into_database(target)
            return await self._import_into_new_database()
        except TimeZoneRequired:
            # The import stopped at the first batch with such a DATE. The offsets of the whole file help the user more.
            raise (await self._check_days("UTC")).build_error() from None

    # --- checks before anything is created

    async def _prepare_target_database(self) -> Database | None:
        """Check that the target can be used, and drop an unfinished import's leftovers if the options allow it.

        Return the definition of the target database for a merge, or None if the import creates a new database.
        A new database is loaded under `_hidden_name`, which differs from the target name only with `replace_empty`.
        """
        if self.options.merge:
            return await self._prepare_merge_target()
        check_database_name(self._hidden_name)
        if self._client is None:
            # Only a dry run can work without a cluster.
            return None
        if self.options.replace_empty:
            existing = await self.client.raw.get_definition(self._database)
            if any(cluster.records for cluster in existing.clusters):
                raise DatabaseNotEmpty(database=self._database)

        for database in await self.client.raw.list_databases(all=True):
            if database.name != self._hidden_name:
                continue
            if database.state != DatabaseState.DATABASE_STATE_IMPORTING:
                raise DatabaseExists(database=self._hidden_name)
            # `replace_empty` uses a hidden name that users never see, so its leftovers are dropped without asking.
            if not (self.options.discard_unfinished or self.options.replace_empty):
                raise UnfinishedImport(database=self._database)
            if not self.options.dry_run:
                await self.client.drop_database(self._hidden_name)
        return None

    async def _prepare_merge_target(self) -> Database:
        """Return the target's definition, after discarding an unfinished merge if the options allow it."""
        target = await self.client.raw.get_definition(self._database)
        if target.state == DatabaseState.DATABASE_STATE_IMPORTING:
            raise DatabaseImporting(database=self._database)
        discards = [SchemaChange(discard_cluster=cluster.name) for cluster in target.clusters if cluster.importing]
        if discards:
            if not self.options.discard_unfinished:
                raise UnfinishedImport(database=self._database)
            if not self.options.dry_run:
                target = await self.client.raw.alter_schema(target.name, discards)
        return target

    async def _survey_file(self) -> None:
        on_skip = self._report_skipped_record if self.options.on_error == "skip" else None
        for fraction in survey_export_incrementally(self._survey, on_skip):
            self._progress.on_survey_progress(fraction)
            await asyncio.sleep(0)

    def _report_skipped_record(self, skipped: SkippedRecord) -> None:
        self._skipped_count += 1
        if len(self._skipped) < _MAX_LISTED_SKIPPED_RECORDS:
            self._skipped.append(skipped)
        self._progress.on_record_skipped(skipped)

    async def _check_days(self, zone_name: str, *, stop_at_misfit: bool = False) -> DayConverter:
        """Read the file again, to count the DATEs that are not midnight in a time zone."""
        survey = self._survey
        days = DayConverter(survey, ImportZones(zone_name, zone_name, is_assumed=False))
        if days.has_date_properties:
            with survey.open_reader(ignore_malformed_record) as reader:
                for part in reader:
                    if isinstance(part, list):
                        days.convert_days(survey.filter_imported_records(part))
                    if stop_at_misfit and days.misfit_count:
                        break
                    await asyncio.sleep(0)
        return days

    async def _adopt_time_zone(self, zone_name: str) -> None:
        """Prepare a merge into a database in this zone. If the file's DATEs are midnight there, no option is needed."""
        self._survey.target_time_zone = zone_name
        if zone_name != "UTC" and choose_time_zones(self._survey, self.options).is_assumed:
            days = await self._check_days(zone_name, stop_at_misfit=True)
            if days.confirms_zone:
                self.options = replace(self.options, time_zone=zone_name)

    async def _check_records(
        self, plan: ImportPlan, merge: DatabaseMerge | None = None, *, skip: bool
    ) -> tuple[RecordConverter, ImportFaults]:
        """Find the records that the cluster would reject, and report duplicate keys. With `skip`, exclude them.

        Raises:
            UnfitRecordInExport, DuplicateKeyInExport: a record would be rejected. Not raised with `skip` or in a
                dry run.
        """
        on_skip = self._report_skipped_record if skip else None
        check = ImportCheck(plan, self._client, merge, on_skip, self._progress.on_check_progress)
        converter = await check.run()
        for conflict in check.faults.conflicts:
            self._progress.on_key_conflict(conflict)
        error = check.faults.build_error(self._survey.path)
        if error and not skip and not self.options.dry_run:
            raise error
        return converter, check.faults

    # --- loading the records

    async def _import_into_new_database(self) -> ImportReport:
        """Validate the file's schema, check its records if necessary, and load it into a new database.

        Normally the cluster validates the records as they are loaded. A separate pass over the file comes first only
        for a dry run, to find the records to skip, or to find the dangling links when record ids will change.
        """
        options = self.options
        survey = self._survey
        plan = ImportPlan(survey, options, build_rid_map_for_new_database(survey, options))
        plan.check_section_sizes()
        plan.check_definitions(self._database)
        self._progress.on_survey_done(survey)

        if options.dry_run or plan.skips_invalid_records or not plan.rid_map.is_identity:
            converter, faults = await self._check_records(plan, skip=plan.skips_invalid_records)
            if options.dry_run:
                return self._build_report(converter, faults)
            # Map the targets of dangling links to unused ids, so that they cannot point to renumbered records.
            plan.rid_map = add_unknown_clusters(plan.rid_map, converter.link_checker.max_dangling_positions, set())

        try:
            return await self._load_and_publish(StagedDatabase(self.client, self._hidden_name, self._database, plan))
        except QuiesceError as error:
            if isinstance(error, DuplicateKey | InvalidDocument | RecordTooLarge):
                # The cluster reports only one record, without its offset in the file. The check finds all of them,
                # and raises a more useful error.
                await self._check_records(plan, skip=False)
            raise

    async def _merge_into_database(self, target: Database) -> ImportReport:
        """Check the file's schema and records against an existing database, and then load them into it."""
        await self._adopt_time_zone(Schema(target).time_zone_name)
        merge = DatabaseMerge(self._survey, self.options, target)
        merge.check_definitions()
        merge.check_schema_changes()
        plan = merge.predict_import_plan()
        plan.check_section_sizes()
        self._progress.on_survey_done(self._survey)

        converter, faults = await self._check_records(plan, merge, skip=plan.skips_invalid_records)
        if self.options.dry_run:
            return self._build_report(converter, faults)

        clusters = merge.plan_hidden_clusters(converter.link_checker.max_dangling_positions)
        try:
            return await self._load_and_publish(StagedMerge(self.client, self._database, merge, clusters))
        except DuplicateKey as error:
            # Either a client wrote the key after the check, or a new index also covers existing records.
            raise DuplicateKeyInExport(**{**error.fields, "file": self._survey.path, "count": 1}) from error

    async def _load_and_publish(self, staged: StagedDatabase | StagedMerge) -> ImportReport:
        """Load the records into a hidden staging area, verify the counts and publish. Roll back on any failure."""
        try:
            plan = await staged.create()
            converter = RecordConverter(plan)
            await self._load_records(staged.database, converter)
            loaded_definition = await self.client.raw.get_definition(staged.database)
            _check_record_counts(Schema(loaded_definition), plan)
            reserved_ids = reserve_dangling_ids(plan, converter.link_checker.max_dangling_positions)
            await self._publish(staged.publish(plan, reserved_ids), staged.is_published)
        except BaseException as error:
            await self._roll_back(error, staged.drop)
            raise
        return self._build_report(converter)

    async def _load_records(self, database: str, converter: RecordConverter) -> None:
        plan = converter.plan
        total = self._survey.records
        on_malformed = ignore_malformed_record if plan.skips_invalid_records else None
        with self._survey.open_reader(on_malformed) as reader:
            await load_records(
                self.client,
                database,
                chain(self._convert_records(reader, converter), plan.generate_mapping_records()),
                lambda written: self._progress.on_records_written(written, total),
                # In a DICTIONARY index, the last record with a key wins, so the write order matters.
                ordered=any(index.definition.type.startswith("DICTIONARY") for index in self._survey.indexes),
            )

    def _convert_records(self, reader: ExportReader, converter: RecordConverter) -> Iterator[RecordTuple]:
        """Yield the records of the file with their new ids, and report the end of each record cluster."""
        plan = converter.plan
        keeps_ids = converter.plan.rid_map.is_identity
        names = {cluster.id: plan.get_cluster_name(cluster) for cluster in self._survey.clusters}
        records = chain.from_iterable(converter.convert(part) for part in reader if isinstance(part, list))
        for cluster_id, cluster_records in groupby(records, attrgetter("cluster")):
            count = 0
            for record in cluster_records:
                count += 1
                # The first two fields of a record are its id.
                yield record if keeps_ids else plan.rid_map[record[:2]] + record[2:]
            self._progress.on_cluster_done(names[cluster_id], count)

    # --- publishing and cleanup

    async def _publish(self, request: Coroutine[Any, Any, object], is_published: Callable[[], Awaitable[bool]]) -> None:
        """Send the request that makes the import visible, and record the outcome in `progress.published`.

        `published` is None while the outcome is unknown. If the request fails, `is_published` asks the cluster
        whether it was applied anyway. The cluster may also apply it after this task is cancelled, so the first
        cancellation waits up to CLEANUP_TIMEOUT_S for the outcome. A second cancellation stops waiting.
        """

        async def publish() -> None:
            try:
                await request
                self._progress.published = True
            except QuiesceError as error:
                # The request may have been applied, with only the response lost.
                self._progress.published = await is_published()
                # A large merge builds its new indexes after publishing, which can still fail.
                if not self._progress.published or isinstance(error, FailedAfterChange):
                    raise

        self._progress.published = None
        publishing = asyncio.create_task(publish())
        try:
            # Unlike a plain await, `asyncio.wait` does not pass a cancellation on to the task.
            await asyncio.wait([publishing])
        except asyncio.CancelledError:
            with suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    await publishing
            raise
        await publishing

    async def _roll_back(self, error: BaseException, undo: Callable[[], Awaitable[None]]) -> None:
        """Call `undo` to remove what the import created before `error`, unless the import may be published."""
        if self._progress.published is None and isinstance(error, QuiesceError):
            raise OutcomeUnknown(detail=error) from error
        if self._progress.published is not False:
            return
        try:
            # A second cancellation aborts the cleanup immediately. The next import can discard the leftovers.
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                await undo()
        except UnknownDatabase:
            return
        except (QuiesceError, TimeoutError) as failure:
            detail = _describe_briefly(error) if isinstance(error, QuiesceError) else type(error).__name__
            timeout_detail = f"no response within {format_duration(CLEANUP_TIMEOUT_S)}"
            cleanup = _describe_briefly(failure) if isinstance(failure, QuiesceError) else timeout_detail
            raise ImportLeftBehind(database=self._database, detail=detail, cleanup=cleanup) from error

    def _build_report(self, converter: RecordConverter, faults: ImportFaults | None = None) -> ImportReport:
        report = build_import_report(self._database, converter, faults or ImportFaults())
        report.skipped = self._skipped_count
        report.skipped_listed = self._skipped
        return report


def _check_record_counts(schema: Schema, plan: ImportPlan) -> None:
    """Raise ImportIncomplete unless each record cluster contains the expected number of records."""
    for cluster_id, expected in plan.count_expected_records().items():
        if (actual := schema.count_records([cluster_id])) != expected:
            name = schema.clusters[cluster_id].name if cluster_id in schema.clusters else f"#{cluster_id}"
            raise ImportIncomplete(database=schema.name, cluster=name, actual=actual, expected=expected)


def _describe_briefly(error: QuiesceError) -> str:
    """Return an error as part of a sentence. Whether an unanswered request was applied does not matter to the user."""
    if is_unanswered(error):
        return f"the cluster did not respond ({describe_failure(error)})"
    return error.message().removesuffix(".")
