"""The index entries that one write removes and adds. They are compared before and after the whole write."""

from __future__ import annotations

from collections.abc import Iterable

from quiesce.indexing import IndexPlan
from quiesce_node.state.pending import Changes
from quiesce_node.state.working import WriteSet
from quiesce_node.store.index_entries import build_duplicate_key_error
from quiesce_node.store.keys import tombstone_key

# An index, its new keys, and the record id of each key.
_AddedKeys = tuple[IndexPlan, list[bytes], list[bytes]]


class IndexChanges:
    """Index entries that a request removes and adds, by index and record."""

    __slots__ = ("_added", "_claimed", "_released", "_touched")

    def __init__(self) -> None:
        # (index, record id) → (plan, entries before the request, entries now).
        self._touched: dict[tuple[int, bytes], tuple[IndexPlan, list[bytes], list[bytes]]] = {}
        self._added: list[_AddedKeys] = []
        # For `find_holder`: the record that has got each unique key, and the pairs (key, record id) that have ended.
        self._claimed: dict[bytes, bytes] = {}
        self._released: set[tuple[bytes, bytes]] = set()

    def replace_entries(self, index: IndexPlan, rid: bytes, old_keys: list[bytes], new_keys: list[bytes]) -> None:
        """Record that the entries of a record in an index change from `old_keys` to `new_keys`."""
        # Move the record to the end: in a DICTIONARY index, the last writer gets the key.
        earlier = self._touched.pop((index.id, rid), None)
        self._touched[index.id, rid] = (index, old_keys if earlier is None else earlier[1], new_keys)
        if index.unique:
            for key in old_keys:
                self._released.add((key, rid))
                if self._claimed.get(key) == rid:
                    del self._claimed[key]
            for key in new_keys:
                self._claimed[key] = rid

    def find_holder(self, key: bytes, stored_holder: bytes | None) -> bytes | None:
        """Return the record that has a unique key now. `stored_holder` had the key before the request."""
        return self._claimed.get(key, None if (key, stored_holder) in self._released else stored_holder)

    def add_entries(self, index: IndexPlan, entries: Iterable[tuple[bytes, list[bytes]]]) -> None:
        """Record the entries of many records that had none in an index. Each item has the record id and its keys."""
        keys: list[bytes] = []
        rids: list[bytes] = []
        for rid, new_keys in entries:
            keys += new_keys
            rids += [rid] * len(new_keys)
        self._added.append((index, keys, rids))

    def apply_to(self, write_set: WriteSet) -> None:
        """Write the changes to the draft.

        Raises:
            DuplicateKey: a unique key belongs to another record.
        """
        indexes = write_set.indexes
        added = list(self._added)
        released_keys: list[tuple[bytes, bytes]] = []
        for (_, rid), (index, old, new) in self._touched.items():
            for key in _subtract_keys(old, new):
                if index.unique:
                    released_keys.append((key, rid))
                else:
                    indexes[key] = None
                if index.is_building:
                    # The checkpoint of the build may still have this entry.
                    indexes[tombstone_key(key, rid if index.unique else b"")] = b""
            new_keys = _subtract_keys(new, old)
            added.append((index, new_keys, [rid] * len(new_keys)))
        if released_keys:
            _release_unique_keys(write_set, released_keys)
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


def _release_unique_keys(write_set: WriteSet, released_keys: list[tuple[bytes, bytes]]) -> None:
    """Remove the entry of each pair (key, record id), unless another record has taken the key in a DICTIONARY index."""
    # One read in the order of the keys is much faster than a read for each key.
    holders = write_set.get_index_entries(sorted(key for key, _ in released_keys))
    for key, rid in released_keys:
        if holders[key] == rid:
            write_set.indexes[key] = None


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
    excluded = set(excluded_keys)
    if excluded.isdisjoint(entries):
        return entries
    return [entry for entry in entries if entry not in excluded]
