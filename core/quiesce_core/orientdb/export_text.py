"""Write the text of an export: its sections and records, in a form that OrientDB's importer accepts completely.

The importer needs the sections and keys in this order. It fails on most other orders. Some record clusters of an engine
have fixed ids, so the ids of other record clusters, and all links to their records, may change.
"""

from __future__ import annotations

import math
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from quiesce.records.schema import Schema
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce_core._native import remove_invalid_keys
from quiesce_core.orientdb.export_selection import add_admin_security, select_for_export
from quiesce_core.orientdb.json_text import (
    escape_double_quotes_in_regexp,
    mask_unsafe_byte_fields,
    replace_double_quotes_in_default,
    to_ascii_json,
)
from quiesce_core.orientdb.options import BUILTIN_CLUSTER_IDS, EngineVersion, ExportOptions
from quiesce_core.orientdb.sections import ExportedIndex, index_to_json, parse_indexes
from quiesce_core.records.links import LinkWalker, collect_property_types
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json, quote_json_string

_RID = re.compile(r"#([0-9]{1,100}):([0-9]+)")


def plan_cluster_id_changes(clusters: Iterable[RecordCluster], engine: EngineVersion) -> dict[int, int]:
    """Return the record clusters that need another id in an export for this engine: old id to new id."""
    ids_by_name = {to_lower_case(record_cluster.name): record_cluster.id for record_cluster in clusters}
    fixed_ids = BUILTIN_CLUSTER_IDS | dict(engine.fixed_clusters)
    id_changes = {ids_by_name[name]: target for name, target in fixed_ids.items() if name in ids_by_name}
    # Other record clusters that have one of the fixed ids get an id that became free, or a new one after the last.
    displaced = sorted(
        cluster for cluster in ids_by_name.values() if cluster in fixed_ids.values() and cluster not in id_changes
    )
    free_ids = sorted(cluster for cluster in id_changes if cluster not in fixed_ids.values())
    next_unused_id = max([*ids_by_name.values(), *fixed_ids.values()]) + 1
    free_ids += range(next_unused_id, next_unused_id + len(displaced))
    id_changes.update(zip(displaced, free_ids, strict=False))
    return {old: new for old, new in id_changes.items() if old != new}


class ClusterIdMapper:
    """Replaces the ids of record clusters in links."""

    def __init__(self, ids: Mapping[int, int], classes: Iterable[ClassDefinition] = ()) -> None:
        self.ids = ids
        self._walker = LinkWalker(collect_property_types(classes) if ids else {})
        alternatives = "|".join(map(str, sorted(ids)))
        self._candidate = re.compile(rf'"#(?:{alternatives}):\d'.encode()) if ids else None

    def map_cluster_id(self, cluster: int) -> int:
        """Return the id of a record cluster in the file."""
        return self.ids.get(cluster, cluster)

    def map_rid(self, rid_text: str) -> str:
        """Return a record id with the cluster id of the file."""
        match = _RID.fullmatch(rid_text)
        return f"#{self.map_cluster_id(int(match[1]))}:{match[2]}" if match else rid_text

    def remap_links(self, body: bytes) -> bytes:
        """Return a document's body with the cluster ids of the file in its links."""
        if self._candidate is None or not self._candidate.search(body):
            return body
        return format_json(
            self._walker.visit_document_links(parse_json(body), lambda _, text: self.map_rid(text))
        ).encode("ascii")

    def remap_all_rids(self, section_json: bytes) -> bytes:
        """Return the JSON of a section with the cluster ids of the file in every text that looks like a record id."""
        if self._candidate is None or not self._candidate.search(section_json):
            return section_json
        return format_json(_map_json_strings(parse_json(section_json), self.map_rid)).encode("ascii")


def _map_json_strings(value: Any, transform: Callable[[str], str]) -> Any:
    if isinstance(value, JsonPairs):
        return JsonPairs((key, _map_json_strings(item, transform)) for key, item in value)
    if isinstance(value, list):
        return [_map_json_strings(item, transform) for item in value]
    return transform(value) if isinstance(value, str) and not isinstance(value, JsonNumber) else value


SCHEMA_VERSION = 4

