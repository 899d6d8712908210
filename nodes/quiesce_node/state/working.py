"""The working state that commands modify. It runs ahead of the store, because many commands share one RocksDB write.

A failed command must have no effect, so changes pass through two layers before they reach the store:

* A `WriteSet` holds the changes of a single write, and is discarded if the write fails.
* `PendingChanges` collects the changes of successful commands until the next flush. Commands other than writes modify
  it directly, and are rolled back with an undo log.

Reads check the write set, then the pending changes, and then the store.
"""

from collections.abc import Iterable, Iterator
from itertools import filterfalse
from types import MappingProxyType

from msgspec.structs import replace

from quiesce.errors import UnknownDatabase
from quiesce.internal.v1.peer_pb2 import Account, AuditState, DivergedNodes, Membership, TermHistory
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.state.pending import UNCHANGED, Changes, PendingChanges
from quiesce_node.state.sessions import Sessions
from quiesce_node.state.user_work import UserWork
from quiesce_node.store import keys
from quiesce_node.store.change_log import ChangeLogState
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA
from quiesce_node.store.metadata import STORE_FORMAT, Leases, StoreState
from quiesce_node.store.store import Store

# A node that returns after more changes of leader than this cannot find out whether the cluster has lost its writes.
_KEPT_TERMS = 1000


