"""A typed document store on top of the cluster's system database.

Coordinators keep all their state there, so that another coordinator can take over after a crash. Writes use optimistic
concurrency control: a write fails if another process has changed the document since it was read.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import structlog

from quiesce import records
from quiesce.client import AsyncClient
from quiesce.client.results import WrittenRecord
from quiesce.errors import (
    DuplicateKey,
    InvalidSchemaChange,
    OutcomeUnknown,
    QuiesceError,
    StaleVersion,
    UnknownDatabase,
    UnknownRecord,
    wrap_errors_after_change,
)
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.decoding import decode_document
from quiesce.v1.records_pb2 import Operation
from quiesce_coordinator.cluster_state.document_classes import DocumentClass, DocumentFields
from quiesce_core.schema.system import SYSTEM, build_document_class_changes
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.system_cache import scan_system_class

log = structlog.get_logger()

_CONFLICT_RETRIES = 5
_LOST_WRITE = "A write received no response and may have been applied"


@dataclass(slots=True)
class StoredDocument[Value]:
    """A document: its record id, the last version read, and the decoded value."""

    rid: RID
    version: int
    value: Value
    # The record's content at `version`. Unlike `value`, it includes the fields that only a later version knows.
    body: bytes = field(repr=False)
    # The value of a write that received no response, and so may or may not be stored.
    unconfirmed_value: Value | None = None

    def decode_fields(self) -> DocumentFields:
        """Return the fields of the record."""
        return decode_document(self.body)

    def set_stored(self, version: int, value: Value, body: bytes) -> None:
        """Record what the cluster is now known to store."""
        self.version = version
        self.value = value
        self.body = body
        self.unconfirmed_value = None


# A value to write, with its stored document, or None if it is new.
type DocumentChange[Value] = tuple[StoredDocument[Value] | None, Value]


class JointUpdate[Value](NamedTuple):
    """An update to an uncached document, committed in the same transaction as the main write."""

    store: DocumentStore[Value]
    entry: StoredDocument[Value]
    value: Value


class DocumentStore[Value]:
    """Reads and writes the documents of one class. Each read is a scan on one node."""

    def __init__(self, client: AsyncClient, document_class: DocumentClass[Value]) -> None:
        self._client = client
        self._class = document_class
        # The documents that the last `load_all` could not decode, as a map from key to error message.
        self.unreadable: dict[str, str] = {}

    async def ensure_class(self) -> None:
        """Create the database and the class if they are missing. Several coordinators may do this at the same time."""
        await _ensure_class(self._client, self._class.name, key=self._class.key)

    async def create(self, value: Value, *, joint_update: JointUpdate[Any] | None = None) -> StoredDocument[Value]:
        """Create and return a document. If `joint_update` is given, apply it in the same transaction.

        Raises:
            DuplicateKey: a document with this key exists.
            StaleVersion, UnknownRecord: the other document was changed or removed.
        """
        operations = [self._build_create(value)]
        if joint_update is not None:
            operations.append(joint_update.store.build_update(joint_update.entry, joint_update.value))

        try:
            written = await self._write(operations)
        except OutcomeUnknown:
            # The response was lost, so check whether the write was applied. Reporting a successful write as failed
            # could leave a job that no coordinator runs.
            with wrap_errors_after_change(_LOST_WRITE):
                entries = await self.load_all()
            for entry in entries:
                if entry.value == value:
                    return entry
            raise

        if joint_update is not None:
            joint_update.entry.set_stored(written[1].version, joint_update.value, operations[1].update.body)
        return StoredDocument(written[0].rid, written[0].version, value, operations[0].create.body)

    async def update_jointly(
        self, entry: StoredDocument[Value], value: Value, joint_update: JointUpdate[Any]
    ) -> StoredDocument[Value]:
        """Update a document and apply `joint_update` in one transaction. Return the updated document.

        Raises:
            StaleVersion, UnknownRecord: either document was changed or removed.
        """
        operations = [
            self.build_update(entry, value),
            joint_update.store.build_update(joint_update.entry, joint_update.value),
        ]
        written = await self._write(operations)
        joint_update.entry.set_stored(written[1].version, joint_update.value, operations[1].update.body)
        return StoredDocument(entry.rid, written[0].version, value, operations[0].update.body)

    def build_update(self, entry: StoredDocument[Value], value: Value) -> Operation:
        """Return the operation that updates a document if its version has not changed. It keeps unknown fields."""
        stored = entry.decode_fields()
        document = {**stored, **self._class.encode(value, stored)}
        return records.update(entry.rid, document, expected_version=entry.version)

    async def compare_and_set(self, entry: StoredDocument[Value], value: Value) -> None:
        """Write a new value if the document has not changed since it was read, and update `entry` in place.

        After a lost response or a version conflict, the document is read back to see what happened. If it holds the
        new value, the write succeeded. If it holds the value of our own earlier, unconfirmed write, there was no real
        conflict, and the write is retried.

        Raises:
            StaleVersion, UnknownRecord: another process changed or removed the document.
        """
        operation = self.build_update(entry, value)
        try:
            written = await self._write([operation])
        except (OutcomeUnknown, StaleVersion) as error:
            # This can differ from `value`, because a protobuf message includes the unknown fields that were kept.
            sent_value = self._class.decode(decode_document(operation.update.body))
            earlier_unconfirmed_value = entry.unconfirmed_value
            is_response_lost = isinstance(error, OutcomeUnknown)
            if is_response_lost:
                entry.unconfirmed_value = sent_value

            with wrap_errors_after_change(_LOST_WRITE, has_changed=is_response_lost):
                record = (await self._client.database(SYSTEM).get([entry.rid])).get(entry.rid)
            if record is None:
                raise
            stored_value = self._class.decode(record.document())
            if stored_value not in (sent_value, earlier_unconfirmed_value):
                raise

            entry.set_stored(record.version, stored_value, record.body)
            if stored_value != sent_value:
                # Our earlier write was applied after all, so retry on top of it.
                await self.compare_and_set(entry, value)
        else:
            entry.set_stored(written[0].version, value, operation.update.body)

    async def put(self, entry: StoredDocument[Value] | None, value: Value) -> None:
        """Call `create` if `entry` is None, or `compare_and_set` if the value differs from the stored one."""
        if entry is None:
            await self.ensure_class()
            await self.create(value)
        elif value != entry.value:
            await self.compare_and_set(entry, value)

    async def put_all(
        self, changes: Sequence[DocumentChange[Value]], removals: Sequence[StoredDocument[Value]] = ()
    ) -> None:
        """Write several documents, and remove others, in one transaction.

        Raises:
            DuplicateKey, StaleVersion, UnknownRecord: another process created, changed or removed one of them.
        """
        operations = [
            self._build_create(value) if entry is None else self.build_update(entry, value) for entry, value in changes
        ]
        operations += (records.delete(entry.rid, expected_version=entry.version) for entry in removals)
        try:
            await self._write(operations)
        except OutcomeUnknown:
            with wrap_errors_after_change(_LOST_WRITE):
                stored_values = [entry.value for entry in await self.load_all()]
            if any(value not in stored_values for _, value in changes):
                raise

    async def remove(self, entry: StoredDocument[Value]) -> None:
        """Remove a document if it has not changed since it was read.

        Raises:
            StaleVersion, UnknownRecord: another process changed or removed the document.
        """
        await self._write([records.delete(entry.rid, expected_version=entry.version)])

    async def load_all(self) -> list[StoredDocument[Value]]:
        """Return all documents, in no particular order. Documents that cannot be decoded are logged and skipped."""
        entries = []
        unreadable = {}
        for record in await self._read_records():
            try:
                entries.append(StoredDocument(record.rid, record.version, self._decode_record(record), record.body))
            except (QuiesceError, KeyError, TypeError, ValueError) as error:
                log.warning(
                    "could not decode a stored document", of=self._class.name, rid=str(record.rid), error=str(error)
                )
                with contextlib.suppress(QuiesceError):
                    unreadable[str(record.document().get(self._class.key))] = str(error)
        self.unreadable = unreadable
        return entries

    async def load_single(self) -> Value | None:
        """Return the value of the only document in this class, or None if there is no document."""
        return next((entry.value for entry in await self.load_all()), None)

    async def store_single(self, value: Value) -> None:
        """Write the only document in this class. Raises StaleVersion or DuplicateKey on a concurrent write."""
        entry = next(iter(await self.load_all()), None)
        await self.put(entry, value)

    async def _read_records(self) -> list[RawRecord]:
        return await scan_system_class(self._client, self._class.name)

    async def _write(self, operations: Sequence[Operation]) -> Sequence[WrittenRecord]:
        """Commit a transaction. Its first operation is on a document of this class."""
        return await self._client.raw.write(SYSTEM, operations)

    def _decode_record(self, record: RawRecord) -> Value:
        return self._class.decode(record.document())

    def _build_create(self, value: Value) -> Operation:
        return records.create({"@class": self._class.name, **self._class.encode(value)}, class_name=self._class.name)


class CachedDocumentStore[Value](DocumentStore[Value]):
    """A store that reads from the client's `SystemCache`, which explains how recent a read is."""

    _needs_majority = False

    def __init__(self, client: DaemonClient, document_class: DocumentClass[Value]) -> None:
        super().__init__(client, document_class)
        self._cache = client.system
        self._cache.add_class(document_class.name)

    async def _read_records(self) -> list[RawRecord]:
        return await self._cache.read_records(self._class.name, needs_majority=self._needs_majority)

    async def put_all(
        self, changes: Sequence[DocumentChange[Value]], removals: Sequence[StoredDocument[Value]] = ()
    ) -> None:
        """Write several documents in one transaction. The cache learns of all but the first when it is validated."""
        await super().put_all(changes, removals)
        self._cache.invalidate()

    async def _write(self, operations: Sequence[Operation]) -> Sequence[WrittenRecord]:
        try:
            written = await super()._write(operations)
        except BaseException:
            self._cache.invalidate()
            raise
        rid = written[0].rid
        body = operations[0].create.body or operations[0].update.body
        record = RawRecord(rid, written[0].version, RecordKind.DOCUMENT, body) if body else None
        self._cache.record_write(self._class.name, rid, record)
        return written


