"""What only the state before a command can tell: the fields that a write changed, and what a schema change did.

A change has no old values. To find them later, `quiesce history` would read all changes since the last snapshot.
All replicas must store the same bytes, so other results or texts need a new cluster level.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import lru_cache
from itertools import islice
from typing import Any

import msgspec

from nodes.state.working import WriteSet
from nodes.store import keys
from quiesce.limits import HISTORY_COMPARED_VALUES, HISTORY_NAMES
from quiesce.unicode import to_lower_case
from quiesce.v1.change_pb2 import Change, UpdatedFields
from quiesce.v1.record_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import WriteBudget

_FIELD_CHARACTERS, _EDIT_CHARACTERS = 60, 200
# So many bytes of a long text take as much time as one value.
_BYTES_PER_VALUE = 256
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_value = msgspec.json.Decoder(float_hook=Decimal).decode


def encode_updated_fields(schema: CompiledSchema, write_set: WriteSet, budget: WriteBudget) -> bytes:
    """Return an encoded `Change` that has only `updated_fields`."""
    names_by_class: dict[str, set[str]] = {}
    incomplete_classes, values_left = set(), HISTORY_COMPARED_VALUES
    for key, old in write_set.previous.items():
        if old is None or (new := write_set.records.get(key)) is None:
            continue
        class_name, is_hidden = schema.cluster_labels[keys.RECORD.unpack(key)[1]]
        if is_hidden or class_name in incomplete_classes:
            continue
        (_, old_kind, old_body), (_, new_kind, new_body) = keys.split_record(old), keys.split_record(new)
        if old_kind == new_kind == RECORD_KIND_DOCUMENT and old_body != new_body:
            names, values = names_by_class.setdefault(class_name, set()), _count_values(old_body + new_body)
            if is_affordable := values <= values_left:
                values_left -= values
            if not (is_affordable and _add_differing_fields(names, old_body, new_body)):
                incomplete_classes.add(class_name)
    budget.pay_for_comparison(HISTORY_COMPARED_VALUES - values_left)
    return b"".join(
        _encode_class(class_name, frozenset(names), class_name in incomplete_classes)
        for class_name, names in sorted(names_by_class.items())
    )


# An application repeats a few kinds of updates, and building the message takes longer than comparing small records.
@lru_cache(maxsize=256)
def _encode_class(class_name: str, names: frozenset[str], is_incomplete: bool) -> bytes:
    fields = UpdatedFields(class_name=class_name, names=sorted(names), incomplete=is_incomplete)
    return Change(updated_fields=[fields]).SerializeToString()


def _count_values(json: bytes) -> int:
    """Estimate the work of decoding. Characters in strings count as well, because that is much faster."""
    return len(json) - len(json.translate(None, b",[{")) + len(json) // _BYTES_PER_VALUE


def _add_differing_fields(names: set[str], old_body: bytes, new_body: bytes) -> bool:
    """Add the fields that differ. Return False if there are too many, or if a body cannot be decoded."""
    try:
        old, new = _decode_fields(old_body), _decode_fields(new_body)
        for name in old | new:
            is_candidate = old.get(name) != new.get(name) and name not in names and not name.startswith("@")
            if is_candidate and (name not in old or name not in new or _has_other_value(old[name], new[name])):
                if len(names) == HISTORY_NAMES:
                    return False
                names.add(name[:_FIELD_CHARACTERS])
    except (msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError):
        return False
    return True


def _has_other_value(old: msgspec.Raw, new: msgspec.Raw) -> bool:
    """SQL writes a whole record again, and may turn `1.0E3` into `1000.0`. So other bytes alone prove nothing."""
    old_value, new_value = _decode_value(old), _decode_value(new)
    return old_value != new_value or type(old_value) is not type(new_value)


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
