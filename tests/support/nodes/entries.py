"""Log entries and a replica, for tests of the store and of the replicated state."""

import json
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from quiesce.errors import NotApplied, build_error_from_reason
from quiesce.internal.v1 import checkpoints_pb2, peer_pb2
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import node_pb2, records_pb2
from quiesce_node.index_build.steps import iter_build_steps
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store import SnapshotReader, keys
from quiesce_node.store.engine import FAMILIES, PAGES
from quiesce_node.store.store import Store, StoreFileSystem
from quiesce_node.store.view import StoreView

DOCUMENT = records_pb2.RECORD_KIND_DOCUMENT
BLOB = records_pb2.RECORD_KIND_BLOB
# The commands whose errors tell a client that nothing was applied.
CLIENT_COMMANDS = {"write", "create_database", "drop_database", "alter_schema", "publish_database"}
# An earlier copy of the same write may have been applied.
ABOUT_EARLIER_COPIES = {"SESSION_EXPIRED", "OUTCOME_FORGOTTEN"}


def entry(index: int, *commands: peer_pb2.Command, term: int = 1) -> CommittedEntry:
    return CommittedEntry(index, term, peer_pb2.LogEntry(commands=commands).SerializeToString() if commands else b"")


def command(time_ms: int = 0, **kind: Any) -> peer_pb2.Command:
    return peer_pb2.Command(time_ms=time_ms, **kind)


def body(class_name: str | None = None, **fields: Any) -> bytes:
    document = fields if class_name is None else {"@class": class_name, **fields}
    return json.dumps(document, ensure_ascii=False).encode()


def create(class_name: str, **fields: Any) -> records_pb2.Operation:
    return records_pb2.Operation(
        create=records_pb2.Create(class_name=class_name, kind=DOCUMENT, body=body(class_name, **fields))
    )


def create_in(cluster: int, raw: bytes, kind: Any = DOCUMENT, **place: Any) -> records_pb2.Operation:
    return records_pb2.Operation(create=records_pb2.Create(cluster=cluster, kind=kind, body=raw, **place))


def fill(cluster: int, *records: tuple[int, int, bytes], kind: Any = DOCUMENT) -> records_pb2.Operation:
    """Records of an import: position, version, body."""
    positions, versions, bodies = zip(*records, strict=True) if records else ((), (), ())
    return records_pb2.Operation(
        fill=records_pb2.Fill(cluster=cluster, kind=kind, positions=positions, versions=versions, bodies=bodies)
    )


def update(cluster: int, position: int, raw: bytes, version: int | None = None) -> records_pb2.Operation:
    return records_pb2.Operation(
        update=records_pb2.Update(cluster=cluster, position=position, body=raw, expected_version=version)
    )


def put(cluster: int, position: int, raw: bytes, version: int = 0, **fields: Any) -> records_pb2.Operation:
    fields = {"kind": DOCUMENT, **fields}
    return records_pb2.Operation(
        put=records_pb2.Put(cluster=cluster, position=position, body=raw, expected_version=version, **fields)
    )


def delete(cluster: int, position: int, version: int | None = None) -> records_pb2.Operation:
    return records_pb2.Operation(
        delete=records_pb2.Delete(cluster=cluster, position=position, expected_version=version)
    )


def write(*operations: records_pb2.Operation, database: str = "people", time_ms: int = 0, **session: Any) -> Any:
    request = records_pb2.WriteRequest(database=database, operations=operations, **session)
    return command(time_ms, write=request)


def alter(*changes: db.SchemaChange, database: str = "people") -> peer_pb2.Command:
    return command(alter_schema=db.AlterSchemaRequest(database=database, changes=changes))


def alter_in_steps(*changes: db.SchemaChange, database: str = "people") -> peer_pb2.Command:
    """Schema changes whose new indexes are filled by the steps of `sort_index` afterwards."""
    made = alter(*changes, database=database)
    made.builds_indexes_in_steps = True
    return made