# OrientDB's importer fails without the records of the schema and the index manager. It ignores their content.
ENGINE_RECORD_STUBS: dict[tuple[int, int], bytes] = {
    (0, 0): b'{"@type":"b","@rid":"#0:0","@version":1,"value":"AAAAAA=="}',
    (0, 1): b'{"@type":"d","@rid":"#0:1","@version":1}',
    (0, 2): b'{"@type":"d","@rid":"#0:2","@version":1}',
}

# Entries of Database.preserved that an export writes in their own sections or records. The others go into `info`.
_SECTIONS_OUTSIDE_INFO = frozenset({"schema", "indexes", "manualIndexes", "flatRecords"})
_FILLER_NAMES = {number: name for name, number in BUILTIN_CLUSTER_IDS.items()}
_DEFAULT_CLUSTER_ID = BUILTIN_CLUSTER_IDS["default"]


class ExportLayout:
    """The layout of one database, for the given options.

    Raises (the constructor): UnknownClass, UnknownRecordCluster.
    """

    def __init__(self, database: Database, options: ExportOptions) -> None:
        # Records of users and roles that are in the file but not in the database: cluster id, position, body.
        self.added_records: tuple[tuple[int, int, bytes], ...] = ()
        if options.security and not Schema(database).find_class("ORole"):
            secured = add_admin_security(database, options.engine, options.admin_password)
            database = secured.database
            self.added_records = secured.records
        self._database = database
        self._options = options
        selection = select_for_export(Schema(database), options)
        self.schema = selection.schema
        # Ids of the record clusters whose records are written.
        self.filled_clusters = selection.filled_clusters if options.records else frozenset()
        self.id_mapper = ClusterIdMapper(plan_cluster_id_changes(database.clusters, options.engine), database.classes)
        # The names of the exported record clusters by their ids in the database, sorted by id.
        self.cluster_names = {cluster_id: cluster.name for cluster_id, cluster in sorted(self.schema.clusters.items())}
        self._names_by_file_id = {self.id_mapper.map_cluster_id(old): name for old, name in self.cluster_names.items()}
        # The number of records to write, without OrientDB's own.
        self.record_count = self.schema.count_records(self.filled_clusters)
        # Whether a scan of the database also returns records that the options exclude.
        self.filtering = not options.records or len(self.filled_clusters) < len(database.clusters)
        flat_rids = msgspec.json.decode(database.preserved.get("flatRecords", b"[]"), type=list[str])
        # Ids of the records that were of type ORecordFlat in OrientDB.
        self.flat_rids = frozenset(flat_rids)

    def count_omitted_records(self, written_by_cluster: Mapping[int, int]) -> dict[str, int]:
        """Return the number of missing records by record cluster. `written_by_cluster` counts those in the file."""
        missing = {
            cluster.name: cluster.records - written_by_cluster.get(cluster.id, 0) for cluster in self._database.clusters
        }
        return {name: records for name, records in missing.items() if records > 0}

    @property
    def notes(self) -> list[str]:
        """Notes for the user about differences between the file and the database."""
        engine = self._options.engine
        notes = []
        if (zone_name := Schema(self._database).time_zone_name) != "UTC":
            notes.append(
                f"run ALTER DATABASE TIMEZONE '{zone_name}' in OrientDB before the import, which sets no time zone"
            )
        if self.id_mapper.ids:
            id_changes = ", ".join(f"{old} is {new}" for old, new in sorted(self.id_mapper.ids.items()))
            notes.append(
                f"OrientDB {engine.version} has clusters of its own under some ids: in the file cluster {id_changes}"
            )
        users = self.schema.find_class("OUser")
        if self._options.records and not (users and self.schema.count_records(users.cluster_ids)):
            notes.append("the file has no users: whoever imports it without -merge=true needs the server's root user")
        notes += [
            f"no import takes the records of the cluster `{cluster.name}`, because it is OrientDB's own"
            for cluster in self._database.clusters
            if cluster.records and cluster.id in self.filled_clusters and to_lower_case(cluster.name) in ENGINE_CLUSTERS
        ]
        if self._options.indexes:
            fieldless_indexes = sorted(
                self.schema.indexes.keys() - {_decode_if_raw(index["name"]) for index in self._build_index_documents()}
            )
            if fieldless_indexes:
                notes.append(f"indexes without fields are not in the file: {', '.join(fieldless_indexes)}")
        if self._options.schema:
            notes += [
                f"the short name `{short_name}` is not in the file, because a class has this name"
                for short_name in sorted(self._find_conflicting_short_names())
            ]
            notes += [
                f"OrientDB cannot read the double quotes in the default value of {name}, so it gets none there: "
                f"{texts['default-value']}"
                for name, texts in self._find_quoted_property_texts().items()
                if replace_double_quotes_in_default(texts.get("default-value", "")) is None
            ]
        return notes

    @property
    def clusters(self) -> list[RecordCluster]:
        """The record clusters of the file, with fillers for unused ids.

        OrientDB keeps record ids only if the ids of the record clusters start at 0 and have no gaps. Fillers have the
        name that OrientDB itself gives to the id, or `gap_N`.
        """
        names = self._names_by_file_id
        used_names = set(self.cluster_names.values())
        fixed_names = _FILLER_NAMES | {cluster_id: name for name, cluster_id in self._options.engine.fixed_clusters}
        known_names = {cluster_id: name for cluster_id, name in fixed_names.items() if name not in used_names} | names
        cluster_ids = range(max(names, default=-1) + 1)
        return [RecordCluster(id=number, name=known_names.get(number, f"gap_{number}")) for number in cluster_ids]

    def _is_default_cluster_filler(self) -> bool:
        return _DEFAULT_CLUSTER_ID not in self._names_by_file_id and any(
            cluster.name == _FILLER_NAMES[_DEFAULT_CLUSTER_ID] for cluster in self.clusters
        )

    def format_header(self) -> bytes:
        """Return the text before the first record."""
        parts = []
        if self._options.info:
            parts.append(b'"info":' + _encode_ascii_json(self._build_info_section()))
        if self._options.clusters:
            parts.append(
                b'"clusters":'
                + _encode_ascii_json([{"name": cluster.name, "id": cluster.id} for cluster in self.clusters])
            )
        if self._options.schema:
            parts.append(b'"schema":' + _encode_ascii_json(self._build_schema_section()))
        if self._options.records:
            parts.append(b'"records":[')
        return b"{" + b",".join(parts)

    def format_footer(self) -> bytes:
        """Return the text after the last record."""
        has_earlier_section = self._options.info or self._options.clusters or self._options.schema
        parts = [b'],"brokenRids":[]'] if self._options.records else [b""] if has_earlier_section else []
        if self._options.indexes:
            parts.append(b'"indexes":' + _encode_ascii_json(list(self._build_index_documents())))
            manual_indexes = self._database.preserved.get("manualIndexes")
            # OrientDB's importer fails on the content of manual indexes if the section `indexes` is missing.
            if manual_indexes and self._options.manual_indexes:
                parts.append(b'"manualIndexes":' + to_ascii_json(self.id_mapper.remap_all_rids(manual_indexes)))
        return b",".join(parts) + b"}"

    def _build_info_section(self) -> dict[str, Any]:
        database = self._database
        engine = self._options.engine
        default_cluster_id = next((cluster.id for cluster in database.clusters if cluster.name == "default"), -1)
        return {
            "name": database.name,
            "default-cluster-id": self.id_mapper.map_cluster_id(default_cluster_id),
            "exporter-version": engine.exporter_version,
            "engine-version": engine.release,
            "storage-config-version": engine.storage_config_version,
            "schema-version": SCHEMA_VERSION,
            "schemaRecordId": "#0:1",
            "indexMgrRecordId": "#0:2",
            # OrientDB ignores unknown keys of `info`.
            "quiesce": {
                # A filler that is named `default` cannot be recognised by its name, unlike `gap_N`.
                **({"fillers": [_DEFAULT_CLUSTER_ID]} if self._is_default_cluster_filler() else {}),
                **({"texts": self._find_quoted_property_texts()} if self._find_quoted_property_texts() else {}),
                "preserved": {
                    name: msgspec.Raw(text)
                    for name, text in sorted(database.preserved.items())
                    if name not in _SECTIONS_OUTSIDE_INFO
                },
            },
        }

    def _find_conflicting_short_names(self) -> frozenset[str]:
        """Return the short names that are also class names. OrientDB's import fails on the class with such a name."""
        short_names = (definition.short_name for definition in self.schema.classes.values())
        return frozenset(filter(self.schema.find_class, short_names))

    def _find_quoted_property_texts(self) -> dict[str, dict[str, str]]:
        """Return the default values and patterns that the file contains in a changed form, by `Class.property`."""
        return {
            f"{definition.name}.{prop.name}": texts
            for definition in self.schema.classes.values()
            for prop in definition.properties
            if (texts := {key: text for key, text in _get_default_and_regexp(prop).items() if '"' in text})
        }

    def _build_schema_section(self) -> dict[str, Any]:
        preserved = msgspec.json.decode(self._database.preserved.get("schema", b"{}"))
        section = preserved.get("section", {})
        unknown_keys: Mapping[str, Mapping[str, Any]] = preserved.get("unknown", {})
        blob_clusters = [cluster for cluster in section.pop("blob-clusters", []) if cluster in self.schema.clusters]
        schema = {
            "version": section.pop("version", 1),
            "blob-clusters": [self.id_mapper.map_cluster_id(cluster_id) for cluster_id in blob_clusters],
        }
        classes = sorted(self.schema.classes.values(), key=lambda definition: definition.name)
        # The schema gets only these keys, because OrientDB's import fails on unknown keys here.
        conflicting_short_names = self._find_conflicting_short_names()
        return schema | {
            "classes": [
                _class_to_json(definition, unknown_keys, self.id_mapper, conflicting_short_names)
                for definition in classes
            ]
        }

    def _build_index_documents(self) -> Iterator[Any]:
        preserved = msgspec.json.decode(self._database.preserved.get("indexes", b"{}"), type=dict[str, msgspec.Raw])
        algorithms = dict(self._options.engine.algorithms)
        names = set(self.cluster_names.values())
        for index in sorted(self.schema.indexes.values(), key=lambda definition: definition.name):
            raw = preserved.get(index.name)
            document: dict[str, Any]
            if raw is not None and _matches_imported_index(index, parse_indexes(b"[" + bytes(raw) + b"]")[0]):
                document = msgspec.json.decode(raw, type=dict[str, msgspec.Raw])
            elif index.fields:
                document = index_to_json(index, self.schema)
            else:
                continue
            algorithm = _decode_if_raw(document.get("algorithm"))
            if algorithm in algorithms:
                document["algorithm"] = algorithms[algorithm]
            # The definition of an imported index may name record clusters that the file does not contain. OrientDB's
            # import fails on such a name.
            indexed_clusters = _decode_if_raw(document.get("clustersToIndex", []))
            if not names.issuperset(indexed_clusters):
                document["clustersToIndex"] = [name for name in indexed_clusters if name in names]
            if not _decode_if_raw(document.get("clustersToIndex", True)):
                # OrientDB's importer reads an empty list as one record cluster without a name.
                del document["clustersToIndex"]
            yield document


