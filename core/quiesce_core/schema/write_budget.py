"""The budget of work for one write or schema change, and the prices of what it does. See docs/decisions/0127.

A price follows from the request, the schema and the stored records alone. It never depends on a cache, a code path or a
clock, so all replicas refuse the same writes. The prices are replicated rules: a change needs a new level.

A unit takes one or two nanoseconds of processor time at most.
`make test-costly-requests` looks for work whose price is too low.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from typing import Any

from msgspec import Raw

from quiesce.errors import BatchTooLarge, InvalidDocument
from quiesce.indexing import MAX_ENTRIES, IndexPlan, InvalidKeyValue, KeyField, list_key_columns
from quiesce.limits import RECORD_KEYS_WORK, STORED_KEYS_WORK, WRITE_WORK
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, SchemaChange
from quiesce_core.schema.bodies import MAX_STRUCT_FIELDS, FieldReader
from quiesce_core.schema.constraints import Constraint

_OPERATION = 15_000
_REQUEST_BYTE = 10
_STORED_BYTE = 8
_TEMPORARY_LINK = 1_500
# This price bounds memory, not time: the leader holds each outcome until it has sent the answer.
_REPEATED_RECORD = 2_000
# A class is prepared once for each version of the schema. Each write pays, because a replica may have restarted.
_CLASS = 150_000
_DEFINITION_BYTE = 600
# A field in the decoder that is generated for a class. Its definition may take only a few bytes.
_DECODER_FIELD = 15_000
_ORDINARY_PREPARATION = 10_000_000
_CONSTRAINT = 500
_DATE_BOUNDS = 6_000
_MATCHED_CHARACTER = 20
# The values of a document that is decoded. The price of an operation covers the scalars of a smaller document.
_SMALL_DOCUMENT_BYTES = 1_024
_COLLECTION_TYPES = frozenset((list, dict, Raw))
_VALUE = 40
_CONTAINER = 200
_FRACTION = 300
_COMPARED_VALUE = 1_000
_LONG_NUMBER = b"0" * 64
_LONG_NUMBER_PART = 4_000
_RESPELLING_FACTOR = 3
_KEY = 3_500
_KEY_FIELD = 1_000
# In addition, because a key with several fields has no prepared encoder.
_COMPOSITE_KEY_FIELD = 3_500
# A unique key is looked up in the store. The price of an operation covers the first lookups.
_UNIQUE_LOOKUP = 8_000
_FREE_LOOKUPS = 3
_KEY_CHARACTER = 8
_FOLDED_CHARACTER = 200
_BASE64_CHARACTER = 30
_KEY_DIGIT = 400
# These key types are encoded digit by digit.
_DECIMAL_KEY_FIELD = 3_000
_DECIMAL_KEY_TYPES = ("DECIMAL", "ANY")
_LIST_ITEM = 300
_MAP_ITEM = 900
_EXPECTED_KEY_FIELD = 15_000
# A vertex or an edge that is searched for links or edited, in addition to the price of reading it.
_GRAPH_RECORD = 15_000
_GRAPH_BYTE = 18
_MERGED_LINK = 4_000
_LINK_CHANGE_BYTE = 20
_CHECKED_VERTEX = 70_000
# A field of a vertex whose name is looked up among the edge classes.
_EDGE_LABEL = 1_000
# The key of a vertex. The price of a field covers a short value.
_VERTEX_KEY_FIELD = 8_000
_SHORT_KEY_BYTES = 48
# The parts of a definition. Each schema change checks, copies and stores all of them.
_DEFINED_NAME = 18_000
_DEFINED_PROPERTY = 14_000
_DEFINED_CLASS = 40_000
_DEFINED_BYTE = 60
_DEFINED_FOLDED_CHARACTER = 2_000
# A search through a definition costs this part of its price.
_SEARCH_DIVISOR = 8
_SEARCHING_CHANGES = ("drop_class", "drop_property", "drop_index", "alter_class", "alter_property")
_SEARCHED_NAME = 500
# Stored records that a schema change adds to an index or removes from it, and each of their record clusters.
_INDEXED_RECORD = 4_000
_INDEXED_CLUSTER = 100_000
# After this translation, `0.` begins a fraction or an exponent, and `[` begins a list or a map.
_VALUE_MARKS = bytes.maketrans(b"123456789eE{", b"000000000..[")


class WriteBudget:
    """Adds up the work of one write. The caller pays before it does the work, except for the read of a record.

    If it is not `enforced`, it only counts. The default `limit` is that of a write.

    Raises:
        BatchTooLarge: from each method, as soon as a write with several operations has passed the budget.
    """

    __slots__ = ("_enforced", "_limit", "_operations", "_paid_classes", "_preparation", "spent")

    def __init__(self, *, enforced: bool, limit: int | None = None) -> None:
        self._limit = WRITE_WORK if limit is None else limit
        self._enforced = enforced
        self._operations = 0
        self._paid_classes: set[ClassPrices] = set()
        self._preparation = self.spent = 0

    @property
    def recurring_work(self) -> int:
        """The work so far, without the preparation of ordinary classes. Thousands of small writes share that."""
        return self.spent - min(self._preparation, _ORDINARY_PREPARATION)

    def pay_for_request(self, operations: int, request_bytes: int) -> None:
        """Pay for the operations and the bytes of a request. The limits of a request keep this below the budget."""
        self._operations += operations
        self.spent += operations * _OPERATION + request_bytes * _REQUEST_BYTE

    def pay_for_fill(self, records: int) -> None:
        """Pay for a fill, in which each record counts as an operation."""
        self.pay_for_request(max(records - 1, 0), 0)

    def pay_for_class(self, prices: ClassPrices) -> None:
        """Pay for the preparation of a class, once in each write."""
        if prices not in self._paid_classes:
            self._paid_classes.add(prices)
            self._preparation += prices.preparation
            self._pay(prices.preparation)

    def pay_for_stored_record(self, body_bytes: int) -> None:
        """Pay for a record that was read, also if an earlier operation has written it."""
        self._pay(body_bytes * _STORED_BYTE)

    def pay_for_temporary_links(self, body: bytes) -> None:
        """Pay for the replacement of temporary ids in a document."""
        self._pay(body.count(b":-") * _TEMPORARY_LINK)

    def pay_for_document(self, body: bytes) -> None:
        """Pay for the decoding of a document. Characters in strings count as well, because that is much faster."""
        if len(body) > _SMALL_DOCUMENT_BYTES:
            self._pay(_price_values(body))

    def read_values(self, read_fields: FieldReader, body: bytes) -> tuple[Any, ...]:
        """Decode the fields that a class needs, and pay for that. A small document pays only if they have items."""
        self.pay_for_document(body)
        values = read_fields(body)[1]
        if len(body) <= _SMALL_DOCUMENT_BYTES and not _COLLECTION_TYPES.isdisjoint(map(type, values)):
            self._pay(_price_values(body))
        return values

    def pay_for_respelling(self, name: str, texts: bytes) -> None:
        """Pay for the comparison of two spellings of a read-only list or map.

        Raises:
            InvalidDocument: this alone exceeds the budget.
        """
        price = _price_values(texts) * _RESPELLING_FACTOR
        if price > self._limit and self._enforced:
            detail = "it is read-only, and too large to compare item by item. Send its stored text unchanged"
            raise InvalidDocument(where=f"property `{name}`", detail=detail)
        self._pay(price)

    def pay_for_comparison(self, values: int) -> None:
        """Pay for naming the changed fields. That has its own limit, so the change log never causes a refusal here."""
        self.spent += values * _COMPARED_VALUE

    def pay_for_constraints(self, prices: ClassPrices, values: tuple[Any, ...]) -> None:
        """Pay for the check of a document's values."""
        self._pay(prices.price_constraints(values))

    def pay_for_keys(self, prices: ClassPrices, values: tuple[Any, ...], location: str, *, stored_before: bool) -> None:
        """Pay for the keys of a record in all indexes of its class. `stored_before`: it has or had these values.

        Raises:
            InvalidDocument: the record alone has too many keys. The error names it with the text `location`.
        """
        limit = STORED_KEYS_WORK if stored_before else RECORD_KEYS_WORK
        price = prices.price_keys(values, limit)
        if price > limit and self._enforced:
            # Counting so many keys was work, too. It must use up the credit of the user.
            self.spent += price
            remedy = "Drop some indexes of its class" if stored_before else "Index fewer items, or use fewer indexes"
            raise InvalidDocument(
                where=location, detail=f"its index keys need more than {limit} units of work. {remedy}"
            )
        self._pay(price)

    def pay_for_free_key(self, index: IndexPlan, key_json: bytes) -> None:
        """Pay for the expectation that a key is free."""
        self._pay(len(index.fields) * _EXPECTED_KEY_FIELD + len(key_json) * _KEY_DIGIT)

    def pay_for_graph_record(self, body_bytes: int, count: int = 1) -> None:
        """Pay for reading a vertex or an edge, and for one pass over its links. For several, pass their total size."""
        self._pay(count * _GRAPH_RECORD + body_bytes * (_STORED_BYTE + _GRAPH_BYTE))

    def pay_for_edge_field_check(self) -> None:
        """Pay for a vertex whose changed links have a constraint or an index."""
        self._pay(_CHECKED_VERTEX)

    def pay_for_link_change(self, change_bytes: int) -> None:
        """Pay for the description of added and removed links. This also bounds its size in the change log."""
        self._pay(change_bytes * _LINK_CHANGE_BYTE)

    def pay_for_unlink(self, links: int) -> None:
        """Pay for the links of an Unlink. Each counts as an operation, because it may change another vertex."""
        self._operations += links
        self._pay(links * _OPERATION)

    def pay_for_merged_links(self, links: int) -> None:
        """Pay for the links of a VertexMerge."""
        self._pay(links * _MERGED_LINK)

    def pay_for_field_comparison(self, bodies: bytes) -> None:
        """Pay for splitting documents into their fields and type entries. The links in a bag are not decoded."""
        # A link follows a comma directly. A field whose name begins like a link still has a colon after that name.
        name_ends = sum(bodies.count(bytes([before]) + b":") for before in b'" \t\r\n')
        self._pay((bodies.count(b",") - bodies.count(b',"#') + name_ends) * _COMPARED_VALUE + len(bodies) * _GRAPH_BYTE)

    def pay_for_edge_label(self, field_name: str) -> None:
        """Pay for finding out whether a field is named after an edge class."""
        self._pay(_EDGE_LABEL + (0 if field_name.isascii() else len(field_name) * _FOLDED_CHARACTER))

    def pay_for_vertex_keys(self, index: IndexPlan, json_keys: Collection[bytes]) -> None:
        """Pay for finding vertices by their unique keys."""
        excess_bytes = sum(size - _SHORT_KEY_BYTES for size in map(len, json_keys) if size > _SHORT_KEY_BYTES)
        self._pay(len(json_keys) * len(index.fields) * _VERTEX_KEY_FIELD + excess_bytes * _KEY_DIGIT)

    def pay_for_schema_changes(self, database: Database, changes: Sequence[SchemaChange]) -> None:
        """Pay for the changes of a definition, each of which counts as an operation."""
        self._operations += len(changes)
        for change in changes:
            self._pay(_price_schema_change(change))
        if searches := sum(change.WhichOneof("change") in _SEARCHING_CHANGES for change in changes):
            self._pay(searches * (price_definition(database) + self.spent) // _SEARCH_DIVISOR)

    def pay_for_search(self, names: int) -> None:
        """Pay for a search among names or ids of a definition."""
        self._pay(names * _SEARCHED_NAME)

    def pay_for_indexing(self, index: IndexPlan, clusters: int, records: int) -> None:
        """Pay for a pass of an index over stored records, without their bytes and keys."""
        self._pay(clusters * (_INDEXED_CLUSTER + _price_key(index)) + records * _INDEXED_RECORD)

    def _pay(self, price: int) -> None:
        self.spent += price
        if self.spent > self._limit and self._operations > 1 and self._enforced:
            raise BatchTooLarge(size=self.spent, unit="units of work", limit=self._limit)


class ClassPrices:
    """The prices of a class. `definition_bytes` is the size of its definition, with its super-classes and indexes."""

    def __init__(
        self,
        definition_bytes: int,
        indexes: Sequence[IndexPlan],
        constraints: Sequence[Constraint],
        field_positions: Mapping[str, int],
    ) -> None:
        decoder_price = min(len(field_positions), MAX_STRUCT_FIELDS) * _DECODER_FIELD
        self.preparation = _CLASS + decoder_price + definition_bytes * _DEFINITION_BYTE
        self._field_positions = field_positions
        self._constraints_price = sum(
            _DATE_BOUNDS if constraint.has_date_bounds else _CONSTRAINT for constraint in constraints
        )
        self._matched_positions = [
            field_positions[constraint.name] for constraint in constraints if constraint.pattern is not None
        ]
        self._list_indexes = [index for index in indexes if index.list_fields]
        # The other indexes have at most one key for each record, so only the length of their values is unknown.
        single_indexes = [index for index in indexes if not index.list_fields]
        composite_fields = sum(len(index.fields) for index in single_indexes if len(index.fields) > 1)
        self._single_keys_price = sum(map(_price_key, single_indexes)) + composite_fields * _COMPOSITE_KEY_FIELD
        lookups = sum(index.unique for index in single_indexes)
        self._single_keys_price += max(lookups - _FREE_LOOKUPS, 0) * _UNIQUE_LOOKUP
        self._single_fields = Counter(
            (field_positions[name], field)
            for index in single_indexes
            for name, field in zip(index.names, index.fields, strict=True)
        ).items()

    def price_constraints(self, values: tuple[Any, ...]) -> int:
        """Return the price of the check of a document's values."""
        price = self._constraints_price
        for position in self._matched_positions:
            if type(value := values[position]) is str:
                price += len(value) * _MATCHED_CHARACTER
        return price

    def price_keys(self, values: tuple[Any, ...], limit: int) -> int:
        """Return the price of a record's keys in all indexes. Stop as soon as it is above `limit`."""
        price = self._single_keys_price
        for (position, field), count in self._single_fields:
            price += count * _price_key_value(values[position], field)
        for index in self._list_indexes:
            if price > limit:
                break
            price += self._price_list_keys(index, values)
        return price

    def _price_list_keys(self, index: IndexPlan, values: tuple[Any, ...]) -> int:
        """Return the price of a record's keys in an index by item. Items that a list repeats count each time."""
        price = _price_key(index)
        for name in index.names:
            if isinstance(value := values[self._field_positions[name]], list | dict):
                price += len(value) * (_LIST_ITEM if type(value) is list else _MAP_ITEM)
        try:
            columns = list_key_columns(index, values, self._field_positions)
        except InvalidKeyValue:
            return price
        key_count = math.prod(map(len, columns))
        if not 0 < key_count <= MAX_ENTRIES:
            # No key is made.
            return price
        for column, field in zip(columns, index.fields, strict=True):
            price += key_count // len(column) * sum(_price_key_value(item, field) for item in column)
        return price + key_count * _price_key(index)


def price_repeated_outcome(records: int) -> int:
    """Return the price of the outcome that a session has kept. Twenty bytes can ask for one with 10,000 records."""
    return records * _REPEATED_RECORD


def price_definition(database: Database) -> int:
    """Return the work that the size of a definition adds to each of its changes."""
    return (
        sum(_price_name(cluster.name) for cluster in database.clusters)
        + sum(map(_price_class, database.classes))
        + sum(map(_price_index, database.indexes))
        + len(database.preserved) * _DEFINED_NAME
    )


def _price_schema_change(change: SchemaChange) -> int:
    """A new part costs as much as in the definition, so that one request of a recovery can create all of its kind."""
    if change.HasField("create_index"):
        return _price_index(change.create_index)
    if change.HasField("create_class") or change.HasField("alter_class"):
        definition = change.create_class if change.HasField("create_class") else change.alter_class.definition
        needs_cluster = not (definition.abstract or definition.cluster_ids)
        return _price_class(definition) + needs_cluster * _price_name(definition.name)
    return _DEFINED_PROPERTY if change.HasField("create_property") else _price_name(change.create_cluster.name)


def _price_class(definition: ClassDefinition) -> int:
    names_price = _DEFINED_CLASS + _price_name(definition.name) + sum(map(_price_name, definition.super_classes))
    return names_price + len(definition.properties) * _DEFINED_PROPERTY + definition.ByteSize() * _DEFINED_BYTE


def _price_index(index: IndexDefinition) -> int:
    # The square keeps an index below 500 fields, because a build compares each of them with each name in a record.
    fields_price = len(index.fields) * _DEFINED_NAME + len(index.fields) ** 2 * _KEY
    return _price_name(index.class_name) + fields_price + index.ByteSize() * _DEFINED_BYTE


def _price_name(name: str) -> int:
    return _DEFINED_NAME + (0 if name.isascii() else len(name) * _DEFINED_FOLDED_CHARACTER)


def _price_values(text: bytes) -> int:
    count = text.translate(_VALUE_MARKS).count
    return (
        count(b",") * _VALUE
        + count(b"[") * _CONTAINER
        + count(b"0.") * _FRACTION
        + count(_LONG_NUMBER) * _LONG_NUMBER_PART
    )


def _price_key(index: IndexPlan) -> int:
    return _KEY + sum(map(_price_key_field, index.fields))


def _price_key_field(field: KeyField) -> int:
    return _DECIMAL_KEY_FIELD if field.key_type in _DECIMAL_KEY_TYPES else _KEY_FIELD


def _price_key_value(value: Any, field: KeyField) -> int:
    """Return the price of a value's length. The key does not show it: a long number may have a short key."""
    kind = type(value)
    if kind is str and field.key_type == "BINARY":
        return len(value) * _BASE64_CHARACTER
    if kind is str:
        return len(value) * (_FOLDED_CHARACTER if field.case_insensitive and not value.isascii() else _KEY_CHARACTER)
    if kind is int:
        return 0 if (bits := value.bit_length()) <= 64 else bits // 3 * _KEY_DIGIT
    return len(str(value)) * _KEY_DIGIT if kind is Decimal else 0
