"""Formats the sections and records of an export so that OrientDB's importer accepts all of them.

The order of sections and keys matters, because the importer fails on most other orders. Each OrientDB version
("engine") also reserves fixed ids for some record clusters. Record clusters may therefore be renumbered in the file,
along with all links to their records.
"""

import math
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from quiesce.records.schema import Schema
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce_core._native import remove_invalid_keys
from quiesce_core.orientdb.export_selection import (
    AddedRecord,
    add_admin_security,
    find_withheld_classes,
    select_for_export,
)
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
from quiesce_core.schema.security import describe_withheld_classes

_RID = re.compile(r"#([0-9]{1,100}):([0-9]+)")


def plan_cluster_id_changes(clusters: Iterable[RecordCluster], engine: EngineVersion) -> dict[int, int]:
    """Return {old id: new id} for the record clusters that must be renumbered to respect the engine's fixed ids."""
    ids_by_name = {to_lower_case(record_cluster.name): record_cluster.id for record_cluster in clusters}
    fixed_ids = BUILTIN_CLUSTER_IDS | dict(engine.fixed_clusters)
    id_changes = {ids_by_name[name]: target for name, target in fixed_ids.items() if name in ids_by_name}

    # Any other record cluster that occupies a fixed id moves to an id that was just vacated, or to a new id.
    displaced = sorted(
        cluster for cluster in ids_by_name.values() if cluster in fixed_ids.values() and cluster not in id_changes
    )
    free_ids = sorted(cluster for cluster in id_changes if cluster not in fixed_ids.values())
    next_unused_id = max([*ids_by_name.values(), *fixed_ids.values()]) + 1
    free_ids += range(next_unused_id, next_unused_id + len(displaced))
    id_changes.update(zip(displaced, free_ids, strict=False))
    return {old: new for old, new in id_changes.items() if old != new}


class ClusterIdMapper:
    """Translates record cluster ids from the database to the export file. `ids` maps old ids to new ones."""

    def __init__(self, ids: Mapping[int, int], classes: Iterable[ClassDefinition] = ()) -> None:
        self.ids = ids
        self._walker = LinkWalker(collect_property_types(classes) if ids else {})
        # A cheap prefilter for JSON that may link to a renumbered record cluster.
        alternatives = "|".join(map(str, sorted(ids)))
        self._candidate = re.compile(rf'"#(?:{alternatives}):\d'.encode()) if ids else None

    def map_cluster_id(self, cluster: int) -> int:
        """Return the id of a record cluster in the file."""
        return self.ids.get(cluster, cluster)

    def map_rid(self, rid_text: str) -> str:
        """Translate a record id. Any other string is returned unchanged."""
        match = _RID.fullmatch(rid_text)
        return f"#{self.map_cluster_id(int(match[1]))}:{match[2]}" if match else rid_text

    def remap_links(self, body: bytes) -> bytes:
        """Translate the links in a document body."""
        if self._candidate is None or not self._candidate.search(body):
            return body
        remapped = self._walker.visit_document_links(parse_json(body), lambda _, text: self.map_rid(text))
        return format_json(remapped).encode("ascii")

    def remap_all_rids(self, section_json: bytes) -> bytes:
        """Translate every string in a section's JSON that looks like a record id."""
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

# OrientDB's importer requires the schema record and the index manager record, but ignores their content.
ENGINE_RECORD_STUBS: dict[tuple[int, int], bytes] = {
    (0, 0): b'{"@type":"b","@rid":"#0:0","@version":1,"value":"AAAAAA=="}',
    (0, 1): b'{"@type":"d","@rid":"#0:1","@version":1}',
    (0, 2): b'{"@type":"d","@rid":"#0:2","@version":1}',
}

# The entries of Database.preserved that are exported as their own sections or records. All others go into `info`.
_SECTIONS_OUTSIDE_INFO = frozenset({"schema", "indexes", "manualIndexes", "flatRecords"})
_FILLER_NAMES = {number: name for name, number in BUILTIN_CLUSTER_IDS.items()}
_DEFAULT_CLUSTER_ID = BUILTIN_CLUSTER_IDS["default"]