def _encode_ascii_json(value: Any) -> bytes:
    return to_ascii_json(msgspec.json.encode(value))


def _decode_if_raw(value: Any) -> Any:
    return msgspec.json.decode(value) if isinstance(value, msgspec.Raw) else value


def _class_to_json(
    definition: ClassDefinition,
    unknown_keys: Mapping[str, Mapping[str, Any]],
    id_mapper: ClusterIdMapper,
    conflicting_short_names: frozenset[str],
) -> dict[str, Any]:
    fields = {
        "name": definition.name,
        "default-cluster-id": id_mapper.map_cluster_id(definition.default_cluster_id)
        if definition.HasField("default_cluster_id")
        else -1,
        "cluster-ids": [id_mapper.map_cluster_id(cluster) for cluster in definition.cluster_ids] or [-1],
        "oversize": definition.oversize if 1 < definition.oversize < math.inf else None,
        "strictMode": definition.strict_mode or None,
        "super-classes": list(definition.super_classes) or None,
        "short-name": None if definition.short_name in {"", *conflicting_short_names} else definition.short_name,
        "abstract": definition.abstract or None,
        "cluster-selection": definition.cluster_selection or "round-robin",
        "properties": [
            _property_to_json(prop, unknown_keys.get(f"{definition.name}.{prop.name}", {}))
            for prop in definition.properties
        ]
        or None,
        "customFields": dict(sorted(definition.custom_fields.items())) or None,
    }
    return _drop_none_values(fields) | dict(unknown_keys.get(definition.name, {}))


