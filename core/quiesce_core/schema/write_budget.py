"""Limits the work that a single write or schema change can cause on the replicas. See docs/decisions/0127.

Each step of a write has a "price" in units of work, which is charged to the write's `WriteBudget`. One unit is at most
one or two nanoseconds of CPU time. tests/robustness/costly_requests searches for work that is priced too low.

A price depends only on the request, the schema and the stored records, never on a cache, a code path or a clock. All
replicas therefore reject the same writes. For the same reason, changing a price requires a new cluster level.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from typing import Any

from msgspec import Raw

from quiesce.constraints import Constraint
from quiesce.errors import BatchTooLarge, InvalidDocument
from quiesce.indexing import MAX_ENTRIES, IndexPlan, InvalidKeyValue, KeyField, list_key_columns
from quiesce.limits import RECORD_KEYS_WORK, STORED_KEYS_WORK, WRITE_WORK
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, SchemaChange
from quiesce_core.schema.bodies import MAX_STRUCT_FIELDS, FieldReader

# Most constants below are the price of one occurrence of the thing that they are named after.
_OPERATION = 15_000
_REQUEST_BYTE = 10
_STORED_BYTE = 8
_TEMPORARY_LINK = 1_500
# This price bounds memory rather than time, because the leader holds each outcome until it has sent the response.
_REPEATED_RECORD = 2_000
# A class is compiled only when it changes. Every write pays anyway, because a restarted replica must recompile it.
_CLASS = 150_000
_DEFINITION_BYTE = 600
# A field in the decoder that is generated for a class. Its definition may take only a few bytes.
_DECODER_FIELD = 15_000
# Each read of a record visits every field of its class, even those that the record lacks. This only takes noticeable
# time if the class has too many fields for a generated decoder.
_GENERIC_DECODER_FIELD = 100
_ORDINARY_PREPARATION = 10_000_000
_CONSTRAINT = 500
_DATE_BOUNDS = 6_000
_MATCHED_CHARACTER = 20
# Decoding is priced per value. For a document up to this size, _OPERATION already covers the scalar values.
_SMALL_DOCUMENT_BYTES = 1_024
_COLLECTION_TYPES = frozenset((list, dict, Raw))
_VALUE = 40
_CONTAINER = 200
_FRACTION = 300
_COMPARED_VALUE = 1_000
_LONG_NUMBER = b"0" * 64
_LONG_NUMBER_PART = 4_000
_RESPELLING_FACTOR = 3
# A recheck builds two errors, and decodes each collection up to three times.
_RECHECK = 40_000
_RECHECK_FACTOR = 9
_KEY = 3_500
_KEY_FIELD = 1_000
# A surcharge, because composite keys have no precompiled encoder.
_COMPOSITE_KEY_FIELD = 3_500
# Each unique key is looked up in the store. _OPERATION covers the first _FREE_LOOKUPS lookups.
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
# Editing a vertex or an edge, or searching it for links, on top of the price of reading it.
_GRAPH_RECORD = 15_000
_GRAPH_BYTE = 18
_MERGED_LINK = 4_000
_LINK_CHANGE_BYTE = 20
_CHECKED_VERTEX = 70_000
# A field of a vertex whose name is looked up among the edge classes.
_EDGE_LABEL = 1_000
# Looking up a vertex by key. The price per field covers a key of up to _SHORT_KEY_BYTES.
_VERTEX_KEY_FIELD = 8_000
_SHORT_KEY_BYTES = 48
# The parts of a definition. Each schema change stores all of them, and compiles them if the node has restarted.
_DEFINED_NAME = 18_000
_DEFINED_PROPERTY = 14_000
_DEFINED_CLASS = 40_000
_DEFINED_BYTE = 60
_DEFINED_FOLDED_CHARACTER = 2_000
# Searching a database definition costs the definition's price divided by this number.
_SEARCH_DIVISOR = 8
_SEARCHING_CHANGES = ("drop_class", "drop_property", "drop_index", "alter_class", "alter_property")
_SEARCHED_NAME = 500
# Stored records that a schema change adds to an index or removes from it, and each of their record clusters.
_INDEXED_RECORD = 4_000
_INDEXED_CLUSTER = 100_000
# After this translation, `0.` begins a fraction or an exponent, and `[` begins a list or a map.
_VALUE_MARKS = bytes.maketrans(b"123456789eE{", b"000000000..[")


class WriteBudget:
    """Adds up the work of one write. Callers pay before doing the work, except that a read is paid afterwards.

    Unless it is `enforced`, the budget only counts. `limit` defaults to WRITE_WORK.

    Raises:
        BatchTooLarge: from the `pay_for_*` methods, as soon as a write with several operations exceeds the limit.
    """

    __slots__ = ("_enforced", "_limit", "_operations", "_paid_classes", "_preparation", "spent")

    def __init__(self, *, enforced: bool, limit: int | None = None) -> None:
        self._limit = WRITE_WORK if limit is None else limit
        self._enforced = enforced
        self._operations = 0
        self._paid_classes: set[ClassPrices] = set()
        self._preparation = 0
        self.spent = 0

    @property
    def recurring_work(self) -> int:
        """The work so far, minus the ordinary cost of compiling classes, which thousands of small writes share."""
        return self.spent - min(self._preparation, _ORDINARY_PREPARATION)

    def pay_for_request(self, operations: int, request_bytes: int) -> None:
        """Pay for a request's operations and bytes. The request size limits keep this within the budget."""
        self._operations += operations
        self.spent += operations * _OPERATION + request_bytes * _REQUEST_BYTE

    def pay_for_fill(self, records: int) -> None:
        """Pay for a bulk `Fill` operation, in which each record counts as an operation."""
        self.pay_for_request(max(records - 1, 0), 0)

    def pay_for_class(self, prices: ClassPrices) -> None:
        """Pay for compiling a class, once per write."""
        if prices not in self._paid_classes:
            self._paid_classes.add(prices)
            self._preparation += prices.preparation
            self._pay(prices.preparation)

    def pay_for_stored_record(self, body_bytes: int) -> None:
        """Pay for reading a record, even if an earlier operation of the same write produced it."""
        self._pay(body_bytes * _STORED_BYTE)

    def pay_for_temporary_links(self, body: bytes) -> None:
        """Pay for replacing the temporary ids in a document."""
        self._pay(body.count(b":-") * _TEMPORARY_LINK)

    def pay_for_document(self, body: bytes) -> None:
        """Pay for decoding a document. Punctuation inside strings is charged too, because skipping it is slow."""
        if len(body) > _SMALL_DOCUMENT_BYTES:
            self._pay(_price_values(body))

    def read_values(self, read_fields: FieldReader, body: bytes) -> tuple[Any, ...]:
        """Decode the fields that a class needs, and pay for it. A few scalars from a small document are free."""
        self.pay_for_document(body)
        _, values = read_fields(body)
        if len(values) > MAX_STRUCT_FIELDS:
            self._pay(len(values) * _GENERIC_DECODER_FIELD)
        if len(body) <= _SMALL_DOCUMENT_BYTES and not _COLLECTION_TYPES.isdisjoint(map(type, values)):
            self._pay(_price_values(body))
        return values

    def pay_for_respelling(self, name: str, texts: bytes) -> None:
        """Pay for decoding a read-only list or map whose JSON changed, to see whether its value is still equal.

        Raises:
            InvalidDocument: this alone exceeds the budget.
        """
        price = _price_values(texts) * _RESPELLING_FACTOR
        if price > self._limit and self._enforced:
            detail = "it is read-only, and too large to compare item by item. Send its stored JSON unchanged"
            raise InvalidDocument(where=f"property `{name}`", detail=detail)
        self._pay(price)

    def pay_for_recheck(self, texts: bytes) -> None:
        """Pay for finding out whether an invalid value is only another spelling of the stored one."""
        self._pay(_RECHECK + _price_values(texts) * _RECHECK_FACTOR)

    def pay_for_comparison(self, values: int) -> None:
        """Pay for listing the changed fields in the change log. That has its own limit, so this never raises."""
        self.spent += values * _COMPARED_VALUE

    def pay_for_constraints(self, prices: ClassPrices, values: tuple[Any, ...]) -> None:
        """Pay for checking a document's values against its constraints."""
        self._pay(prices.price_constraints(values))

    def pay_for_keys(self, prices: ClassPrices, values: tuple[Any, ...], location: str, *, stored_before: bool) -> None:
        """Pay for a record's keys in all indexes of its class.

        Set `stored_before` if the record is or was stored with these values, to apply the limit for stored records.

        Raises:
            InvalidDocument: this record alone has too many keys. The error refers to it as `location`.
        """
        limit = STORED_KEYS_WORK if stored_before else RECORD_KEYS_WORK
        price = prices.price_keys(values, limit)
        if price > limit and self._enforced:
            # Counting the keys was work too, so it must still be charged to the user.
            self.spent += price
            remedy = "Drop some indexes of its class" if stored_before else "Index fewer items, or use fewer indexes"
            raise InvalidDocument(
                where=location, detail=f"its index keys need more than {limit} units of work. {remedy}"
            )
        self._pay(price)

    def pay_for_free_key(self, index: IndexPlan, key_json: bytes) -> None:
        """Pay for checking that a unique key is not in use."""
        self._pay(len(index.fields) * _EXPECTED_KEY_FIELD + len(key_json) * _KEY_DIGIT)

    def pay_for_twin_keys(self, count: int) -> None:
        """Pay for looking up the twins of one unique key. Only a key with several DATEs has more than a few."""
        self._pay(max(0, count - _FREE_LOOKUPS) * _UNIQUE_LOOKUP)

    def pay_for_graph_record(self, body_bytes: int, count: int = 1) -> None:
        """Pay for reading `count` vertices or edges of `body_bytes` in total, and for one pass over their links."""
        self._pay(count * _GRAPH_RECORD + body_bytes * (_STORED_BYTE + _GRAPH_BYTE))

    def pay_for_edge_field_check(self) -> None:
        """Pay for a vertex whose changed links have a constraint or an index."""
        self._pay(_CHECKED_VERTEX)

    def pay_for_link_change(self, change_bytes: int) -> None:
        """Pay for recording added and removed links. This also bounds their size in the change log."""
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
        # Count the commas, except those between links (`,"#`). Also count the colons that end a field name, so that a
        # field whose name looks like a link is still charged.
        separators = bodies.count(b",") - bodies.count(b',"#')
        name_ends = sum(bodies.count(bytes([before]) + b":") for before in b'" \t\r\n')
        self._pay((separators + name_ends) * _COMPARED_VALUE + len(bodies) * _GRAPH_BYTE)

    def pay_for_edge_label(self, field_name: str) -> None:
        """Pay for finding out whether a field is named after an edge class."""
        case_folding_price = 0 if field_name.isascii() else len(field_name) * _FOLDED_CHARACTER
        self._pay(_EDGE_LABEL + case_folding_price)

    def pay_for_vertex_keys(self, index: IndexPlan, json_keys: Collection[bytes]) -> None:
        """Pay for finding vertices by their unique keys."""
        excess_bytes = sum(size - _SHORT_KEY_BYTES for size in map(len, json_keys) if size > _SHORT_KEY_BYTES)
        self._pay(len(json_keys) * len(index.fields) * _VERTEX_KEY_FIELD + excess_bytes * _KEY_DIGIT)

    def pay_for_schema_changes(self, definition_price: int, changes: Sequence[SchemaChange]) -> None:
        """Pay for changes to a definition that has the given price. Each change counts as an operation."""
        self._operations += len(changes)
        for change in changes:
            self._pay(_price_schema_change(change))
        if searches := sum(change.WhichOneof("change") in _SEARCHING_CHANGES for change in changes):
            self._pay(searches * (definition_price + self.spent) // _SEARCH_DIVISOR)

    def pay_for_search(self, names: int) -> None:
        """Pay for searching the given number of names or ids in a definition."""
        self._pay(names * _SEARCHED_NAME)

    def pay_for_indexing(self, index: IndexPlan, clusters: int, records: int) -> None:
        """Pay for scanning stored records to update an index. Their bytes and keys are paid for separately."""
        self._pay(clusters * (_INDEXED_CLUSTER + _price_key(index)) + records * _INDEXED_RECORD)

    def _pay(self, price: int) -> None:
        self.spent += price
        if self.spent > self._limit and self._operations > 1 and self._enforced:
            raise BatchTooLarge(size=self.spent, unit="units of work", limit=self._limit)


class ClassPrices:
    """Computes the price, in units of work, of checking and indexing a record of one class."""

    def __init__(
        self,
        definition_bytes: int,
        indexes: Sequence[IndexPlan],
        constraints: Sequence[Constraint],
        field_positions: Mapping[str, int],
    ) -> None:
        """Precompute the cost of writing a record of one class, as far as it does not depend on the record's values.

        A "price" is a deterministic estimate of CPU time, which lets all replicas reject the same expensive writes.
        The constants are unit prices. For each record, `price_constraints` and `price_keys` start from the fixed
        prices computed here, and add a price for the values of the fields and indexes that are collected here.

        `definition_bytes` is the size of the class definition, including its superclasses and indexes.
        `field_positions` maps each field name to its index in the `values` that the other methods receive.
        """
        decoder_price = min(len(field_positions), MAX_STRUCT_FIELDS) * _DECODER_FIELD
        # The price of compiling the class, which each write pays once.
        self.preparation = _CLASS + decoder_price + definition_bytes * _DEFINITION_BYTE
        self._field_positions = field_positions

        self._constraints_price = sum(
            _DATE_BOUNDS if constraint.has_date_bounds else _CONSTRAINT for constraint in constraints
        )
        # The fields that are matched against a regexp, which is priced by the length of the value.
        self._regexp_field_positions = [
            field_positions[constraint.name] for constraint in constraints if constraint.pattern is not None
        ]

        # An index on collection items has one key per item, so it is priced for each record.
        self._list_indexes = [index for index in indexes if index.list_fields]
        # Any other index has at most one key per record, so only the length of the values is unknown.
        single_indexes = [index for index in indexes if not index.list_fields]
        composite_fields = sum(len(index.fields) for index in single_indexes if len(index.fields) > 1)
        self._single_keys_price = sum(map(_price_key, single_indexes)) + composite_fields * _COMPOSITE_KEY_FIELD
        # Each unique key is looked up in the store. The base price of an operation covers the first few lookups.
        lookups = sum(index.unique for index in single_indexes)
        self._single_keys_price += max(lookups - _FREE_LOOKUPS, 0) * _UNIQUE_LOOKUP
        # A value is charged once per index that uses it. Each item is ((position, key field), number of indexes).
        self._key_field_counts = Counter(
            (field_positions[name], field)
            for index in single_indexes
            for name, field in zip(index.names, index.fields, strict=True)
        ).items()

    def price_constraints(self, values: tuple[Any, ...]) -> int:
        """Return the price of checking a document's values."""
        price = self._constraints_price
        for position in self._regexp_field_positions:
            value = values[position]
            if type(value) is str:
                price += len(value) * _MATCHED_CHARACTER
        return price

    def price_keys(self, values: tuple[Any, ...], limit: int) -> int:
        """Return the price of a record's keys in all indexes. Stop as soon as it is above `limit`."""
        price = self._single_keys_price
        for (position, field), count in self._key_field_counts:
            price += count * _price_key_value(values[position], field)
        for index in self._list_indexes:
            if price > limit:
                break
            price += self._price_list_keys(index, values)
        return price

    def _price_list_keys(self, index: IndexPlan, values: tuple[Any, ...]) -> int:
        """Return the price of a record's keys in an index on collection items. Repeated items count each time."""
        price = _price_key(index)
        for name in index.names:
            value = values[self._field_positions[name]]
            if isinstance(value, list | dict):
                price += len(value) * (_LIST_ITEM if type(value) is list else _MAP_ITEM)
        try:
            columns = list_key_columns(index, values, self._field_positions)
        except InvalidKeyValue:
            return price

        # A column lists the values of one index field, and each combination of values is a key.
        key_count = math.prod(map(len, columns))
        if not 0 < key_count <= MAX_ENTRIES:
            # No keys will be built.
            return price
        for column, field in zip(columns, index.fields, strict=True):
            keys_per_item = key_count // len(column)
            price += keys_per_item * sum(_price_key_value(item, field) for item in column)
        return price + key_count * _price_key(index)


def price_repeated_outcome(records: int) -> int:
    """Return the price of resending a session's saved outcome. A 20-byte retry can return 10,000 records."""
    return records * _REPEATED_RECORD


def price_sections(database: Database) -> int:
    """Return what the preserved sections add to the price of a definition."""
    return len(database.preserved) * _DEFINED_NAME


def _price_schema_change(change: SchemaChange) -> int:
    """Charge only what the change adds to the price of the definition.

    A recovery can therefore create all classes, or all indexes, in one request.
    """
    if change.HasField("create_index"):
        return price_index(change.create_index)
    if change.HasField("create_class") or change.HasField("alter_class"):
        definition = change.create_class if change.HasField("create_class") else change.alter_class.definition
        price = price_class(definition)
        if not definition.abstract and not definition.cluster_ids:
            # The class also gets a new record cluster.
            price += price_name(definition.name)
        return price
    if change.HasField("create_property"):
        return _DEFINED_PROPERTY
    # For any change other than `create_cluster`, the name is empty, which gives the base price.
    return price_name(change.create_cluster.name)


def price_class(definition: ClassDefinition) -> int:
    """Return what a class adds to the price of a definition."""
    names_price = _DEFINED_CLASS + price_name(definition.name) + sum(map(price_name, definition.super_classes))
    return names_price + len(definition.properties) * _DEFINED_PROPERTY + definition.ByteSize() * _DEFINED_BYTE


def price_index(index: IndexDefinition) -> int:
    """Return what an index adds to the price of a definition."""
    # The quadratic term keeps an index below 500 fields, because a build compares each with every key in a record.
    fields_price = len(index.fields) * _DEFINED_NAME + len(index.fields) ** 2 * _KEY
    return price_name(index.class_name) + fields_price + index.ByteSize() * _DEFINED_BYTE


def price_name(name: str) -> int:
    """Return what a name, or a record cluster with that name, adds to the price of a definition."""
    return _DEFINED_NAME + (0 if name.isascii() else len(name) * _DEFINED_FOLDED_CHARACTER)


def _price_values(text: bytes) -> int:
    """Estimate the price of decoding JSON by counting its values, collections, fractions and long numbers."""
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
    """Return the length-dependent price of encoding a value. A long number is costly even if its key is short."""
    kind = type(value)
    if kind is str and field.key_type == "BINARY":
        return len(value) * _BASE64_CHARACTER
    if kind is str:
        needs_case_folding = field.case_insensitive and not value.isascii()
        return len(value) * (_FOLDED_CHARACTER if needs_case_folding else _KEY_CHARACTER)
    if kind is int:
        bits = value.bit_length()
        # A decimal digit is about three bits.
        return 0 if bits <= 64 else bits // 3 * _KEY_DIGIT
    return len(str(value)) * _KEY_DIGIT if kind is Decimal else 0
