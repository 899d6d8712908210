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

from quiesce._native import remove_invalid_keys
from quiesce.orientdb.export_selection import has_security, select_for_export, with_security
from quiesce.orientdb.json_text import (
    Number,
    Pairs,
    ascii_json,
    avoid_traps,
    json_string,
    parse_json,
    readable_default,
    readable_pattern,
    to_json,
)
from quiesce.orientdb.links import LinkWalk, property_types
from quiesce.orientdb.options import OWN_CLUSTERS, EngineVersion, ExportOptions
from quiesce.orientdb.sections import ExportedIndex, index_document, parse_indexes
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster
from quiesce.v1.record_pb2 import Record, RecordKind

_RID = re.compile(r"#([0-9]{1,100}):([0-9]+)")


def new_ids(clusters: Iterable[RecordCluster], engine: EngineVersion) -> dict[int, int]:
    """Return the record clusters that need another id in an export for this engine: old id to new id."""
    named = {lower_case(one.name): one.id for one in clusters}
    fixed = OWN_CLUSTERS | dict(engine.fixed_clusters)
    moved = {named[name]: target for name, target in fixed.items() if name in named}
    # Other record clusters that have one of the fixed ids get an id that became free, or a new one after the last.
    displaced = sorted(cluster for cluster in named.values() if cluster in fixed.values() and cluster not in moved)
    free = sorted(cluster for cluster in moved if cluster not in fixed.values())
    behind = max([*named.values(), *fixed.values()]) + 1
    free += range(behind, behind + len(displaced))
    moved.update(zip(displaced, free, strict=False))
    return {old: new for old, new in moved.items() if old != new}


class ClusterIds:
    """Replaces the ids of record clusters in links."""

    def __init__(self, ids: Mapping[int, int], classes: Iterable[ClassDefinition] = ()) -> None:
        self.ids = ids
        self._walk = LinkWalk(property_types(classes) if ids else {})
        alternatives = "|".join(map(str, sorted(ids)))
        self._candidate = re.compile(rf'"#(?:{alternatives}):\d'.encode()) if ids else None

    def of(self, cluster: int) -> int:
        """Return the id of a record cluster in the file."""
        return self.ids.get(cluster, cluster)

    def rid(self, text: str) -> str:
        """Return a record id with the cluster id of the file."""
        found = _RID.fullmatch(text)
        return f"#{self.of(int(found[1]))}:{found[2]}" if found else text

    def body(self, body: bytes) -> bytes:
        """Return a document's body with the cluster ids of the file in its links."""
        if self._candidate is None or not self._candidate.search(body):
            return body
        return to_json(self._walk.document(parse_json(body), lambda _, text: self.rid(text))).encode("ascii")

    def everywhere(self, text: bytes) -> bytes:
        """Return the JSON of a section with the cluster ids of the file in every text that looks like a record id."""
        if self._candidate is None or not self._candidate.search(text):
            return text
        return to_json(_everywhere(parse_json(text), self.rid)).encode("ascii")


def _everywhere(value: Any, change: Callable[[str], str]) -> Any:
    if isinstance(value, Pairs):
        return Pairs((key, _everywhere(item, change)) for key, item in value)
    if isinstance(value, list):
        return [_everywhere(item, change) for item in value]
    return change(value) if isinstance(value, str) and not isinstance(value, Number) else value


SCHEMA_VERSION = 4

# OrientDB's importer fails without the records of the schema and the index manager. It ignores their content.
STUBS: dict[tuple[int, int], bytes] = {
    (0, 0): b'{"@type":"b","@rid":"#0:0","@version":1,"value":"AAAAAA=="}',
    (0, 1): b'{"@type":"d","@rid":"#0:1","@version":1}',
    (0, 2): b'{"@type":"d","@rid":"#0:2","@version":1}',
}

# Entries of Database.preserved that an export writes in their own sections or records. The others go into `info`.
_OWN_PLACE = frozenset({"schema", "indexes", "manualIndexes", "flatRecords"})
_FILLERS = {number: name for name, number in OWN_CLUSTERS.items()}
_DEFAULT = OWN_CLUSTERS["default"]


