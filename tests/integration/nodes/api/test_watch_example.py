"""The program in the guide keeps an accurate copy through random changes of records, schema and database.

The model is the content of the store after each log entry, read without the change log.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from quiesce.client.results import Scan
from quiesce.client.watch import WatchEvent, build_watch_request, stream_events
from quiesce.errors import DatabaseImporting, QuiesceError, UnknownClass, UnknownDatabase
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records import RID, Record
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.changes_pb2 import WatchRequest, WatchResponse
from quiesce.v1.records_pb2 import ScanRequest
from quiesce_node.api.changes import ChangesService
from quiesce_node.api.records import generate_scan_responses
from quiesce_node.api.views import get_online_database
from tests.support.client.watch_example import load_watch_example
from tests.support.nodes import entries
from tests.support.nodes.changes import LoggingReplica, trim
from tests.support.nodes.records_node import FakeCallContext, FakeRecordsNode, InlineExecutor
from tests.support.sampling import EXHAUSTIVE
from tests.support.virtual_time import JumpingLoop

NAME = "people"
CLASSES = "ABC"
SCHEMA_CHANGES = db.SchemaChange.DESCRIPTOR.oneofs_by_name["change"].fields
KINDS = {*(field.name for field in SCHEMA_CHANGES), "drop_database", "publish_recovered"}


class StoreClient:
    """`scan` and `watch` with the code of node and client, without a network."""

    def __init__(self, replica: LoggingReplica, loop: asyncio.AbstractEventLoop) -> None:
        node = FakeRecordsNode(replica, InlineExecutor())
        self._replica = replica
        self._loop = loop
        self._cluster_id = node.calls.cluster_id
        self._service: Any = ChangesService(
            node.calls, AsyncMock(), replica.state, Mock(), node.scheduler, get_limit_bytes=Mock(), stall_s=60
        )

    def scan(self, **target: Any) -> Scan:
        request = ScanRequest(database=NAME, **target or {"whole_database": True})
        token = WatchToken(self._cluster_id, self._replica.position).to_message()
        with self._replica.state.store.open_view() as view:
            batches = list(generate_scan_responses(view, request, get_online_database(view, NAME), token))
        return Scan(batch for batch in batches)

    def watch(self, *, after: WatchToken, progress: bool) -> Iterator[WatchEvent]:
        calls: Any = Mock(stream_with_retries=self._stream_until_idle, tracker=Mock(takeover_positions={}))
        events = stream_events(calls, build_watch_request(NAME, after), progress=progress)
        while True:
            yield self._loop.run_until_complete(anext(events))

    async def _stream_until_idle(self, _method: object, request: WatchRequest, _retries: object) -> AsyncIterator[Any]:
        """Yield the responses that are available now, then end the stream so that the client opens a new one."""
        call = FakeCallContext()
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._service.Watch(request, call), 0.001)
        except UnknownDatabase:
            # The last changes of a dropped database come first. The next stream reports the error again.
            if not WatchResponse.FromString(call.written[-1]).changes:
                raise
        for answer in call.written:
            yield WatchResponse.FromString(answer)

    def read_classes(self) -> list[dict[RID, Record]]:
        return [self.read_records(class_name=name) for name in CLASSES]

    def read_records(self, **target: Any) -> dict[RID, Record]:
        try:
            return {record.rid: record for record in self.scan(**target)}
        except QuiesceError as error:
            if not isinstance(error, UnknownDatabase | DatabaseImporting | UnknownClass):
                raise
            return {}


def draw_schema_change(rng: random.Random, database: db.Database) -> db.SchemaChange:
    name = rng.choice(CLASSES)
    parents = rng.sample(CLASSES, rng.randrange(2))
    # Record clusters 0 to 5 are built in.
    cluster = rng.choice([*(cluster.name for cluster in database.clusters if cluster.id > 5), "none"])
    owned = [cluster_id for entry in database.classes if entry.name == name for cluster_id in entry.cluster_ids]
    altered = {"name": name, "super_classes": parents, "cluster_ids": owned[rng.randrange(2) :]}
    field = {"class_name": name, "property": {"name": "n", "type": "INTEGER", "not_null": rng.random() < 0.5}}
    kinds: dict[str, Any] = {
        "create_cluster": {"name": f"c{rng.randrange(4)}", "importing": rng.random() < 0.6},
        "alter_cluster": {"name": cluster, "new_name": f"c{rng.randrange(9)}"},
        "add_cluster": {"class_name": name, "cluster": cluster},
        **dict.fromkeys(("drop_cluster", "publish_cluster", "discard_cluster"), cluster),
        "create_class": {"name": name, "super_classes": parents},
        "alter_class": {"definition": altered},
        "drop_class": name,
        **dict.fromkeys(("create_property", "alter_property"), field),
        "drop_property": {"class_name": name, "name": "n"},
        "create_index": entries.new_index(name, "n", kind="NOTUNIQUE").create_index,
        "drop_index": f"{name}.n",
        "preserve": {"section": "note", "json": b"%d" % rng.randrange(9)},
        "reserve_ids": {"cluster": 6, "next_position": rng.randrange(99)},
    }
    kind = rng.choice([*kinds, "create_class", "create_cluster", "alter_class", "create_property", "alter_property"])
    return db.SchemaChange(**{kind: kinds[kind]})


def draw_commands(rng: random.Random, replica: LoggingReplica, records: dict[RID, Record]) -> list[Command]:
    """Return commands, many of which the node refuses."""
    schema = replica.state.store.state.databases.get(NAME)
    number = replica.position.log_index
    if schema is None:
        return [entries.new_database(importing=rng.random() < 0.5)]
    if schema.importing:
        records_of_import = entries.write(entries.fill(6, (0, 1, b"{}")))
        cluster = entries.alter(db.SchemaChange(create_cluster={"id": 6, "name": "imported"}))
        return [cluster, records_of_import, entries.command(publish_database={"name": NAME})]
    if rng.random() < 0.015:
        drop = entries.command(drop_database={"name": NAME})
        names = {"database": f"new{number}", "new_name": NAME, "replaced_name": f"old{number}"}
        replacement = [entries.new_database(f"new{number}", importing=True), entries.command(publish_recovered=names)]
        return rng.choice([[drop], [drop, entries.new_database()], replacement, [trim(replica.position)]])
    if rng.random() < 0.65:
        return [entries.alter(*(draw_schema_change(rng, schema.definition) for _ in range(rng.choice((1, 1, 2)))))]
    operations = [entries.create(name) for name in CLASSES]
    operations += [entries.fill(key, (number, 1, b"{}")) for key in schema.clusters if schema.is_cluster_importing(key)]
    for rid in rng.sample(sorted(records), min(len(records), 1)):
        operations += [entries.delete(*rid.parts), entries.update(*rid.parts, records[rid].body)]
    return [entries.write(rng.choice(operations))]


@pytest.mark.long
def test_guide_example_keeps_an_accurate_copy(tmp_path: Path) -> None:
    follow = load_watch_example()
    rng = random.Random(1)
    applied_kinds = Counter[str | None]()
    with (
        contextlib.closing((replica := LoggingReplica(tmp_path)).state),
        asyncio.Runner(loop_factory=JumpingLoop) as runner,
    ):
        client = StoreClient(replica, runner.get_loop())
        copies = follow(client)
        model = {replica.position: client.read_records()}
        classes = client.read_classes()
        for step in range(5_000):
            if not EXHAUSTIVE and step >= 1_000 and applied_kinds.keys() >= KINDS:
                break
            for command in draw_commands(rng, replica, model[replica.position]):
                before = replica.position
                classes_before = classes
                if not replica(command)[0].HasField("failure"):
                    classes = client.read_classes()
                model[replica.position] = client.read_records()
                for change in () if command.HasField("trim_changes") else replica.read_changes(before):
                    kinds = {edit.WhichOneof("change") for edit in command.alter_schema.changes}
                    applied_kinds.update([*kinds, command.WhichOneof("command")])
                    if not change.clusters and not change.schema.rescan:
                        assert classes == classes_before, command
                    if kinds and kinds <= {"create_class", "create_property", "create_index", "drop_index"}:
                        assert not change.schema.rescan, "a scan is expensive"
            # The program is sometimes up to date, and sometimes far behind.
            for _ in range(rng.choice((0, 0, 0, 1, 8))):
                records, token = next(copies)
                assert records == model[ChangePosition(token.position.log_index) if token else replica.position]
    assert applied_kinds.keys() >= KINDS
