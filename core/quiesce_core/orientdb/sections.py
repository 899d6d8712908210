"""Parses the sections of an export, except `records`, into Quiesce's definitions. Also converts indexes back to JSON.

The format follows https://orientdb.org/docs/3.2.x/console/Export-Format.html and the actual output of OrientDB 1.3 to
3.2. OrientDB describes an index by the name of a Java class (`defClass`) and that class's serialized state (`stream`).
A known key whose value is null counts as missing, because OrientDB writes null for some values that are not set.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec

from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES, MAX_CLUSTER_ID
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition, RecordCluster
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, drop_null_members, format_json, parse_json

_RID = re.compile(r"#(-?\d+):(-?\d+)")
# The values of `exporter-version` that OrientDB has written, up to its version 3.2. A file without one counts as 0.
KNOWN_EXPORTER_VERSIONS = range(14)


class SectionParseError(ValueError):
    """A section is malformed. The message gives the reason."""


@dataclass(slots=True)
class ExportInfo:
    """The content of the `info` section."""

    # 0 if the file has no `info` section.
    exporter_version: int = 0
    engine_version: str = ""
    # The ids of OrientDB's internal records, which are not imported.
    engine_records: frozenset[tuple[int, int]] = frozenset({(0, 1), (0, 2)})
    # The `quiesce` key that Quiesce adds to its own exports to make them lossless; see export_text.py.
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
    oversize: float = 0.0
    strict_mode: bool = msgspec.field(name="strictMode", default=False)
    # OrientDB 2.0 and earlier write a single superclass. Later versions write a list.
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
    """Parse an export's `info` section: its versions, the ids of OrientDB's internal records, and Quiesce's metadata.

    All keys are optional. Raises SectionParseError.
    """
    fields = _parse_json_object(text)
    info = ExportInfo()
    version = fields.get("exporter-version")
    if version is not None:
        if not isinstance(version, JsonNumber) or not version.isdigit():
            raise SectionParseError(f"exporter-version must be a number, not {version}")
        info.exporter_version = int(version)
    engine = fields.get("engine-version")
    info.engine_version = engine if isinstance(engine, str) else ""

    engine_rids = (fields.get("schemaRecordId"), fields.get("indexMgrRecordId"))
    matches = [_RID.fullmatch(rid) for rid in engine_rids if isinstance(rid, str)]
    info.engine_records |= {(int(match[1]), int(match[2])) for match in matches if match}

    quiesce_info = fields.get("quiesce")
    if isinstance(quiesce_info, JsonPairs):
        info.quiesce_json = format_json(quiesce_info).encode()
        # Fillers are empty record clusters that Quiesce exported only because OrientDB needs ids without gaps.
        fillers = dict(quiesce_info).get("fillers")
        if isinstance(fillers, list):
            info.fillers = frozenset(
                int(cluster_id) for cluster_id in fillers if isinstance(cluster_id, JsonNumber) and cluster_id.isdigit()
            )
    return info


def parse_clusters(text: bytes) -> list[RecordCluster]:
    """Parse the `clusters` section. The result is sorted by id. Raises SectionParseError."""
    clusters = _decode_with_coercion(text, list[_ClusterJson])
    for cluster in clusters:
        if not 0 <= cluster.id <= MAX_CLUSTER_ID:
            raise SectionParseError(f"the id {cluster.id} of cluster `{cluster.name}` is out of range")
    distinct_ids = {cluster.id for cluster in clusters}
    distinct_names = {cluster.name for cluster in clusters}
    if len(distinct_ids) < len(clusters) or len(distinct_names) < len(clusters):
        raise SectionParseError("two clusters have the same id or name")
    return [
        RecordCluster(id=cluster.id, name=cluster.name) for cluster in sorted(clusters, key=lambda cluster: cluster.id)
    ]


def parse_schema(text: bytes) -> tuple[list[ClassDefinition], bytes]:
    """Parse the `schema` section. Raises SectionParseError.

    Return the classes (superclasses first), and a JSON object that preserves everything else for a later export.
    In that object, `section` contains the schema's own keys, and `unknown` contains the unrecognized keys of classes
    and properties, under `Class` or `Class.property`.
    """
    section = _parse_json_object(text)
    classes = section.pop("classes", None)
    if classes is None:
        classes = []
    parsed_classes = _decode_with_coercion(format_json(drop_null_members(classes)).encode(), list[_ClassJson])
    definitions = [_to_class_definition(parsed_class) for parsed_class in parsed_classes]

    unknown = JsonPairs()
    for class_json in classes:
        values_by_name = dict(class_json)
        class_name = values_by_name["name"]
        unknown += _collect_unknown_keys(class_name, class_json, _CLASS_KEYS)
        for prop in values_by_name.get("properties") or []:
            property_name = dict(prop)["name"]
            unknown += _collect_unknown_keys(f"{class_name}.{property_name}", prop, _PROPERTY_KEYS)
    extra = JsonPairs([("section", JsonPairs(section.items())), ("unknown", unknown)])
    return _validate_and_sort_classes(definitions), format_json(extra).encode()


def _collect_unknown_keys(schema_path: str, fields: JsonPairs, known_keys: frozenset[str]) -> JsonPairs:
    unknown = JsonPairs((key, value) for key, value in fields if key not in known_keys)
    return JsonPairs([(schema_path, unknown)]) if unknown else JsonPairs()


def _to_class_definition(class_json: _ClassJson) -> ClassDefinition:
    """Convert a class from an export to Quiesce's definition. A class without record clusters becomes abstract."""
    if class_json.super_classes is not None:
        super_classes = class_json.super_classes
    elif class_json.super_class:
        super_classes = [class_json.super_class]
    else:
        super_classes = []

    # OrientDB uses -1 for "no record cluster".
    clusters = [cluster for cluster in class_json.cluster_ids if cluster >= 0]
    if any(cluster > MAX_CLUSTER_ID for cluster in [*clusters, class_json.default_cluster_id]):
        raise SectionParseError(f"class `{class_json.name}` has a cluster id that is out of range")
    return ClassDefinition(
        name=class_json.name,
        # A manually formatted file may have spaces around these names, which OrientDB's importer fails on.
        super_classes=[name.strip() for name in super_classes],
        abstract=class_json.abstract or not clusters,
        strict_mode=class_json.strict_mode,
        cluster_ids=clusters,
        default_cluster_id=class_json.default_cluster_id if class_json.default_cluster_id >= 0 else None,
        properties=[_to_property_definition(prop) for prop in class_json.properties],
        cluster_selection=class_json.cluster_selection or "",
        short_name=class_json.short_name or "",
        oversize=class_json.oversize,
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
    """Sort the classes with superclasses first. Reject duplicate names, missing superclasses and cycles."""
    names = {definition.name for definition in classes}
    if len(names) < len(classes):
        raise SectionParseError("two classes have the same name")
    for definition in classes:
        for name in definition.super_classes:
            if name not in names:
                raise SectionParseError(f"class `{definition.name}` extends `{name}`, which is not in the file")
    ordered = sort_super_classes_first(sorted(classes, key=lambda definition: definition.name))
    defined_names: set[str] = set()
    for definition in ordered:
        if not defined_names.issuperset(definition.super_classes):
            raise SectionParseError(f"class `{definition.name}` extends itself")
        defined_names.add(definition.name)
    return ordered


def sort_super_classes_first(classes: Iterable[ClassDefinition]) -> list[ClassDefinition]:
    """Sort classes topologically, superclasses first. Superclasses that are not in `classes` are ignored."""
    classes_by_name = {definition.name: definition for definition in classes}
    ordered: dict[str, ClassDefinition] = {}
    # A depth-first search with an explicit stack, because an inheritance chain may exceed Python's recursion limit.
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
    """Copy a class with new record cluster ids. If its default is not among them, the first becomes the default."""
    definition = ClassDefinition()
    definition.CopyFrom(original)
    definition.cluster_ids[:] = cluster_ids
    if definition.HasField("default_cluster_id") and definition.default_cluster_id not in definition.cluster_ids:
        definition.ClearField("default_cluster_id")
        if definition.cluster_ids:
            definition.default_cluster_id = definition.cluster_ids[0]
    return definition


def parse_broken_rids(text: bytes) -> list[str]:
    """Parse the `brokenRids` section, a list of unquoted record ids. Raises SectionParseError."""
    rids = re.findall(r"#-?\d+:-?\d+", text.decode("latin-1"))
    rest = re.sub(rb'#-?\d+:-?\d+|[\s,"\[\]]', b"", text)
    if rest:
        raise SectionParseError(f"{rest[:40]!r} is not a record id")
    return rids


def _parse_json_object(text: bytes) -> dict[str, Any]:
    fields = _parse_or_raise(parse_json, text)
    if not isinstance(fields, JsonPairs):
        raise SectionParseError("expected a JSON object")
    return dict(fields)


def _decode_with_coercion[T](text: bytes, target_type: type[T]) -> T:
    # Some OrientDB versions write numbers and booleans as strings, and vice versa.
    return _parse_or_raise(lambda data: msgspec.json.decode(data, type=target_type, strict=False), text)


def _parse_or_raise[T](parse: Callable[[bytes], T], text: bytes) -> T:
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
        """Whether records with a null key are omitted from the index.

        Versions before 1.7 never index null and do not write this flag, so OrientDB treats anything but `false` as
        true. See `serializeFromStream` in OPropertyIndexDefinition and OCompositeIndexDefinition.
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


class _IndexMetadataJson(msgspec.Struct):
    """Decoded separately, because the nulls in an index's metadata must be kept."""

    metadata: msgspec.Raw = msgspec.Raw(b"null")


@dataclass(frozen=True, slots=True)
class ExportedIndex:
    """An index in an export: its parsed definition, and its original JSON for exporting it again."""

    definition: IndexDefinition
    raw: bytes


def parse_indexes(text: bytes) -> list[ExportedIndex]:
    """Parse the `indexes` section. Raises SectionParseError."""
    try:
        # The decoder does not check the encoding of the values that it keeps raw.
        text.decode()
        return [_parse_index(bytes(raw)) for raw in msgspec.json.decode(text, type=list[msgspec.Raw])]
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SectionParseError(str(error)) from error


def _parse_index(raw: bytes) -> ExportedIndex:
    index = msgspec.json.decode(format_json(drop_null_members(parse_json(raw))), type=_IndexJson)
    metadata = bytes(msgspec.json.decode(raw, type=_IndexMetadataJson).metadata)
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
        metadata=b"" if metadata == b"null" else compact_json(metadata),
    )
    return ExportedIndex(definition, compact_json(raw))