class ExportLayout:
    """The layout of one database, for the given options.

    Raises (the constructor): UnknownClass, UnknownRecordCluster.
    """

    def __init__(self, database: Database, options: ExportOptions) -> None:
        # Records of users and roles that are in the file but not in the database: cluster id, position, body.
        self.added: tuple[tuple[int, int, bytes], ...] = ()
        if options.security and not has_security(database):
            secured = with_security(database, options.engine, options.admin_password)
            database, self.added = secured.database, secured.records
        self._database = database
        self._options = options
        self.selection = select_for_export(database, options)
        # Ids of the record clusters whose records are written.
        self._with_records = self.selection.record_clusters if options.records else frozenset()
        self.ids = ClusterIds(new_ids(database.clusters, options.engine), database.classes)
        kept = [one for one in database.clusters if one.id in self.selection.clusters]
        self._clusters = [_moved(one, self.ids) for one in kept]
        # Whether a scan of the database also returns records that the options exclude.
        self.filtering = any(one.id not in self.selection.record_clusters for one in database.clusters)
        flat = msgspec.json.decode(database.preserved.get("flatRecords", b"[]"), type=list[str])
        # Ids of the records that were of type ORecordFlat in OrientDB.
        self.flat = frozenset(flat)

    @property
    def records(self) -> int:
        """The number of records to write, without OrientDB's own."""
        return sum(one.records for one in self._database.clusters if one.id in self._with_records)

    @property
    def names(self) -> dict[int, str]:
        """Return the names of the exported record clusters by their ids in the database, sorted by id."""
        kept = (one for one in self._database.clusters if one.id in self.selection.clusters)
        return {one.id: one.name for one in sorted(kept, key=lambda one: one.id)}

    def left_out(self, written: Mapping[int, int]) -> dict[str, int]:
        """Return the number of missing records by record cluster. `written`: the records in the file, by id."""
        missing = {one.name: one.records - written.get(one.id, 0) for one in self._database.clusters}
        return {name: records for name, records in missing.items() if records > 0}

    def _users(self) -> set[int]:
        kept = (one for one in self.selection.classes if lower_case(one.name) == "ouser")
        return {cluster for one in kept for cluster in one.cluster_ids}

    @property
    def notes(self) -> list[str]:
        """Notes for the user about differences between the file and the database."""
        engine = self._options.engine
        notes = []
        if self.ids.ids:
            moved = ", ".join(f"{old} is {new}" for old, new in sorted(self.ids.ids.items()))
            notes.append(
                f"OrientDB {engine.version} has clusters of its own under some ids: in the file cluster {moved}"
            )
        if self._options.records and not any(one.records for one in self._database.clusters if one.id in self._users()):
            notes.append("the file has no users: whoever imports it without -merge=true needs the server's root user")
        lost = [one for one in self._clusters_of_engine() if one.records and one.id in self._with_records]
        notes += [
            f"no import takes the records of the cluster `{one.name}`, because it is OrientDB's own" for one in lost
        ]
        if self._options.indexes:
            bare = sorted(
                {one.name for one in self.selection.indexes} - {_decoded(one["name"]) for one in self._indexes()}
            )
            if bare:
                notes.append(f"indexes without fields are not in the file: {', '.join(bare)}")
        if self._options.schema:
            notes += [
                f"the short name `{one}` is not in the file, because a class has this name"
                for one in sorted(self._taken_short_names())
            ]
            notes += [
                f"OrientDB cannot read the double quotes in the default value of {name}, so it gets none there: "
                f"{texts['default-value']}"
                for name, texts in self._changed_texts().items()
                if readable_default(texts.get("default-value", "")) is None
            ]
        return notes

    @property
    def clusters(self) -> list[RecordCluster]:
        """The record clusters of the file, with fillers for unused ids.

        OrientDB keeps record ids only if the ids of the record clusters start at 0 and have no gaps. Fillers have the
        name that OrientDB itself gives to the id, or `gap_N`.
        """
        known = {one.id: one for one in self._clusters}
        taken = {one.name for one in self._clusters}
        fixed = {target: name for name, target in self._options.engine.fixed_clusters}
        clusters = []
        for cluster in range(max(known, default=-1) + 1):
            name = (_FILLERS | fixed).get(cluster, f"gap_{cluster}")
            filler = RecordCluster(id=cluster, name=name if name not in taken else f"gap_{cluster}")
            clusters.append(known.get(cluster, filler))
        return clusters

    def _clusters_of_engine(self) -> list[RecordCluster]:
        return [one for one in self._database.clusters if lower_case(one.name) in ENGINE_CLUSTERS]

    def _fills_default(self) -> bool:
        given = {one.id for one in self._clusters}
        return _DEFAULT not in given and any(one.name == _FILLERS[_DEFAULT] for one in self.clusters)

    def opening(self) -> bytes:
        """Return the text before the first record."""
        parts = []
        if self._options.info:
            parts.append(b'"info":' + _json(self._info()))
        if self._options.clusters:
            parts.append(b'"clusters":' + _json([{"name": one.name, "id": one.id} for one in self.clusters]))
        if self._options.schema:
            parts.append(b'"schema":' + _json(self._schema()))
        if self._options.records:
            parts.append(b'"records":[')
        return b"{" + b",".join(parts)

    def closing(self) -> bytes:
        """Return the text after the last record."""
        before = self._options.info or self._options.clusters or self._options.schema
        parts = [b'],"brokenRids":[]'] if self._options.records else [b""] if before else []
        if self._options.indexes:
            parts.append(b'"indexes":' + _json(list(self._indexes())))
            manual = self._database.preserved.get("manualIndexes")
            # OrientDB's importer fails on the content of manual indexes if the section `indexes` is missing.
            if manual and self._options.manual_indexes:
                parts.append(b'"manualIndexes":' + ascii_json(self.ids.everywhere(manual)))
        return b",".join(parts) + b"}"

    def _info(self) -> dict[str, Any]:
        database, engine = self._database, self._options.engine
        default = next((one.id for one in database.clusters if one.name == "default"), -1)
        return {
            "name": database.name,
            "default-cluster-id": self.ids.of(default),
            "exporter-version": engine.exporter_version,
            "engine-version": engine.release,
            "storage-config-version": engine.storage_config_version,
            "schema-version": SCHEMA_VERSION,
            "schemaRecordId": "#0:1",
            "indexMgrRecordId": "#0:2",
            # OrientDB ignores unknown keys of `info`.
            "quiesce": {
                # A filler that is named `default` cannot be recognised by its name, unlike `gap_N`. So it is listed
                # here.
                **({"fillers": [_DEFAULT]} if self._fills_default() else {}),
                **({"texts": self._changed_texts()} if self._changed_texts() else {}),
                "preserved": {
                    name: msgspec.Raw(text)
                    for name, text in sorted(database.preserved.items())
                    if name not in _OWN_PLACE
                },
            },
        }

    def _taken_short_names(self) -> frozenset[str]:
        """Return the short names that are also class names. OrientDB's import fails on the class with such a name."""
        names = {lower_case(one.name) for one in self.selection.classes}
        return frozenset(one.short_name for one in self.selection.classes if lower_case(one.short_name) in names)

    def _changed_texts(self) -> dict[str, dict[str, str]]:
        """Return the default values and patterns that the file contains in a changed form, by `Class.property`."""
        return {
            f"{one.name}.{prop.name}": texts
            for one in self.selection.classes
            for prop in one.properties
            if (texts := {key: text for key, text in _texts(prop).items() if '"' in text})
        }

    def _schema(self) -> dict[str, Any]:
        kept = msgspec.json.decode(self._database.preserved.get("schema", b"{}"))
        section = kept.get("section", {})
        unknown: Mapping[str, Mapping[str, Any]] = kept.get("unknown", {})
        blobs = [cluster for cluster in section.pop("blob-clusters", []) if cluster in self.selection.clusters]
        schema = {"version": section.pop("version", 1), "blob-clusters": [self.ids.of(one) for one in blobs]}
        classes = sorted(self.selection.classes, key=lambda one: one.name)
        # The schema gets only these keys, because OrientDB's import fails on unknown keys here.
        taken = self._taken_short_names()
        return schema | {"classes": [_class(one, unknown, self.ids, taken) for one in classes]}

    def _indexes(self) -> Iterator[Any]:
        classes = {lower_case(one.name): one for one in self.selection.classes}
        clusters = {one.id: one for one in self._database.clusters}
        kept = msgspec.json.decode(self._database.preserved.get("indexes", b"{}"), type=dict[str, msgspec.Raw])
        algorithms = dict(self._options.engine.algorithms)
        names = set(self.names.values())
        for index in sorted(self.selection.indexes, key=lambda one: one.name):
            raw = kept.get(index.name)
            document: dict[str, Any]
            if raw is not None and _still(index, parse_indexes(b"[" + bytes(raw) + b"]")[0]):
                document = msgspec.json.decode(raw, type=dict[str, msgspec.Raw])
            elif index.fields:
                document = index_document(index, classes, clusters)
            else:
                continue
            algorithm = _decoded(document.get("algorithm"))
            if algorithm in algorithms:
                document["algorithm"] = algorithms[algorithm]
            # The definition of an imported index may name record clusters that the file does not contain. OrientDB's
            # import fails on such a name.
            covered = _decoded(document.get("clustersToIndex", []))
            if not names.issuperset(covered):
                document["clustersToIndex"] = [name for name in covered if name in names]
            if not _decoded(document.get("clustersToIndex", True)):
                # OrientDB's importer reads an empty list as one record cluster without a name.
                del document["clustersToIndex"]
            yield document


