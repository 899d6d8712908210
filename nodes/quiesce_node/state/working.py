"""The state that commands change. It is ahead of the store, because many commands share one write to the store.

There are two layers, because a command that fails must change nothing. A draft holds the changes of one command. If the
command succeeds, they are merged into the pending changes. Reads check the draft, the pending changes and the store, in
that order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import filterfalse
from types import MappingProxyType

from msgspec.structs import replace

from quiesce.errors import UnknownDatabase
from quiesce.internal.v1.peer_pb2 import Account, AuditState, DivergedNodes, Membership
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import ClusterLevel, ReplicaLease
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.state.pending import UNCHANGED, Changes, PendingChanges
from quiesce_node.state.sessions import Sessions
from quiesce_node.state.user_work import UserWork
from quiesce_node.store import keys
from quiesce_node.store.change_log import ChangeLogState
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA
from quiesce_node.store.metadata import STORE_FORMAT, StoreState, encode_database
from quiesce_node.store.store import Store


class WorkingState:
    """A state that is ahead of the store. `flush` writes it to the store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.state: StoreState = store.state
        self.pending = PendingChanges(store.engine)
        # An empty store gets it with its first changes.
        self.pending.families[META][keys.FORMAT] = STORE_FORMAT
        self.sessions = Sessions(self.pending)
        self.user_work = UserWork(self.pending)
        # False during a store write: a failure at that point cannot be rolled back.
        self.can_roll_back = True
        self._rollback_state = self.state

    # --- one command

    def begin_command(self) -> None:
        """Start to record what `roll_back` needs. It does not undo changes of sessions."""
        self._rollback_state = self.state
        self.pending.begin_command()

    def commit_command(self) -> None:
        """Keep the changes since `begin_command`."""
        self.pending.commit_command()

    def roll_back(self) -> None:
        """Undo all changes since `begin_command`, or since the last flush if that is newer."""
        self.state = self._rollback_state
        self.pending.roll_back()

    # --- progress

    def set_applied(self, index: int, term: int) -> None:
        """Record that an entry is completely applied."""
        self.state = replace(self.state, applied=(index, term), commands_applied=0)

    def flush(self, *, commands_done: int = 0) -> None:
        """Write all pending changes in one batch.

        In the middle of an entry, `commands_done` counts its applied commands.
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

    # --- clock, lease, members, level, role

    def set_log_time(self, log_time_ms: int) -> None:
        """Set the log time."""
        self.state = replace(self.state, log_time_ms=log_time_ms)

    def set_lease(self, lease: ReplicaLease | None) -> None:
        """Set the lease, or end it with None."""
        self.pending.put(META, keys.LEASE, None if lease is None else lease.SerializeToString(deterministic=True))
        self.state = replace(self.state, lease=lease)

    def set_membership(self, membership: Membership) -> None:
        """Set the membership."""
        self.pending.put(META, keys.MEMBERSHIP, membership.SerializeToString(deterministic=True))
        self.state = replace(self.state, membership=membership)

    def set_level(self, level: ClusterLevel) -> None:
        """Set the level of the cluster."""
        self.pending.put(META, keys.LEVEL, level.SerializeToString(deterministic=True))
        self.state = replace(self.state, level=level)

    def set_replication(self, replication: Replication) -> None:
        """Set the role of the cluster, and the cursor of a standby."""
        self.pending.put(META, keys.REPLICATION, replication.SerializeToString(deterministic=True))
        self.state = replace(self.state, replication=replication)

    # --- verification

    def set_diverged(self, diverged: DivergedNodes) -> None:
        """Set the replicas that differ from the majority."""
        self.pending.put(META, keys.DIVERGED, diverged.SerializeToString(deterministic=True) or None)
        self.state = replace(self.state, diverged=diverged)

    # --- change log

    def set_change_log(self, change_log: ChangeLogState | None) -> None:
        """Set the ends of the change log, or turn it off with None. `flush` stores them: each write changes them."""
        if change_log is None:
            self.pending.put(META, keys.CHANGE_LOG, None)
        self.state = replace(self.state, change_log=change_log)

    # --- users

    def set_account(self, name: str, account: Account | None) -> None:
        """Set the account of a user, or delete it with None."""
        encoded = None if account is None else account.SerializeToString(deterministic=True)
        self.pending.put(META, keys.ACCOUNT_PREFIX + name.encode(), encoded)
        accounts = {
            other_name: other_account for other_name, other_account in self.state.accounts.items() if other_name != name
        }
        if account is not None:
            accounts[name] = account
        self.state = replace(self.state, accounts=MappingProxyType(accounts))

    def set_audit(self, audit: AuditState) -> None:
        """Set where the audit log begins and ends."""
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

    def set_database(self, message: Database) -> CompiledSchema:
        """Set the definition of a database. It replaces an existing one with the same name."""
        schema = CompiledSchema(message)
        self.pending.put(SCHEMA, keys.DATABASE.pack(message.id), encode_database(message))
        self.state = replace(self.state, databases=MappingProxyType({**self.state.databases, message.name: schema}))
        return schema

    def remove_database(self, name: str) -> None:
        """Remove the definition of a database."""
        schema = self.get_schema(name)
        self.pending.put(SCHEMA, keys.DATABASE.pack(schema.id), None)
        databases = {
            other_name: other_schema for other_name, other_schema in self.state.databases.items() if other_name != name
        }
        self.state = replace(self.state, databases=MappingProxyType(databases))

    def allocate_database_id(self) -> int:
        """Return an id that no database has ever had."""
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
        """Return those of `clusters` that have records. Seeks in the others could all step over the same tombstones."""
        return [cluster for cluster in clusters if self.pending.get_counter(database_id, cluster)[1]]

    def get_definition_with_counters(self, schema: CompiledSchema) -> Database:
        """Return the definition of a database, with the counters of its record clusters."""
        message = Database()
        message.CopyFrom(schema.definition)
        for cluster in message.clusters:
            cluster.next_position, cluster.records = self.pending.get_counter(schema.id, cluster.id)
        return message


class WriteSet:
    """The changes of one command. They have no effect unless `commit` is called.

    A command must read a record with `get_record` before it replaces or deletes it. The rolling checksum needs the
    value.
    """

    __slots__ = ("counters", "indexes", "link_changes", "meta", "pages", "pending", "previous", "records")

    def __init__(self, pending: PendingChanges) -> None:
        self.pending = pending
        # The records that this command has read, as they were before it.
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
        """Do the work of `get_record` for many keys. Each chunk ends with the record that reaches `chunk_bytes`.

        `Engine.get_many` cannot be used, because it has no limit on the size of its result.
        """
        pending = self.pending.families[RECORDS]
        engine = self.pending.engine
        chunk: Changes = {}
        size_bytes = 0
        for key in keys:
            if key in self.records:
                value = self.records[key]
            else:
                value = self.previous[key] = pending[key] if key in pending else engine.get(RECORDS, key)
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
        """Record the highest version that this command has seen in a record cluster."""
        if version > 1 and version > self.pending.get_highest_version(database_id, cluster):
            self.meta[keys.highest_version_key(database_id, cluster)] = keys.VERSION_VALUE.pack(version)

    def finish(self) -> None:
        """Add the rolling checksums and the counters to `meta`, after the last change of a record."""
        meta = self.meta
        meta.update(self.pending.compute_updated_checksums(self.records, self.previous))
        for cluster_key, counter in self.counters.items():
            meta[keys.counters_key(*cluster_key)] = keys.COUNTERS_VALUE.pack(*counter)

    def commit(self) -> None:
        """Merge the changes into the pending ones, after `finish`. This cannot fail."""
        pending = self.pending
        pending.counters.update(self.counters)
        families = pending.families
        families[META].update(self.meta)
        if self.previous:
            # A record that is pending already is replaced, so all edges at one vertex still share one store write.
            rewritten = map(self.records.get, filterfalse(families[RECORDS].__contains__, self.previous))
            pending.rewritten_bytes += sum(map(len, filter(None, rewritten)))
        families[RECORDS].update(self.records)
        families[PAGES].update(self.pages)
        if self.indexes:
            families[INDEXES].update(self.indexes)
            pending.index_bytes += sum(map(len, self.indexes))