def compact_json(text: bytes) -> bytes:
    """Remove the whitespace between JSON tokens."""
    return msgspec.json.format(text, indent=-1)


def _extract_index_fields(definition_class: str, stream: _IndexStreamJson) -> list[IndexField]:
    """Convert an OrientDB index definition to Quiesce's index fields.

    `definition_class` is the definition's Java class name, and `stream` is its serialized state. A composite index
    contains one nested definition per field. The result is empty if Quiesce cannot maintain this kind of index.
    """
    if definition_class == _COMPOSITE_INDEX:
        if len(stream.kinds) != len(stream.parts):
            raise SectionParseError("indClasses and indexDefinitions of a composite index differ in length")
        parts = [_extract_index_fields(kind, part) for kind, part in zip(stream.kinds, stream.parts, strict=True)]
        if not all(parts):
            return []
        return [field for part in parts for field in part]

    if definition_class == _PROPERTY_INDEX:
        index_by = IndexField.BY_VALUE
    elif definition_class in (_LIST_INDEX, _RID_BAG_INDEX):
        index_by = IndexField.BY_ITEM
    elif definition_class == _MAP_INDEX:
        index_by = IndexField.BY_ITEM if stream.by == "VALUE" else IndexField.BY_MAP_KEY
    else:
        return []

    default_key_type = "LINK" if definition_class == _RID_BAG_INDEX else "STRING"
    return [
        IndexField(
            name=stream.field,
            key_type=stream.key_type or default_key_type,
            # As in OAbstractIndexDefinition.setCollate, an imported index does not inherit its property's collation.
            collate=stream.collate or "default",
            by=index_by,
            nulls_ignored=stream.nulls_ignored,
        )
    ]


