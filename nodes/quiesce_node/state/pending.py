"""Buffers the changes of successful commands until they are flushed to the store. See `working.py` for the layers."""

from quiesce_core._native import checksum_changes
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum
from quiesce_node.store import keys
from quiesce_node.store.engine import FAMILIES, META, RECORDS, Batch, Engine

# Maps each key to its new value, or to None if the key is deleted.
Changes = dict[bytes, bytes | None]
# A sentinel for lookups in `Changes`, which distinguishes an unmodified key from a deleted key.
UNCHANGED = object()


class PendingChanges:
    """The changes since the last flush. Reads see these changes first, and fall back to the store."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.families: dict[str, Changes] = {name: {} for name in FAMILIES}
        # Total size of the changed index keys. Even a small log entry can change many keys.
        self.index_bytes = 0
        # Total size of the rewritten records. Adding one small edge rewrites two vertices, which can be large.
        self.rewritten_bytes = 0
        # (column family, begin, end) of each key range to delete.
        self.deleted_ranges: list[tuple[str, bytes, bytes]] = []
        # A RocksDB batch that a command filled directly, because its changes are too large to buffer here.
        self.prefilled_batch: Batch | None = None
        # (next position, number of records) by (database, record cluster), as of the last command.
        self.counters: dict[tuple[int, int], tuple[int, int]] = {}
        # The undo log: (column family, key, previous value) for each change since `set_savepoint`, oldest first.
        # None between commands.
        self._undo: list[tuple[str, bytes, object]] | None = None

    def set_savepoint(self) -> None:
        """Start recording an undo log for `roll_back`."""
        self._undo = []

    def release_savepoint(self) -> None:
        """Keep the changes since `set_savepoint`."""
        self._undo = None

    def roll_back(self) -> None:
        """Undo all changes since `set_savepoint`, or since the last batch if that is newer."""
        for family, key, previous_value in reversed(self._undo or ()):
            if previous_value is UNCHANGED:
                self.families[family].pop(key, None)
            else:
                self.families[family][key] = previous_value  # type: ignore[assignment]
        self._undo = None
        # Range deletions and the prefilled batch always belong to the current command. The counters are just a cache.
        self.deleted_ranges.clear()
        self.prefilled_batch = None
        self.counters.clear()

    @property
    def needs_flush(self) -> bool:
        """Whether the current command made changes that later commands could not see, and would lose in `roll_back`."""
        return bool(self.deleted_ranges) or self.prefilled_batch is not None

    def drain_to_batch(self) -> Batch:
        """Return all changes as one batch, and clear them."""
        self.index_bytes = 0
        self.rewritten_bytes = 0
        batch = self.prefilled_batch or self.engine.create_batch()
        self.prefilled_batch = None
        if self._undo is not None:
            self._undo.clear()
        for family, begin, end in self.deleted_ranges:
            self.engine.delete_range(batch, family, begin, end)
        self.deleted_ranges.clear()
        self.engine.add_changes(batch, self.families)
        for changes in self.families.values():
            changes.clear()
        return batch

    def put(self, family: str, key: bytes, value: bytes | None) -> None:
        """Set one key directly, without a `WriteSet`. A value of None deletes the key."""
        changes = self.families[family]
        if self._undo is not None:
            self._undo.append((family, key, changes.get(key, UNCHANGED)))
        changes[key] = value

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the current value of a key, including pending changes."""
        value = self.families[family].get(key, UNCHANGED)
        return self.engine.get(family, key) if value is UNCHANGED else value  # type: ignore[return-value]

    def get_record(self, key: bytes) -> bytes | None:
        """Return the current value of a record, including pending changes."""
        return self.get(RECORDS, key)

    def get_counter(self, database_id: int, cluster: int) -> tuple[int, int]:
        """Return (next position, number of records) of a record cluster."""
        counter = self.counters.get((database_id, cluster))
        if counter is None:
            value = self.get(META, keys.counters_key(database_id, cluster))
            next_position, count = (0, 0) if value is None else keys.unpack_value(keys.COUNTERS_VALUE, value)
            counter = next_position, count
            self.counters[database_id, cluster] = counter
        return counter

    def get_next_position(self, database_id: int, cluster: int) -> int:
        """Return the position that the next new record in a record cluster will get."""
        next_position, _ = self.get_counter(database_id, cluster)
        return next_position

    def get_record_count(self, database_id: int, cluster: int) -> int:
        """Return the number of records in a record cluster."""
        _, count = self.get_counter(database_id, cluster)
        return count

    def set_counter(self, database_id: int, cluster: int, counter: tuple[int, int]) -> None:
        """Set (next position, number of records) of a record cluster."""
        self.counters[database_id, cluster] = counter
        self.put(META, keys.counters_key(database_id, cluster), keys.COUNTERS_VALUE.pack(*counter))

    def get_highest_version(self, database_id: int, cluster: int) -> int:
        """Return the highest version ever written or deleted in a record cluster. New records start at version 1."""
        value = self.get(META, keys.highest_version_key(database_id, cluster))
        return 1 if value is None else keys.unpack_value(keys.VERSION_VALUE, value)[0]

    def compute_updated_checksums(self, records: Changes, previous: Changes) -> Changes:
        """Return the meta keys and values of the rolling checksums after `records` have replaced `previous`."""
        checksums: Changes = {}
        for cluster, change in checksum_changes(records, previous, b""):
            key = keys.CHECKSUM_PREFIX + cluster
            checksums[key] = add_to_checksum(self.get(META, key) or EMPTY_CHECKSUM, change)
        return checksums
