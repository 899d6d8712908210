"""Summarizes changes for `quiesce history`: which fields a write updated, and what a schema change did.

The summaries are computed when a command is applied, because they need the previous state. The change log stores no old
values, so `quiesce history` would otherwise have to read every change since the last snapshot.

All replicas must store identical bytes, so changing any result or string in this module requires a new cluster level.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

import msgspec

from quiesce.limits import HISTORY_COMPARED_VALUES, HISTORY_NAMES
from quiesce.records.shapes import parse_field_types
from quiesce.unicode import to_lower_case
from quiesce.v1.changes_pb2 import Change, DroppedRecords, LinkChange, UpdatedFields
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.store import keys
from quiesce_node.store.engine import META

_FIELD_CHARACTERS = 60
_EDIT_CHARACTERS = 200
# Decoding this many bytes of a long string takes about as long as decoding one JSON value.
_BYTES_PER_VALUE = 256
# The type codes of sets and bags.
_UNORDERED_CODES = frozenset("eng")
# The type codes of float, double and decimal.
_FRACTIONAL_CODES = frozenset("fdc")
_FIELD_TYPES = "@fieldTypes"
_IGNORED_KEYS = (_FIELD_TYPES, "@type", "@version")
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_value = msgspec.json.Decoder(float_hook=Decimal).decode


def encode_updated_fields(schema: CompiledSchema, write_set: WriteSet, budget: WriteBudget) -> bytes:
    """List the names of the fields that a write modified, by class, as an encoded `Change` with only `updated_fields`.

    The names are found by comparing the old and new body of each updated document. Both the number of names and the
    comparison work are limited, and a class is marked as incomplete if a limit is hit. The work is charged to `budget`.
    """
    names_by_class: dict[str, set[str]] = {}
    incomplete_classes = set()

    # Vertices that only gained or lost links need no comparison, because their link changes list the fields.
    for cluster, name in _iterate_linked_fields(write_set.link_changes):
        class_name, _ = schema.cluster_labels[cluster]
        if not _add_name(names_by_class.setdefault(class_name, set()), name):
            incomplete_classes.add(class_name)

    values_left = HISTORY_COMPARED_VALUES
    for key, old in write_set.previous.items():
        if old is None or key in write_set.link_changes:
            # The record is new, or was handled above.
            continue
        new = write_set.records.get(key)
        if new is None:
            continue  # the record was deleted, or only read
        _, cluster, _ = keys.RECORD.unpack(key)
        class_name, is_hidden = schema.cluster_labels[cluster]
        if is_hidden or class_name in incomplete_classes:
            continue

        _, old_kind, old_body = keys.split_record(old)
        _, new_kind, new_body = keys.split_record(new)
        if old_kind == new_kind == RECORD_KIND_DOCUMENT and old_body != new_body:
            names = names_by_class.setdefault(class_name, set())
            value_count = _count_values(old_body + new_body)
            if value_count > values_left:
                incomplete_classes.add(class_name)
                continue
            values_left -= value_count
            if not _add_differing_fields(names, old_body, new_body):
                incomplete_classes.add(class_name)

    budget.pay_for_comparison(HISTORY_COMPARED_VALUES - values_left)
    return b"".join(
        _encode_class(class_name, frozenset(names), class_name in incomplete_classes)
        for class_name, names in sorted(names_by_class.items())
    )


def _iterate_linked_fields(link_changes: dict[bytes, bytes]) -> Iterator[tuple[int, str]]:
    """Yield (record cluster, field name) for the edge fields that gained or lost links."""
    get_cluster_key = itemgetter(slice(keys.CLUSTER.size))
    for cluster_key, record_keys in groupby(link_changes, get_cluster_key):
        _, cluster = keys.CLUSTER.unpack(cluster_key)
        # Concatenated protobuf messages decode as one, which is much faster than decoding thousands in a bulk load.
        joined = LinkChange.FromString(b"".join(link_changes[key] for key in record_keys))
        for name in dict.fromkeys(links.name for links in joined.fields):
            yield cluster, name


# Cached because applications repeat a few kinds of update, and encoding takes longer than comparing small records.
@functools.lru_cache(maxsize=256)  # noqa: TID251 - cheap
def _encode_class(class_name: str, names: frozenset[str], is_incomplete: bool) -> bytes:
    fields = UpdatedFields(class_name=class_name, names=sorted(names), incomplete=is_incomplete)
    return Change(updated_fields=[fields]).SerializeToString()


def _count_values(json: bytes) -> int:
    """Estimate the cost of decoding JSON as a number of values. For speed, delimiters inside strings count too."""
    delimiter_count = len(json) - len(json.translate(None, b",[{"))
    return delimiter_count + len(json) // _BYTES_PER_VALUE


def _add_name(names: set[str], name: str) -> bool:
    """Add a field name to `names`, truncating it if needed. Return False if it was left out because the set is full."""
    name = name[:_FIELD_CHARACTERS]
    if len(names) < HISTORY_NAMES:
        names.add(name)
    return name in names


def _add_differing_fields(names: set[str], old_body: bytes, new_body: bytes) -> bool:
    """Add the changed fields to `names`. Return False if there are too many, or if a body cannot be decoded."""
    try:
        return all(_add_name(names, name) for name in _find_differing_fields(old_body, new_body, names))
    except msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError:
        return False


def _find_differing_fields(old_body: bytes, new_body: bytes, known_names: set[str]) -> Iterator[str]:
    """Yield the names of the fields that were added, removed or changed. Fields in `known_names` are skipped.

    Different bytes do not prove that a value changed. Clients re-encode the entire record, and may turn `1.0E3` into
    `1000.0` or reorder the items of a set.
    """
    old = _decode_fields(old_body)
    new = _decode_fields(new_body)
    type_codes = None
    for name in old | new:
        # Names that start with "@" are record metadata, not user fields.
        if old.get(name) == new.get(name) or name in known_names or name.startswith("@"):
            continue
        if name not in old or name not in new:
            yield name
            continue

        old_value = _decode_value(old[name])
        new_value = _decode_value(new[name])
        if not isinstance(old_value, list | dict) and old_value != new_value:
            yield name
            continue

        # These may be two encodings of the same value. That depends on the field's type, which is parsed on demand.
        if type_codes is None:
            type_codes = [_read_type_codes(_decode_value(side.get(_FIELD_TYPES, b"null")), side) for side in (old, new)]
        old_code, new_code = (codes.get(name) for codes in type_codes)
        if _normalize_value(old_value, old_code) != _normalize_value(new_value, new_code):
            yield name


def _read_type_codes(field_types: object, fields: Mapping[str, object]) -> dict[str, str]:
    return parse_field_types(field_types, fields)[0] if isinstance(field_types, str) else {}


def _normalize_value(value: Any, type_code: str | None = None) -> tuple[str, Any]:
    """Return a canonical form that is equal for all encodings of a value. The leading type name makes it sortable."""
    if type(value) is list:
        items = list(map(_normalize_value, value))
        return "list", sorted(items) if type_code in _UNORDERED_CODES else items
    if type(value) is dict:
        codes = _read_type_codes(value.get(_FIELD_TYPES), value)
        names = sorted(value.keys() - _IGNORED_KEYS)
        return "dict", [(name, _normalize_value(value[name], codes.get(name))) for name in names]
    if type(value) is int and type_code in _FRACTIONAL_CODES:
        value = Decimal(value)
    return type(value).__name__, value


def moves_records_between_classes(old: CompiledSchema, new: CompiledSchema) -> bool:
    """Return whether a schema change may add existing records to a class scan, or remove them from it.

    A scan includes subclasses, so this also happens when the superclasses of a class change.
    """
    has_other_owner = any(
        new.cluster_labels.get(cluster, label) != label for cluster, label in old.cluster_labels.items()
    )
    return has_other_owner or any(
        new.class_parts.get(name, part).super_classes != part.super_classes for name, part in old.class_parts.items()
    )


def count_dropped_records(
    working: WorkingState, old: CompiledSchema, cluster_ids: Iterable[int]
) -> list[DroppedRecords]:
    """Count by class the visible records of the record clusters that the current command drops."""
    counts: Counter[str] = Counter()
    for cluster_id in old.clusters.keys() & cluster_ids:
        # The store still has the old counters, because a command that drops records starts with a flush.
        counters = working.store.engine.get(META, keys.counters_key(old.id, cluster_id))
        class_name, is_hidden = old.cluster_labels[cluster_id]
        if counters is not None and not is_hidden:
            _, records = keys.unpack_value(keys.COUNTERS_VALUE, counters)
            counts[class_name] += records
    return [DroppedRecords(class_name=name, records=records) for name, records in sorted(counts.items()) if records]


def list_schema_edits(old: CompiledSchema, new: CompiledSchema) -> list[str]:
    """Describe a schema change for `DefinitionChange.edits`. If there are too many edits, the list ends with "…"."""
    edits = (edit[:_EDIT_CHARACTERS] for edit in _iterate_edits(old, new))
    listed_edits = list(islice(edits, HISTORY_NAMES))
    if next(edits, None) is not None:
        listed_edits.append("…")
    return listed_edits


def _iterate_edits(old: CompiledSchema, new: CompiledSchema) -> Iterator[str]:
    """Yield a short description, such as "drop property Item.price", of each difference between two schemas."""
    old_classes = old.list_changed_classes(new)
    yield from _compare_definitions("class ", old_classes, new.list_changed_classes(old))
    for definition in old_classes:
        altered = new.find_class(definition.name)
        if altered is not None:
            yield from _compare_definitions(f"property {definition.name}.", definition.properties, altered.properties)
    yield from _compare_definitions("index ", old.list_changed_indexes(new), new.list_changed_indexes(old))
    yield from _compare_record_clusters(old, new)
    for section in sorted({*old.definition.preserved, *new.definition.preserved}):
        if old.definition.preserved.get(section) != new.definition.preserved.get(section):
            yield f"alter database ({section})"


def _compare_record_clusters(old: CompiledSchema, new: CompiledSchema) -> Iterator[str]:
    """Yield a description of each visible record cluster that was created, renamed or dropped."""
    old_parts = old.parts.clusters
    new_parts = new.parts.clusters
    changed_clusters = {old_parts.items[i].id for i in old_parts.find_changed(new_parts)}
    changed_clusters |= {new_parts.items[i].id for i in new_parts.find_changed(old_parts)}
    for cluster in sorted(changed_clusters):
        old_name = _get_visible_cluster_name(old, cluster)
        new_name = _get_visible_cluster_name(new, cluster)
        if old_name == new_name:
            continue
        if old_name and new_name:
            yield f"rename record cluster {old_name} to {new_name}"
            continue
        # A record cluster that is created or dropped together with its class is not listed separately.
        owner = old.owners.get(cluster) or new.owners.get(cluster)
        if owner is None or all(to_lower_case(owner.name) in schema.classes for schema in (old, new)):
            yield f"drop record cluster {old_name}" if old_name else f"create record cluster {new_name}"


def _get_visible_cluster_name(schema: CompiledSchema, cluster_id: int) -> str:
    cluster = schema.clusters.get(cluster_id)
    return "" if cluster is None or cluster.importing else cluster.name


def _compare_definitions(prefix: str, old: Iterable[Any], new: Iterable[Any]) -> Iterator[str]:
    """Yield the edits to a list of classes, properties or indexes. Drops come first, because users look for them."""
    before = {definition.name: definition for definition in old}
    after = {definition.name: definition for definition in new}
    yield from (f"drop {prefix}{name}" for name in before if name not in after)
    for name, definition in after.items():
        if name not in before:
            yield f"create {prefix}{name}"
        elif definition != before[name]:
            attributes = (field.name for field in definition.DESCRIPTOR.fields if field.name != "properties")
            altered = [key for key in attributes if getattr(definition, key) != getattr(before[name], key)]
            if altered:
                yield f"alter {prefix}{name} ({', '.join(altered)})"