def sort_index(store: Store, step_bytes: int = 1) -> list[peer_pb2.Command]:
    """Return the steps that a leader with this state proposes for the first build: one for each entry, and the end."""
    reader = SnapshotReader(store.engine)
    directory = Path(tempfile.gettempdir())
    return [
        command(build_index=step)
        for schema, index in store.state.list_index_builds()[:1]
        for step in iter_build_steps(reader, schema, index, directory, step_bytes)
        if step.keys or step.WhichOneof("end")
    ]


def new_database(name: str = "people", *, importing: bool = False, request_id: str = "") -> peer_pb2.Command:
    return command(create_database=db.CreateDatabaseRequest(name=name, importing=importing, request_id=request_id))


def new_class(name: str, **fields: Any) -> db.SchemaChange:
    return db.SchemaChange(create_class=db.ClassDefinition(name=name, **fields))


def new_index(class_name: str, *names: str, kind: str = "UNIQUE", **fields: Any) -> db.SchemaChange:
    parts = [db.IndexField(name=name, key_type="STRING") for name in names]
    name = f"{class_name}.{'_'.join(names)}"
    fields.setdefault("fields", parts)
    return db.SchemaChange(create_index=db.IndexDefinition(name=name, type=kind, class_name=class_name, **fields))


def acquire_lease(node_id: int, ttl_ms: int = 60_000, time_ms: int = 0) -> peer_pb2.Command:
    request = node_pb2.AcquireLeaseRequest(node_id=node_id, owner="o", reason="r", ttl_ms=ttl_ms)
    return command(time_ms, acquire_lease=request)


def acquire_backup_lease(
    node_id: int, ttl_ms: int = 60_000, time_ms: int = 0, *, keep_serving: bool = False
) -> peer_pb2.Command:
    request = checkpoints_pb2.AcquireBackupLeaseRequest(
        node_id=node_id, owner="o", reason="r", ttl_ms=ttl_ms, keep_serving=keep_serving
    )
    return command(time_ms, acquire_backup_lease=request)


def renew(
    epoch: int,
    ttl_ms: int,
    time_ms: int = 0,
    *,
    keep_serving: bool = False,
) -> peer_pb2.Command:
    request = checkpoints_pb2.RenewBackupLeaseRequest(
        epoch=epoch,
        ttl_ms=ttl_ms,
        keep_serving=keep_serving,
    )
    return command(time_ms, renew_backup_lease=request)


def checkpoint_command(epoch: int, *, verify: bool = False) -> peer_pb2.Command:
    return command(checkpoint=checkpoints_pb2.CheckpointRequest(epoch=epoch, verify=verify))


def release_lease(epoch: int) -> peer_pb2.Command:
    return command(release_lease=node_pb2.ReleaseLeaseRequest(epoch=epoch))


def release_backup_lease(epoch: int) -> peer_pb2.Command:
    return command(release_backup_lease=node_pb2.ReleaseLeaseRequest(epoch=epoch))


def adopt(*node_ids: int) -> peer_pb2.Command:
    nodes = [peer_pb2.Membership.Node(node_id=node, address=f"n:{node}") for node in node_ids]
    return command(adopt_membership=peer_pb2.Membership(nodes=nodes))


def change(**kind: Any) -> peer_pb2.Command:
    """One of add=(id, address), promote=id, remove=id."""
    if "add" in kind:
        kind["add"] = peer_pb2.Membership.Node(node_id=kind["add"][0], address=kind["add"][1])
    return command(change_membership=peer_pb2.MembershipChange(**kind))


def readdress(addresses: dict[int, str]) -> peer_pb2.Command:
    nodes = [peer_pb2.Membership.Node(node_id=node, address=address) for node, address in addresses.items()]
    return command(change_addresses=peer_pb2.Membership(nodes=nodes))


def tick(time_ms: int) -> peer_pb2.Command:
    return command(time_ms, advance_clock=peer_pb2.AdvanceClock())


