"""Convert the sections of an export, except the records, to definitions, and indexes back to their section.

Formats: https://orientdb.org/docs/3.2.x/console/Export-Format.html, and the actual output of the engines from 1.3 to
3.2.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec

from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES, MAX_CLUSTER_ID
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition, RecordCluster
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json

T = TypeVar("T")

_RID = re.compile(r"#(-?\d+):(-?\d+)")


class SectionParseError(ValueError):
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
    quiesce_json: bytes = b""
    # Record clusters that Quiesce wrote only because OrientDB needs ids without gaps.
    fillers: frozenset[int] = frozenset()


class _PropertyJson(msgspec.Struct):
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


class _ClassJson(msgspec.Struct):
    name: str
    default_cluster_id: int = msgspec.field(name="default-cluster-id", default=-1)
    cluster_ids: list[int] = msgspec.field(name="cluster-ids", default_factory=list)
    # Some files have null, because JSON has no infinity.
    oversize: float | None = None
    strict_mode: bool = msgspec.field(name="strictMode", default=False)
    # Engines up to 2.0 write one super-class, engines from 2.1 on a list.
    super_class: str | None = msgspec.field(name="super-class", default=None)
    super_classes: list[str] | None = msgspec.field(name="super-classes", default=None)
    short_name: str | None = msgspec.field(name="short-name", default=None)
    abstract: bool = False
    cluster_selection: str | None = msgspec.field(name="cluster-selection", default=None)
    properties: list[_PropertyJson] = msgspec.field(default_factory=list)
    custom_fields: dict[str, str] | None = msgspec.field(name="customFields", default=None)


class _ClusterJson(msgspec.Struct):
    name: str
    id: int


def _list_json_keys(struct: type[msgspec.Struct]) -> frozenset[str]:
    return frozenset(struct_field.encode_name for struct_field in msgspec.structs.fields(struct))


_CLASS_KEYS = _list_json_keys(_ClassJson)
_PROPERTY_KEYS = _list_json_keys(_PropertyJson)


def parse_info(text: bytes) -> ExportInfo:
    """Parse the section `info`. Raises SectionParseError."""
    fields = _parse_json_object(text)
    info = ExportInfo()
    version = fields.get("exporter-version")
    if version is not None:
        if not isinstance(version, JsonNumber) or not version.isdigit():
            raise SectionParseError(f"exporter-version is no number: {version}")
        info.exporter_version = int(version)
    engine = fields.get("engine-version")
    info.engine_version = engine if isinstance(engine, str) else ""
    engine_rids = (fields.get("schemaRecordId"), fields.get("indexMgrRecordId"))
    matches = [_RID.fullmatch(rid) for rid in engine_rids if isinstance(rid, str)]
    info.engine_records |= {(int(match[1]), int(match[2])) for match in matches if match}
    quiesce_info = fields.get("quiesce")
    if isinstance(quiesce_info, JsonPairs):
        info.quiesce_json = format_json(quiesce_info).encode()
        fillers = dict(quiesce_info).get("fillers")
        if isinstance(fillers, list):
            info.fillers = frozenset(
                int(cluster_id) for cluster_id in fillers if isinstance(cluster_id, JsonNumber) and cluster_id.isdigit()
            )
    return info


def parse_clusters(text: bytes) -> list[RecordCluster]:
    """Parse the section `clusters`. The result is sorted by id. Raises SectionParseError."""
    clusters = _decode_with_coercion(text, list[_ClusterJson])
    for cluster in clusters:
        if not 0 <= cluster.id <= MAX_CLUSTER_ID:
            raise SectionParseError(f"cluster `{cluster.name}` has the id {cluster.id}")
    if len({cluster.id for cluster in clusters}) < len(clusters) or len({cluster.name for cluster in clusters}) < len(
        clusters
    ):
        raise SectionParseError("two clusters have the same id or name")
    return [
        RecordCluster(id=cluster.id, name=cluster.name) for cluster in sorted(clusters, key=lambda cluster: cluster.id)
    ]


def parse_schema(text: bytes) -> tuple[list[ClassDefinition], bytes]:
    """Parse the section `schema`. Raises SectionParseError.

    Return the classes, super-classes first, and the JSON of all keys that a definition cannot hold: `section` has those
    of the section itself, and `unknown` those of classes and properties, by `Class` and `Class.property`.
    """
    section = _parse_json_object(text)
    classes = section.pop("classes", [])
    definitions = [
        _to_class_definition(parsed_class)
        for parsed_class in _decode_with_coercion(format_json(classes).encode(), list[_ClassJson])
    ]
    unknown = JsonPairs()
    for class_json in classes:
        values_by_name = dict(class_json)
        unknown += _collect_unknown_keys(values_by_name["name"], class_json, _CLASS_KEYS)
        for prop in values_by_name.get("properties", []):
            unknown += _collect_unknown_keys(f"{values_by_name['name']}.{dict(prop)['name']}", prop, _PROPERTY_KEYS)
    extra = JsonPairs([("section", JsonPairs(section.items())), ("unknown", unknown)])
    return _validate_and_sort_classes(definitions), format_json(extra).encode()


def _collect_unknown_keys(schema_path: str, fields: JsonPairs, known_keys: frozenset[str]) -> JsonPairs:
    unknown = JsonPairs((key, value) for key, value in fields if key not in known_keys)
    return JsonPairs([(schema_path, unknown)]) if unknown else JsonPairs()


def _to_class_definition(class_json: _ClassJson) -> ClassDefinition:
    super_classes = (
        class_json.super_classes
        if class_json.super_classes is not None
        else [class_json.super_class]
        if class_json.super_class
        else []
    )
    clusters = [cluster for cluster in class_json.cluster_ids if cluster >= 0]
    if any(cluster > MAX_CLUSTER_ID for cluster in [*clusters, class_json.default_cluster_id]):
        raise SectionParseError(f"class `{class_json.name}` has a cluster id that is out of range")
    return ClassDefinition(
        name=class_json.name,
        # After manual formatting, names may have blanks around them. OrientDB's importer fails on these.
        super_classes=[name.strip() for name in super_classes],
        abstract=class_json.abstract or not clusters,
        strict_mode=class_json.strict_mode,
        cluster_ids=clusters,
        default_cluster_id=class_json.default_cluster_id if class_json.default_cluster_id >= 0 else None,
        properties=[_to_property_definition(prop) for prop in class_json.properties],
        cluster_selection=class_json.cluster_selection or "",
        short_name=class_json.short_name or "",
        oversize=class_json.oversize or 0.0,
        custom_fields=class_json.custom_fields or {},
    )


def _to_property_definition(property_json: _PropertyJson) -> PropertyDefinition:
    return PropertyDefinition(
        name=property_json.name,
        type=property_json.type,
        mandatory=property_json.mandatory,
        read_only=property_json.readonly,
        not_null=property_json.not_null,
        linked_class=property_json.linked_class or "",
        linked_type=property_json.linked_type or "",
        min=property_json.min,
        max=property_json.max,
        collate=property_json.collate or "",
        default_value=property_json.default_value,
        regexp=property_json.regexp,
        custom_fields=property_json.custom_fields or {},
    )


def _validate_and_sort_classes(classes: list[ClassDefinition]) -> list[ClassDefinition]:
    """Return the classes in an order in which a database can create them."""
    names = {definition.name for definition in classes}
    if len(names) < len(classes):
        raise SectionParseError("two classes have the same name")
    for definition in classes:
        for name in definition.super_classes:
            if name not in names:
                raise SectionParseError(f"class `{definition.name}` extends `{name}`, which the file does not hold")
    ordered = sort_super_classes_first(sorted(classes, key=lambda definition: definition.name))
    defined_names: set[str] = set()
    for definition in ordered:
        if not defined_names.issuperset(definition.super_classes):
            raise SectionParseError(f"class `{definition.name}` extends itself")
        defined_names.add(definition.name)
    return ordered


def sort_super_classes_first(classes: Iterable[ClassDefinition]) -> list[ClassDefinition]:
    """Sort classes so that each follows its super-classes. Super-classes that are not given are ignored."""
    classes_by_name = {definition.name: definition for definition in classes}
    ordered: dict[str, ClassDefinition] = {}
    # Not recursive: a chain of classes may be longer than Python's recursion limit.
    for start_name in classes_by_name:
        path = [] if start_name in ordered else [start_name]
        while path:
            definition = classes_by_name[path[-1]]
            # Skip classes in the path. They would be part of a cycle, which no database allows.
            unsorted_supers = (
                name for name in definition.super_classes if name in classes_by_name and name not in ordered
            )
            super_class = next((name for name in unsorted_supers if name not in path), None)
            if super_class is None:
                ordered[path.pop()] = definition
            else:
                path.append(super_class)
    return list(ordered.values())


def copy_class_with_clusters(original: ClassDefinition, cluster_ids: Iterable[int]) -> ClassDefinition:
    """Return a class with other record clusters. If its default cluster is not among them, the first one is."""
    definition = ClassDefinition()
    definition.CopyFrom(original)
    definition.cluster_ids[:] = cluster_ids
    if definition.HasField("default_cluster_id") and definition.default_cluster_id not in definition.cluster_ids:
        definition.ClearField("default_cluster_id")
        if definition.cluster_ids:
            definition.default_cluster_id = definition.cluster_ids[0]
    return definition


def parse_broken_rids(text: bytes) -> list[str]:
    """Return the ids in the section `brokenRids`, which OrientDB writes without quotes. Raises SectionParseError."""
    rids = re.findall(r"#-?\d+:-?\d+", text.decode("latin-1"))
    rest = re.sub(rb'#-?\d+:-?\d+|[\s,"\[\]]', b"", text)
    if rest:
        raise SectionParseError(f"{rest[:40]!r} is no record id")
    return rids


def _parse_json_object(text: bytes) -> dict[str, Any]:
    fields = _parse_or_raise(parse_json, text)
    if not isinstance(fields, JsonPairs):
        raise SectionParseError("an object expected")
    return dict(fields)


def _decode_with_coercion(text: bytes, target_type: type[T]) -> T:
    # Not strict: engines wrote some numbers and booleans as strings, and some strings as numbers or booleans.
    return _parse_or_raise(lambda data: msgspec.json.decode(data, type=target_type, strict=False), text)


def _parse_or_raise(parse: Callable[[bytes], T], text: bytes) -> T:
    try:
        return parse(text)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SectionParseError(str(error)) from error


_INDEX_PACKAGE = "com.orientechnologies.orient.core.index."
_PROPERTY_INDEX = f"{_INDEX_PACKAGE}OPropertyIndexDefinition"
_LIST_INDEX = f"{_INDEX_PACKAGE}OPropertyListIndexDefinition"
_MAP_INDEX = f"{_INDEX_PACKAGE}OPropertyMapIndexDefinition"
_RID_BAG_INDEX = f"{_INDEX_PACKAGE}OPropertyRidBagIndexDefinition"
_COMPOSITE_INDEX = f"{_INDEX_PACKAGE}OCompositeIndexDefinition"

_MAINTAINED_INDEX_TYPES = frozenset(
    f"{kind}{suffix}" for kind in ("UNIQUE", "NOTUNIQUE", "DICTIONARY") for suffix in ("", "_HASH_INDEX")
)


class _IndexStreamJson(msgspec.Struct):
    class_name: str = msgspec.field(name="className", default="")
    field: str = ""
    key_type: str | None = msgspec.field(name="keyType", default=None)
    collate: str | None = None
    null_values_ignored: bool | None = msgspec.field(name="nullValuesIgnored", default=None)
    by: str | None = msgspec.field(name="mapIndexBy", default=None)
    parts: list[_IndexStreamJson] = msgspec.field(name="indexDefinitions", default_factory=list)
    kinds: list[str] = msgspec.field(name="indClasses", default_factory=list)

    @property
    def nulls_ignored(self) -> bool:
        """Whether records with a null key stay out of the index.

        Engines before 1.7 never index null, and write no flag. So OrientDB reads everything but `false` as true: see
        `serializeFromStream` in OPropertyIndexDefinition and OCompositeIndexDefinition.
        """
        return self.null_values_ignored is not False


class _IndexDefinitionJson(msgspec.Struct):
    kind: str = msgspec.field(name="defClass", default="")
    stream: _IndexStreamJson | None = None


class _IndexJson(msgspec.Struct):
    name: str
    type: str
    algorithm: str | None = None
    definition: _IndexDefinitionJson | None = None
    metadata: msgspec.Raw = msgspec.Raw(b"")


@dataclass(frozen=True, slots=True)
class ExportedIndex:
    """An index of an export: its definition, and its original text, which a later export writes again."""

    definition: IndexDefinition
    raw: bytes


def parse_indexes(text: bytes) -> list[ExportedIndex]:
    """Parse the section `indexes`. Raises SectionParseError."""
    try:
        # The decoder does not check the encoding of the values that it keeps raw.
        text.decode()
        return [_parse_index(bytes(raw)) for raw in msgspec.json.decode(text, type=list[msgspec.Raw])]
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SectionParseError(str(error)) from error


def _parse_index(raw: bytes) -> ExportedIndex:
    index = msgspec.json.decode(raw, type=_IndexJson)
    stream = index.definition.stream if index.definition else None
    fields = _extract_index_fields(index.definition.kind, stream) if index.definition and stream else []
    maintained = index.type in _MAINTAINED_INDEX_TYPES and index.algorithm != "LUCENE" and bool(fields)
    definition = IndexDefinition(
        name=index.name,
        type=index.type,
        algorithm=index.algorithm or "",
        class_name=stream.class_name if stream else "",
        fields=fields,
        nulls_ignored=bool(stream and stream.nulls_ignored),
        maintained=maintained,
        metadata=b"" if bytes(index.metadata) in (b"", b"null") else compact_json(bytes(index.metadata)),
    )
    return ExportedIndex(definition, compact_json(raw))


def compact_json(text: bytes) -> bytes:
    """Remove the white space outside the strings of JSON text."""
    return msgspec.json.format(text, indent=-1)


def _extract_index_fields(definition_class: str, stream: _IndexStreamJson) -> list[IndexField]:
    """Return the fields of an index, or none if Quiesce does not maintain indexes with this kind of definition."""
    if definition_class == _COMPOSITE_INDEX:
        if len(stream.kinds) != len(stream.parts):
            raise SectionParseError("indClasses and indexDefinitions of a composite index differ in length")
        parts = [
            _extract_index_fields(*kind_and_stream) for kind_and_stream in zip(stream.kinds, stream.parts, strict=True)
        ]
        return [field for part in parts for field in part] if all(parts) else []
    if definition_class == _PROPERTY_INDEX:
        index_by = IndexField.BY_VALUE
    elif definition_class in (_LIST_INDEX, _RID_BAG_INDEX):
        index_by = IndexField.BY_ITEM
    elif definition_class == _MAP_INDEX:
        index_by = IndexField.BY_ITEM if stream.by == "VALUE" else IndexField.BY_MAP_KEY
    else:
        return []
    return [
        IndexField(
            name=stream.field,
            key_type=stream.key_type or ("LINK" if definition_class == _RID_BAG_INDEX else "STRING"),
            # As in OAbstractIndexDefinition.setCollate. Unlike a new index, it does not inherit from its property.
            collate=stream.collate or "default",
            by=index_by,
            nulls_ignored=stream.nulls_ignored,
        )
    ]


def index_to_json(index: IndexDefinition, schema: Schema) -> dict[str, Any]:
    """Return an index in the form of an export of engine 3.2."""
    if len(index.fields) == 1:
        kind, stream = _index_field_to_json(index, index.fields[0], schema)
    else:
        parts = [_index_field_to_json(index, field, schema) for field in index.fields]
        kind = _COMPOSITE_INDEX
        stream = {
            "@type": "d",
            "@version": 0,
            "className": index.class_name,
            "indexDefinitions": [part for _, part in parts],
            "indClasses": [name for name, _ in parts],
            "nullValuesIgnored": index.nulls_ignored,
        }
    clusters = map(schema.clusters.get, schema.list_cluster_ids(index.class_name))
    document: dict[str, Any] = {
        "name": index.name,
        "type": index.type,
        "algorithm": index.algorithm or ("HASH_INDEX" if index.type.endswith("HASH_INDEX") else "CELL_BTREE"),
        "clustersToIndex": [cluster.name for cluster in clusters if cluster],
        "definition": {"defClass": kind, "stream": stream},
    }
    if index.metadata:
        document["metadata"] = msgspec.Raw(index.metadata)
    return document


def can_regenerate_index_json(index: ExportedIndex, schema: Schema) -> bool:
    """Whether the definition alone is enough to write the index exactly as in its original file."""
    if not index.definition.fields:
        return False
    original = msgspec.json.decode(index.raw)
    regenerated = msgspec.json.decode(msgspec.json.encode(index_to_json(index.definition, schema)))
    for document in (original, regenerated):
        # This list is a set, in the order of a hash table.
        document["clustersToIndex"] = sorted(document.get("clustersToIndex", []))
    return bool(original == regenerated)


def _index_field_to_json(index: IndexDefinition, field: IndexField, schema: Schema) -> tuple[str, dict[str, Any]]:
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
    kind = _PROPERTY_INDEX
    if field.by == IndexField.BY_MAP_KEY:
        kind = _MAP_INDEX
        stream["mapIndexBy"] = "KEY"
    elif field.by == IndexField.BY_ITEM:
        declared = schema.find_property(index.class_name, field.name)
        match declared.type if declared else "":
            case "EMBEDDEDMAP" | "LINKMAP":
                kind = _MAP_INDEX
                stream["mapIndexBy"] = "VALUE"
            case "LINKBAG":
                kind = _RID_BAG_INDEX
            case "" if field.key_type == "LINK" and field.name.startswith(EDGE_FIELD_PREFIXES):
                kind = _RID_BAG_INDEX
            case _:
                kind = _LIST_INDEX
    return kind, stream
