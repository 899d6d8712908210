"""Registers: each key is one record. Clients read it, write it, and update it only if it has an expected version."""

import asyncio
from collections.abc import Coroutine, Iterator
from random import Random
from typing import Any

from quiesce import AsyncClient
from quiesce.errors import StaleVersion
from quiesce.records import Record, update
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from tests.robustness.chaos.clients import WorkloadClient, open_way
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.key_history import Completion
from tests.robustness.chaos.outcomes import DefiniteFailure, Indeterminate, by_hand
from tests.robustness.chaos.raw_client import STALE
from tests.robustness.chaos.workload_context import Contents, HistoryCut, WorkloadContext
from tests.robustness.chaos.workloads.key_pool import CLASS, DATABASE, KeyPool, RegisterKey, value_of

_CLIENTS = {"session": 3, "balanced": 1, "hand": 2, "twice": 2}
# Clients that make several requests at the same moment. These share calls and log entries.
_BURST_CLIENTS = 2
_BURST = 6
_STALE_READERS = 2
_PAUSE_S = 0.01


class RegisterWorkload:
    """The registers, and the clients that work with them."""

    def __init__(self, world: WorkloadContext) -> None:
        self._world = world
        self._ring = KeyPool(world)

    async def prepare(self, client: AsyncClient) -> None:
        await client.create_database(DATABASE)
        await client.raw.alter_schema(DATABASE, [SchemaChange(create_class=ClassDefinition(name=CLASS))])
        await self._ring.fill(client)

    def clients(self) -> Iterator[Coroutine[Any, Any, None]]:
        yield self._ring.keep_filled()
        for way, count in _CLIENTS.items():
            for number in range(count):
                yield self._work(way, f"{way}-{number}")
        for number in range(_BURST_CLIENTS):
            yield self._work_in_bursts(f"burst-{number}")
        for number in range(_STALE_READERS):
            yield self._read_stale(f"stale-{number}")

    def judge(self, contents: Contents) -> None:
        self._ring.judge(contents[DATABASE])

    def judge_cut(self, cut: HistoryCut, contents: Contents, final: Contents) -> None:
        for key in self._ring.all:
            key.judge_cut(cut, contents[DATABASE].get(key.rid))

    def histories(self) -> dict[str, list[Operation]]:
        return {key.name: [*key.operations, *key.failed] for key in self._ring.all}

    async def _work(self, kind: str, name: str) -> None:
        rng = self._world.random(name)
        async with open_way(kind, name, self._world) as way:
            async for turn in self._world.turns(rng, _PAUSE_S):
                key = self._ring.choose(rng)
                if key is not None:
                    await _operate(key, way, name, turn, rng)

    async def _work_in_bursts(self, name: str) -> None:
        rng = self._world.random(name)
        async with open_way("session", name, self._world) as way:
            async for turn in self._world.turns(rng, _BURST * _PAUSE_S):
                chosen = [key for key in (self._ring.choose(rng) for _ in range(_BURST)) if key is not None]
                # Each request of a burst counts as a process, because they run at the same time.
                await asyncio.gather(
                    *(_operate(key, way, f"{name}.{number}", turn, rng) for number, key in enumerate(chosen))
                )
                self._world.recorder.count("burst", "ok")

    async def _read_stale(self, name: str) -> None:
        """Send stale reads to any node. The index of the answer determines the correct content."""
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with self._world.raw(name) as raw:
            async for _ in self._world.turns(rng, 2 * _PAUSE_S):
                keys = {key.rid: key for key in self._ring.some(rng, 6)}
                node = raw.any_node()
                try:
                    answer = await by_hand(raw.get(node, DATABASE, keys, STALE))
                except DefiniteFailure, Indeterminate:
                    recorder.count("stale read", "failed")
                    continue
                recorder.count("stale read", "ok")
                # An index that one node has applied is committed. All later linearizable reads must see it.
                recorder.floor = max(recorder.floor, answer.index)
                for record in map(Record.from_proto, answer.records):
                    keys[record.rid].see(answer.index, record, f"{name} at node {node}")


async def _operate(key: RegisterKey, way: WorkloadClient, name: str, turn: int, rng: Random) -> None:
    kind = rng.choices(["read", "write", "cas"], [45, 25, 30])[0]
    if kind == "read":
        await key.run(name, kind, None, lambda: _read(key, way, name))
        return
    value = f"{name}/{turn}"
    if kind == "write":
        await key.run(name, kind, value, lambda: _write(key, way, name, value, None))
        return
    # Use the last known version, or sometimes an older one.
    expected = max(1, key.version - rng.choice([0, 0, 0, 0, 1]))
    await key.run(name, kind, (expected, value), lambda: _write(key, way, name, value, expected))


async def _read(key: RegisterKey, way: WorkloadClient, name: str) -> Completion:
    found, index = await way.get(DATABASE, [key.rid])
    record = found.get(key.rid)
    if record is None:
        return Completion((0, "no such record"), index)
    if index:
        key.see(index, record, name)
    key.version = max(key.version, record.version)
    return Completion((record.version, value_of(record)), index)


async def _write(key: RegisterKey, way: WorkloadClient, name: str, value: str, expected: int | None) -> Completion:
    change = update(key.rid, {"@class": CLASS, "value": value}, expected_version=expected)
    try:
        answer = await way.write(DATABASE, [change])
    except StaleVersion as error:
        if expected is None:
            raise
        key.version = max(key.version, found := int(error.fields["actual"]))
        return Completion((False, found))
    version = answer[0].version
    key.version = max(key.version, version)
    key.changed(answer.log_index, version, value, name)
    return Completion(version if expected is None else (True, version), answer.log_index, changed=True)