class Replica:
    """A replicated state, and a log that grows by itself."""

    def __init__(self, directory: Path, node_id: int = 1, files: StoreFileSystem | None = None) -> None:
        self.directory = directory
        self.node_id = node_id
        self.state = ReplicatedState(directory, node_id, files, hooks=OFFLINE_HOOKS)
        self.log: list[CommittedEntry] = []

    def __call__(self, *commands: peer_pb2.Command) -> list[peer_pb2.Outcome]:
        """Apply one entry; return the outcomes of its commands."""
        index = self.state.applied[0] + 1
        self.log.append(entry(index, *commands))
        return [outcome for _, outcome in self.state.apply(self.log[-1:])]

    def apply_ok(self, *commands: peer_pb2.Command) -> list[peer_pb2.Outcome]:
        outcomes = self(*commands)
        assert not [outcome for outcome in outcomes if outcome.HasField("failure")]
        return outcomes

    def write(self, *operations: records_pb2.Operation, **fields: Any) -> peer_pb2.Outcome:
        return self(write(*operations, **fields))[0]

    def apply_refused(self, *commands: peer_pb2.Command) -> tuple[str, dict[str, str]]:
        """Apply one entry whose last command must fail; nothing but the clock and the log may change."""
        before = dump_store(self.state.store)
        outcome = self(*commands)[-1]
        assert outcome.HasField("failure"), outcome
        assert dump_store(self.state.store) == before
        reason = outcome.failure.reason
        fields = dict(outcome.failure.fields)
        if commands[-1].WhichOneof("command") in CLIENT_COMMANDS and reason not in ABOUT_EARLIER_COPIES:
            assert isinstance(build_error_from_reason(reason, fields), NotApplied)
        return reason, fields

    def read_bodies(self, cluster: int, database: str = "people") -> list[bytes]:
        with self.state.store.open_view() as view:
            return [record.body for batch in scan_cluster(view, database, cluster) for record in batch]

    def read_index(self, name: str, database: str = "people") -> list[tuple[bytes, int, int]]:
        with self.state.store.open_view() as view:
            entries = [entry for batch in view.scan_index(database, name, 2) for entry in batch]
        return [(entry.key, entry.id.cluster, entry.id.position) for entry in entries]

    def build_index(self) -> None:
        """Apply all steps of the first build."""
        self.apply_ok(*sort_index(self.state.store))

    def reopen(self) -> None:
        self.state.close()
        self.state = ReplicatedState(self.directory, self.node_id, hooks=OFFLINE_HOOKS)


def copy_open_store(source: Path, target: Path) -> None:
    """Copy a directory with an open store as a kill leaves it. Repeat that if a compaction changes it meanwhile."""
    deadline_s = time.monotonic() + 60
    while time.monotonic() < deadline_s:
        shutil.rmtree(target, ignore_errors=True)
        files = set(source.rglob("*"))
        with suppress(shutil.Error):
            shutil.copytree(source, target, symlinks=True)
            if files == set(source.rglob("*")):
                return
    raise TimeoutError(f"the files in {source} keep changing")


def dump_store(store: Store, *, progress: bool = False) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return all that a store holds; without how far it is, unless `progress`."""
    leave_out = () if progress else (keys.APPLIED, keys.CLOCK)
    return {
        family: [row for row in store.engine.scan(family, b"", keys.get_prefix_end(b"")) if row[0] not in leave_out]
        for family in FAMILIES
    }


def extract_field(bodies: Iterable[bytes], field: str) -> list[Any]:
    return [json.loads(raw).get(field) for raw in bodies]


PERSON = 6


def read_page_stamps(replica: Replica) -> dict[tuple[int, int], int]:
    found = {}
    for key, value in replica.state.store.engine.scan(PAGES, b"", keys.get_prefix_end(b"")):
        _, cluster, page = keys.RECORD.unpack(key)
        found[cluster, page] = keys.STAMP.unpack(value)[0]
    return found


def scan_cluster(
    view: StoreView, database: str, cluster: int, after: int | None = None
) -> Iterator[list[records_pb2.Record]]:
    """Return the batches of `scan_packed`, decoded."""
    batches = view.scan_packed(database, cluster, after)
    return (list(records_pb2.ScanResponse.FromString(batch.wire).records) for batch in batches)
