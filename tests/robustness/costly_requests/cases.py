"""A case is a schema, stored records and one request. It has few parameters, so that a search can vary them."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from typing import Any

from google.protobuf.message import Message

from quiesce.indexing import VALUE, KeyField, encode_key
from quiesce.internal.v1 import database_recovery_pb2
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import (
    BATCH_BYTES,
    BATCH_OPERATIONS,
    INDEX_RANGES,
    MESSAGE_BYTES,
    RECORD_BYTES,
)
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import Expect, Operation
from quiesce_node.store import index_sort
from quiesce_node.store.keys import ENTRY_RID, INDEX
from tests.support.nodes import entries

_FIRST_CLUSTER = 6
# The search must not spend its time on what is only slow to prepare.
_MAX_STORED_BYTES = 48 << 20
_MAX_DEFINITIONS = 20_000
_MAX_LOOKUP_BYTES = 4_000_000

# The items of a list, by their number.
_ITEMS: dict[str, Callable[[int], str]] = {
    "integers": str,
    "ones": lambda _: "1",
    "fractions": lambda number: f"{number % 10}.5",
    "texts": lambda number: f'"{number}"',
    "links": lambda number: f'"#6:{number}"',
    "temporary links": lambda _: '"#6:-2"',
    "nulls": lambda _: "null",
    "lists": lambda _: "[]",
    "maps": lambda _: "{}",
    "long numbers": lambda number: f"{number + 1}{'0' * 3_900}",
}
# Other values, by their size and the number of their record.
_VALUES: dict[str, Callable[[int, int], str]] = {
    "integer": lambda _, record: str(record),
    "long number": lambda size, record: f"-{record + 1}{'7' * min(size, 3_900)}",
    "text": lambda size, record: f'"{record:08}{"a" * (size // 4 * 4)}"',
    "other script": lambda size, record: f'"{record}{"ẞΣ" * (size // 5)}"',
    "escapes": lambda size, record: '"{}{}"'.format(record, "\\u0000" * (size // 6)),
    "padding": lambda size, record: f'"{record:08}{"=" * size}"',
    "date": lambda size, _: f'"2026-12-31{" " * max(size, 1)}23:59:59"',
    "map": lambda size, _: "{" + ",".join(f'"{number}":1' for number in range(size // 10)) + "}",
    "reserved map": lambda size, _: "{" + ",".join(f'"@{number}":1' for number in range(size // 11)) + "}",
}
WRITES = ("create", "update", "delete", "expect", "free key", "put", "fill")
SCHEMA_CHANGES = (
    "add indexes", "build step", "add super-class", "remove super-class", "add classes", "add property",
    "alter properties", "drop properties", "drop indexes", "drop class", "drop database",
)  # fmt: skip
IMPORTS = ("fill", "merge", "discard merge", "key owners", "publish")
READS = ("get", "lookup", "equal lookup", "ranges", "scan", "index scan")
GROUPS = {"writes": WRITES[:-1], "schema changes": SCHEMA_CHANGES, "imports": IMPORTS, "reads": READS}
_CHOICES: dict[str, tuple[Any, ...]] = {
    "value": (*_ITEMS, *_VALUES),
    "size": (1, 10, 100, 980, 4_000, 16_000, 100_000, 600_000, 2 << 20, RECORD_BYTES - 200),
    "field": ("k", "k", "other", "repeated"),
    "operations": (1, 2, 4, 16, 100, 500, 2_000, 5_000, BATCH_OPERATIONS),
    "records": (1, 5, 10, 1_000, BATCH_OPERATIONS, 50_000),
    "classes": (1, 1, 1, 30, 2_000, 9_000),
    "levels": (0, 0, 3, 90),
    "deleted": (False, False, True),
    "large_neighbour": (False, False, True),
    "indexes": (0, 1, 2, 3, 10, 100, 2_000),
    "index_type": ("NOTUNIQUE", "UNIQUE", "DICTIONARY"),
    "index_fields": (1, 1, 2, 30, 450),
    "key_type": ("ANY", "STRING", "LONG", "DECIMAL", "DOUBLE", "BINARY", "LINK"),
    "by_item": (False, True),
    "ignores_case": (False, True),
    "ignores_nulls": (False, True),
    "properties": (0, 1, 20, 5_000, 50_000),
    "constraint": ("none", "type", "pattern", "bounds", "read only", "respelled", "escaped name"),
    "late_indexes": (False, False, True),
}


def _build_largest_index_step() -> Command:
    """The work of a step does not depend on the records. It is largest with the shortest keys."""
    prefix = INDEX.pack(1, 1) + VALUE
    rid = ENTRY_RID.pack(_FIRST_CLUSTER, 0)
    keys = [prefix + number.to_bytes(2) for number in range(index_sort.BATCH_BYTES // len(prefix + rid))]
    return entries.command(build_index={"database_id": 1, "index_id": 1, "keys": keys, "values": [rid] * len(keys)})


@dataclass(frozen=True)
class Case:
    """One measurement. The classes inherit their indexes and properties from one super-class."""

    command: str
    # What each record has in a field, and about its bytes. Only the field `k` has indexes and a constraint.
    value: str = "integer"
    size: int = 1
    field: str = "k"
    operations: int = BATCH_OPERATIONS
    # The stored records, over which the operations are spread.
    records: int = BATCH_OPERATIONS
    classes: int = 1
    indexes: int = 0
    index_type: str = "NOTUNIQUE"
    index_fields: int = 1
    key_type: str = "ANY"
    by_item: bool = False
    ignores_case: bool = False
    ignores_nulls: bool = False
    properties: int = 0
    constraint: str = "none"
    # The indexes are created after the records, which may then have more keys than a write accepts.
    late_indexes: bool = False
    # Levels of two abstract classes below the super-class, each of which inherits from both above it.
    levels: int = 0
    # The stored records are deleted again, and leave tombstones.
    deleted: bool = False
    # A record of the largest size follows the stored ones, in the same block of RocksDB.
    large_neighbour: bool = False

    @property
    def group(self) -> str:
        """The name of its kind of request."""
        return next(name for name, commands in GROUPS.items() if self.command in commands)

    def __str__(self) -> str:
        changed = (field.name for field in fields(self) if getattr(self, field.name) != field.default)
        return f"Case({', '.join(f'{name}={getattr(self, name)!r}' for name in changed)})"

    def mutate(self, rng: random.Random, count: int) -> Case:
        """Return the case with other values for `count` parameters, and within the limits of a request."""
        choices = _CHOICES | {"command": GROUPS[self.group]}
        return replace(self, **{name: rng.choice(choices[name]) for name in rng.sample(sorted(choices), count)}).fit()

    def fit(self) -> Case:
        """Return the case within the limits of a request. Parameters without an effect get their defaults."""
        body_bytes = len(self.build_body(BATCH_OPERATIONS, 0))
        operations = self.operations
        records = min(self.records, _MAX_STORED_BYTES // body_bytes)
        if self.command in ("create", "update", "put", "fill", "free key"):
            operations = min(operations, BATCH_BYTES // body_bytes)
        if self.command in ("create", "fill", "free key"):
            records = 0
        elif self.command in ("delete", "put"):
            records = operations = min(operations, _MAX_STORED_BYTES // body_bytes)
        elif self.command in WRITES:
            records = max(min(records, operations), 1)
        indexes = min(self.indexes, _MAX_DEFINITIONS // self.index_fields)
        fitted = replace(
            self,
            operations=operations,
            records=records,
            indexes=indexes,
            deleted=self.deleted and self.command not in WRITES,
        )
        return fitted if indexes else replace(fitted, **{name: getattr(Case, name) for name in _INDEX_PARAMETERS})

    def build_value(self, record: int) -> str:
        """Return the value of a record, in JSON."""
        if self.value in _VALUES:
            return _VALUES[self.value](self.size, record)
        item = _ITEMS[self.value]
        count = max(self.size // (len(item(self.size // 7)) + 1), 1)
        text = ",".join([item(0)] * count if item(0) == item(1) else map(item, range(record, record + count)))
        return f"[{text if len(text) <= self.size or count == 1 else text[: self.size].rpartition(',')[0]}]"

    def build_body(self, record: int, class_number: int) -> bytes:
        """Return the body of a record."""
        value = self.build_value(record)
        content = {"k": f'"k":{value}', "other": f'"k":{record},"other":{value}'}.get(
            self.field, f'"k":{value},"k":{record}'
        )
        return f'{{"@class":"C{class_number}",{content}}}'.encode()

    def prepare(self) -> Iterator[Command]:
        """Yield the commands before the measured one. Like an import, they avoid the constraints."""
        is_merge = self.command in ("merge", "discard merge")
        yield entries.new_database(importing=True)
        yield entries.alter(entries.new_class("Base", abstract=True, properties=self._build_properties()))
        yield entries.alter(
            *(
                entries.new_class(
                    f"{side}{level}",
                    abstract=True,
                    super_classes=[f"A{level - 1}", f"B{level - 1}"] if level else ["Base"],
                )
                for level in range(self.levels)
                for side in "AB"
            )
        )
        clusters = [
            db.RecordCluster(id=_FIRST_CLUSTER + number, name=f"c{number}", importing=is_merge)
            for number in range(self.classes)
        ]
        yield entries.alter(*(db.SchemaChange(create_cluster=cluster) for cluster in clusters))
        if not is_merge and self.command != "add classes":
            parents = [] if self.command == "add super-class" else ["Base"]
            yield entries.alter(
                *(db.SchemaChange(create_class=definition) for definition in self._build_classes(parents))
            )
        has_indexes = self.indexes and self.command not in ("add indexes", "build step")
        are_late = self.late_indexes and self.records
        if has_indexes and not are_late:
            yield entries.alter(*self._build_indexes())
        # Large records need a write each.
        count = 1 if self.size > 1_000 or self.indexes > 3 or self.by_item or self.classes > 1 else 200
        for start in range(0, self.records, count):
            records = range(start, min(start + count, self.records))
            bodies = [
                (self._locate(record)[1], 1, self.build_body(record, record % self.classes)) for record in records
            ]
            yield entries.write(entries.fill(self._locate(start)[0], *bodies))
        if self.large_neighbour and self.records:
            body = entries.body("C0", padding="x" * (RECORD_BYTES - 100))
            yield entries.write(entries.fill(_FIRST_CLUSTER, (self.records, 1, body)))
        if has_indexes and are_late:
            yield entries.alter(*self._build_indexes())
        if self.command not in ("fill", "key owners", "publish"):
            yield entries.command(publish_database=db.PublishDatabaseRequest(name="people"))
        if self.command == "put" or (self.deleted and self.command not in IMPORTS):
            for start in range(0, self.records, count):
                records = range(start, min(start + count, self.records))
                yield entries.write(*(entries.delete(*self._locate(record)) for record in records))
        if self.command == "build step":
            yield entries.alter_in_steps(*self._build_indexes())

    def build_read(self) -> tuple[str, Message]:
        """Return the method and the request of the measured read."""
        target: dict[str, Any] = {"database": "people", "max_response_bytes": MESSAGE_BYTES}
        if self.command == "get":
            rids = (self._locate(number % max(self.records, 1)) for number in range(self.operations))
            ids = [records_pb2.RecordId(cluster=cluster, position=position) for cluster, position in rids]
            return "Get", records_pb2.GetRequest(ids=ids, **target)
        if self.command == "scan":
            return "Scan", records_pb2.ScanRequest(class_name="Base", **target)
        if self.command == "index scan":
            return "ScanIndex", records_pb2.ScanIndexRequest(database="people", index_name="i0")
        if self.command == "ranges":
            starts = sorted(map(self._encode_key, range(min(self.operations, INDEX_RANGES))))
            ranges: list[Any] = [{"begin": start, "end": start + b"\xff"} for start in starts]
            return "ReadRanges", records_pb2.ReadRangesRequest(index_name="i0", ranges=ranges, **target)
        count = max(min(self.operations, _MAX_LOOKUP_BYTES // len(self._build_key(0))), 1)
        keys = map(self._build_key, range(count) if self.command == "lookup" else [0] * count)
        return "Lookup", records_pb2.LookupRequest(index_name="i0", keys=keys, limit=self.records, **target)

    def build_command(self) -> Command:
        """Return the measured command."""
        if self.command in WRITES:
            return entries.write(*map(self._build_operation, range(self.operations)))
        if self.command == "build step":
            return _build_largest_index_step()
        if self.command == "drop database":
            return entries.command(drop_database={"name": "people"})
        if self.command == "publish":
            return entries.command(publish_database={"name": "people"})
        if self.command == "key owners":
            request = database_recovery_pb2.SetKeyOwnersRequest(database="people", index_name="i0")
            for record in (number % max(self.records, 1) for number in range(self.operations)):
                cluster, position = self._locate(record)
                request.owners.add(key=self._encode_key(record), cluster=cluster, position=position)
            return entries.command(set_key_owners=request)
        return entries.alter(*(db.SchemaChange(**change) for change in self._list_schema_changes()))

    def _list_schema_changes(self) -> list[dict[str, Any]]:
        classes = self._build_classes([] if self.command == "remove super-class" else ["Base"])
        creations = [{"create_class": definition} for definition in classes]
        alterations = [{"alter_class": {"definition": definition}} for definition in classes[-self.operations :]]
        # The last ones take the longest search.
        properties = self._build_properties()[::-1][: self.operations]
        changes: dict[str, list[Any]] = {
            "add indexes": [{"create_index": change.create_index} for change in self._build_indexes()],
            "add super-class": alterations,
            "remove super-class": alterations,
            "add classes": creations,
            "add property": [
                {"create_property": {"class_name": "Base", "property": {"name": "new", "type": "STRING"}}}
            ],
            "alter properties": [
                {"alter_property": {"class_name": "Base", "property": declared}} for declared in properties
            ],
            "drop properties": [
                {"drop_property": {"class_name": "Base", "name": declared.name}} for declared in properties
            ],
            "drop indexes": [{"drop_index": f"i{number}"} for number in range(self.indexes)[::-1][: self.operations]],
            "drop class": [{"drop_class": definition.name} for definition in classes[-self.operations :]],
            "merge": [*({"publish_cluster": f"c{number}"} for number in range(self.classes)), *creations],
            "discard merge": [{"discard_cluster": f"c{number}"} for number in reversed(range(self.classes))],
        }
        return changes[self.command]

    def _build_classes(self, super_classes: list[str]) -> list[db.ClassDefinition]:
        if super_classes and self.levels:
            super_classes = [f"A{self.levels - 1}"]
        return [
            db.ClassDefinition(name=f"C{number}", super_classes=super_classes, cluster_ids=[_FIRST_CLUSTER + number])
            for number in range(self.classes)
        ]

    def _build_key(self, number: int) -> bytes:
        value = str(number) if self.by_item and self.command in READS else self.build_value(number)
        return f"[{','.join([value] + ['null'] * (self.index_fields - 1))}]".encode()

    def _encode_key(self, number: int) -> bytes:
        return encode_key([KeyField("ANY" if self.key_type in ("BINARY", "LINK") else self.key_type)], [number])

    def _locate(self, record: int) -> tuple[int, int]:
        return _FIRST_CLUSTER + record % self.classes, record // self.classes

    def _build_fill(self, record: int) -> Operation:
        cluster, position = self._locate(record)
        return entries.fill(cluster, (position, 1, self.build_body(record, record % self.classes)))

    def _build_operation(self, number: int) -> Operation:
        record = number % self.records if self.records else number
        cluster, position = self._locate(record)
        if self.command == "fill":
            return self._build_fill(record)
        if self.command == "delete":
            return entries.delete(cluster, position)
        if self.command == "expect":
            return Operation(expect=Expect(record={"cluster": cluster, "position": position}))
        if self.command == "free key":
            return Operation(expect=Expect(free_key={"index_name": "i0", "key": self._build_key(number)}))
        # An update changes the keys, unless it must not.
        content = record if self.constraint in ("read only", "respelled") else BATCH_OPERATIONS - number
        body = self.build_body(content, record % self.classes)
        if self.constraint == "respelled":
            body = body.replace(b":[", b":[ ", 1)
        if self.command != "create":
            return (entries.update if self.command == "update" else entries.put)(cluster, position, body)
        create = {"class_name": f"C{record % self.classes}", "kind": 1, "body": body}
        if self.value == "temporary links" and not number:
            create["temporary_id"] = "#6:-2"
        return Operation(create=create)

    def _build_indexes(self) -> list[db.SchemaChange]:
        first = db.IndexField(
            name="k",
            key_type=self.key_type,
            by=db.IndexField.BY_ITEM if self.by_item else db.IndexField.BY_VALUE,
            collate="ci" if self.ignores_case else "default",
            nulls_ignored=self.ignores_nulls,
        )
        index_fields = [first, *(db.IndexField(name=f"p{number}") for number in range(1, self.index_fields))]
        return [
            db.SchemaChange(
                create_index=db.IndexDefinition(
                    name=f"i{number}", type=self.index_type, class_name="Base", fields=index_fields
                )
            )
            for number in range(self.indexes)
        ]

    def _build_properties(self) -> list[db.PropertyDefinition]:
        is_text = self.value in _VALUES and self.build_value(0).startswith('"')
        own_type = "EMBEDDEDLIST" if self.value in _ITEMS else "STRING" if is_text else "ANY"
        bounded_type = "DATETIME" if self.value == "date" else "DECIMAL" if "number" in self.value else own_type
        rules: dict[str, dict[str, Any]] = {
            "type": {"name": "k", "type": "BOOLEAN"},
            "pattern": {"name": "k", "type": "STRING", "regexp": r"(?s)\p{L}?.*"},
            "bounds": {"name": "k", "type": bounded_type, "max": "1e5000"},
            "read only": {"name": "k", "type": "ANY", "read_only": True},
            "respelled": {"name": "k", "type": "ANY", "read_only": True},
            "escaped name": {"name": "a\\b", "type": "STRING"},
        }
        own = [db.PropertyDefinition(**rules[self.constraint])] if self.constraint in rules else []
        return own + [db.PropertyDefinition(name=f"p{number}", type="LONG") for number in range(self.properties)]


_INDEX_PARAMETERS = (
    "index_type", "index_fields", "key_type", "by_item", "ignores_case", "ignores_nulls", "late_indexes",
)  # fmt: skip
# The search begins with one case for each price.
KNOWN_CASES = (
    Case("update", "text", 980, "other", indexes=3, key_type="LONG", index_type="UNIQUE", properties=20),
    Case("update", "text", 980, "other", classes=2_000, indexes=3, key_type="LONG", index_type="UNIQUE", properties=20),
    Case("update", "fractions", 980, "repeated", indexes=3),
    Case("update", "fractions", 980, "repeated", indexes=3, index_type="UNIQUE"),
    Case("update", "fractions", 980, constraint="bounds"),
    Case("update", "fractions", 980, constraint="respelled"),
    Case("update", "fractions", RECORD_BYTES - 200, operations=1, constraint="respelled"),
    Case("create", "text", 1_600),
    Case("expect", "text", RECORD_BYTES - 200, records=5),
    Case("update", "fractions", RECORD_BYTES - 200, operations=1, constraint="read only"),
    Case("update", "lists", RECORD_BYTES - 200, operations=1, constraint="read only"),
    Case("create", "lists", RECORD_BYTES - 200),
    Case("create", "lists", 980),
    Case("create", "fractions", RECORD_BYTES - 200, operations=1, constraint="type"),
    Case("create", "temporary links", 4_000),
    Case("create", "long numbers", 16_000, constraint="bounds"),
    Case("create", "other script", 2 << 20, operations=4, constraint="pattern"),
    Case("create", "date", constraint="bounds", classes=2_000),
    Case("create", classes=30, properties=5_000),
    Case("create", indexes=20, key_type="LONG", index_type="UNIQUE"),
    Case("create", "long number", 4_000, indexes=10, key_type="DECIMAL"),
    Case("create", "other script", 4_000, indexes=10, key_type="STRING", ignores_case=True),
    Case("create", "text", 16_000, indexes=10, key_type="STRING", ignores_case=True),
    Case("create", "padding", 100_000, indexes=100, key_type="BINARY"),
    Case("create", "reserved map", 600_000, indexes=10, by_item=True),
    Case("update", "texts", 600_000, operations=1, indexes=2, by_item=True, key_type="STRING"),
    Case("delete", "integers", 4_000, indexes=1, by_item=True, operations=100),
    Case("delete", indexes=1, properties=5_000),
    Case("free key", "text", 100, indexes=1, index_type="UNIQUE", index_fields=30),
    Case("add indexes", "texts", 100_000, records=1, indexes=10, by_item=True),
    Case("add super-class", indexes=3),
    Case("add super-class", "integers", 100_000, records=5, indexes=10, by_item=True),
    Case("add property", records=1, classes=2_000, properties=5_000),
    Case("add classes", records=1, classes=9_000, levels=90),
    Case("drop class", records=1, classes=2_000),
    Case("alter properties", records=1, properties=50_000, operations=2),
    Case("build step", "ones", 100_000, records=100, indexes=1, by_item=True),
    Case("fill", "integers", 600_000, operations=1, indexes=10, by_item=True),
    Case("merge", records=50_000, indexes=10),
    Case("merge", records=50_000, indexes=10, by_item=True, properties=5_000),
    Case("merge", records=50_000, indexes=1, by_item=True, properties=195, constraint="escaped name"),
    Case("merge", records=1, classes=9_000),
    Case("key owners", "integers", 100_000, records=1, indexes=1, by_item=True, index_type="DICTIONARY"),
    Case("equal lookup", indexes=1, deleted=True),
    Case("lookup", indexes=1, deleted=True),
    Case("ranges", indexes=1, deleted=True),
    Case("get", records=10, large_neighbour=True),
    Case("scan", classes=2_000, deleted=True),
    Case("scan", records=1, levels=24),
)
