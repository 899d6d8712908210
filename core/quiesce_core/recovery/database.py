"""Recovers a whole database into the running cluster. Clients see either the complete database or nothing.

As in an import, the records are loaded into a hidden database. A single command then *publishes* it: the nodes verify
its record counts and checksums against the snapshot, advance its id counters past all ids used before, and give it
its final name. See nodes/quiesce_node/state/recovery.py.

The engine does not clean up after a failure, because it may be killed at any time anyway. The job drops the leftover
database instead: see `hidden.py`.
"""

import asyncio
import secrets
from collections.abc import Iterator, Sequence

from quiesce.errors import (
    BatchTooLarge,
    DatabaseExists,
    DatabaseImporting,
    DatabaseIncomplete,
    InvalidDocument,
    RecoveryTargetExists,
    UnknownDatabase,
)
from quiesce.indexing import is_dictionary
from quiesce.internal.v1.database_recovery_pb2 import PublishRecoveredRequest, SetKeyOwnersRequest, UsedIds
from quiesce.v1.databases_pb2 import (
    Database,
    DatabaseState,
    IndexDefinition,
    PreserveSection,
    RecordCluster,
    SchemaChange,
)
from quiesce.v1.recovery_job_pb2 import RecoverRequest, RecoveryReport
from quiesce_core._native import segment_checksum
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.records.loader import BATCH_RECORDS, RecordTuple, load_records
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.hidden import (
    build_report,
    count_records,
    fetch_users,
    format_hidden_name,
    format_replaced_name,
    get_target_database,
)
from quiesce_core.recovery.latest.changes import ArchiveRepository
from quiesce_core.recovery.latest.guard import LatestGuard
from quiesce_core.recovery.worksheet import batch_items, open_worksheet
from quiesce_core.repository.snapshots.key_owners import read_key_owners
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.grants import get_identity, inherit_identity
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.checksums import RecordTally, add_to_checksum
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.pages import STORED_HEADER, KeyOwner, replace_versions

# With `replace`, all records get one random version from this range, so that stale writes fail (docs/decisions/0115).
_NEW_VERSIONS = range(1 << 28, 1 << 29)


async def recover_database(
    client: DaemonClient,
    point: RecoveryPoint,
    request: RecoverRequest,
    attempt: RecoveryAttempt,
    other_repositories: Sequence[ArchiveRepository] = (),
) -> RecoveryReport:
    """Copy a database from a recovery point into the cluster. A dry run only checks that this is possible.

    Raises:
        InvalidDatabaseName, RecoveryTargetExists, DatabaseImporting: the target name is invalid or in use.
        UnknownDatabase, DatabaseIncomplete: the snapshot does not contain the database, or only a part of it.
        LatestLosesWrites: the request means `latest`, and the database was written after the snapshot.
        DamagedObject, RecoveredDatabaseDiffers, and any write error: the database remains hidden.
        OutcomeUnknown: the database may or may not have been published.
    """
    target = get_target_database(request)
    check_database_name(target)
    members = (await client.admin.members()).proto
    existing = await _find_database(client, target)
    if existing is not None and existing.state == DatabaseState.DATABASE_STATE_IMPORTING:
        raise DatabaseImporting(database=target)
    if existing is not None and not request.replace:
        raise RecoveryTargetExists(database=target)

    # A dry run needs this too, because the constructor raises if the source database is missing or incomplete.
    copy = await asyncio.to_thread(_DatabaseCopy, client, point, request, attempt)
    lineage = Lineage.from_member_list(members)
    guard = LatestGuard(client, point, request, attempt, lineage, other_repositories)
    await guard.check_database(copy.source, existing)
    is_own_lineage = lineage.includes(point.manifest)
    if not request.dry_run:
        await copy.fill_hidden_database()
        await copy.publish(is_own_lineage=is_own_lineage)
        # Publishing renamed the replaced database, if there was one.
        existing = await _find_database(client, format_replaced_name(target, attempt.job_id))

    users = await fetch_users(client) if existing else []
    recovered = Database(name=target)
    if request.dry_run:
        source_ids = copy.source_identity if is_own_lineage else set()
        inherit_identity(
            recovered, name=target, source_name=request.database, source_ids=source_ids, replaced=existing, users=users
        )
    elif existing is not None:
        recovered = await _find_database(client, target) or recovered
    report = build_report(recovered, copy.record_count, existing, users)
    if request.dry_run and is_own_lineage and existing is not None and target == request.database:
        # The coordinator clears this again unless the archive covers the time since the recovery point.
        report.whole_database.can_undo_instead = existing.id == copy.source.definition.id
    unbuilt_indexes = point.manifest.source.unbuilt_indexes
    report.whole_database.missing_indexes.extend(
        index.name for index in unbuilt_indexes if index.database == request.database
    )
    return report


