"""A real store whose change log is on, for tests of everything that reads changes."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from quiesce.internal.v1.peer_pb2 import Command, SetChangeLog, TrimChanges
from quiesce.records.changes import LINK_CHANGE_KIND, ChangePosition, apply_link_change
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce.v1.databases_pb2 import Database
from quiesce_core._native import record_hash
from quiesce_node.store import keys
from quiesce_node.store.store import Store
from tests.support.nodes.entries import Replica, command

LIMIT_BYTES = 1 << 30


def set_change_log(*, enabled: bool = True, time_ms: int = 0) -> Command:
    return command(time_ms, set_change_log=SetChangeLog(enabled=enabled, limit_bytes=LIMIT_BYTES))


def trim(through: ChangePosition) -> Command:
    return command(trim_changes=TrimChanges(through=through.to_message(), limit_bytes=LIMIT_BYTES))


def read_changes(store: Store, after: ChangePosition | None = None) -> list[Change]:
    """Return the changes after a position. The default is the beginning of the change log."""
    with store.open_change_log() as log:
        return list(map(Change.FromString, log.read_changes(after or log.state.complete_after, 1 << 60).values))


class LoggingReplica(Replica):
    """A replica with the change log.

    Commands come from `entries.py`. Set `user` of a command, and pass `statement_id=` and `time_ms=` to `write`.
    """

    def __init__(self, directory: Path, node_id: int = 1) -> None:
        super().__init__(directory, node_id)
        self.apply_ok(set_change_log())

    @property
    def position(self) -> ChangePosition:
        """The end of the last entry."""
        return self.state.store.state.position

    def read_changes(self, after: ChangePosition | None = None) -> list[Change]:
        return read_changes(self.state.store, after)

    def apply_and_read(self, *commands: Command) -> list[Change]:
        """Apply one entry whose commands must succeed, and return its changes."""
        before = self.position
        self.apply_ok(*commands)
        return self.read_changes(before)


class ChangeReplay:
    """Applies changes to plain dicts, and checks what each one states about versions, counts and checksums."""

    def __init__(self, records: Mapping[bytes, bytes] | None = None) -> None:
        # With the keys and values of the store.
        self.records = dict(records or {})
        self.definitions: dict[int, Database] = {}

    def apply(self, changes: Iterable[Change]) -> None:
        for change in changes:
            schema = change.schema
            database_id = change.database_id
            dropped = [keys.CLUSTER.pack(database_id, cluster) for cluster in schema.dropped_clusters]
            if schema.dropped:
                dropped.append(keys.DATABASE.pack(database_id))
                self.definitions.pop(database_id, None)
            elif change.HasField("schema"):
                self.definitions[database_id] = schema.definition
            if dropped:
                self.records = {key: value for key, value in self.records.items() if not key.startswith(tuple(dropped))}
            for columns in change.clusters:
                self._apply_columns(database_id, columns)

    def _apply_columns(self, database_id: int, columns: ClusterChange) -> None:
        rows = zip(columns.positions, columns.versions, columns.kinds, columns.created, columns.bodies, strict=True)
        for row, (position, version, kind, is_created, body) in enumerate(rows):
            key = keys.RECORD.pack(database_id, columns.cluster, position)
            previous = self.records.pop(key, None)
            assert is_created == (previous is None)
            previous_version = -1 if previous is None else keys.split_record(previous)[0]
            assert version > previous_version if kind else version == previous_version
            if kind == LINK_CHANGE_KIND:
                assert previous is not None
                _, previous_kind, previous_body = keys.split_record(previous)
                vertex = bytearray(previous_body)
                apply_link_change(vertex, columns.link_changes[row])
                self.records[key] = keys.RECORD_HEADER.pack(version, previous_kind) + vertex
            elif kind:
                self.records[key] = keys.RECORD_HEADER.pack(version, kind) + body
        prefix = keys.CLUSTER.pack(database_id, columns.cluster)
        hashes = [
            record_hash(keys.RECORD.unpack(key)[2], value)
            for key, value in self.records.items()
            if key.startswith(prefix)
        ]
        assert columns.records == len(hashes)
        assert columns.checksum in (b"", (sum(hashes) % 2**128).to_bytes(16))
        for cluster in self.definitions.get(database_id, Database()).clusters:
            if cluster.id == columns.cluster:
                cluster.next_position = columns.next_position
                cluster.records = columns.records