class WorkingState:
    """The replicated state, including the changes that `flush` has not yet written to the store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.state: StoreState = store.state
        self.pending = PendingChanges(store.engine)
        # A new store receives its format marker with the first flush.
        self.pending.families[META][keys.FORMAT] = STORE_FORMAT
        self.sessions = Sessions(self.pending)
        self.user_work = UserWork(self.pending)
        # False during a store write: a failure at that point cannot be rolled back.
        self.can_roll_back = True
        self._rollback_state = self.state

    # --- one command

    def set_savepoint(self) -> None:
        """Set a savepoint for `roll_back`. Changes to sessions are never rolled back."""
        self._rollback_state = self.state
        self.pending.set_savepoint()

    def release_savepoint(self) -> None:
        """Keep the changes since `set_savepoint`."""
        self.pending.release_savepoint()

    def roll_back(self) -> None:
        """Undo all changes since `set_savepoint`, or since the last flush if that is newer."""
        self.state = self._rollback_state
        self.pending.roll_back()

    # --- progress

    def set_applied(self, index: int, term: int) -> None:
        """Record that an entry is completely applied."""
        _, previous_term = self.state.applied
        if term != previous_term:
            starts = [*self.state.terms.starts, TermHistory.Start(index=index, term=term)]
            terms = TermHistory(starts=starts[-_KEPT_TERMS:])
            self.pending.put(META, keys.TERMS, terms.SerializeToString(deterministic=True))
            self.state = replace(self.state, terms=terms)
        self.state = replace(self.state, applied=(index, term), commands_applied=0)

    def flush(self, *, commands_done: int = 0) -> None:
        """Write all pending changes to the store in one atomic batch, together with the applied log position.

        When flushing in the middle of a log entry, `commands_done` is the number of its commands applied so far.
        """
        self.can_roll_back = False
        if commands_done != self.state.commands_applied:
            self.state = replace(self.state, commands_applied=commands_done)
        state = self.state
        changes = self.pending.families[META]
        changes[keys.APPLIED] = keys.APPLIED_VALUE.pack(*state.applied, commands_done)
        changes[keys.CLOCK] = state.log_time_ms.to_bytes(8, "big")
        if state.change_log is not None:
            changes[keys.CHANGE_LOG] = state.change_log.encode()
        self.store.commit(self.pending.drain_to_batch(), state)
        self._rollback_state = state
        self.can_roll_back = True

    # --- clock, leases, members, level, role

    def set_log_time(self, log_time_ms: int) -> None:
        """Set the log time."""
        self.state = replace(self.state, log_time_ms=log_time_ms)

    def set_leases(self, leases: Leases) -> None:
        """Replace both leases. Does nothing if they are unchanged."""
        if leases == self.state.leases:
            return
        for key, lease in ((keys.MAINTENANCE_LEASE, leases.maintenance), (keys.BACKUP_LEASE, leases.backup)):
            self.pending.put(META, key, None if lease is None else lease.SerializeToString(deterministic=True))
        self.state = replace(self.state, leases=leases)

    def set_membership(self, membership: Membership) -> None:
        """Set the membership."""
        self.pending.put(META, keys.MEMBERSHIP, membership.SerializeToString(deterministic=True))
        self.state = replace(self.state, membership=membership)

    def set_level(self, level: ClusterLevel) -> None:
        """Set the cluster level."""
        self.pending.put(META, keys.LEVEL, level.SerializeToString(deterministic=True))
        self.state = replace(self.state, level=level)

    def set_replication(self, replication: Replication) -> None:
        """Set the cluster's role and, for a standby, its archive cursor."""
        self.pending.put(META, keys.REPLICATION, replication.SerializeToString(deterministic=True))
        self.state = replace(self.state, replication=replication)

    # --- verification

    def set_diverged(self, diverged: DivergedNodes) -> None:
        """Set the replicas that differ from the majority."""
        self.pending.put(META, keys.DIVERGED, diverged.SerializeToString(deterministic=True) or None)
        self.state = replace(self.state, diverged=diverged)

    # --- change log

    def set_change_log(self, change_log: ChangeLogState | None) -> None:
        """Set the change log state, or None to disable it. Every write updates it, so only `flush` encodes it."""
        if change_log is None:
            self.pending.put(META, keys.CHANGE_LOG, None)
        self.state = replace(self.state, change_log=change_log)

    # --- users

    def set_account(self, name: str, account: Account | None) -> None:
        """Set the account of a user, or delete it with None."""
        encoded = None if account is None else account.SerializeToString(deterministic=True)
        self.pending.put(META, keys.ACCOUNT_PREFIX + name.encode(), encoded)
        accounts = dict(self.state.accounts)
        accounts.pop(name, None)
        if account is not None:
            accounts[name] = account
        self.state = replace(self.state, accounts=MappingProxyType(accounts))

    def close_first_admin(self) -> None:
        """Record that the cluster must never again create the administrator from a node's configuration."""
        self.pending.put(META, keys.FIRST_ADMIN_CLOSED, b"\x01")
        self.state = replace(self.state, is_first_admin_closed=True)

    def set_audit(self, audit: AuditState) -> None:
        """Set the audit log state, which records where each chain begins and ends."""
        self.pending.put(META, keys.AUDIT, audit.SerializeToString(deterministic=True))
        self.state = replace(self.state, audit=audit)

    # --- databases

    def get_schema(self, name: str) -> CompiledSchema:
        """Return the schema of a database.

        Raises:
            UnknownDatabase: there is no database with that name.
        """
        schema = self.state.databases.get(name)
        if schema is None:
            raise UnknownDatabase(database=name)
        return schema

    def set_database(self, message: Database, previous: CompiledSchema | None = None) -> CompiledSchema:
        """Set the definition of a database. It replaces an existing one with the same name.

        It reuses what was compiled for `previous`, which defaults to the schema that it replaces.
        """
        schema = CompiledSchema(message, previous or self.state.databases.get(message.name))
        self.pending.put(SCHEMA, keys.DATABASE.pack(message.id), schema.parts.encoded)
        self.state = replace(self.state, databases=MappingProxyType({**self.state.databases, message.name: schema}))
        return schema

    def remove_database(self, name: str) -> None:
        """Remove a database's definition, but not its records."""
        schema = self.get_schema(name)
        self.pending.put(SCHEMA, keys.DATABASE.pack(schema.id), None)
        databases = dict(self.state.databases)
        del databases[name]
        self.state = replace(self.state, databases=MappingProxyType(databases))

    def allocate_database_id(self) -> int:
        """Allocate a database id that has never been used."""
        database_id = self.state.next_database
        self.pending.put(META, keys.NEXT_DATABASE, (database_id + 1).to_bytes(4, "big"))
        self.state = replace(self.state, next_database=database_id + 1)
        return database_id

    def get_next_ids(self, database_id: int) -> tuple[int, int]:
        """Return the lowest record cluster id and index id that were never used in a database."""
        encoded = self.pending.get(META, keys.allocation_key(database_id))
        if encoded is None:
            return 0, 1
        next_cluster, next_index = keys.unpack_value(keys.ALLOCATION_VALUE, encoded)
        return next_cluster, next_index

    def set_next_ids(self, database_id: int, next_cluster: int, next_index: int) -> None:
        """Set the lowest record cluster id and index id that were never used in a database."""
        self.pending.put(META, keys.allocation_key(database_id), keys.ALLOCATION_VALUE.pack(next_cluster, next_index))

    def list_filled_clusters(self, database_id: int, clusters: Iterable[int]) -> list[int]:
        """Return the non-empty `clusters`. Seeking in each empty cluster could rescan the same RocksDB tombstones."""
        return [cluster for cluster in clusters if self.pending.get_counter(database_id, cluster)[1]]

    def get_definition_with_counters(self, schema: CompiledSchema) -> Database:
        """Return the definition of a database, with the counters of its record clusters."""
        message = Database()
        self.copy_definition_with_counters(schema, message)
        return message

    def copy_definition_with_counters(self, schema: CompiledSchema, target: Database) -> None:
        """Like `get_definition_with_counters`, but fill a field of another message, which saves a second copy."""
        target.CopyFrom(schema.definition)
        for cluster in target.clusters:
            cluster.next_position, cluster.records = self.pending.get_counter(schema.id, cluster.id)


