"""The index entries that one write removes and adds. They are compared before and after the whole write."""

from __future__ import annotations

from collections.abc import Iterable

from nodes.state.pending import Changes
from nodes.state.working import WriteSet
from nodes.store.case_folding_repair import has_unicode_16_letters
from nodes.store.index_entries import build_duplicate_key_error
from quiesce.errors import BatchTooLarge
from quiesce.indexing import IndexPlan

# An index, its new keys, and the record id of each key.
_AddedKeys = tuple[IndexPlan, list[bytes], list[bytes]]
# The rule of the levels before the budget of work: the size of all keys of a write, and what each adds to its length.
MAX_KEY_BYTES = 64 << 20
_KEY_OVERHEAD_BYTES = 64


class IndexChanges:
    """Index entries that a request removes and adds, by index and record."""

    __slots__ = ("_added", "_bytes", "_limits_key_bytes", "_touched")

    def __init__(self, *, limits_key_bytes: bool) -> None:
        self._limits_key_bytes = limits_key_bytes
        self._bytes = 0
        # (index, record id) → (plan, entries before the request, entries now).
        self._touched: dict[tuple[int, bytes], tuple[IndexPlan, list[bytes], list[bytes]]] = {}
        self._added: list[_AddedKeys] = []

    def count_key_bytes(self, *key_lists: list[bytes]) -> None:
        """Add up the size of the keys that the operations remove and add, in a cluster without budgets of work.

        Raises:
            BatchTooLarge: the operations together exceed the limit. A single operation may exceed it.
        """
        if not self._limits_key_bytes:
            return
        size = sum(sum(map(len, key_list)) + _KEY_OVERHEAD_BYTES * len(key_list) for key_list in key_lists)
        previous_bytes, self._bytes = self._bytes, self._bytes + size
        if previous_bytes and self._bytes > MAX_KEY_BYTES:
            raise BatchTooLarge(size=self._bytes, unit="bytes of index keys", limit=MAX_KEY_BYTES)

    def replace_entries(self, index: IndexPlan, rid: bytes, old_keys: list[bytes], new_keys: list[bytes]) -> None:
        """Record that the entries of a record in an index change from `old_keys` to `new_keys`."""
        # Move the record to the end: in a DICTIONARY index, the last writer gets the key.
        earlier = self._touched.pop((index.id, rid), None)
        self._touched[index.id, rid] = (index, old_keys if earlier is None else earlier[1], new_keys)

    def add_entries(self, index: IndexPlan, entries: Iterable[tuple[bytes, list[bytes]]]) -> None:
        """Record the entries of many records that had none in an index. Each item has the record id and its keys.

        Raises:
            BatchTooLarge: as `count_key_bytes`.
        """
        keys: list[bytes] = []
        rids: list[bytes] = []
        for rid, new_keys in entries:
            self.count_key_bytes(new_keys)
            keys += new_keys
            rids += [rid] * len(new_keys)
        self._added.append((index, keys, rids))

    def find_keys_needing_correction(self) -> Iterable[tuple[IndexPlan, list[bytes]]]:
        """Return the old and new keys whose entries may need a correction first, by index."""
        changed = [(index, old + new) for index, old, new in self._touched.values()]
        changed += [(index, new) for index, new, _ in self._added]
        suspect_keys: dict[int, tuple[IndexPlan, list[bytes]]] = {}
        for index, index_keys in changed:
            for key in index_keys:
                if has_unicode_16_letters(index, key):
                    suspect_keys.setdefault(index.id, (index, []))[1].append(key)
        return suspect_keys.values()

    def apply_to(self, write_set: WriteSet) -> None:
        """Write the changes to the draft.

        Raises:
            DuplicateKey: a unique key belongs to another record.
        """
        indexes = write_set.indexes
        added = list(self._added)
        for (_, rid), (index, old, new) in self._touched.items():
            for key in _subtract_keys(old, new):
                if not index.unique or write_set.get_index_entry(key) == rid:
                    indexes[key] = None
            new_keys = _subtract_keys(new, old)
            added.append((index, new_keys, [rid] * len(new_keys)))
        for index, new_keys, rids in _group_by_index(added):
            if index.unique:
                indexes.update(_claim_unique_keys(write_set, index, new_keys, rids))
            else:
                indexes.update(dict.fromkeys(new_keys, b""))


def _group_by_index(added: list[_AddedKeys]) -> list[_AddedKeys]:
    """Merge the changes of each index, so that the store is read only once per index."""
    groups: dict[int, _AddedKeys] = {}
    for index, new_keys, rids in added:
        _, all_keys, all_rids = groups.setdefault(index.id, (index, [], []))
        all_keys += new_keys
        all_rids += rids
    return list(groups.values())


def _claim_unique_keys(write_set: WriteSet, index: IndexPlan, keys: list[bytes], rids: list[bytes]) -> Changes:
    """Return the unique keys with the records that get them. Raises DuplicateKey."""
    holders = write_set.get_index_entries(keys)
    for key, rid in zip(keys, rids, strict=True):
        holder = holders[key]
        if holder is not None and holder != rid and not index.replaces_duplicates:
            raise build_duplicate_key_error(index, key, holder, rid)
        holders[key] = rid
    return holders


def _subtract_keys(entries: list[bytes], excluded_keys: list[bytes]) -> list[bytes]:
    if not excluded_keys:
        return entries
    excluded = set(excluded_keys)
    return [entry for entry in entries if entry not in excluded]