def _json(value: Any) -> bytes:
    return ascii_json(msgspec.json.encode(value))


def _decoded(value: Any) -> Any:
    return msgspec.json.decode(value) if isinstance(value, msgspec.Raw) else value


def _moved(one: RecordCluster, ids: ClusterIds) -> RecordCluster:
    return RecordCluster(id=ids.of(one.id), name=one.name)


def _class(
    one: ClassDefinition, unknown: Mapping[str, Mapping[str, Any]], ids: ClusterIds, taken_short_names: frozenset[str]
) -> dict[str, Any]:
    fields = {
        "name": one.name,
        "default-cluster-id": ids.of(one.default_cluster_id) if one.HasField("default_cluster_id") else -1,
        "cluster-ids": [ids.of(cluster) for cluster in one.cluster_ids] or [-1],
        "oversize": one.oversize if 1 < one.oversize < math.inf else None,
        "strictMode": one.strict_mode or None,
        "super-classes": list(one.super_classes) or None,
        "short-name": None if one.short_name in {"", *taken_short_names} else one.short_name,
        "abstract": one.abstract or None,
        "cluster-selection": one.cluster_selection or "round-robin",
        "properties": [_property(prop, unknown.get(f"{one.name}.{prop.name}", {})) for prop in one.properties] or None,
        "customFields": dict(sorted(one.custom_fields.items())) or None,
    }
    return _given(fields) | dict(unknown.get(one.name, {}))


