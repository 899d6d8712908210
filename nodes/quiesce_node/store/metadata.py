"""The metadata that a store keeps in memory: log position, log time, leases, members, schemas, users and audit log."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from google.protobuf.message import DecodeError
from msgspec import Struct, field
from msgspec.structs import replace

from quiesce.errors import DamagedStore
from quiesce.internal.v1.peer_pb2 import Account, AuditState, DivergedNodes, Membership, TermHistory
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.databases_pb2 import Database, IndexDefinition
from quiesce.v1.node_pb2 import ClusterLevel, ReplicaLease
from quiesce_core.base.leases import select_draining_lease
from quiesce_node.levels import FIRST_LEVEL, check_level_supported
from quiesce_node.store import keys
from quiesce_node.store.change_log import ChangeLogState
from quiesce_node.store.engine import META, RECORDS, SCHEMA, Engine
from quiesce_node.store.keys import get_prefix_end

if TYPE_CHECKING:
    from quiesce_core.schema.compiled_schema import CompiledSchema

STORE_FORMAT = b"\x00\x00\x00\x03"


class Leases(NamedTuple):
    """The cluster's leases. The rules in state/leases.py make sure that at most one of them drains a node."""

    maintenance: ReplicaLease | None = None
    backup: ReplicaLease | None = None

    @property
    def draining(self) -> ReplicaLease | None:
        """The lease that drains a node, or None if no node is drained."""
        return select_draining_lease(self)

    @property
    def drained_node_id(self) -> int:
        """The id of the drained node, or 0 if no node is drained."""
        lease = self.draining
        return 0 if lease is None else lease.node_id


NO_LEASES = Leases()


class StoreState(Struct, frozen=True):
    """The store's metadata at one log position. It is immutable, and so are the messages in it: never modify them.

    Every log entry creates a new state. That is why this is a Struct: `replace` takes 0.3 µs, or 10 µs for a dataclass.
    """

    # Index and term of the last log entry that is completely applied.
    applied: tuple[int, int] = (0, 0)
    # How many commands of the following entry have also been applied.
    commands_applied: int = 0
    # Where the latest terms begin. Its `last_index` is not set.
    terms: TermHistory = field(default_factory=TermHistory)
    log_time_ms: int = 0
    leases: Leases = NO_LEASES
    # None until the cluster has replicated a membership. Until then, the node uses the members that it started with.
    membership: Membership | None = None
    level: ClusterLevel = field(default_factory=lambda: ClusterLevel(level=FIRST_LEVEL))
    databases: Mapping[str, CompiledSchema] = field(default_factory=lambda: MappingProxyType({}))
    # The users by name.
    accounts: Mapping[str, Account] = field(default_factory=lambda: MappingProxyType({}))
    # True once the first administrator was created, and in every restored store. It never becomes false again.
    is_first_admin_closed: bool = False
    # Where each chain of the audit log begins and ends.
    audit: AuditState = field(default_factory=AuditState)
    next_database: int = 1
    # The replicas that differ from the majority.
    diverged: DivergedNodes = field(default_factory=DivergedNodes)
    # None if the change log is disabled.
    change_log: ChangeLogState | None = None
    # The cluster's role and, for a standby, its archive cursor.
    replication: Replication = field(default_factory=lambda: Replication(role=CLUSTER_ROLE_PRIMARY))

    @property
    def position(self) -> ChangePosition:
        """The position of the last applied command, which may be in the middle of a large entry."""
        applied_index, _ = self.applied
        if self.commands_applied:
            return ChangePosition(applied_index + 1, self.commands_applied - 1)
        return ChangePosition(applied_index)

    def list_index_builds(self) -> list[tuple[CompiledSchema, IndexDefinition]]:
        """Return the indexes that the leader must build now, in the order in which they are built."""
        builds = [(schema, index) for schema in self.databases.values() for index in schema.building_indexes]
        if self.replication.role == CLUSTER_ROLE_STANDBY:
            builds = [(schema, index) for schema, index in builds if not index.build.on_primary]
        elif self.replication.role != CLUSTER_ROLE_PRIMARY:
            return []
        return sorted(builds, key=lambda build: (build[0].id, build[1].id))

    @property
    def dropped_databases(self) -> int:
        """How many databases were ever dropped. Their ids are never used again."""
        return self.next_database - 1 - len(self.databases)