class ConfirmedDocumentStore[Value](CachedDocumentStore[Value]):
    """A store that never returns what only one replica has reported. Reads can raise NoMajorityAgrees.

    Use it where a wrong read would do lasting harm. For example, if a damaged replica omitted a policy, the coordinator
    would delete the change log.
    """

    _needs_majority = True


async def retry_on_conflict[Value](read_and_write: Callable[[], Awaitable[Value]]) -> Value:
    """Run a read-modify-write operation, retrying it on write conflicts. Raise the conflict if all retries fail."""
    for _ in range(_CONFLICT_RETRIES):
        with contextlib.suppress(DuplicateKey, StaleVersion, UnknownRecord):
            return await read_and_write()
    return await read_and_write()


async def _ensure_class(client: AsyncClient, name: str, *, key: str) -> None:
    """Create the system database, and a class with the unique field `key`, if they are missing.

    Several coordinators may do this at the same time.
    """
    try:
        database = await client.raw.get_definition(SYSTEM)
    except UnknownDatabase:
        await client.create_database(SYSTEM, exist_ok=True)
        database = await client.raw.get_definition(SYSTEM)
    if any(existing.name == name for existing in database.classes):
        return
    try:
        await client.raw.alter_schema(SYSTEM, build_document_class_changes(name, key))
    except InvalidSchemaChange:
        # Another coordinator may have created the class first.
        database = await client.raw.get_definition(SYSTEM)
        if not any(existing.name == name for existing in database.classes):
            raise
