"""Convert the sections of an export, except the records, to definitions, and indexes back to their section.

Formats: https://orientdb.org/docs/3.2.x/console/Export-Format.html, and the actual output of the engines from 1.3 to
3.2.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec

from quiesce.orientdb.json_text import Number, Pairs, parse_json, to_json
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition, RecordCluster

T = TypeVar("T")

_RID = re.compile(r"#(-?\d+):(-?\d+)")


class NotASection(ValueError):
    """The text of the section does not have the expected form. The message gives the reason."""


@dataclass(slots=True)
class ExportInfo:
    """The content of the section `info`."""

    # 0 if the file has no section `info`.
    exporter_version: int = 0
    engine_version: str = ""
    # Records of the engine itself. They are not imported.
    engine_records: frozenset[tuple[int, int]] = frozenset({(0, 1), (0, 2)})
    # JSON that Quiesce added to OrientDB's own keys, to restore a database exactly; see layout.py.
    kept: bytes = b""
    # Record clusters that Quiesce wrote only because OrientDB needs ids without gaps.
    fillers: frozenset[int] = frozenset()


@dataclass(slots=True)
class ExportSchema:
    """The content of the section `schema`."""

    classes: list[ClassDefinition] = field(default_factory=list)
    # JSON of all keys that a definition cannot hold. `section` has the keys of the section itself. `unknown` has the
    # keys of classes and properties, by `Class` and `Class.property`.
    other: bytes = b""


class _Property(msgspec.Struct):
    name: str
    type: str
    mandatory: bool = False
    readonly: bool = False
    not_null: bool = msgspec.field(name="not-null", default=False)
    linked_class: str | None = msgspec.field(name="linked-class", default=None)
    linked_type: str | None = msgspec.field(name="linked-type", default=None)
    min: str | None = None
    max: str | None = None
    collate: str | None = None
    default_value: str | None = msgspec.field(name="default-value", default=None)
    regexp: str | None = None
    custom_fields: dict[str, str] | None = msgspec.field(name="customFields", default=None)


class _Class(msgspec.Struct):
    name: str
    default_cluster_id: int = msgspec.field(name="default-cluster-id", default=-1)
    cluster_ids: list[int] = msgspec.field(name="cluster-ids", default_factory=list)
    # Version 0.2.0 wrote null for infinity.
    oversize: float | None = None
    strict_mode: bool = msgspec.field(name="strictMode", default=False)
    # Engines up to 2.0 write one super-class, engines from 2.1 on a list.
    super_class: str | None = msgspec.field(name="super-class", default=None)
    super_classes: list[str] | None = msgspec.field(name="super-classes", default=None)
    short_name: str | None = msgspec.field(name="short-name", default=None)
    abstract: bool = False
    cluster_selection: str | None = msgspec.field(name="cluster-selection", default=None)
    properties: list[_Property] = msgspec.field(default_factory=list)
    custom_fields: dict[str, str] | None = msgspec.field(name="customFields", default=None)


class _Cluster(msgspec.Struct):
    name: str
    id: int


def _keys(struct: type[msgspec.Struct]) -> frozenset[str]:
    return frozenset(one.encode_name for one in msgspec.structs.fields(struct))


_CLASS_KEYS = _keys(_Class)
_PROPERTY_KEYS = _keys(_Property)


def parse_info(text: bytes) -> ExportInfo:
    """Parse the section `info`. Raises NotASection."""
    fields = _mapping(text)
    info = ExportInfo()
    version = fields.get("exporter-version")
    if version is not None:
        if not isinstance(version, Number) or not version.isdigit():
            raise NotASection(f"exporter-version is no number: {version}")
        info.exporter_version = int(version)
    engine = fields.get("engine-version")
    info.engine_version = engine if isinstance(engine, str) else ""
    named = (fields.get("schemaRecordId"), fields.get("indexMgrRecordId"))
    found = [_RID.fullmatch(rid) for rid in named if isinstance(rid, str)]
    info.engine_records |= {(int(one[1]), int(one[2])) for one in found if one}
    kept = fields.get("quiesce")
    if isinstance(kept, Pairs):
        info.kept = to_json(kept).encode()
        listed = dict(kept).get("fillers")
        if isinstance(listed, list):
            info.fillers = frozenset(int(one) for one in listed if isinstance(one, Number) and one.isdigit())
    return info


def parse_clusters(text: bytes) -> list[RecordCluster]:
    """Parse the section `clusters`. The result is sorted by id. Raises NotASection."""
    clusters = _decode(text, list[_Cluster])
    for one in clusters:
        if not 0 <= one.id <= MAX_CLUSTER_ID:
            raise NotASection(f"cluster `{one.name}` has the id {one.id}")
    if len({one.id for one in clusters}) < len(clusters) or len({one.name for one in clusters}) < len(clusters):
        raise NotASection("two clusters have the same id or name")
    return [RecordCluster(id=one.id, name=one.name) for one in sorted(clusters, key=lambda one: one.id)]


def parse_schema(text: bytes) -> ExportSchema:
    """Parse the section `schema`. Super-classes come before their sub-classes. Raises NotASection."""
    section = _mapping(text)
    classes = section.pop("classes", [])
    definitions = [_class_definition(one) for one in _decode(to_json(classes).encode(), list[_Class])]
    unknown = Pairs()
    for one in classes:
        named = dict(one)
        unknown += _unknown(named["name"], one, _CLASS_KEYS)
        for prop in named.get("properties", []):
            unknown += _unknown(f"{named['name']}.{dict(prop)['name']}", prop, _PROPERTY_KEYS)
    other = Pairs([("section", Pairs(section.items())), ("unknown", unknown)])
    return ExportSchema(_ordered(definitions), to_json(other).encode())


def _unknown(where: str, fields: Pairs, known: frozenset[str]) -> Pairs:
    found = Pairs((key, value) for key, value in fields if key not in known)
    return Pairs([(where, found)]) if found else Pairs()


def _class_definition(one: _Class) -> ClassDefinition:
    supers = one.super_classes if one.super_classes is not None else [one.super_class] if one.super_class else []
    clusters = [cluster for cluster in one.cluster_ids if cluster >= 0]
    if any(cluster > MAX_CLUSTER_ID for cluster in [*clusters, one.default_cluster_id]):
        raise NotASection(f"class `{one.name}` has a cluster id that is out of range")
    return ClassDefinition(
        name=one.name,
        # After manual formatting, names may have blanks around them. OrientDB's importer fails on these.
        super_classes=[name.strip() for name in supers],
        abstract=one.abstract or not clusters,
        strict_mode=one.strict_mode,
        cluster_ids=clusters,
        default_cluster_id=one.default_cluster_id if one.default_cluster_id >= 0 else None,
        properties=[_property_definition(prop) for prop in one.properties],
        cluster_selection=one.cluster_selection or "",
        short_name=one.short_name or "",
        oversize=one.oversize or 0.0,
        custom_fields=one.custom_fields or {},
    )


def _property_definition(one: _Property) -> PropertyDefinition:
    return PropertyDefinition(
        name=one.name,
        type=one.type,
        mandatory=one.mandatory,
        read_only=one.readonly,
        not_null=one.not_null,
        linked_class=one.linked_class or "",
        linked_type=one.linked_type or "",
        min=one.min,
        max=one.max,
        collate=one.collate or "",
        default_value=one.default_value,
        regexp=one.regexp,
        custom_fields=one.custom_fields or {},
    )


def _ordered(classes: list[ClassDefinition]) -> list[ClassDefinition]:
    """Return the classes in an order in which a database can create them."""
    named = {one.name for one in classes}
    if len(named) < len(classes):
        raise NotASection("two classes have the same name")
    for one in classes:
        for name in one.super_classes:
            if name not in named:
                raise NotASection(f"class `{one.name}` extends `{name}`, which the file does not hold")
    ordered = super_classes_first(sorted(classes, key=lambda one: one.name))
    before: set[str] = set()
    for one in ordered:
        if not before.issuperset(one.super_classes):
            raise NotASection(f"class `{one.name}` extends itself")
        before.add(one.name)
    return ordered


def super_classes_first(classes: Iterable[ClassDefinition]) -> list[ClassDefinition]:
    """Sort classes so that each follows its super-classes. Super-classes that are not given are ignored."""
    named = {one.name: one for one in classes}
    ordered: dict[str, ClassDefinition] = {}
    # Not recursive: a chain of classes may be longer than Python's recursion limit.
    for first in named:
        path = [] if first in ordered else [first]
        while path:
            one = named[path[-1]]
            # Skip classes in the path. They would be part of a cycle, which no database allows.
            waiting = (name for name in one.super_classes if name in named and name not in ordered)
            above = next((name for name in waiting if name not in path), None)
            if above is None:
                ordered[path.pop()] = one
            else:
                path.append(above)
    return list(ordered.values())


def lineage(name: str, classes: Mapping[str, ClassDefinition]) -> list[ClassDefinition]:
    """Return a class and all that it extends, nearest first. `classes` has the classes by name in lower case."""
    found: dict[str, ClassDefinition] = {}
    waiting = [lower_case(name)]
    for current in waiting:
        if current in classes and current not in found:
            found[current] = classes[current]
            waiting += map(lower_case, classes[current].super_classes)
    return list(found.values())


def with_clusters(one: ClassDefinition, clusters: Iterable[int]) -> ClassDefinition:
    """Return a class with other record clusters. If its default cluster is not among them, the first one is."""
    definition = ClassDefinition()
    definition.CopyFrom(one)
    definition.cluster_ids[:] = clusters
    if definition.HasField("default_cluster_id") and definition.default_cluster_id not in definition.cluster_ids:
        definition.ClearField("default_cluster_id")
        if definition.cluster_ids:
            definition.default_cluster_id = definition.cluster_ids[0]
    return definition


def parse_broken(text: bytes) -> list[str]:
    """Return the ids in the section `brokenRids`, which OrientDB writes without quotes. Raises NotASection."""
    rids = re.findall(r"#-?\d+:-?\d+", text.decode("latin-1"))
    rest = re.sub(rb'#-?\d+:-?\d+|[\s,"\[\]]', b"", text)
    if rest:
        raise NotASection(f"{rest[:40]!r} is no record id")
    return rids


def _mapping(text: bytes) -> dict[str, Any]:
    fields = _parsed(parse_json, text)
    if not isinstance(fields, Pairs):
        raise NotASection("an object expected")
    return dict(fields)


def _decode(text: bytes, form: type[T]) -> T:
    # Not strict: engines wrote some numbers and booleans as strings, and some strings as numbers or booleans.
    return _parsed(lambda data: msgspec.json.decode(data, type=form, strict=False), text)


def _parsed(parse: Callable[[bytes], T], text: bytes) -> T:
    try:
        return parse(text)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise NotASection(str(error)) from error


_PREFIX = "com.orientechnologies.orient.core.index."
_ONE = f"{_PREFIX}OPropertyIndexDefinition"
_LIST = f"{_PREFIX}OPropertyListIndexDefinition"
_MAP = f"{_PREFIX}OPropertyMapIndexDefinition"
_BAG = f"{_PREFIX}OPropertyRidBagIndexDefinition"
_COMPOSITE = f"{_PREFIX}OCompositeIndexDefinition"

_MAINTAINED = frozenset(
    f"{kind}{suffix}" for kind in ("UNIQUE", "NOTUNIQUE", "DICTIONARY") for suffix in ("", "_HASH_INDEX")
)


class _Stream(msgspec.Struct):
    class_name: str = msgspec.field(name="className", default="")
    field: str = ""
    key_type: str | None = msgspec.field(name="keyType", default=None)
    collate: str | None = None
    nulls_ignored: bool = msgspec.field(name="nullValuesIgnored", default=False)
    by: str | None = msgspec.field(name="mapIndexBy", default=None)
    parts: list[_Stream] = msgspec.field(name="indexDefinitions", default_factory=list)
    kinds: list[str] = msgspec.field(name="indClasses", default_factory=list)


class _Definition(msgspec.Struct):
    kind: str = msgspec.field(name="defClass", default="")
    stream: _Stream | None = None


class _Index(msgspec.Struct):
    name: str
    type: str
    algorithm: str | None = None
    definition: _Definition | None = None
    metadata: msgspec.Raw = msgspec.Raw(b"")


@dataclass(frozen=True, slots=True)
class ExportedIndex:
    """An index of an export: its definition, and its original text, which a later export writes again."""

    definition: IndexDefinition
    raw: bytes


def parse_indexes(text: bytes) -> list[ExportedIndex]:
    """Parse the section `indexes`. Raises NotASection."""
    try:
        # The decoder does not check the encoding of the values that it keeps raw.
        text.decode()
        return [_index(bytes(raw)) for raw in msgspec.json.decode(text, type=list[msgspec.Raw])]
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise NotASection(str(error)) from error


def _index(raw: bytes) -> ExportedIndex:
    index = msgspec.json.decode(raw, type=_Index)
    stream = index.definition.stream if index.definition else None
    fields = _fields(index.definition.kind, stream) if index.definition and stream else []
    maintained = index.type in _MAINTAINED and index.algorithm != "LUCENE" and bool(fields)
    definition = IndexDefinition(
        name=index.name,
        type=index.type,
        algorithm=index.algorithm or "",
        class_name=stream.class_name if stream else "",
        fields=fields,
        nulls_ignored=bool(stream and stream.nulls_ignored),
        maintained=maintained,
        metadata=b"" if bytes(index.metadata) in (b"", b"null") else compact(bytes(index.metadata)),
    )
    return ExportedIndex(definition, compact(raw))


def compact(text: bytes) -> bytes:
    """Remove the white space outside the strings of JSON text."""
    return msgspec.json.format(text, indent=-1)


def _fields(kind: str, stream: _Stream) -> list[IndexField]:
    """Return the fields of an index, or none if Quiesce does not maintain indexes with this kind of definition."""
    if kind == _COMPOSITE:
        if len(stream.kinds) != len(stream.parts):
            raise NotASection("indClasses and indexDefinitions of a composite index differ in length")
        parts = [_fields(*one) for one in zip(stream.kinds, stream.parts, strict=True)]
        return [field for part in parts for field in part] if all(parts) else []
    if kind == _ONE:
        by = IndexField.BY_VALUE
    elif kind in (_LIST, _BAG):
        by = IndexField.BY_ITEM
    elif kind == _MAP:
        by = IndexField.BY_ITEM if stream.by == "VALUE" else IndexField.BY_MAP_KEY
    else:
        return []
    return [
        IndexField(
            name=stream.field,
            key_type=stream.key_type or ("LINK" if kind == _BAG else "STRING"),
            collate=stream.collate or "",
            by=by,
            nulls_ignored=stream.nulls_ignored,
        )
    ]


def index_document(
    index: IndexDefinition, classes: Mapping[str, ClassDefinition], clusters: Mapping[int, RecordCluster]
) -> dict[str, Any]:
    """Return an index in the form of an export of engine 3.2."""
    if len(index.fields) == 1:
        kind, stream = _part(index, index.fields[0], classes)
    else:
        parts = [_part(index, field, classes) for field in index.fields]
        kind = _COMPOSITE
        stream = {
            "@type": "d",
            "@version": 0,
            "className": index.class_name,
            "indexDefinitions": [part for _, part in parts],
            "indClasses": [name for name, _ in parts],
            "nullValuesIgnored": index.nulls_ignored,
        }
    document: dict[str, Any] = {
        "name": index.name,
        "type": index.type,
        "algorithm": index.algorithm or ("HASH_INDEX" if index.type.endswith("HASH_INDEX") else "CELL_BTREE"),
        "clustersToIndex": _cluster_names(index.class_name, classes, clusters),
        "definition": {"defClass": kind, "stream": stream},
    }
    if index.metadata:
        document["metadata"] = msgspec.Raw(index.metadata)
    return document


def same_index(
    index: ExportedIndex, classes: Mapping[str, ClassDefinition], clusters: Mapping[int, RecordCluster]
) -> bool:
    """Whether the definition alone is enough to write the index exactly as in its original file."""
    if not index.definition.fields:
        return False
    was = msgspec.json.decode(index.raw)
    now = msgspec.json.decode(msgspec.json.encode(index_document(index.definition, classes, clusters)))
    for one in (was, now):
        # This list is a set, in the order of a hash table.
        one["clustersToIndex"] = sorted(one.get("clustersToIndex", []))
    return bool(was == now)


def _part(
    index: IndexDefinition, field: IndexField, classes: Mapping[str, ClassDefinition]
) -> tuple[str, dict[str, Any]]:
    stream: dict[str, Any] = {
        "@type": "d",
        "@version": 0,
        "className": index.class_name,
        "field": field.name,
        "keyType": field.key_type,
        "collate": field.collate or "default",
        # In a composite index, each field has its own setting.
        "nullValuesIgnored": field.nulls_ignored if len(index.fields) > 1 else index.nulls_ignored,
    }
    kind = _ONE
    if field.by == IndexField.BY_MAP_KEY:
        kind = _MAP
        stream["mapIndexBy"] = "KEY"
    elif field.by == IndexField.BY_ITEM:
        declared = (prop for one in lineage(index.class_name, classes) for prop in one.properties)
        match next((prop.type for prop in declared if prop.name == field.name), ""):
            case "EMBEDDEDMAP" | "LINKMAP":
                kind = _MAP
                stream["mapIndexBy"] = "VALUE"
            case "LINKBAG":
                kind = _BAG
            case "" if field.key_type == "LINK" and field.name.startswith(("out_", "in_")):
                kind = _BAG
            case _:
                kind = _LIST
    return kind, stream


def _cluster_names(
    class_name: str, classes: Mapping[str, ClassDefinition], clusters: Mapping[int, RecordCluster]
) -> list[str]:
    """Return the names of the record clusters of a class and its sub-classes, sorted by cluster id."""
    family: dict[str, ClassDefinition] = {}
    more = {lower_case(class_name)} & classes.keys()
    while more:
        family |= {name: classes[name] for name in more}
        more = {
            name
            for name, one in classes.items()
            if name not in family and any(lower_case(above) in family for above in one.super_classes)
        }
    ids = sorted(cluster for one in family.values() for cluster in one.cluster_ids)
    return [clusters[cluster].name for cluster in ids if cluster in clusters]