class WriteSet:
    """The changes made by one write. They have no effect unless `commit` is called.

    A record must be read with `get_record` before it is replaced or deleted, because the rolling checksum needs its
    old value.
    """

    __slots__ = ("counters", "indexes", "link_changes", "meta", "pages", "pending", "previous", "records")

    def __init__(self, pending: PendingChanges) -> None:
        self.pending = pending
        # The original values of the records that this write has read.
        self.previous: Changes = {}
        self.records: Changes = {}
        # By record key: an encoded `LinkChange` that describes the whole difference between the body in `previous` and
        # the body in `records`. The change log stores it instead of the new body.
        self.link_changes: dict[bytes, bytes] = {}
        self.indexes: Changes = {}
        self.pages: Changes = {}
        self.meta: Changes = {}
        self.counters: dict[tuple[int, int], tuple[int, int]] = {}

    def get_record(self, key: bytes) -> bytes | None:
        """Return the value of a record as this command sees it."""
        value = self.records.get(key, UNCHANGED)
        if value is UNCHANGED:
            value = self.previous[key] = self.pending.get(RECORDS, key)
        return value  # type: ignore[return-value]

    def read_record_chunks(self, keys: Iterable[bytes], chunk_bytes: int) -> Iterator[Changes]:
        """Read many records like `get_record`, and yield them in chunks that map keys to values.

        A chunk ends with the record that brings its size to `chunk_bytes`. `Engine.get_many` cannot be used here,
        because it does not limit the size of its result.
        """
        pending = self.pending.families[RECORDS]
        engine = self.pending.engine
        chunk: Changes = {}
        size_bytes = 0
        for key in keys:
            if key in self.records:
                value = self.records[key]
            else:
                value = pending[key] if key in pending else engine.get(RECORDS, key)
                self.previous[key] = value
            chunk[key] = value
            size_bytes += len(value or key)
            if size_bytes >= chunk_bytes:
                yield chunk
                chunk = {}
                size_bytes = 0
        if chunk:
            yield chunk

    def get_index_entry(self, key: bytes) -> bytes | None:
        """Return the value of an index entry as this command sees it."""
        value = self.indexes.get(key, UNCHANGED)
        return self.pending.get(INDEXES, key) if value is UNCHANGED else value  # type: ignore[return-value]

    def get_index_entries(self, keys: Iterable[bytes]) -> Changes:
        """Return the values of many index entries as this command sees them."""
        values: Changes = dict.fromkeys(keys)
        changed: Changes = {}
        for layer in (self.pending.families[INDEXES], self.indexes):
            changed.update((key, layer[key]) for key in values.keys() & layer.keys())
        store_keys = [key for key in values if key not in changed]
        values.update(zip(store_keys, self.pending.engine.get_many(INDEXES, store_keys), strict=True))
        values.update(changed)
        return values

    def get_counter(self, database_id: int, cluster: int) -> tuple[int, int]:
        """Return (next position, number of records) of a record cluster as this command sees it."""
        cluster_key = database_id, cluster
        return (
            self.counters.get(cluster_key)
            or self.pending.counters.get(cluster_key)
            or self.pending.get_counter(database_id, cluster)
        )

    def raise_highest_version(self, database_id: int, cluster: int, version: int) -> None:
        """Raise a record cluster's highest version to `version`, unless it is already at least that high."""
        if version > 1 and version > self.pending.get_highest_version(database_id, cluster):
            self.meta[keys.highest_version_key(database_id, cluster)] = keys.VERSION_VALUE.pack(version)

    def finish(self) -> None:
        """Add the updated rolling checksums and counters to `meta`. Call this after the last record change."""
        meta = self.meta
        meta.update(self.pending.compute_updated_checksums(self.records, self.previous))
        for cluster_key, counter in self.counters.items():
            meta[keys.counters_key(*cluster_key)] = keys.COUNTERS_VALUE.pack(*counter)

    def commit(self) -> None:
        """Merge this write set into the pending changes. Call `finish` first. This cannot fail."""
        pending = self.pending
        pending.counters.update(self.counters)
        families = pending.families
        families[META].update(self.meta)
        if self.previous:
            # Records that are already pending add no bytes, so many edges at one vertex can still share a flush.
            newly_pending_keys = filterfalse(families[RECORDS].__contains__, self.previous)
            rewritten = map(self.records.get, newly_pending_keys)
            pending.rewritten_bytes += sum(map(len, filter(None, rewritten)))
        families[RECORDS].update(self.records)
        families[PAGES].update(self.pages)
        if self.indexes:
            families[INDEXES].update(self.indexes)
            pending.index_bytes += sum(map(len, self.indexes))
