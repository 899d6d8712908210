"""The ways in which clients call the cluster: with the client library, directly, and with repeated writes."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Protocol

from quiesce import AsyncClient
from quiesce.client import WriteResult
from quiesce.errors import QuiesceError
from quiesce.records import RID, Record, encode_key
from quiesce.v1.records_pb2 import Operation, WriteRequest, WriteResponse
from tests.robustness.chaos.balanced_client import open_balanced_client
from tests.robustness.chaos.outcomes import DefiniteFailure, Indeterminate, by_client, by_hand
from tests.robustness.chaos.raw_client import LINEARIZABLE, RawClient
from tests.robustness.chaos.workload_context import WorkloadContext

Found = tuple[dict[RID, Record], int]


class WorkloadClient(Protocol):
    """A way to call the cluster. Reads return the records found, and the log index of the answer (0 if unknown).

    All methods raise Failed, Unknown, or the QuiesceError with which the cluster refused.
    """

    async def get(self, database: str, ids: Sequence[RID]) -> Found: ...

    async def lookup(self, database: str, index_name: str, key: Sequence[Any]) -> Found: ...

    async def write(self, database: str, operations: Sequence[Operation]) -> WriteResult: ...


class SessionClient:
    """Uses the client library, which finds the leader and retries within a session."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def get(self, database: str, ids: Sequence[RID]) -> Found:
        return await by_client(self._client.database(database).get(ids)), 0

    async def lookup(self, database: str, index_name: str, key: Sequence[Any]) -> Found:
        (matches,) = await by_client(self._client.database(database).lookup(index_name, [key]))
        return {record.rid: record for record in matches}, 0

    async def write(self, database: str, operations: Sequence[Operation]) -> WriteResult:
        return await by_client(self._client.database(database).write(operations))


class DirectClient:
    """Calls one node directly, without a session. Reads go to any node, and writes mostly to the last known leader."""

    def __init__(self, raw: RawClient, world: WorkloadContext, random: Random) -> None:
        self.raw = raw
        self._world = world
        self._random = random

    async def get(self, database: str, ids: Sequence[RID]) -> Found:
        answer = await by_hand(self.raw.get(self.raw.any_node(), database, ids, LINEARIZABLE))
        return _by_rid(answer.records), answer.index

    async def lookup(self, database: str, index_name: str, key: Sequence[Any]) -> Found:
        answer = await by_hand(self.raw.lookup(self.raw.any_node(), database, index_name, encode_key(key)))
        return _by_rid(answer.matches[0].records), answer.index

    async def write(self, database: str, operations: Sequence[Operation]) -> WriteResult:
        request = WriteRequest(database=database, operations=operations)
        return WriteResult.from_proto(await by_hand(self.raw.write(self.leader(), request)))

    def leader(self) -> int:
        likely = self._world.watch.leader()
        return likely if likely and self._random.random() < 0.8 else self.raw.any_node()


class DuplicatingClient(DirectClient):
    """Uses a session, but sends each write several times to several nodes, sometimes even after its answer.

    All answers to one write must be equal.
    """

    _session = 0
    _sequence = 0

    async def write(self, database: str, operations: Sequence[Operation]) -> WriteResult:
        if not self._session:
            opened = await by_hand(self.raw.open_session(self.leader()))
            self._session = opened.session_id
            self._sequence = 0
        self._sequence += 1
        request = WriteRequest(
            database=database,
            operations=operations,
            session_id=self._session,
            sequence=self._sequence,
            acknowledged_through=self._sequence - 1,
        )
        first = asyncio.create_task(self._send(request, self.leader()))
        await asyncio.sleep(self._random.choice([0, 0, 0.005, 0.05]))
        second = asyncio.create_task(self._send(request, self.leader()))
        try:
            answers = [await first, await second]
            if any(isinstance(answer, WriteResponse) for answer in answers) or self._random.random() < 0.3:
                answers.append(await self._send(request, self.leader()))
        finally:
            first.cancel()
            second.cancel()
        return WriteResult.from_proto(self._one(answers))

    async def _send(self, request: WriteRequest, node: int) -> WriteResponse | Exception:
        try:
            return await by_hand(self.raw.write(node, request))
        except (DefiniteFailure, Indeterminate, QuiesceError) as error:
            return error

    def _one(self, answers: Sequence[WriteResponse | Exception]) -> WriteResponse:
        written = [answer for answer in answers if isinstance(answer, WriteResponse)]
        refused = [answer for answer in answers if isinstance(answer, QuiesceError)]
        told = {answer.SerializeToString() for answer in written} | {answer.message() for answer in refused}
        if len(told) > 1:
            self._world.recorder.violate(f"one write of one session, sent several times, was answered {answers}")
        if written:
            self._world.recorder.count("write sent twice", "ok" if len(written) > 1 else "answered once")
            return written[0]
        if refused:
            raise refused[0]
        unknown = [answer for answer in answers if isinstance(answer, Indeterminate)]
        if unknown:
            # The write can still be applied. The next write of this session acknowledges it, so that its outcome is
            # dropped.
            raise unknown[0]
        raise answers[0] if isinstance(answers[0], DefiniteFailure) else AssertionError(answers)


def _by_rid(records: Any) -> dict[RID, Record]:
    return {record.rid: record for record in map(Record.from_proto, records)}


@asynccontextmanager
async def open_way(kind: str, name: str, world: WorkloadContext) -> AsyncIterator[WorkloadClient]:
    """Open a way of the given kind: "session", "balanced", "hand" or "twice"."""
    if kind == "balanced":
        async with open_balanced_client(name, world) as balanced:
            yield balanced
        return
    if kind == "session":
        async with world.client(name) as client:
            yield SessionClient(client)
        return
    async with world.raw(name) as raw:
        made = {"hand": DirectClient, "twice": DuplicatingClient}[kind]
        yield made(raw, world, world.random(f"way of {name}"))
