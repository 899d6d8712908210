"""An application that predicts the result of each transaction, and checks each read against its own list of writes."""

import asyncio
import bisect
import contextlib
import itertools
import json
from collections.abc import AsyncIterator, Callable, Iterable
from random import Random
from typing import Any, NamedTuple

from quiesce import RID, AsyncClient
from quiesce.client.connections import ConnectionPool
from quiesce.errors import DuplicateKey, QuiesceError, Scope, StaleVersion
from quiesce.records import create, delete, update
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import READ_CONSISTENCY_LINEARIZABLE, READ_CONSISTENCY_STALE

DATABASE = "shop"
_CLASS = "Item"
_INDEX = "Item.key"
# The first records never change, so that a lost old table is not hidden by later writes.
_CONSTANT_RECORDS = 20
_CHANGING_RECORDS = 40
_TEXT_BYTES = 1_400
_PAUSE_S = 0.3
_READ_TIMEOUT_S = 2.0


class Item(NamedTuple):
    version: int
    key: int
    text: str

    @classmethod
    def decode(cls, version: int, body: bytes) -> Item:
        fields = json.loads(body)
        return cls(version, fields["key"], fields["text"])

    def to_document(self) -> dict[str, Any]:
        return {"@class": _CLASS, "key": self.key, "text": self.text}

    def __repr__(self) -> str:
        return f"(version {self.version}, key {self.key}, text {self.text[:8]})"


Contents = dict[RID, Item]


def decode_records(records: Iterable[records_pb2.Record]) -> Contents:
    return {RID(record.cluster, record.position): Item.decode(record.version, record.body) for record in records}


def assert_equal(actual: Contents, expected: Contents, source: str) -> None:
    wrong_rids = sorted(rid for rid in actual.keys() | expected.keys() if actual.get(rid) != expected.get(rid))
    examples = "; ".join(f"{rid} is {actual.get(rid)} instead of {expected.get(rid)}" for rid in wrong_rids[:3])
    assert not wrong_rids, f"{source} has {len(wrong_rids)} wrong records: {examples}"


def is_refusal(error: QuiesceError) -> bool:
    """Return whether an error says nothing about the data. UnknownDatabase, for example, would be a wrong answer."""
    return error.retryable or error.scope in (Scope.NODE, Scope.CLUSTER)


