"""Numbers in a unique index. Clients compete to insert the same number, look it up, and delete it."""

from collections.abc import Coroutine, Iterator
from functools import partial
from random import Random
from typing import Any

from quiesce import AsyncClient
from quiesce.errors import DuplicateKey, UnknownRecord
from quiesce.records import RID, Record, create, delete
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition, SchemaChange
from tests.robustness.chaos.clients import WorkloadClient, open_way
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.key_history import Completion, KeyHistory
from tests.robustness.chaos.models import UniqueKey
from tests.robustness.chaos.workload_context import Contents, HistoryCut, WorkloadContext

DATABASE = "numbers"
INDEX = "Number.number"
_CLIENTS = {"session": 2, "hand": 1, "twice": 1}
_IN_USE = 4
_PAUSE_S = 0.02


class NumberKey(KeyHistory):
    """A number, and the records that were seen with it."""

    def __init__(self, number: int, world: WorkloadContext) -> None:
        super().__init__(f"number {number}", UniqueKey(), world.recorder)
        self.number = number
        # By token: the id of each record that has held the number.
        self.holders: dict[str, RID] = {}
        # By token: the log indexes of the acknowledged insertions and deletions.
        self.inserted: dict[str, int] = {}
        self.deleted: dict[str, int] = {}

    def judge_cut(self, cut: HistoryCut, tokens: list[str]) -> None:
        """Check the records that have this number at a recovery point."""
        may_be_deleted = {operation.argument for operation in self.operations if operation.unknown}
        missing = [
            token
            for token, index in self.inserted.items()
            if index <= cut.included
            and token not in tokens
            and (self.deleted[token] > cut.last if token in self.deleted else token not in may_be_deleted)
        ]
        surplus = [
            token
            for token in tokens
            if self.inserted.get(token, 0) > cut.last or 0 < self.deleted.get(token, 0) <= cut.included
        ]
        if missing or surplus or len(tokens) > 1:
            self._recorder.violate(f"{self.name}: {cut} has {tokens}, lacks {missing}, and should not have {surplus}")


class UniqueKeyWorkload:
    """The numbers in use, and the clients that work with them."""

    def __init__(self, world: WorkloadContext) -> None:
        self._world = world
        self._all: list[NumberKey] = []
        self._in_use: list[NumberKey] = []
        self._retired: list[NumberKey] = []

    async def prepare(self, client: AsyncClient) -> None:
        await client.create_database(DATABASE)
        number = PropertyDefinition(name="number", type="INTEGER")
        unique = IndexDefinition(
            name=INDEX,
            type="UNIQUE",
            class_name="Number",
            fields=[IndexField(name="number", key_type="INTEGER", by=IndexField.BY_VALUE)],
            maintained=True,
            algorithm="CELL_BTREE",
        )
        made = ClassDefinition(name="Number", properties=[number])
        await client.raw.alter_schema(DATABASE, [SchemaChange(create_class=made), SchemaChange(create_index=unique)])

    def clients(self) -> Iterator[Coroutine[Any, Any, None]]:
        for way, count in _CLIENTS.items():
            for number in range(count):
                yield self._work(way, f"numbers-{way}-{number}")

    def judge(self, contents: Contents) -> None:
        found = _list_tokens(contents)
        for key in self._all:
            holders = found.pop(key.number, [])
            if len(holders) > 1:
                self._world.recorder.violate(f"{key.name} is there {len(holders)} times: {holders}")
            key.saw_last(holders[0] if holders else None, "lookup")
            key.judge()
        if found:
            self._world.recorder.violate(f"nobody inserted the numbers {sorted(found)}")

    def judge_cut(self, cut: HistoryCut, contents: Contents, final: Contents) -> None:
        tokens = _list_tokens(contents)
        for key in self._all:
            key.judge_cut(cut, tokens.get(key.number, []))

    def histories(self) -> dict[str, list[Operation]]:
        return {key.name: [*key.operations, *key.failed] for key in self._all}

    def _choose(self, rng: Random) -> NumberKey:
        self._retired += [key for key in self._in_use if key.worn]
        self._in_use = [key for key in self._in_use if not key.worn]
        for key in [key for key in self._retired if not key.pending]:
            self._retired.remove(key)
            key.judge()
        while len(self._in_use) < _IN_USE:
            self._all.append(key := NumberKey(len(self._all), self._world))
            self._in_use.append(key)
        return rng.choice(self._in_use)

    async def _work(self, kind: str, name: str) -> None:
        rng = self._world.random(name)
        async with open_way(kind, name, self._world) as way:
            async for turn in self._world.turns(rng, _PAUSE_S):
                key = self._choose(rng)
                token = f"{name}/{turn}"
                chosen = rng.choices(["insert", "lookup", "delete"], [40, 30, 30])[0]
                if chosen == "insert":
                    await key.run(name, chosen, token, partial(_insert, key, way, token))
                elif chosen == "lookup" or not key.holders:
                    await key.run(name, "lookup", None, partial(_lookup, key, way))
                else:
                    token = rng.choice(list(key.holders)[-3:])
                    await key.run(name, chosen, token, partial(_delete, key, way, token))


def _list_tokens(contents: Contents) -> dict[int, list[str]]:
    """Return the tokens of the records, by their numbers."""
    tokens: dict[int, list[str]] = {}
    for record in contents[DATABASE].values():
        tokens.setdefault(int(str(record.document()["number"])), []).append(_token(record))
    return tokens


async def _insert(key: NumberKey, way: WorkloadClient, token: str) -> Completion:
    change = create({"number": key.number, "token": token}, class_name="Number")
    try:
        answer = await way.write(DATABASE, [change])
    except DuplicateKey:
        return Completion(False)
    key.holders[token] = answer[0].rid
    key.inserted[token] = answer.log_index
    return Completion(True, answer.log_index, changed=True)


async def _lookup(key: NumberKey, way: WorkloadClient) -> Completion:
    found, index = await way.lookup(DATABASE, INDEX, [key.number])
    tokens = [_token(record) for record in found.values()]
    for record in found.values():
        key.holders[_token(record)] = record.rid
    # More than one record is always wrong. The combined text matches no state of the model.
    return Completion(tokens[0] if len(tokens) == 1 else " and ".join(tokens) or None, index)


async def _delete(key: NumberKey, way: WorkloadClient, token: str) -> Completion:
    try:
        answer = await way.write(DATABASE, [delete(key.holders[token])])
    except UnknownRecord:
        return Completion(False)
    key.deleted[token] = answer.log_index
    return Completion(True, answer.log_index, changed=True)


def _token(record: Record) -> str:
    return str(record.document()["token"])
