"""Collects the index entries that one write adds and removes, and enforces uniqueness at the end of the write.

Only the net difference is applied, so the operations in a write can, for example, swap two unique keys. The record
that a unique key points to is called the key's holder.
"""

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
        # For `find_holder`: the new holder of each unique key that this request has claimed.
        self._claimed: dict[bytes, bytes] = {}
        # For `find_holder`: (key, former holder) for each unique key that this request has released.
        self._released: set[tuple[bytes, bytes]] = set()

    def replace_entries(self, index: IndexPlan, rid: bytes, old_keys: list[bytes], new_keys: list[bytes]) -> None:
        """Register that a record's keys in an index change from `old_keys` to `new_keys`."""
        # Reinsert the record to move it to the end, because the last writer wins in a DICTIONARY index.
        earlier = self._touched.pop((index.id, rid), None)
        original_keys = old_keys if earlier is None else earlier[1]
        self._touched[index.id, rid] = (index, original_keys, new_keys)
        if index.unique:
            for key in old_keys:
                self._released.add((key, rid))
                if self._claimed.get(key) == rid:
                    del self._claimed[key]
            for key in new_keys:
                self._claimed[key] = rid

    def find_holder(self, key: bytes, stored_holder: bytes | None) -> bytes | None:
        """Return the current holder of a unique key, or None. `stored_holder` is its holder before this request."""
        if (key, stored_holder) in self._released:
            stored_holder = None
        return self._claimed.get(key, stored_holder)

    def add_entries(self, index: IndexPlan, entries: Iterable[tuple[bytes, list[bytes]]]) -> None:
        """Register the entries of many records that are new to an index. Each item is (record id, keys)."""
        keys: list[bytes] = []
        rids: list[bytes] = []
        for rid, new_keys in entries:
            keys += new_keys
            rids += [rid] * len(new_keys)
        self._added.append((index, keys, rids))

    def apply_to(self, write_set: WriteSet) -> None:
        """Turn the index changes collected during a write into entries in `write_set`, and check uniqueness.

        A unique index stores `key -> record id`, and any other index stores `key + record id -> b""`. In the write
        set, None deletes an entry. All removals come before any additions, so that two records can swap unique keys.

        Raises:
            DuplicateKey: a unique key belongs to another record.
        """
        entries = write_set.indexes
        # Each item is (index, keys to add, the record id for each key).
        added = list(self._added)
        # Each item is (unique key, the id of the record that no longer has it).
        released_keys: list[tuple[bytes, bytes]] = []
        for (_, rid), (index, keys_before, keys_after) in self._touched.items():
            for key in _subtract_keys(keys_before, keys_after):
                if index.unique:
                    # Deleted below, after checking that no other record has taken over the key.
                    released_keys.append((key, rid))
                else:
                    entries[key] = None
                if index.is_building:
                    # An online build reads an older checkpoint, which may still yield this entry. The tombstone stops
                    # the build from adding it back.
                    entries[tombstone_key(key, rid if index.unique else b"")] = b""
            added_keys = _subtract_keys(keys_after, keys_before)
            added.append((index, added_keys, [rid] * len(added_keys)))

        if released_keys:
            _release_unique_keys(write_set, released_keys)
        for index, added_keys, rids in _group_by_index(added):
            if index.unique:
                entries.update(_claim_unique_keys(write_set, index, added_keys, rids))
            else:
                # A non-unique key ends with the record id, so it cannot conflict and needs no value.
                entries.update(dict.fromkeys(added_keys, b""))


def _group_by_index(added: list[_AddedKeys]) -> list[_AddedKeys]:
    """Merge the changes of each index, so that the store is read only once per index."""
    groups: dict[int, _AddedKeys] = {}
    for index, new_keys, rids in added:
        _, all_keys, all_rids = groups.setdefault(index.id, (index, [], []))
        all_keys += new_keys
        all_rids += rids
    return list(groups.values())


def _release_unique_keys(write_set: WriteSet, released_keys: list[tuple[bytes, bytes]]) -> None:
    """Delete each (key, record id) entry, unless another record has since taken over the key in a DICTIONARY index."""
    # One batched read in key order is much faster than a separate read for each key.
    holders = write_set.get_index_entries(sorted(key for key, _ in released_keys))
    for key, rid in released_keys:
        if holders[key] == rid:
            write_set.indexes[key] = None


def _claim_unique_keys(write_set: WriteSet, index: IndexPlan, keys: list[bytes], rids: list[bytes]) -> Changes:
    """Assign each key to the corresponding record in `rids`, and return the new entries. Raises DuplicateKey."""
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