class Application:
    """Writes through an ordinary client, one transaction at a time. No write may fail. Reads go to a chosen node."""

    def __init__(self, client: AsyncClient, connections: ConnectionPool, seed: int) -> None:
        self._client = client
        self._connections = connections
        self._random = Random(seed)
        self._write_lock = asyncio.Lock()
        self._new_keys = itertools.count()
        self._used_rids: set[RID] = set()
        # The log index of each acknowledged transaction, and the contents after it.
        self.log_indexes = [0]
        self._contents: list[Contents] = [{}]

    def get_contents(self, log_index: int) -> Contents:
        """Return what the database contained at a log index."""
        return self._contents[bisect.bisect_right(self.log_indexes, log_index) - 1]

    async def create_database(self) -> None:
        await self._client.create_database(DATABASE)
        await self._client.database(DATABASE).create_class(_CLASS, properties={"key": "INTEGER"})
        await self._client.database(DATABASE).create_index(_CLASS, ["key"], unique=True)
        await self._commit(_CONSTANT_RECORDS + _CHANGING_RECORDS, [], [])

    @contextlib.asynccontextmanager
    async def keep_working(self, address: str) -> AsyncIterator[None]:
        """Write, and read from one node, during the block. A wrong answer cancels the block."""
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(self._keep_writing())
            reader = tasks.create_task(self._keep_reading(address))
            yield
            # The outcome of a cancelled transaction would be unknown.
            async with self._write_lock:
                writer.cancel()
                reader.cancel()

    async def _keep_writing(self) -> None:
        while True:
            await self.write(1)
            await asyncio.sleep(_PAUSE_S)

    async def _keep_reading(self, address: str) -> None:
        """Read from one node, whatever its state. It may refuse, but an answer must be right."""
        while True:
            try:
                read = self._random.choice([self._check_get, self._check_lookup])
                await read(address, count=5, is_stale=self._random.random() < 0.5)
            except QuiesceError as error:
                if not is_refusal(error):
                    raise
            await asyncio.sleep(_PAUSE_S)

    async def write(self, count: int) -> None:
        """Create, update and delete `count` records each, in one transaction."""
        async with self._write_lock:
            rids = self._random.sample(list(self._contents[-1])[_CONSTANT_RECORDS:], 2 * count)
            await self._commit(count, rids[:count], rids[count:])

    async def _commit(self, created_count: int, updated_rids: list[RID], deleted_rids: list[RID]) -> None:
        contents = dict(self._contents[-1])
        new_items = [self._draw_item(version=1) for _ in range(created_count)]
        operations = [create(item.to_document(), class_name=_CLASS) for item in new_items]
        for rid in updated_rids:
            version = contents[rid].version
            contents[rid] = self._draw_item(version + 1)
            operations.append(update(rid, contents[rid].to_document(), expected_version=version))
        operations += [delete(rid, expected_version=contents.pop(rid).version) for rid in deleted_rids]
        result = await self._client.database(DATABASE).write(operations)
        for item, record in zip(new_items, result, strict=False):
            assert record.rid not in self._used_rids, f"the id {record.rid} was assigned twice"
            self._used_rids.add(record.rid)
            contents[record.rid] = item
        assert result.log_index > self.log_indexes[-1], f"the log went back to index {result.log_index}"
        self.log_indexes.append(result.log_index)
        self._contents.append(contents)

    def _draw_item(self, version: int) -> Item:
        return Item(version, next(self._new_keys), self._random.randbytes(_TEXT_BYTES // 2).hex())

    async def check_constraints(self) -> None:
        """Check that the leader refuses a duplicate key and a wrong version."""
        async with self._write_lock:
            rid, item = self._random.choice(list(self._contents[-1].items()))
            with contextlib.suppress(DuplicateKey):
                await self._client.database(DATABASE).write([create(item.to_document(), class_name=_CLASS)])
                raise AssertionError(f"a duplicate of the unique key {item.key} was acknowledged")
            with contextlib.suppress(StaleVersion):
                await self._client.database(DATABASE).write([delete(rid, expected_version=item.version + 1)])
                raise AssertionError(f"{rid} was deleted although it has another version")

    async def check_node(self, address: str) -> None:
        """Read all records of a node, by a scan and through the index. Raises QuiesceError if the node refuses."""
        min_index = self.log_indexes[-1]
        request = records_pb2.ScanRequest(
            database=DATABASE, class_name=_CLASS, consistency=READ_CONSISTENCY_LINEARIZABLE
        )
        stream = self._connections.stream(address, rpc.Records.Scan.with_request(request), _READ_TIMEOUT_S)
        batches = [batch async for batch in stream]
        records = [record for batch in batches for record in batch.records]
        await self._check_answer(f"a scan of {address}", records, batches[0].index, min_index, lambda *_: True)
        await self._check_lookup(address, count=len(records), is_stale=False)

    async def _check_get(self, address: str, *, count: int, is_stale: bool) -> None:
        rids = {rid for rid, _ in self._draw_records(count)}
        min_index = 0 if is_stale else self.log_indexes[-1]
        request = records_pb2.GetRequest(
            database=DATABASE,
            ids=[rid.to_proto() for rid in rids],
            consistency=READ_CONSISTENCY_STALE if is_stale else READ_CONSISTENCY_LINEARIZABLE,
        )
        answer = await self._connections.call(address, rpc.Records.Get.with_request(request), _READ_TIMEOUT_S)
        await self._check_answer(
            f"a get at {address}", answer.records, answer.index, min_index, lambda rid, _: rid in rids
        )

    async def _check_lookup(self, address: str, *, count: int, is_stale: bool) -> None:
        keys = {item.key for _, item in self._draw_records(count)}
        min_index = 0 if is_stale else self.log_indexes[-1]
        request = records_pb2.LookupRequest(
            database=DATABASE,
            index_name=_INDEX,
            keys=[json.dumps([key]).encode() for key in keys],
            consistency=READ_CONSISTENCY_STALE if is_stale else READ_CONSISTENCY_LINEARIZABLE,
        )
        answer = await self._connections.call(address, rpc.Records.Lookup.with_request(request), _READ_TIMEOUT_S)
        records = [record for match in answer.matches for record in match.records]
        await self._check_answer(
            f"a lookup at {address}", records, answer.index, min_index, lambda _, item: item.key in keys
        )

    def _draw_records(self, count: int) -> list[tuple[RID, Item]]:
        """Return current records, and as many from an earlier state, which must not come back."""
        states = (self._contents[-1], self._random.choice(self._contents[1:][-30:]))
        return [record for contents in states for record in self._random.sample(list(contents.items()), count)]

    async def _check_answer(
        self,
        source: str,
        records: Iterable[records_pb2.Record],
        log_index: int,
        min_index: int,
        is_requested: Callable[[RID, Item], bool],
    ) -> None:
        def select_records(index: int) -> Contents:
            return {rid: item for rid, item in self.get_contents(index).items() if is_requested(rid, item)}

        assert log_index >= min_index, f"{source} read log index {log_index} after {min_index} was acknowledged"
        actual = decode_records(records)
        # The lock waits for a transaction that is committed, but not yet acknowledged.
        async with self._write_lock:
            # An answer may lack the writes of its own log entry, unless they were acknowledged before the read.
            if actual != select_records(max(log_index - 1, min_index)):
                assert_equal(actual, select_records(log_index), f"{source} at log index {log_index}")
