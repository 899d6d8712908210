"""The rows, records and statement results that applications receive, and `RawRecord`, the undecoded form."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Self, cast

from quiesce.errors import InvalidRequest, StaleVersion
from quiesce.records import arguments
from quiesce.records.dates import find_local_dates
from quiesce.records.decoding import decode_document
from quiesce.records.encoding import encode_document
from quiesce.records.normalization import normalize_value
from quiesce.records.schema import Schema
from quiesce.records.types import RID, Document, build_pydantic_hook
from quiesce.v1 import records_pb2

# The keys of a `Record` that the cluster assigns. They are not part of the body.
_ASSIGNED_KEYS = ("@rid", "@version")
# The `@type` of a blob in OrientDB's JSON.
_BLOB_TYPE = "b"


class RecordKind(IntEnum):
    """The kind of a record's body."""

    DOCUMENT = records_pb2.RECORD_KIND_DOCUMENT
    BLOB = records_pb2.RECORD_KIND_BLOB


class _FieldCache:
    """A slot for the decoded fields of a record. It is no dataclass field, so that serializers leave it out."""

    __slots__ = ("_fields",)
    _fields: Document


@dataclass(frozen=True, slots=True)
class RawRecord(_FieldCache, Mapping[str, Any]):
    """A record as it is stored. Its body is decoded only when a field is read.

    The servers and the SQL engine use this form to process many records. Applications receive a `Record`.
    """

    rid: RID
    version: int
    kind: RecordKind
    body: bytes

    @classmethod
    def from_proto(cls, message: records_pb2.Record | RawRecord) -> RawRecord:
        """Convert from the protocol message."""
        return cls(RID(message.cluster, message.position), message.version, RecordKind(message.kind), message.body)

    @property
    def cluster(self) -> int:
        """The id of the record cluster, as in the protocol message."""
        return self.rid.cluster

    @property
    def position(self) -> int:
        """The position in the record cluster, as in the protocol message."""
        return self.rid.position

    def document(self) -> Document:
        """Return a copy of the fields.

        Raises:
            InvalidRequest: the record is a blob; use `body` instead.
            InvalidDocument: the body is damaged.
        """
        _check_has_fields(self)
        return decode_document(self.body, where=str(self.rid))

    def decode(self) -> Record:
        """Decode the body into the `Record` that applications use. Raises InvalidDocument."""
        return Record.from_body(self.rid, self.version, self.kind, self.body)

    def __getitem__(self, name: str) -> Any:
        return self._get_cached_fields()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._get_cached_fields())

    def __len__(self) -> int:
        return len(self._get_cached_fields())

    def __bool__(self) -> bool:
        # Otherwise a record without fields would be falsy, and `if record:` would treat it as missing.
        return True

    def _get_cached_fields(self) -> Document:
        if not hasattr(self, "_fields"):
            object.__setattr__(self, "_fields", self.document())
        return self._fields


class Row(dict[str, Any]):
    """A row of a query result, as a `dict` of its columns. A row that contains a whole record is a `Record`.

    Rows and records also work with pandas, Polars, pydantic and FastAPI.

    Example:
        >>> [row] = shop.query("SELECT name, born FROM Person WHERE born < 1900")
        >>> row
        {'name': 'Ada', 'born': 1815}
    """

    __slots__ = ()
    __get_pydantic_core_schema__ = build_pydantic_hook(dict[str, Any])

    @property
    def rid(self) -> RID | None:
        """The column `@rid`, or None if the row has no such column."""
        return self.get("@rid")

    @property
    def version(self) -> int | None:
        """The column `@version`, or None if the row has no such column."""
        return self.get("@version")

    @property
    def class_name(self) -> str | None:
        """The value of `@class`, or None if there is none."""
        return self.get("@class")


class Record(Row):
    """A record: a `dict` with the keys `@rid`, `@version` and `@class`, followed by its fields.

    Modifying the dict does not change the database until you pass it to `update`. When used as a field value or an
    SQL parameter, a record becomes a link. A blob contains `"@type": "b"`, and its bytes under the key `value`.

    Example:
        >>> ada["name"], ada.class_name, ada.version
        ('Ada', 'Person', 1)
        >>> [selected] = shop.query("SELECT FROM Person WHERE name = 'Ada'")
        >>> selected == shop.get([ada["@rid"]])[ada.rid]
        True
    """

    # The body as received from the node. None for a record that was read with SQL.
    _body: bytes | None = None
    # The fields that `restore_dates` has replaced.
    _local_dates: dict[str, Any] | None = None

    @classmethod
    def from_fields(cls, rid: RID, version: int, kind: RecordKind, fields: Mapping[str, Any]) -> Self:
        """Build a record from decoded fields."""
        record = cls({"@rid": rid, "@version": version})
        if kind is RecordKind.BLOB:
            record["@type"] = _BLOB_TYPE
        record.update(fields)
        return record

    @classmethod
    def from_body(cls, rid: RID, version: int, kind: RecordKind, body: bytes) -> Self:
        """Decode a stored record. Raises InvalidDocument."""
        fields = {"value": body} if kind is RecordKind.BLOB else decode_document(body, where=rid)
        record = cls.from_fields(rid, version, kind, fields)
        record._body = body  # noqa: SLF001  its own class
        return record

    @classmethod
    def from_proto(cls, message: records_pb2.Record) -> Self:
        """Convert from the protocol message. Raises InvalidDocument."""
        return cls.from_body(RID.from_proto(message), message.version, RecordKind(message.kind), message.body)

    @property
    def rid(self) -> RID:
        """The id of the record."""
        return cast("RID", self["@rid"])

    @property
    def version(self) -> int:
        """The version that was read. Each update increases it."""
        return cast("int", self["@version"])

    @property
    def kind(self) -> RecordKind:
        """Whether the record is a document or a blob."""
        return RecordKind.BLOB if self.get("@type") == _BLOB_TYPE else RecordKind.DOCUMENT

    @property
    def body(self) -> bytes:
        """The content of a blob, or a document's typed JSON as stored. A record read with SQL is re-encoded."""
        if self.kind is RecordKind.BLOB:
            return cast("bytes", self["value"])
        return self._body or encode_document(remove_assigned_keys(self), where=self.rid)

    def document(self) -> Document:
        """Return the content of the record, for example to embed it in another record.

        Returns:
            A deep copy of the fields and `@class`, without `@rid` and `@version`.

        Raises:
            InvalidRequest: the record is a blob; use `body` instead.

        Example:
            >>> ada.document()
            {'@class': 'Person', 'name': 'Ada', 'born': 1815}
        """
        _check_has_fields(self)
        return Document(_copy_value(remove_assigned_keys(self)))