def index_to_json(index: IndexDefinition, schema: Schema) -> dict[str, Any]:
    """Return an index as the JSON object that OrientDB 3.2 would export.

    OrientDB describes an index by a Java class name and a "stream", which is that class's serialized state. An index
    on several fields becomes a composite with one nested definition per field.
    """
    if len(index.fields) == 1:
        definition_class, stream = _index_field_to_json(index, index.fields[0], schema)
    else:
        parts = [_index_field_to_json(index, field, schema) for field in index.fields]
        definition_class = _COMPOSITE_INDEX
        stream = {
            "@type": "d",
            "@version": 0,
            "className": index.class_name,
            "indexDefinitions": [part_stream for _, part_stream in parts],
            "indClasses": [part_class for part_class, _ in parts],
            "nullValuesIgnored": index.nulls_ignored,
        }

    default_algorithm = "HASH_INDEX" if index.type.endswith("HASH_INDEX") else "CELL_BTREE"
    clusters = map(schema.clusters.get, schema.list_cluster_ids(index.class_name))
    document: dict[str, Any] = {
        "name": index.name,
        "type": index.type,
        "algorithm": index.algorithm or default_algorithm,
        "clustersToIndex": [cluster.name for cluster in clusters if cluster],
        "definition": {"defClass": definition_class, "stream": stream},
    }
    if index.metadata:
        document["metadata"] = msgspec.Raw(index.metadata)
    return document


