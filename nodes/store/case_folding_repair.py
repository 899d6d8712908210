"""Finds and corrects the entries of `ci` indexes that version 0.2.0 wrote with the tables of Python 3.14.

Unicode 16 folds 27 capital letters that Unicode 14 leaves as they are. So the entry of a text with such a letter may be
under its later key, which has the small letter. If the node changed its Python, entries of deleted records may be left.
Until an index is rebuilt, reads and writes look under both keys, and believe an entry only if its record has the key.
So they have the same result on replicas whose entries differ. See docs/decisions/0088.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from nodes.levels import UNICODE_LEVEL
from nodes.store import keys
from nodes.store.index_entries import build_key_extractor
from nodes.store.keys import ENTRY_RID
from quiesce.errors import InvalidDocument
from quiesce.indexing import IndexPlan, decode_key
from quiesce_core.schema.database_schema import DatabaseSchema

_UNICODE_16_LOWER_CASE = {
    chr(capital).encode(): chr(small).encode()
    for capital, small in (
        (0x1C89, 0x1C8A), (0xA7CB, 0x0264), (0xA7CC, 0xA7CD), (0xA7DA, 0xA7DB), (0xA7DC, 0x019B),
        *zip(range(0x10D50, 0x10D66), range(0x10D70, 0x10D86), strict=True),
    )
}  # fmt: skip
_UNICODE_16_CAPITALS = re.compile(b"|".join(_UNICODE_16_LOWER_CASE))
_UNICODE_16_LETTERS = re.compile(b"|".join((*_UNICODE_16_LOWER_CASE, *_UNICODE_16_LOWER_CASE.values())))
# Returns the value of a key, or None.
ReadValue = Callable[[bytes], bytes | None]


def has_unicode_16_letters(index: IndexPlan, key: bytes) -> bool:
    """Return whether an entry with this key may be wrong or missing in an index that is not rebuilt yet."""
    return _UNICODE_16_LETTERS.search(key, len(index.prefix)) is not None and index.ignores_case


def needs_rebuild(index: IndexPlan, level: int, read_meta: ReadValue) -> bool:
    """Return whether a `ci` index may still have entries of version 0.2.0."""
    return level < UNICODE_LEVEL or read_meta(keys.REBUILD_PREFIX + index.prefix) is not None


def list_key_variants(index: IndexPlan, key: bytes) -> list[bytes]:
    """Return a key, and then its later key if that is different."""
    start = len(index.prefix)
    parts = [key[:start]]
    for field in index.fields:
        end = start + decode_key((field,), key[start:])[1]
        part = key[start:end]
        is_text = field.key_type == "STRING" or (field.key_type == "ANY" and part[1:2] == b"\x30")
        if field.case_insensitive and is_text:
            part = _UNICODE_16_CAPITALS.sub(lambda capital: _UNICODE_16_LOWER_CASE[capital[0]], part)
        parts.append(part)
        start = end
    return list(dict.fromkeys((key, b"".join(parts) + key[start:])))


def compute_index_corrections(
    schema: DatabaseSchema, index: IndexPlan, read_record: ReadValue, read_entry: ReadValue, index_keys: Iterable[bytes]
) -> dict[bytes, bytes | None]:
    """Return the changes of entries after which each of these keys is free or has its true owner."""
    repair = IndexRepair(schema, index, read_record, read_entry)
    for key in index_keys:
        if has_unicode_16_letters(index, key):
            repair.correct_key(key)
    return repair.changes


class IndexRepair:
    """Compares entries of one index with their records, and collects the corrections in `changes`."""

    def __init__(self, schema: DatabaseSchema, index: IndexPlan, read_record: ReadValue, read_entry: ReadValue) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        self._index = index
        self._database = keys.DATABASE.pack(schema.id)
        self._clusters = set(schema.list_class_clusters(schema.indexes[index.name].class_name))
        self._read_record = read_record
        self._read_entry = read_entry
        self._compute_keys = build_key_extractor(index)
        self._keys_by_rid: dict[bytes, dict[bytes, list[bytes]]] = {}

    def get_owner_rid(self, key: bytes) -> bytes | None:
        """Return the record id in the entry under a key, or None if there is no entry."""
        value = self.changes[key] if key in self.changes else self._read_entry(key)
        return value if value is None or self._index.unique else key[-ENTRY_RID.size :]

    def has_key(self, rid: bytes, key: bytes) -> bool:
        """Return whether a record exists and has a key with later letters."""
        return key in self.get_keys_by_variant(rid).get(key, ())

    def get_keys_by_variant(self, rid: bytes) -> dict[bytes, list[bytes]]:
        """Return the keys of a record that have later letters, by the keys under which their entries may be."""
        if rid not in self._keys_by_rid:
            keys_by_variant = self._keys_by_rid[rid] = {}
            for key in self._compute_record_keys(rid):
                if has_unicode_16_letters(self._index, key):
                    for variant in list_key_variants(self._index, key):
                        keys_by_variant.setdefault(variant, []).append(key)
        return self._keys_by_rid[rid]

    def correct_key(self, key: bytes) -> None:
        """Correct the entries under a key and under its later key. Afterwards the key is free or has its true owner."""
        for variant in list_key_variants(self._index, key):
            self._correct_entry(variant)

    def assign_key(self, key: bytes, rid: bytes) -> None:
        """Give a key to a record."""
        self.changes[key] = rid if self._index.unique else b""

    def _correct_entry(self, entry_key: bytes) -> None:
        rid = self.get_owner_rid(entry_key)
        if rid is None:
            return
        keep = self.has_key(rid, entry_key)
        if keep and self._index.replaces_duplicates:
            # In a DICTIONARY, the record may have lost its other keys to later writes.
            return
        for key in self.get_keys_by_variant(rid).get(entry_key, ()):
            owner = self.get_owner_rid(key)
            if owner is None or not self.has_key(owner, key):
                self.assign_key(key, rid)
            elif owner != rid and not self._index.replaces_duplicates:
                # Two records have the same key. Lookups find the second one only by this entry.
                keep = True
        if not keep:
            self.changes[entry_key] = None

    def _compute_record_keys(self, rid: bytes) -> list[bytes]:
        value = self._read_record(self._database + rid) if ENTRY_RID.unpack(rid)[0] in self._clusters else None
        try:
            return [] if value is None else self._compute_keys(self._database + rid, value)
        except InvalidDocument:
            # Only a later Python could index this record. `quiesce check` names it.
            return []