async def _find_database(client: DaemonClient, name: str) -> Database | None:
    try:
        return await client.raw.get_definition(name)
    except UnknownDatabase:
        return None


class _DatabaseCopy:
    """Copies one database from a recovery point into the cluster."""

    def __init__(
        self, client: DaemonClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt
    ) -> None:
        self._client = client
        self._point = point
        self._request = request
        self._attempt = attempt
        self.source = point.open_database(request.database)
        self._definition = self.source.definition
        if self._definition.state == DatabaseState.DATABASE_STATE_IMPORTING:
            raise DatabaseIncomplete(database=request.database, snapshot_id=point.manifest.snapshot_id)
        self._hidden_name = format_hidden_name(attempt.job_id, attempt.number)
        # The record clusters of an unfinished merge were never visible.
        self._clusters = [cluster for cluster in self._definition.clusters if not cluster.importing]
        self._dictionaries = [index for index in self._definition.indexes if index.maintained and is_dictionary(index)]
        self._new_version = secrets.choice(_NEW_VERSIONS) if request.replace else None
        # The record count and checksum of the segments read so far, by record cluster.
        self._tallies: dict[int, RecordTally] = {}
        self.record_count = count_records(self._definition)
        self.source_identity = get_identity(self._definition)

    async def fill_hidden_database(self) -> None:
        """Create the hidden database, and load its schema, its records and the owners of its DICTIONARY keys."""
        self._attempt.report_progress("schema")
        await self._client.raw.create_database(self._hidden_name, importing=True, request_id=self._attempt.job_id)
        # If the job is taken over after this check, the new owner will find the database and drop it.
        await self._attempt.check_ownership()
        hit_failpoint("recovery.hidden")
        for changes in filter(None, self._build_schema_changes()):
            await self._client.raw.alter_schema(self._hidden_name, changes)
        try:
            await self._load_records()
        except InvalidDocument:
            await self._load_records_before_indexes()
        for index in self._dictionaries:
            await self._set_key_owners(index)
        hit_failpoint("recovery.loaded")

    async def publish(self, *, is_own_lineage: bool) -> None:
        """Ask the nodes to verify the hidden database, and to make it visible under the target name.

        The request contains the expected record counts and checksums, and the ids that the source database had used.
        `is_own_lineage` is true if the snapshot is an earlier state of this cluster. Otherwise its database id has
        no meaning here, and is not sent.
        """
        definition = self._definition
        target = get_target_database(self._request)
        source = UsedIds(
            name=definition.name,
            database_id=definition.id if is_own_lineage else 0,
            next_cluster=definition.allocation.next_cluster,
            next_positions={
                **definition.allocation.dropped_clusters,
                **{cluster.id: cluster.next_position for cluster in definition.clusters},
            },
        )
        request = PublishRecoveredRequest(database=self._hidden_name, new_name=target, source=source)
        if is_own_lineage:
            request.source_former_ids.extend(definition.former_ids)
        if self._request.replace:
            request.replaced_name = format_replaced_name(target, self._attempt.job_id)
        for cluster in self._clusters:
            request.tallies.add(
                cluster=cluster.id, records=cluster.records, checksum=self._tallies[cluster.id].checksum
            )

        self._attempt.report_progress("publish")
        # Raises if the job has ended, or if a later attempt has taken it over.
        await self._attempt.check_ownership()
        hit_failpoint("recovery.publishing")
        try:
            await self._client.admin.publish_recovered(request)
        except DatabaseExists as error:
            raise RecoveryTargetExists(**error.fields) from None
        hit_failpoint("recovery.published")

    def _build_schema_changes(self) -> list[list[SchemaChange]]:
        """Return the changes that create the schema, split into several requests because each request is limited."""
        definition = self._definition
        return [
            [
                SchemaChange(create_cluster=RecordCluster(id=cluster.id, name=cluster.name))
                for cluster in self._clusters
            ],
            [SchemaChange(create_class=class_definition) for class_definition in definition.classes],
            [SchemaChange(create_index=index) for index in sorted(definition.indexes, key=lambda index: index.id)],
            [
                SchemaChange(preserve=PreserveSection(section=section, json=text))
                for section, text in sorted(definition.preserved.items())
            ],
        ]

    async def _load_records_before_indexes(self) -> None:
        """Drop the indexes, load the records again, and then build the indexes one by one.

        Indexes that were created after a record can give it more keys than a single write is allowed to add.
        """
        indexes = sorted(self._definition.indexes, key=lambda index: index.id)
        for index in indexes:
            await self._client.raw.alter_schema(self._hidden_name, [SchemaChange(drop_index=index.name)])
        await self._load_records()
        for index in indexes:
            await self._client.raw.alter_schema(self._hidden_name, [SchemaChange(create_index=index)])
            self._attempt.report_progress("keys")

    async def _load_records(self) -> None:
        self._tallies = {cluster.id: RecordTally() for cluster in self._clusters}
        self._attempt.report_progress("load", 0, self.record_count)
        records = self._read_records(self._tallies)
        # The owner pages assume that a DICTIONARY key initially belongs to the record with the highest id.
        ordered = bool(self._dictionaries)
        await load_records(
            self._client, self._hidden_name, records, self._report_loaded, ordered=ordered, read_in_thread=True
        )

    def _read_records(self, tallies: dict[int, RecordTally]) -> Iterator[RecordTuple]:
        """Yield the records in id order, and accumulate their counts and checksums in `tallies`."""
        rows = [row for row in self._point.list_rows(self._definition.name) if row.cluster in tallies]
        for segment in self._point.read_segments(rows):
            cluster = segment.row.cluster
            stored = self._point.decode_records(segment)
            raw = segment.raw if self._new_version is None else replace_versions(segment.raw, self._new_version)
            records, checksum = tallies[cluster]
            checksum = add_to_checksum(checksum, int.from_bytes(segment_checksum(segment.row.page, raw)))
            tallies[cluster] = RecordTally(records + len(stored), checksum)
            for key, value in stored:
                version, kind = STORED_HEADER.unpack_from(value)
                body = value[STORED_HEADER.size :]
                yield cluster, int.from_bytes(key), self._new_version or version, kind, body

    def _report_loaded(self, records: int) -> None:
        self._attempt.report_progress("load", records, self.record_count)
        hit_failpoint("recovery.loading")

    async def _set_key_owners(self, index: IndexDefinition) -> None:
        pages = read_key_owners(self._point, self._definition.name, index)
        # Send only the last owner of each key. The nodes reject an earlier one that no longer contains the key.
        with open_worksheet() as sheet:
            while (page := await asyncio.to_thread(next, pages, None)) is not None:
                sheet.set_key_owners(page)
                self._attempt.report_progress("keys")
            for owners in batch_items(sheet.read_key_owners(), lambda owner: len(owner[0]), max_count=BATCH_RECORDS):
                await self._send_key_owners(index.name, owners)

    async def _send_key_owners(self, index_name: str, owners: Sequence[KeyOwner]) -> None:
        """Assign DICTIONARY keys to their records. A request that is too large is split in half."""
        request = SetKeyOwnersRequest(database=self._hidden_name, index_name=index_name)
        for key, rid in owners:
            owner = request.owners.add(key=key)
            if rid is not None:
                owner.cluster, owner.position = rid
        try:
            await self._client.admin.set_key_owners(request)
        except BatchTooLarge:
            half = len(owners) // 2
            if not half:
                raise
            await self._send_key_owners(index_name, owners[:half])
            await self._send_key_owners(index_name, owners[half:])
        self._attempt.report_progress("keys")
