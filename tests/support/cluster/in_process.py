"""The cluster in one process, and the interface that it shares with the cluster of real processes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import cached_property, partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, Protocol, Self

from quiesce import Client
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.rpc.credentials import resolve_credentials
from quiesce.v1.access_pb2 import Role
from quiesce.v1.databases_pb2 import Database, SchemaChange
from quiesce.v1.records_pb2 import Record
from quiesce.v1.users_pb2 import User
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.serving.proposals import raise_on_failure
from quiesce_node.store import StoreView, keys
from quiesce_node.store.engine import META, RECORDS, Engine
from tests.robustness.simulation.disk import SimulatedDisk
from tests.robustness.simulation.files import SimulatedFileSystem
from tests.support.cleanup import call_after_test
from tests.support.cluster.faults import Faults
from tests.support.cluster.log import InstantConsensus, InstantLog
from tests.support.cluster.network import Listener
from tests.support.cluster.node import NodeServices
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica
from tests.support.virtual_time import JumpingLoop

CLUSTER_ID = "c1"
# A busy machine must not cause a retry.
_TIMEOUT_S = 120.0


class AnyCluster(Protocol):
    """What a test may use if it runs on both `InProcessCluster` and `dev.harness.cluster.Cluster`."""

    members: dict[int, str]

    @property
    def addresses(self) -> str: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...
    def client(self, *, timeout_s: float = ...) -> Client: ...
    def leader(self) -> int: ...
    def followers(self) -> list[int]: ...


class StoredDatabase(NamedTuple):
    """A copy of a database, with the parts that an import hides from clients."""

    definition: Database
    records: dict[tuple[int, int], Record]
    next_positions: dict[int, int]


class InProcessCluster(Faults):
    """Nodes that serve any event loop of this process. Node 1 leads at first. The end of the test stops them.

    Args:
        storage: a directory for RocksDB, which snapshots need; or the only replica, which the caller closes.
            None: the simulation's engine in memory, which starts much faster.
        size: the number of nodes.
    """

    def __init__(self, storage: Path | Replica | None = None, *, size: int = 1) -> None:
        super().__init__()
        self.lineage = Lineage(CLUSTER_ID, CLUSTER_ID)
        self._caller: Caller | None = None
        self.listeners = {node: Listener(partial(self._get_services, node)) for node in range(1, size + 1)}
        self.members = {node: listener.address for node, listener in self.listeners.items()}
        self.addresses = ",".join(self.members.values())
        # Services have locks and futures, so each event loop needs its own. They share the replicas.
        self._services: dict[asyncio.AbstractEventLoop, dict[int, NodeServices]] = {}
        self._own_replicas: list[Replica] = []
        call_after_test(self.stop)
        if isinstance(storage, Replica):
            self.log = InstantLog({1: storage}, self.listeners)
        else:
            self._own_replicas += (_create_replica(storage, node) for node in self.members)
            self.log = InstantLog(dict(enumerate(self._own_replicas, 1)), self.listeners)
            nodes = [{"node_id": node, "address": address} for node, address in self.members.items()]
            self.apply(entries.command(adopt_membership={"nodes": nodes}))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        for listener in self.listeners.values():
            listener.close()
        while self._own_replicas:
            self._own_replicas.pop().state.close()

    def leader(self) -> int:
        return self.log.leader_id

    def followers(self) -> list[int]:
        return [node for node in self.members if node != self.leader()]

    def disconnect(self, node: int) -> None:
        """Make a follower unreachable for clients, and inactive for the leader."""
        assert node in self.followers(), "there are no elections"
        self.listeners[node].is_reachable = False

    # --- clients

    def client(self, *, timeout_s: float = _TIMEOUT_S) -> Client:
        """Return a new blocking client. Scripted faults do not apply to it."""
        return Client(self.addresses, insecure=True, timeout=timeout_s)

    def connect(self, *, has_faults: bool = True) -> DaemonClient:
        """Return a new asynchronous client."""
        credentials = resolve_credentials(self.addresses, insecure=True)
        client = DaemonClient(self.addresses, credentials, timeout=_TIMEOUT_S)
        if has_faults:
            self.instrument(client)
        return client

    @cached_property
    def async_client(self) -> DaemonClient:
        """One client for a test that has one event loop. The end of the loop ends its tasks."""
        return self.connect()

    def run_with_client[Result](self, work: Callable[[DaemonClient], Awaitable[Result]]) -> Result:
        """Run asynchronous work for a synchronous test, in virtual time."""

        async def run() -> Result:
            async with self.connect() as client:
                return await work(client)

        with asyncio.Runner(loop_factory=JumpingLoop) as runner:
            return runner.run(run())

    def use_role(self, role: Role.ValueType | None) -> None:
        """Make the handlers see a user with this role, or none. The rights that methods declare are not checked."""
        self._caller = None if role is None else Caller.from_user(User(name="ada", roles=[role]))

    def _get_services(self, node: int) -> NodeServices:
        # This runs in the task that serves the call.
        CALLER.set(self._caller)
        loop = asyncio.get_running_loop()
        if loop not in self._services:
            self._services[loop] = {
                node_id: NodeServices(replica, self.lineage, InstantConsensus(self.log, node_id, self._start_tasks))
                for node_id, replica in self.log.replicas.items()
            }
        self._services[loop][node].follow_lease()
        return self._services[loop][node]

    def _start_tasks(self, applied: Command) -> None:
        nodes = self._services[asyncio.get_running_loop()]
        for services in nodes.values():
            services.follow_lease()
        creates_index = any(change.HasField("create_index") for change in applied.alter_schema.changes)
        if creates_index or applied.HasField("replace_definition"):
            nodes[self.leader()].build_indexes()

    # --- direct access to the state machine, without services, hooks and faults

    @property
    def replica(self) -> Replica:
        """The replica of the leader."""
        return self.log.replicas[self.leader()]

    def apply(self, *commands: Command) -> Outcome:
        """Apply one entry. Return the last outcome, or raise the first failure."""
        return [raise_on_failure(outcome) for outcome in self.log.append(*commands)][-1]

    def open_store(self) -> StoreView:
        return self.replica.state.store.open_view()

    @property
    def databases(self) -> dict[str, StoredDatabase]:
        engine = self.replica.state.store.engine
        with self.open_store() as view:
            return {database.name: _read_database(engine, database) for database in view.list_databases()}

    def drop_database(self, name: str) -> None:
        self.apply(entries.command(drop_database={"name": name}))

    def load_database(
        self, definition: Database, records: Iterable[Record] = (), next_positions: Mapping[int, int] | None = None
    ) -> None:
        """Create a database with the given record ids and versions, by the commands of an import."""
        name = definition.name
        changes: list[Any] = [
            *({"create_cluster": {"id": cluster.id, "name": cluster.name}} for cluster in definition.clusters),
            *({"create_class": class_} for class_ in definition.classes),
            *({"create_index": index} for index in definition.indexes),
            *({"preserve": {"section": section, "json": json}} for section, json in definition.preserved.items()),
            *(
                {"reserve_ids": {"cluster": cluster, "next_position": position}}
                for cluster, position in (next_positions or {}).items()
            ),
        ]
        fills = [
            entries.fill(record.cluster, (record.position, record.version, record.body), kind=record.kind)
            for record in records
        ]
        self.apply(
            entries.new_database(name, importing=True),
            entries.alter(*(SchemaChange(**change) for change in changes), database=name),
            entries.write(*fills, database=name),
            entries.command(publish_database={"name": name}),
        )


def _create_replica(directory: Path | None, node_id: int) -> Replica:
    if directory is not None:
        return Replica(directory / f"node-{node_id}", node_id)
    root = Path("/nonexistent")
    return Replica(root, node_id, SimulatedFileSystem(SimulatedDisk(root, Random(0))))


def _read_database(engine: Engine, definition: Database) -> StoredDatabase:
    records = {}
    for key, value in engine.scan(RECORDS, *keys.get_database_range(definition.id)):
        _, cluster, position = keys.RECORD.unpack(key)
        version, kind = keys.RECORD_HEADER.unpack_from(value)
        body = value[keys.RECORD_HEADER.size :]
        records[cluster, position] = Record(cluster=cluster, position=position, version=version, kind=kind, body=body)
    next_positions = {
        keys.parse_counters_key(key)[1]: keys.COUNTERS_VALUE.unpack(value)[0]
        for key, value in engine.scan(META, *keys.get_counters_range(definition.id))
    }
    return StoredDatabase(definition, records, next_positions)