def can_regenerate_index_json(index: ExportedIndex, schema: Schema) -> bool:
    """Return whether `index_to_json` reproduces the index's original JSON, so that it need not be preserved."""
    if not index.definition.fields:
        return False
    original = msgspec.json.decode(index.raw)
    regenerated = msgspec.json.decode(msgspec.json.encode(index_to_json(index.definition, schema)))
    for document in (original, regenerated):
        # OrientDB writes this list in hash table order, which has no meaning.
        document["clustersToIndex"] = sorted(document.get("clustersToIndex") or [])
    return bool(original == regenerated)


def _index_field_to_json(index: IndexDefinition, field: IndexField, schema: Schema) -> tuple[str, dict[str, Any]]:
    """Return OrientDB's definition of one indexed field: a Java class name, and its serialized state ("stream").

    The class depends on what is indexed: the value itself, a map's keys or values, or the items of a list or link bag.
    """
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
    if field.by == IndexField.BY_MAP_KEY:
        stream["mapIndexBy"] = "KEY"
        return _MAP_INDEX, stream
    if field.by != IndexField.BY_ITEM:
        return _PROPERTY_INDEX, stream

    declared = schema.find_property(index.class_name, field.name)
    declared_type = declared.type if declared else ""
    if declared_type in ("EMBEDDEDMAP", "LINKMAP"):
        stream["mapIndexBy"] = "VALUE"
        return _MAP_INDEX, stream
    # A vertex stores its edges in link bags, even if no property declares them.
    is_edge_field = not declared_type and field.key_type == "LINK" and field.name.startswith(EDGE_FIELD_PREFIXES)
    if declared_type == "LINKBAG" or is_edge_field:
        return _RID_BAG_INDEX, stream
    return _LIST_INDEX, stream
