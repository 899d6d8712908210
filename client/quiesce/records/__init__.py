"""The data model: record ids, documents with OrientDB's types, and write operations.

Start with `Record` and `operations.py`; `schema.py` models a database schema. A record's body is stored as JSON in
OrientDB's export format, so every type must survive a round trip through `encode_document` and `decode_document`.
Nothing in this package reads or writes a database.
"""

from quiesce.records.decoding import decode_document
from quiesce.records.encoding import encode_columns, encode_document, encode_key
from quiesce.records.json_text import to_json
from quiesce.records.operations import Key, create, create_blob, create_edge, delete, expect, expect_free_key, update
from quiesce.records.record import CommandResult, PropertyViolation, RawRecord, Record, RecordKind, Row
from quiesce.records.types import (
    RID,
    Byte,
    Custom,
    Document,
    EmbeddedSet,
    Float,
    Instant,
    LinkBag,
    LinkList,
    LinkMap,
    LinkSet,
    Long,
    Short,
)

__all__ = [
    "RID",
    "Byte",
    "CommandResult",
    "Custom",
    "Document",
    "EmbeddedSet",
    "Float",
    "Instant",
    "Key",
    "LinkBag",
    "LinkList",
    "LinkMap",
    "LinkSet",
    "Long",
    "PropertyViolation",
    "RawRecord",
    "Record",
    "RecordKind",
    "Row",
    "Short",
    "create",
    "create_blob",
    "create_edge",
    "decode_document",
    "delete",
    "encode_columns",
    "encode_document",
    "encode_key",
    "expect",
    "expect_free_key",
    "to_json",
    "update",
]
