"""Documents of one class in the system database. A write fails if another process has changed the document since.

All state of the coordinator is stored there, so another coordinator can continue after a crash.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec
import structlog

from quiesce import reasons, records
from quiesce.client import AsyncClient
from quiesce.client.raw import unpack_records
from quiesce.errors import (
    DuplicateKey,
    InvalidSchemaChange,
    OutcomeUnknown,
    QuiesceError,
    StaleVersion,
    UnknownClass,
    UnknownDatabase,
    UnknownRecord,
    wrap_errors_after_change,
)
from quiesce.records import RID, RawRecord
from quiesce.v1.records_pb2 import Operation
from quiesce_core.schema.system import SYSTEM, build_document_class_changes
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.majority import MAX_COMPARISONS, compute_sequence_digest

log = structlog.get_logger()

Value = TypeVar("Value")
_CONFLICT_RETRIES = 5
_LOST_WRITE = "A write got no answer, and may have been applied"


@dataclass(slots=True)
class StoredDocument(Generic[Value]):
    """A document: its record id, the last version read, and the decoded value."""

    rid: RID
    version: int
    value: Value
    # A value whose write got no answer, so it may or may not be stored.
    unconfirmed_value: Value | None = None


@dataclass(frozen=True, slots=True)
class DocumentClass(Generic[Value]):
    """A class of documents.

    Args:
        name: the name of the class.
        key: the field with unique values.
        encode: returns the fields of a document.
        decode: returns the value of a document. Raises QuiesceError, KeyError, TypeError or ValueError if it is
            malformed.
    """

    name: str
    key: str
    encode: Callable[[Value], dict[str, Any]]
    decode: Callable[[Mapping[str, Any]], Value]


def define_json_class(
    name: str, type_: type[Value], get_key: Callable[[Value], str], *, key: str = "id"
) -> DocumentClass[Value]:
    """Return a class whose documents contain the key, and the whole value as JSON in the field `name.lower()`.

    Coordinators of different versions read each other's documents: unknown fields are ignored, and missing fields get
    their defaults.
    """
    field = name.lower()
    return DocumentClass(
        name,
        key,
        encode=lambda value: {key: get_key(value), field: msgspec.json.encode(value).decode()},
        decode=lambda document: msgspec.json.decode(str(document[field]), type=type_),
    )


# The store of a second document, that document, and its new value. Both documents change in one transaction.
JointUpdate: TypeAlias = "tuple[DocumentStore[Value], StoredDocument[Value], Value]"


class DocumentStore(Generic[Value]):
    """Reads and writes the documents of one class."""

    def __init__(self, client: AsyncClient, document_class: DocumentClass[Value]) -> None:
        self._client = client
        self._class = document_class
        # The documents that the last `load_all` has left out: the reason for each key.
        self.unreadable: dict[str, str] = {}

    async def ensure_class(self) -> None:
        """Create the database and the class if they are missing. Several coordinators may do this at the same time."""
        await _ensure_class(self._client, self._class.name, key=self._class.key)

    async def create(self, value: Value, *, joint_update: JointUpdate[Any] | None = None) -> StoredDocument[Value]:
        """Write a new document. `joint_update` changes another document in the same transaction.

        Raises:
            DuplicateKey: a document with this key exists.
            StaleVersion, UnknownRecord: the other document was changed or removed.
        """
        operations = [records.create(self._encode_document(value), class_name=self._class.name)]
        if joint_update is not None:
            store, other_entry, other_value = joint_update
            operations.append(store.build_update(other_entry, other_value))
        try:
            written = await self._client.database(SYSTEM).write(operations)
        except OutcomeUnknown:
            # If the document was written, return it. Otherwise a job would exist that no coordinator runs.
            with wrap_errors_after_change(_LOST_WRITE):
                entries = await self.load_all()
            for entry in entries:
                if entry.value == value:
                    return entry
            raise
        if joint_update is not None:
            other_entry.version = written[1].version
            other_entry.value = other_value
        return StoredDocument(written[0].rid, written[0].version, value)

    async def update_jointly(
        self, entry: StoredDocument[Value], value: Value, joint_update: JointUpdate[Any]
    ) -> StoredDocument[Value]:
        """Change a document and another one in one transaction, and return the changed document.

        Raises:
            StaleVersion, UnknownRecord: one of the two was changed or removed.
        """
        store, other_entry, other_value = joint_update
        operations = [self.build_update(entry, value), store.build_update(other_entry, other_value)]
        written = await self._client.database(SYSTEM).write(operations)
        other_entry.version = written[1].version
        other_entry.value = other_value
        return StoredDocument(entry.rid, written[0].version, value)

    def build_update(self, entry: StoredDocument[Value], value: Value) -> Operation:
        """Return the operation that updates a document if its version has not changed."""
        return records.update(entry.rid, self._encode_document(value), expected_version=entry.version)

    async def compare_and_set(self, entry: StoredDocument[Value], value: Value) -> None:
        """Write a new value if the document has not changed since it was read.

        Raises:
            StaleVersion, UnknownRecord: another process has changed or removed the document.
        """
        try:
            version = (await self._client.database(SYSTEM).write([self.build_update(entry, value)]))[0].version
        except (OutcomeUnknown, StaleVersion) as error:
            # The stored value may come from this write, or from an earlier write that got no answer.
            unconfirmed_value = entry.unconfirmed_value
            if isinstance(error, OutcomeUnknown):
                entry.unconfirmed_value = value
            with wrap_errors_after_change(_LOST_WRITE, has_changed=isinstance(error, OutcomeUnknown)):
                record = (await self._client.database(SYSTEM).get([entry.rid])).get(entry.rid)
            if record is None or (stored_value := self._class.decode(record.document())) not in (
                value,
                unconfirmed_value,
            ):
                raise
            version = record.version
            if stored_value != value:
                entry.version = version
                entry.value = stored_value
                entry.unconfirmed_value = None
                await self.compare_and_set(entry, value)
                return
        entry.version = version
        entry.value = value
        entry.unconfirmed_value = None

    async def put(self, entry: StoredDocument[Value] | None, value: Value) -> None:
        """Create a document if `entry` is None, or update it if it differs. Raises the errors of these two."""
        if entry is None:
            await self.ensure_class()
            await self.create(value)
        elif value != entry.value:
            await self.compare_and_set(entry, value)

    async def remove(self, entry: StoredDocument[Value]) -> None:
        """Remove a document if it has not changed since it was read.

        Raises:
            StaleVersion, UnknownRecord: another process has changed or removed the document.
        """
        await self._client.database(SYSTEM).write([records.delete(entry.rid, expected_version=entry.version)])

    async def load_all(self) -> list[StoredDocument[Value]]:
        """Return all documents, in no order. Documents that cannot be decoded are logged and left out."""
        entries = []
        unreadable = {}
        for record in await self._read_records():
            try:
                entries.append(StoredDocument(record.rid, record.version, self._decode_record(record)))
            except (QuiesceError, KeyError, TypeError, ValueError) as error:
                log.warning("document cannot be read", of=self._class.name, rid=str(record.rid), error=str(error))
                with contextlib.suppress(QuiesceError):
                    unreadable[str(record.document().get(self._class.key))] = str(error)
        self.unreadable = unreadable
        return entries

    async def load_single(self) -> Value | None:
        """Return the value of a class that has one document at most."""
        return next((entry.value for entry in await self.load_all()), None)

    async def store_single(self, value: Value) -> None:
        """Write the only document of a class. Raises StaleVersion or DuplicateKey if another process does the same."""
        await self.put(next(iter(await self.load_all()), None), value)

    async def _read_records(self) -> list[RawRecord]:
        try:
            batches = self._client.raw.scan_packed(SYSTEM, class_name=self._class.name)
            return [record async for batch in batches for record in unpack_records(batch)]
        except (UnknownDatabase, UnknownClass):
            return []

    def _decode_record(self, record: RawRecord) -> Value:
        return self._class.decode(record.document())

    def _encode_document(self, value: Value) -> dict[str, Any]:
        return {"@class": self._class.name, **self._class.encode(value)}


class ConfirmedDocumentStore(DocumentStore[Value]):
    """A store whose reads a majority of the replicas confirms. They may raise NoMajorityAgrees.

    Use it if a wrong read would do lasting harm. For example, a missing policy would delete the change log.
    """

    def __init__(self, client: DaemonClient, document_class: DocumentClass[Value]) -> None:
        super().__init__(client, document_class)
        self._admin = client.admin

    async def _read_records(self) -> list[RawRecord]:
        # The client sends its scans to the nodes in turn.
        for _ in range(MAX_COMPARISONS):
            scanned_records = await super()._read_records()
            digest = compute_sequence_digest(record.body for record in scanned_records)
            if digest == await self._admin.get_documents_digest(self._class.name):
                return scanned_records
        raise reasons.no_majority_agrees(subject=f"the coordinator's documents of class {self._class.name}")


async def retry_on_conflict(read_and_write: Callable[[], Awaitable[Value]]) -> Value:
    """Repeat a change if another writer has created, changed or removed its document. The last conflict is raised."""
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
        database = await client.raw.get_definition(SYSTEM)
        if not any(existing.name == name for existing in database.classes):
            raise