class ExportLayout:
    """Decides what the export of a database contains, and formats everything in the file except the records.

    Raises:
        UnknownClass, UnknownRecordCluster: a filter refers to a class or record cluster that does not exist.
        SecurityClassClosed: the options ask for records that the user may not read.
    """

    def __init__(self, database: Database, options: ExportOptions) -> None:
        """Add an administrator if needed, apply the filters in `options`, and plan the file's record cluster ids."""
        self.added_records: tuple[AddedRecord, ...] = ()
        self.withheld_classes = find_withheld_classes(Schema(database), options)
        if self.withheld_classes:
            options = replace(options, security=False)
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

        # The number of records to write, excluding OrientDB's internal records.
        self.record_count = self.schema.count_records(self.filled_clusters)
        # Whether a scan of the database also returns records that the options exclude.
        self.filtering = not options.records or len(self.filled_clusters) < len(database.clusters)
        flat_rids = msgspec.json.decode(database.preserved.get("flatRecords", b"[]"), type=list[str])
        # Ids of the records that were of type ORecordFlat in OrientDB.
        self.flat_rids = frozenset(flat_rids)

    def count_omitted_records(self, written_by_cluster: Mapping[int, int]) -> dict[str, int]:
        """Return how many records were not exported, by record cluster name, given the counts written by id."""
        missing = {
            cluster.name: cluster.records - written_by_cluster.get(cluster.id, 0) for cluster in self._database.clusters
        }
        return {name: records for name, records in missing.items() if records > 0}

    @property
    def notes(self) -> list[str]:
        """Warnings for the user about what will differ from this database after an import into OrientDB."""
        engine = self._options.engine
        notes = [describe_withheld_classes(self.withheld_classes)] if self.withheld_classes else []
        if (zone_name := Schema(self._database).time_zone_name) != "UTC":
            notes.append(
                f"run ALTER DATABASE TIMEZONE '{zone_name}' in OrientDB before importing, because the import does not "
                "set the time zone"
            )
        if self.id_mapper.ids:
            id_changes = ", ".join(f"{old} to {new}" for old, new in sorted(self.id_mapper.ids.items()))
            notes.append(
                f"OrientDB {engine.version} reserves some record cluster ids, so the file renumbers {id_changes}"
            )

        user_class = self.schema.find_class("OUser")
        if self._options.records and not (user_class and self.schema.count_records(user_class.cluster_ids)):
            notes.append(
                "the file has no users, so you need the OrientDB server's root user if you import it without "
                "-merge=true"
            )
        notes += [
            f"imports will skip the records of record cluster `{cluster.name}`, because OrientDB uses it internally"
            for cluster in self._database.clusters
            if cluster.records and cluster.id in self.filled_clusters and to_lower_case(cluster.name) in ENGINE_CLUSTERS
        ]
        notes += self._describe_omitted_definitions()
        return notes

    def _describe_omitted_definitions(self) -> Iterator[str]:
        """Yield notes about the indexes, short names and default values that OrientDB will not receive."""
        if self._options.indexes:
            exported_indexes = {_decode_if_raw(index["name"]) for index in self._build_index_documents()}
            if fieldless_indexes := sorted(self.schema.indexes.keys() - exported_indexes):
                yield f"indexes without fields were not exported: {', '.join(fieldless_indexes)}"

        if self._options.schema:
            for short_name in sorted(self._find_conflicting_short_names()):
                yield f"the short name `{short_name}` was not exported, because a class has the same name"
            for name, texts in self._find_quoted_property_texts().items():
                default_value = texts.get("default-value", "")
                if replace_double_quotes_in_default(default_value) is None:
                    yield (
                        f"{name} will have no default value in OrientDB, whose importer cannot read the double quotes "
                        f"in {default_value}"
                    )

    @property
    def clusters(self) -> list[RecordCluster]:
        """The record clusters in the file, including a "filler" (an empty placeholder) for each unused id.

        OrientDB preserves record ids only if the record cluster ids start at 0 and have no gaps. A filler gets the
        name that OrientDB itself uses for that id, or else `gap_N`.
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
            clusters = [{"name": cluster.name, "id": cluster.id} for cluster in self.clusters]
            parts.append(b'"clusters":' + _encode_ascii_json(clusters))
        if self._options.schema:
            parts.append(b'"schema":' + _encode_ascii_json(self._build_schema_section()))
        if self._options.records:
            parts.append(b'"records":[')
        return b"{" + b",".join(parts)

    def format_footer(self) -> bytes:
        """Return the text after the last record."""
        parts = []
        if self._options.records:
            parts.append(b'],"brokenRids":[]')
        elif self._options.info or self._options.clusters or self._options.schema:
            # An empty first part makes the join put a comma after the header's last section.
            parts.append(b"")
        if self._options.indexes:
            parts.append(b'"indexes":' + _encode_ascii_json(list(self._build_index_documents())))
            manual_indexes = self._database.preserved.get("manualIndexes")
            # OrientDB's importer fails on `manualIndexes` unless the `indexes` section is present.
            if manual_indexes and self._options.manual_indexes:
                parts.append(b'"manualIndexes":' + to_ascii_json(self.id_mapper.remap_all_rids(manual_indexes)))
        return b",".join(parts) + b"}"

    def _build_info_section(self) -> dict[str, Any]:
        """Return the file's `info` section: the database name, format versions, and metadata for Quiesce."""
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
            # OrientDB ignores unknown keys in `info`.
            "quiesce": self._build_quiesce_metadata(),
        }

    def _build_quiesce_metadata(self) -> dict[str, Any]:
        """Return the extra information that lets Quiesce import the file again without loss."""
        metadata: dict[str, Any] = {}
        # Unlike `gap_N`, a filler named `default` cannot be recognized by its name.
        if self._is_default_cluster_filler():
            metadata["fillers"] = [_DEFAULT_CLUSTER_ID]
        if self.withheld_classes:
            metadata["omittedClasses"] = self.withheld_classes
        if original_texts := self._find_quoted_property_texts():
            metadata["texts"] = original_texts
        metadata["preserved"] = {
            name: msgspec.Raw(text)
            for name, text in sorted(self._database.preserved.items())
            if name not in _SECTIONS_OUTSIDE_INFO
        }
        return metadata

    def _find_conflicting_short_names(self) -> frozenset[str]:
        """Return the short names that collide with a class name, which would make OrientDB's import fail."""
        short_names = (definition.short_name for definition in self.schema.classes.values())
        return frozenset(filter(self.schema.find_class, short_names))

    def _find_quoted_property_texts(self) -> dict[str, dict[str, str]]:
        """Return the default values and patterns that contain double quotes, keyed by `Class.property`.

        OrientDB's importer misreads them, so the schema section contains them in a rewritten form.
        """
        texts_by_property = {}
        for definition in self.schema.classes.values():
            for prop in definition.properties:
                texts = {key: text for key, text in _get_default_and_regexp(prop).items() if '"' in text}
                if texts:
                    texts_by_property[f"{definition.name}.{prop.name}"] = texts
        return texts_by_property

    def _build_schema_section(self) -> dict[str, Any]:
        """Return the file's `schema` section, including the attributes that were preserved from an import."""
        preserved = msgspec.json.decode(self._database.preserved.get("schema", b"{}"))
        section = preserved.get("section", {})
        unknown_keys: Mapping[str, Mapping[str, Any]] = preserved.get("unknown", {})
        blob_clusters = [cluster for cluster in section.pop("blob-clusters", []) if cluster in self.schema.clusters]
        classes = sorted(self.schema.classes.values(), key=lambda definition: definition.name)
        conflicting_short_names = self._find_conflicting_short_names()
        # Write only these keys, because OrientDB's import fails on unknown keys at this level.
        return {
            "version": section.pop("version", 1),
            "blob-clusters": [self.id_mapper.map_cluster_id(cluster_id) for cluster_id in blob_clusters],
            "classes": [
                _class_to_json(definition, unknown_keys, self.id_mapper, conflicting_short_names)
                for definition in classes
            ],
        }

    def _build_index_documents(self) -> Iterator[Any]:
        """Yield the JSON object of each index for the file's `indexes` section, sorted by name.

        An index that is unchanged since its import keeps its original JSON, if that was preserved. Otherwise the JSON
        is generated from the definition, and an index without fields is skipped.
        """
        preserved = msgspec.json.decode(self._database.preserved.get("indexes", b"{}"), type=dict[str, msgspec.Raw])
        algorithm_replacements = dict(self._options.engine.algorithms)
        exported_clusters = set(self.cluster_names.values())
        for index in sorted(self.schema.indexes.values(), key=lambda definition: definition.name):
            raw = preserved.get(index.name)
            document: dict[str, Any]
            if raw is not None and _matches_imported_index(index, parse_indexes(b"[" + bytes(raw) + b"]")[0]):
                document = {**msgspec.json.decode(raw, type=dict[str, msgspec.Raw])}
            elif index.fields:
                document = index_to_json(index, self.schema)
            else:
                continue

            algorithm = _decode_if_raw(document.get("algorithm"))
            if algorithm in algorithm_replacements:
                document["algorithm"] = algorithm_replacements[algorithm]

            # An imported index may refer to record clusters that are not in the file, which fails OrientDB's import.
            indexed_clusters = _decode_if_raw(document.get("clustersToIndex")) or []
            if not exported_clusters.issuperset(indexed_clusters):
                document["clustersToIndex"] = [name for name in indexed_clusters if name in exported_clusters]
            if "clustersToIndex" in document and not _decode_if_raw(document["clustersToIndex"]):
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
    """Return a class as a JSON object for the export's `schema` section, omitting the attributes that are not set.

    `unknown_keys` contains imported attributes that Quiesce does not interpret, keyed by `Class` or `Class.property`.
    They are written back unchanged. A short name is omitted if it is in `conflicting_short_names`.
    """
    # OrientDB uses -1 for "no record cluster".
    default_cluster_id = -1
    if definition.HasField("default_cluster_id"):
        default_cluster_id = id_mapper.map_cluster_id(definition.default_cluster_id)
    properties = [
        _property_to_json(prop, unknown_keys.get(f"{definition.name}.{prop.name}", {}))
        for prop in definition.properties
    ]

    fields = {
        "name": definition.name,
        "default-cluster-id": default_cluster_id,
        "cluster-ids": [id_mapper.map_cluster_id(cluster) for cluster in definition.cluster_ids] or [-1],
        "oversize": definition.oversize if 1 < definition.oversize < math.inf else None,
        "strictMode": definition.strict_mode or None,
        "super-classes": list(definition.super_classes) or None,
        "short-name": None if definition.short_name in {"", *conflicting_short_names} else definition.short_name,
        "abstract": definition.abstract or None,
        "cluster-selection": definition.cluster_selection or "round-robin",
        "properties": properties or None,
        "customFields": dict(sorted(definition.custom_fields.items())) or None,
    }
    return _drop_none_values(fields) | dict(unknown_keys.get(definition.name, {}))