def _property(one: PropertyDefinition, unknown: Mapping[str, Any]) -> dict[str, Any]:
    texts = _texts(one)
    fields = {
        "name": one.name,
        "type": one.type,
        "mandatory": one.mandatory or None,
        "readonly": one.read_only or None,
        "not-null": one.not_null or None,
        "linked-class": one.linked_class or None,
        "linked-type": one.linked_type or None,
        "min": one.min if one.HasField("min") else None,
        "max": one.max if one.HasField("max") else None,
        "collate": one.collate or "default",
        "regexp": readable_pattern(texts["regexp"]) if "regexp" in texts else None,
    }
    # The default value must be the last text before the custom attributes: OrientDB's importer uses the last text that
    # it has read.
    last = {
        "default-value": readable_default(texts["default-value"]) if "default-value" in texts else None,
        "customFields": dict(sorted(one.custom_fields.items())) or None,
    }
    return _given(fields) | dict(unknown) | _given(last)


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _texts(one: PropertyDefinition) -> dict[str, str]:
    """Return the default value and the pattern of a property, if they are set."""
    found = {"default-value": one.default_value} if one.HasField("default_value") else {}
    return found | ({"regexp": one.regexp} if one.HasField("regexp") else {})


def _still(index: IndexDefinition, was: ExportedIndex) -> bool:
    """Whether an index is still the imported one, and not another index with the same name."""
    before = IndexDefinition()
    before.CopyFrom(was.definition)
    before.id = index.id
    before.class_name = index.class_name
    if len(before.fields) == len(index.fields):
        for one, now in zip(before.fields, index.fields, strict=True):
            # The store completes old definitions that do not set these.
            one.collate = one.collate or now.collate
            one.key_type = now.key_type if now.key_type == "ANY" else one.key_type
    return bool(before == index) and lower_case(was.definition.class_name) == lower_case(index.class_name)


_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_SAME_IDS = ClusterIds({})


def _is_utf8(content: bytes) -> bool:
    """Whether a blob can be a flat record. An update may have replaced the text of a flat record by any bytes."""
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def format_record(record: Record, flat: frozenset[str] = frozenset(), ids: ClusterIds = _SAME_IDS) -> bytes:
    """Return the text of a record, without the invalid reserved keys that older versions have stored.

    For plain documents, native/src/export/texts.rs is a faster way to produce the same text.

    Args:
        record: the record as stored.
        flat: ids of the records that are of type ORecordFlat.
        ids: the cluster ids of the file.
    """
    body = record.body
    cluster, position = record.cluster, record.position
    if record.kind == _DOCUMENT:
        body = remove_invalid_keys(body).strip(b" ")
        if b"\n" in body or b"\r" in body or b"\t" in body or body[1:2] == b" ":
            # White space that the writer of the body left between the JSON tokens. In strings, these characters are
            # escaped.
            body = msgspec.json.format(body, indent=-1)
        body = ids.body(avoid_traps(ascii_json(body)))
        comma = b"," if len(body) > 2 else b""
        return b'{"@type":"d","@rid":"#%d:%d","@version":%d%b%b' % (
            ids.of(cluster), position, record.version, comma, body[1:],
        )  # fmt: skip
    if flat and f"#{cluster}:{position}" in flat and _is_utf8(body):
        kind, value = b"f", json_string(body.decode()).encode("ascii")
    else:
        kind, value = b"b", b'"' + b2a_base64(body, newline=False) + b'"'
    return b'{"@type":"%b","@rid":"#%d:%d","@version":%d,"value":%b}' % (
        kind, ids.of(cluster), position, record.version, value,
    )  # fmt: skip