def _property_to_json(definition: PropertyDefinition, unknown_keys: Mapping[str, Any]) -> dict[str, Any]:
    texts = _get_default_and_regexp(definition)
    fields = {
        "name": definition.name,
        "type": definition.type,
        "mandatory": definition.mandatory or None,
        "readonly": definition.read_only or None,
        "not-null": definition.not_null or None,
        "linked-class": definition.linked_class or None,
        "linked-type": definition.linked_type or None,
        "min": definition.min if definition.HasField("min") else None,
        "max": definition.max if definition.HasField("max") else None,
        "collate": definition.collate or "default",
        "regexp": escape_double_quotes_in_regexp(texts["regexp"]) if "regexp" in texts else None,
    }
    # The default value must be the last text before the custom attributes: OrientDB's importer uses the last text that
    # it has read.
    trailing_fields = {
        "default-value": replace_double_quotes_in_default(texts["default-value"]) if "default-value" in texts else None,
        "customFields": dict(sorted(definition.custom_fields.items())) or None,
    }
    return _drop_none_values(fields) | dict(unknown_keys) | _drop_none_values(trailing_fields)


def _drop_none_values(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _get_default_and_regexp(prop: PropertyDefinition) -> dict[str, str]:
    """Return the default value and the pattern of a property, if they are set."""
    texts = {"default-value": prop.default_value} if prop.HasField("default_value") else {}
    return texts | ({"regexp": prop.regexp} if prop.HasField("regexp") else {})


def _matches_imported_index(index: IndexDefinition, imported: ExportedIndex) -> bool:
    """Whether an index is still the imported one, and not another index with the same name."""
    if not index.maintained:
        # Only an import creates such an index. Its definition may have the defaults that an earlier version assumed.
        return not imported.definition.maintained and index.type == imported.definition.type
    imported_definition = IndexDefinition()
    imported_definition.CopyFrom(imported.definition)
    imported_definition.id = index.id
    imported_definition.class_name = index.class_name
    if len(imported_definition.fields) == len(index.fields):
        for imported_field, current_field in zip(imported_definition.fields, index.fields, strict=True):
            # The store replaces the key types that it does not know.
            imported_field.key_type = (
                current_field.key_type if current_field.key_type == "ANY" else imported_field.key_type
            )
    return bool(imported_definition == index) and to_lower_case(imported.definition.class_name) == to_lower_case(
        index.class_name
    )


_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_IDENTITY_MAPPER = ClusterIdMapper({})


def _is_utf8(content: bytes) -> bool:
    """Whether a blob can be a flat record. An update may have replaced the text of a flat record by any bytes."""
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def format_record(
    record: Record, flat_rids: frozenset[str] = frozenset(), id_mapper: ClusterIdMapper = _IDENTITY_MAPPER
) -> bytes:
    """Return the text of a record, without the invalid reserved keys that older versions have stored.

    For plain documents, core/native/src/export/texts.rs is a faster way to produce the same text.

    Args:
        record: the record as stored.
        flat_rids: ids of the records that are of type ORecordFlat.
        id_mapper: the cluster ids of the file.
    """
    body = record.body
    cluster = record.cluster
    position = record.position
    if record.kind == _DOCUMENT:
        body = remove_invalid_keys(body).strip(b" ")
        if b"\n" in body or b"\r" in body or b"\t" in body or body[1:2] == b" ":
            # White space that the writer of the body left between the JSON tokens. In strings, these characters are
            # escaped.
            body = msgspec.json.format(body, indent=-1)
        body = id_mapper.remap_links(mask_unsafe_byte_fields(to_ascii_json(body)))
        comma = b"," if len(body) > 2 else b""
        return b'{"@type":"d","@rid":"#%d:%d","@version":%d%b%b' % (
            id_mapper.map_cluster_id(cluster), position, record.version, comma, body[1:],
        )  # fmt: skip
    if flat_rids and f"#{cluster}:{position}" in flat_rids and _is_utf8(body):
        kind = b"f"
        value = quote_json_string(body.decode()).encode("ascii")
    else:
        kind = b"b"
        value = b'"' + b2a_base64(body, newline=False) + b'"'
    return b'{"@type":"%b","@rid":"#%d:%d","@version":%d,"value":%b}' % (
        kind, id_mapper.map_cluster_id(cluster), position, record.version, value,
    )  # fmt: skip
