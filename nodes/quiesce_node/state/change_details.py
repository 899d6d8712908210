"""What only the state before a command can tell: the fields that a write changed, and what a schema change did.

A change has no old values. To find them later, `quiesce history` would read all changes since the last snapshot.
All replicas must store the same bytes, so other results or texts need a new cluster level.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from functools import lru_cache
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

import msgspec

from quiesce.limits import HISTORY_COMPARED_VALUES, HISTORY_NAMES
from quiesce.records.shapes import parse_field_types
from quiesce.unicode import to_lower_case
from quiesce.v1.changes_pb2 import Change, LinkChange, UpdatedFields
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.state.working import WriteSet
from quiesce_node.store import keys

_FIELD_CHARACTERS = 60
_EDIT_CHARACTERS = 200
# So many bytes of a long text take as much time as one value.
_BYTES_PER_VALUE = 256
# The type codes of sets and bags, and of numbers that may have a fraction.
_UNORDERED_CODES = frozenset("eng")
_FRACTIONAL_CODES = frozenset("fdc")
_FIELD_TYPES = "@fieldTypes"
_IGNORED_KEYS = (_FIELD_TYPES, "@type", "@version")
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_value = msgspec.json.Decoder(float_hook=Decimal).decode


def encode_updated_fields(schema: CompiledSchema, write_set: WriteSet, budget: WriteBudget) -> bytes:
    """Return an encoded `Change` that has only `updated_fields`."""
    names_by_class: dict[str, set[str]] = {}
    incomplete_classes = set()
    values_left = HISTORY_COMPARED_VALUES
    for cluster, name in _iterate_linked_fields(write_set.link_changes):
        class_name, _ = schema.cluster_labels[cluster]
        if not _add_name(names_by_class.setdefault(class_name, set()), name):
            incomplete_classes.add(class_name)
    for key, old in write_set.previous.items():
        if old is None or key in write_set.link_changes or (new := write_set.records.get(key)) is None:
            continue
        class_name, is_hidden = schema.cluster_labels[keys.RECORD.unpack(key)[1]]
        if is_hidden or class_name in incomplete_classes:
            continue
        (_, old_kind, old_body), (_, new_kind, new_body) = keys.split_record(old), keys.split_record(new)
        if old_kind == new_kind == RECORD_KIND_DOCUMENT and old_body != new_body:
            names = names_by_class.setdefault(class_name, set())
            values = _count_values(old_body + new_body)
            if is_affordable := values <= values_left:
                values_left -= values
            if not (is_affordable and _add_differing_fields(names, old_body, new_body)):
                incomplete_classes.add(class_name)
    budget.pay_for_comparison(HISTORY_COMPARED_VALUES - values_left)
    return b"".join(
        _encode_class(class_name, frozenset(names), class_name in incomplete_classes)
        for class_name, names in sorted(names_by_class.items())
    )


def _iterate_linked_fields(link_changes: dict[bytes, bytes]) -> Iterator[tuple[int, str]]:
    """Yield the record cluster and the name of the edge fields that have gained or lost links."""
    for cluster_key, record_keys in groupby(link_changes, itemgetter(slice(keys.CLUSTER.size))):
        _, cluster = keys.CLUSTER.unpack(cluster_key)
        # Joined messages are one message, which is decoded much faster than the thousands of a bulk load.
        joined = LinkChange.FromString(b"".join(link_changes[key] for key in record_keys))
        for name in dict.fromkeys(links.name for links in joined.fields):
            yield cluster, name


# An application repeats a few kinds of updates, and building the message takes longer than comparing small records.
@lru_cache(maxsize=256)
def _encode_class(class_name: str, names: frozenset[str], is_incomplete: bool) -> bytes:
    fields = UpdatedFields(class_name=class_name, names=sorted(names), incomplete=is_incomplete)
    return Change(updated_fields=[fields]).SerializeToString()


def _count_values(json: bytes) -> int:
    """Estimate the work of decoding. Characters in strings count as well, because that is much faster."""
    return len(json) - len(json.translate(None, b",[{")) + len(json) // _BYTES_PER_VALUE


def _add_name(names: set[str], name: str) -> bool:
    """Add the name of a changed field. Return False if there are too many."""
    name = name[:_FIELD_CHARACTERS]
    if len(names) < HISTORY_NAMES:
        names.add(name)
    return name in names


def _add_differing_fields(names: set[str], old_body: bytes, new_body: bytes) -> bool:
    """Add the fields that differ. Return False if there are too many, or if a body cannot be decoded."""
    try:
        return all(_add_name(names, name) for name in _find_differing_fields(old_body, new_body, names))
    except (msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError):
        return False


def _find_differing_fields(old_body: bytes, new_body: bytes, known_names: set[str]) -> Iterator[str]:
    """Yield the fields with different values, except for `known_names`.

    Different bytes alone prove nothing. A client encodes the whole record again, and may turn `1.0E3` into `1000.0`, or
    list the items of a set in another order.
    """
    old = _decode_fields(old_body)
    new = _decode_fields(new_body)
    type_codes = None
    for name in old | new:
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
        if type_codes is None:
            type_codes = [_read_type_codes(_decode_value(side.get(_FIELD_TYPES, b"null")), side) for side in (old, new)]
        old_code, new_code = (codes.get(name) for codes in type_codes)
        if _normalize_value(old_value, old_code) != _normalize_value(new_value, new_code):
            yield name


def _read_type_codes(field_types: object, fields: Mapping[str, object]) -> dict[str, str]:
    return parse_field_types(field_types, fields)[0] if isinstance(field_types, str) else {}


def _normalize_value(value: Any, type_code: str | None = None) -> tuple[str, Any]:
    """Return a form that is equal for all spellings of a value. It begins with the type, so that it can be sorted."""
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
    """Return whether the scan of a class, which includes its sub-classes, may gain or lose existing records."""
    has_other_owner = any(
        new.cluster_labels.get(cluster, label) != label for cluster, label in old.cluster_labels.items()
    )
    return has_other_owner or any(
        new.classes.get(name, definition).super_classes != definition.super_classes
        for name, definition in old.classes.items()
    )


def list_schema_edits(old: CompiledSchema, new: CompiledSchema) -> list[str]:
    """Return the texts for `DefinitionChange.edits`."""
    edits = (edit[:_EDIT_CHARACTERS] for edit in _iterate_edits(old, new))
    return [*islice(edits, HISTORY_NAMES), *(["…"] if any(edits) else [])]


def _iterate_edits(old: CompiledSchema, new: CompiledSchema) -> Iterator[str]:
    yield from _compare_definitions("class ", old.definition.classes, new.definition.classes)
    for name, definition in old.classes.items():
        if (altered := new.classes.get(name, definition)) != definition:
            yield from _compare_definitions(f"property {definition.name}.", definition.properties, altered.properties)
    yield from _compare_definitions("index ", old.definition.indexes, new.definition.indexes)
    for cluster in sorted(old.clusters.keys() | new.clusters.keys()):
        before, after = (_get_visible_cluster_name(schema, cluster) for schema in (old, new))
        owner = old.owners.get(cluster) or new.owners.get(cluster)
        if before and after and before != after:
            yield f"rename record cluster {before} to {after}"
        # A record cluster that comes or goes with its class needs no text of its own.
        elif before != after and (
            owner is None or all(to_lower_case(owner.name) in side.classes for side in (old, new))
        ):
            yield f"drop record cluster {before}" if before else f"create record cluster {after}"
    for section in sorted({*old.definition.preserved, *new.definition.preserved}):
        if old.definition.preserved.get(section) != new.definition.preserved.get(section):
            yield f"alter database ({section})"


def _get_visible_cluster_name(schema: CompiledSchema, cluster_id: int) -> str:
    cluster = schema.clusters.get(cluster_id)
    return "" if cluster is None or cluster.importing else cluster.name


def _compare_definitions(prefix: str, old: Iterable[Any], new: Iterable[Any]) -> Iterator[str]:
    """Yield the edits of classes, properties or indexes. Drops come first, because people look for them."""
    before, after = ({definition.name: definition for definition in side} for side in (old, new))
    yield from (f"drop {prefix}{name}" for name in before if name not in after)
    for name, definition in after.items():
        if name not in before:
            yield f"create {prefix}{name}"
        elif definition != before[name]:
            attributes = (field.name for field in definition.DESCRIPTOR.fields if field.name != "properties")
            if altered := [key for key in attributes if getattr(definition, key) != getattr(before[name], key)]:
                yield f"alter {prefix}{name} ({', '.join(altered)})"