def load_state(engine: Engine) -> StoreState:
    """Read the state of a store. An empty store has the initial state.

    Raises:
        NodeBelowLevel: a newer version wrote the store.
        DamagedStore: the store has an unknown format, or a value is invalid.
    """
    # Imported lazily, because backup workers do not need the schema modules, which would double their import time.
    from quiesce_core.schema.compiled_schema import CompiledSchema

    state, databases = read_state_and_definitions(engine)
    return replace(
        state, databases=MappingProxyType({database.name: CompiledSchema(database) for database in databases})
    )


def read_state_and_definitions(engine: Engine) -> tuple[StoreState, list[Database]]:
    """Read a store's metadata without compiling its schemas. Return the state and the raw database definitions.

    The state's `databases` is left empty. An empty store yields the initial state. Raises the errors of `load_state`.
    """
    stored_format = engine.get(META, keys.FORMAT)
    if stored_format is None:
        # A restore writes the format key last, so any data without it comes from an interrupted restore.
        for family in (RECORDS, META):
            if next(engine.scan(family, b"", get_prefix_end(b"")), None) is not None:
                raise DamagedStore(path=engine.directory, detail="it contains an unfinished restore")
        return StoreState(), []

    encoded_level = engine.get(META, keys.LEVEL)
    try:
        level = ClusterLevel.FromString(encoded_level) if encoded_level else StoreState().level
    except DecodeError as error:
        raise DamagedStore(path=engine.directory, detail=str(error)) from error
    # Check the level first, because everything else may have a different format in a newer store.
    check_level_supported(level)
    if stored_format != STORE_FORMAT:
        raise DamagedStore(
            path=engine.directory, detail=f"its format {stored_format.hex()} is not supported by this version"
        )

    try:
        applied = engine.get(META, keys.APPLIED) or bytes(keys.APPLIED_VALUE.size)
        index, term, commands_applied = keys.APPLIED_VALUE.unpack(applied)
        membership = engine.get(META, keys.MEMBERSHIP)
        change_log = engine.get(META, keys.CHANGE_LOG)
        replication = engine.get(META, keys.REPLICATION)
        databases = [Database.FromString(value) for _, value in engine.scan(SCHEMA, b"", get_prefix_end(b""))]
        accounts = [
            Account.FromString(value)
            for _, value in engine.scan(META, keys.ACCOUNT_PREFIX, get_prefix_end(keys.ACCOUNT_PREFIX))
        ]
        state = StoreState(
            applied=(index, term),
            commands_applied=commands_applied,
            terms=TermHistory.FromString(engine.get(META, keys.TERMS) or b""),
            log_time_ms=int.from_bytes(engine.get(META, keys.CLOCK) or b"", "big"),
            leases=Leases(_read_lease(engine, keys.MAINTENANCE_LEASE), _read_lease(engine, keys.BACKUP_LEASE)),
            membership=Membership.FromString(membership) if membership else None,
            level=level,
            accounts=MappingProxyType({account.user.name: account for account in accounts}),
            is_first_admin_closed=engine.get(META, keys.FIRST_ADMIN_CLOSED) is not None,
            audit=AuditState.FromString(engine.get(META, keys.AUDIT) or b""),
            next_database=int.from_bytes(engine.get(META, keys.NEXT_DATABASE) or b"\x01", "big"),
            diverged=DivergedNodes.FromString(engine.get(META, keys.DIVERGED) or b""),
            change_log=ChangeLogState.decode(change_log) if change_log else None,
            replication=Replication.FromString(replication) if replication else StoreState().replication,
        )
    except (ValueError, DecodeError) as error:
        raise DamagedStore(path=engine.directory, detail=str(error)) from error
    return state, databases


def _read_lease(engine: Engine, key: bytes) -> ReplicaLease | None:
    encoded = engine.get(META, key)
    return ReplicaLease.FromString(encoded) if encoded else None
