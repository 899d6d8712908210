"""Splits a database definition into its parts: record clusters, classes and indexes. Each part is compiled only once.

Reading a protobuf field from Python is slow, so a pass over thousands of classes would delay every database on a node.
A compiled part holds what such passes need as plain values. It depends only on the bytes of its message, so the next
version of the schema reuses each part whose bytes are the same, whichever command produced that version.

Parts must not hold messages, because a nested message keeps the memory of its whole definition alive.
"""

import json
from collections.abc import Callable, Iterator, Sequence

from google.protobuf.message import Message
from msgspec import Struct

from quiesce.indexing import is_dictionary, is_updated_by_writes
from quiesce.internal.v1.definition_parts_pb2 import EncodedParts
from quiesce.limits import PATTERN_BYTES
from quiesce.records.schema import describe_class_rules, describe_index_rules
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, RecordCluster
from quiesce_core.schema.patterns import list_class_patterns
from quiesce_core.schema.security import is_security_cluster_name
from quiesce_core.schema.write_budget import price_class, price_index, price_name, price_sections


class Part(Struct, gc=False):
    """A compiled record cluster, class or index. Schemas share it, so it must not be modified."""

    encoded: bytes
    name: str
    # The work that this part adds to every schema change.
    price: int


class ClusterPart(Part, gc=False):
    """A compiled record cluster."""

    id: int
    lower_name: str
    importing: bool
    has_security_name: bool


class ClassPart(Part, gc=False):
    """A compiled class, without what it inherits."""

    lower_name: str
    super_classes: tuple[str, ...]
    cluster_ids: tuple[int, ...]
    patterns: tuple[str, ...]
    # The JSON of `describe_class_rules`.
    value_rules: str


class IndexPart(Part, gc=False):
    """A compiled index."""

    id: int
    class_name: str
    lower_class_name: str
    is_updated_by_writes: bool
    is_maintained: bool
    is_dictionary: bool
    # The JSON of `describe_index_rules`.
    value_rules: str


class PartList[Item: Part]:
    """The parts of one kind, in the order of the definition."""

    def __init__(self, items: list[Item]) -> None:
        self.items = items
        self.encodings = [part.encoded for part in items]
        self._by_encoding = dict(zip(self.encodings, items, strict=True))

    def __iter__(self) -> Iterator[Item]:
        return iter(self.items)

    def recompile[Source: Message](
        self, encodings: list[bytes], messages: Sequence[Source], compile_part: Callable[[bytes, Source], Item]
    ) -> PartList[Item]:
        """Return the parts for `messages`, whose bytes are `encodings`. Compile only those that this list lacks."""
        if encodings == self.encodings:
            return self
        find_part = self._by_encoding.get
        return PartList(
            [find_part(encoded) or compile_part(encoded, messages[i]) for i, encoded in enumerate(encodings)]
        )

    def find_changed(self, other: PartList[Item]) -> list[int]:
        """Return the positions of the parts that `other` lacks, or defines differently."""
        if other is self:
            return []
        return [i for i, encoded in enumerate(self.encodings) if encoded not in other._by_encoding]


class DefinitionParts:
    """The compiled parts of a definition. Those that are unchanged since `previous` are shared with it."""

    def __init__(self, definition: Database, previous: DefinitionParts | None = None) -> None:
        # The whole definition as it is stored. The bytes are identical on every replica.
        self.encoded = definition.SerializeToString(deterministic=True)
        split = EncodedParts.FromString(self.encoded)

        clusters: PartList[ClusterPart] = previous.clusters if previous else PartList([])
        classes: PartList[ClassPart] = previous.classes if previous else PartList([])
        indexes: PartList[IndexPart] = previous.indexes if previous else PartList([])
        self.clusters: PartList[ClusterPart] = clusters.recompile(
            split.clusters[:], definition.clusters, _compile_cluster
        )
        self.classes: PartList[ClassPart] = classes.recompile(split.classes[:], definition.classes, _compile_class)
        self.indexes: PartList[IndexPart] = indexes.recompile(split.indexes[:], definition.indexes, _compile_index)

        self._sections_price = price_sections(definition)
        for name in ("clusters", "classes", "indexes"):
            split.ClearField(name)
        self._encoded_header = split.SerializeToString()

    def copy_header(self) -> Database:
        """Return a copy of the definition without its parts."""
        return Database.FromString(self._encoded_header)

    def list_patterns(self) -> list[str]:
        """Return the regular expressions of all properties."""
        return [pattern for part in self.classes for pattern in part.patterns]

    def measure_bytes(self) -> int:
        """Return the size of the definition: its message, and the automata of its regular expressions."""
        return len(self.encoded) + len(self.list_patterns()) * PATTERN_BYTES

    def compute_price(self) -> int:
        """Return the work that every schema change is charged just because of the size of the definition."""
        return self._sections_price + sum(part.price for part in (*self.clusters, *self.classes, *self.indexes))


def append_parts(definition: Database, *, clusters: list[bytes], classes: list[bytes], indexes: list[bytes]) -> None:
    """Add encoded parts to a definition, which is much faster than adding their messages."""
    definition.MergeFromString(EncodedParts(clusters=clusters, classes=classes, indexes=indexes).SerializeToString())


def _compile_cluster(encoded: bytes, cluster: RecordCluster) -> ClusterPart:
    return ClusterPart(
        encoded=encoded,
        name=cluster.name,
        price=price_name(cluster.name),
        id=cluster.id,
        lower_name=to_lower_case(cluster.name),
        importing=cluster.importing,
        has_security_name=is_security_cluster_name(cluster.name),
    )


def _compile_class(encoded: bytes, definition: ClassDefinition) -> ClassPart:
    return ClassPart(
        encoded=encoded,
        name=definition.name,
        price=price_class(definition),
        lower_name=to_lower_case(definition.name),
        super_classes=tuple(definition.super_classes),
        cluster_ids=tuple(definition.cluster_ids),
        patterns=tuple(list_class_patterns([definition])),
        value_rules=json.dumps(describe_class_rules(definition)),
    )


def _compile_index(encoded: bytes, index: IndexDefinition) -> IndexPart:
    return IndexPart(
        encoded=encoded,
        name=index.name,
        price=price_index(index),
        id=index.id,
        class_name=index.class_name,
        lower_class_name=to_lower_case(index.class_name),
        is_updated_by_writes=is_updated_by_writes(index),
        is_maintained=index.maintained,
        is_dictionary=is_dictionary(index),
        value_rules=json.dumps(describe_index_rules(index)),
    )
