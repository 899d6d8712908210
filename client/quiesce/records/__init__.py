"""The data model: record ids, documents with OrientDB's types, and write operations.

Start with `Record` and `operations.py`; `schema.py` models a database schema. A record's body is stored as JSON in
OrientDB's export format, so every type must survive a round trip through `encode_document` and `decode_document`.
Nothing in this package reads or writes a database.

Python types map to OrientDB types as follows:

* `bool`, `str`, `None`: BOOLEAN, STRING, null
* `int`: INTEGER, or LONG above 32 bits
* `Byte`, `Short`, `Long`: BYTE, SHORT, LONG
* `float`, `Float`: DOUBLE, FLOAT
* `decimal.Decimal`: DECIMAL, with all digits
* `datetime` with a time zone: DATETIME, in milliseconds
* `date`: DATE
* `Instant(milliseconds)`: DATETIME outside the years 1 to 9999
* `bytes`: BINARY
* `RID`: LINK
* a list, set or dict that contains only `RID` values: LINKLIST, LINKSET or LINKMAP. These are read back as `LinkList`,
  `LinkSet` and `LinkMap`. Use the same classes to write an empty collection of links.
* `LinkBag`: LINKBAG
* `list`, `tuple`: EMBEDDEDLIST
* `set`: EMBEDDEDSET
* `dict`: EMBEDDEDMAP
* a nested `Document`: EMBEDDED
* `Custom`: CUSTOM, kept as bytes

You can also use the following Python types in documents, SQL parameters and index keys. The client converts these
values before storing them, so their original type is not preserved. For example, a `uuid.UUID` is read back as a
string.

* `uuid.UUID`: STRING
* `enum.Enum`: its `value`
* a `Record`: a LINK to the record; to embed a copy, use `record.document()`
* NumPy's numbers, booleans and strings: the equal Python value
* a NumPy array, `pandas.Series`: a list
* `pandas.Timestamp` with a time zone: DATETIME
* `numpy.datetime64` in days: DATE
* `pandas.NA`, `NaT`: null
"""

from quiesce.records.decoding import decode_document
from quiesce.records.encoding import encode_columns, encode_document, encode_key
from quiesce.records.json_text import to_json
from quiesce.records.operations import Key, create, create_blob, create_edge, delete, expect, expect_free_key, update
from quiesce.records.record import CommandResult, RawRecord, Record, RecordKind, Row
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