def _property_to_json(definition: PropertyDefinition, unknown_keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return a property as a JSON object for the export's `schema` section, omitting the attributes that are not set.

    `unknown_keys` contains imported attributes that Quiesce does not interpret. They are written back unchanged.
    """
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
    # The default value must come last before the custom fields, because OrientDB's importer uses the last string
    # that it read as the default.
    trailing_fields = {
        "default-value": replace_double_quotes_in_default(texts["default-value"]) if "default-value" in texts else None,
        "customFields": dict(sorted(definition.custom_fields.items())) or None,
    }
    return _drop_none_values(fields) | dict(unknown_keys) | _drop_none_values(trailing_fields)


def _drop_none_values(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _get_default_and_regexp(prop: PropertyDefinition) -> dict[str, str]:
    """Return the default value and the pattern of a property, if they are set."""
    texts = {}
    if prop.HasField("default_value"):
        texts["default-value"] = prop.default_value
    if prop.HasField("regexp"):
        texts["regexp"] = prop.regexp
    return texts


def _matches_imported_index(index: IndexDefinition, imported: ExportedIndex) -> bool:
    """Return whether `index` is still the index that was imported, rather than a different one with the same name."""
    if not index.maintained:
        # Only imports create unmaintained indexes. Compare just the type, because the stored definition has the
        # defaults of the release that imported it.
        return not imported.definition.maintained and index.type == imported.definition.type

    # Before comparing, copy over the attributes that may legitimately differ from the file.
    imported_definition = IndexDefinition()
    imported_definition.CopyFrom(imported.definition)
    imported_definition.id = index.id
    imported_definition.class_name = index.class_name
    if len(imported_definition.fields) == len(index.fields):
        for imported_field, current_field in zip(imported_definition.fields, index.fields, strict=True):
            # The store replaces unknown key types with ANY.
            if current_field.key_type == "ANY":
                imported_field.key_type = "ANY"
    if imported_definition != index:
        return False
    return to_lower_case(imported.definition.class_name) == to_lower_case(index.class_name)


_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_IDENTITY_MAPPER = ClusterIdMapper({})


def _is_utf8(content: bytes) -> bool:
    """Return whether a blob can be exported as a flat (text) record. An update may have stored arbitrary bytes."""
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def format_record(
    record: Record, flat_rids: frozenset[str] = frozenset(), id_mapper: ClusterIdMapper = _IDENTITY_MAPPER
) -> bytes:
    """Format a record as an ASCII JSON object for an export: a document, a flat (text) record, or a base64 blob.

    A document is spliced as bytes, without decoding it: `{"a":1}` becomes
    `{"@type":"d","@rid":"#9:0","@version":1,"a":1}`. Invalid reserved keys, which older versions of Quiesce stored,
    are dropped. For plain documents, core/native/src/export/texts.rs produces the same output faster.

    Args:
        record: the record as stored.
        flat_rids: ids of the records that are of type ORecordFlat.
        id_mapper: translates record cluster ids to the ids used in the file.
    """
    body = record.body
    cluster = record.cluster
    position = record.position
    if record.kind == _DOCUMENT:
        body = remove_invalid_keys(body).strip(b" ")
        if b"\n" in body or b"\r" in body or b"\t" in body or body[1:2] == b" ":
            # Remove whitespace between JSON tokens. Line breaks and tabs cannot be part of a string, where they
            # would be escaped.
            body = msgspec.json.format(body, indent=-1)
        body = id_mapper.remap_links(mask_unsafe_byte_fields(to_ascii_json(body)))
        # Replace the body's opening brace with the record's metadata.
        has_fields = len(body) > 2  # more than `{}`
        comma = b"," if has_fields else b""
        return b'{"@type":"d","@rid":"#%d:%d","@version":%d%b%b' % (
            id_mapper.map_cluster_id(cluster),
            position,
            record.version,
            comma,
            body[1:],
        )

    if flat_rids and f"#{cluster}:{position}" in flat_rids and _is_utf8(body):
        kind = b"f"
        value = quote_json_string(body.decode()).encode("ascii")
    else:
        kind = b"b"
        value = b'"' + b2a_base64(body, newline=False) + b'"'
    return b'{"@type":"%b","@rid":"#%d:%d","@version":%d,"value":%b}' % (
        kind,
        id_mapper.map_cluster_id(cluster),
        position,
        record.version,
        value,
    )