def restore_dates(record: Record, schema: Schema) -> Record:
    """Replace each local midnight in a DATE property with its `date`, in place. Return the record."""
    if local_dates := find_local_dates(record, schema):
        record.update(local_dates)
        record._local_dates = _copy_value(local_dates)  # noqa: SLF001  one module
    return record


def copy_restored_dates(source: Record, target: Record) -> Record:
    """Give `target` the dates that `restore_dates` found in `source`, which differs only in links. Return `target`."""
    if local_dates := source._local_dates:  # noqa: SLF001  one module
        target.update(_copy_value(local_dates))
        target._local_dates = local_dates  # noqa: SLF001
    return target


@dataclass(frozen=True, slots=True)
class PropertyViolation:
    """The stored records that violate a new or tightened constraint. `str` gives a warning for people.

    Attributes:
        property: the class and the property, such as `Item.price`.
        count: the number of records. It is 0 if a constraint could not be checked, and `detail` then says why.
        first_ids: the ids of the first ten records.
        detail: what is wrong with the first record.
    """

    property: str
    count: int
    first_ids: list[RID]
    detail: str

    def __str__(self) -> str:
        if not self.count:
            return f"Stored records may violate property {self.property}: {self.detail}."
        return (
            f"Property {self.property} is violated by {self.format_records()}. In {self.first_ids[0]}, {self.detail}."
        )

    def format_records(self) -> str:
        """Return the count and the first ids, such as `2 stored records (#6:0, #6:3)`."""
        more = ", ..." if self.count > len(self.first_ids) else ""
        return f"{self.count:,} stored record{'' if self.count == 1 else 's'} ({', '.join(self.first_ids)}{more})"


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a script, or of a statement that modifies data or the schema.

    Attributes:
        count: the number of records that were created, changed or deleted.
        records: the new records.
        rows: the rows produced by RETURN. For a script, the rows of its last statement.
        schema_changed: whether the schema was changed.
        batches: the number of atomic writes. If it is above 1, other clients and snapshots may have seen a partial
            result.
        statement_ids: the ids to use for undoing the changes. A script has one for each statement or transaction.
        violations: the stored records that violate a constraint which was added or tightened.

    Example:
        >>> result = shop.command("INSERT INTO Person SET name = 'Alan'")
        >>> result.count, result.records[0]["name"]
        (1, 'Alan')
    """

    count: int
    records: list[Record]
    rows: list[Row]
    schema_changed: bool
    batches: int
    statement_ids: list[int]
    violations: list[PropertyViolation] = field(default_factory=list)


def remove_assigned_keys(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy without `@rid` and `@version`, so that a record that was read can be written again."""
    fields = dict(document)
    for key in _ASSIGNED_KEYS:
        fields.pop(key, None)
    return fields


def find_read_version(document: Mapping[str, Any], rid: RID) -> int | None:
    """Return the version at which `document` was read from the record `rid`, or None if it does not say.

    The `@version` of a copy of another record says nothing about this record, so it is ignored.

    Raises:
        InvalidRequest: `@version` is not a version number.
    """
    version = normalize_value(document.get("@version"))
    if version is None:
        return None
    source = normalize_value(document.get("@rid"))
    if isinstance(source, str) and source.removeprefix("#") != rid.removeprefix("#"):
        return None
    # A DataFrame turns integers into floats if their column has a gap.
    if isinstance(version, float) and version.is_integer():
        version = int(version)
    if isinstance(version, bool) or not isinstance(version, int) or not 0 <= version < 1 << 64:
        raise arguments.build_argument_error("@version", "the integer version that was read", version)
    return int(version)


def check_read_version(document: Mapping[str, Any], rid: RID, stored_version: int) -> None:
    """Raise StaleVersion if `document` was read from the record `rid` at another version than the stored one."""
    read_version = find_read_version(document, rid)
    if read_version not in (None, stored_version):
        raise StaleVersion(rid=rid, actual=stored_version, expected=read_version)


def _check_has_fields(record: Record | RawRecord) -> None:
    if record.kind is RecordKind.BLOB:
        raise InvalidRequest(detail=f"record {record.rid} is a blob and has no fields; read `record.body` instead")


def _copy_value(value: Any) -> Any:
    # `copy.deepcopy` is much slower, and would overflow the stack on deeply nested documents.
    if isinstance(value, dict):
        return type(value)(zip(value, map(_copy_value, value.values()), strict=True))
    return type(value)(map(_copy_value, value)) if isinstance(value, list | set) else value
