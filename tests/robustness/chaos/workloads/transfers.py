"""Clients that transfer money between accounts, and auditors that read all records of a bank at once."""

from collections.abc import Coroutine, Iterator, Sequence
from random import Random
from typing import Any

from quiesce import AsyncClient
from quiesce.errors import QuiesceError, StaleVersion
from quiesce.records import Record, create, update
from quiesce.text import clock_ms
from quiesce.v1.records_pb2 import ScanResponse
from tests.robustness.chaos.clients import WorkloadClient, open_way
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.outcomes import DefiniteFailure, Indeterminate, by_client, by_hand
from tests.robustness.chaos.raw_client import LINEARIZABLE, STALE
from tests.robustness.chaos.workload_context import Contents, HistoryCut, WorkloadContext
from tests.robustness.chaos.workloads.bank import Bank, Transfer

_CLIENTS = {"session": 2, "balanced": 1, "hand": 1, "twice": 1}
# After this many transfers, another bank is opened, because an audit reads all records of a bank.
_MAX_TRANSFERS = 400
_PAUSE_S = 0.02
_AUDIT_S = 0.3


class BankWorkload:
    """The banks, and the clients that work with them."""

    def __init__(self, world: WorkloadContext) -> None:
        self._world = world
        self._opened = 0
        self._banks: list[Bank] = []

    async def prepare(self, client: AsyncClient) -> None:
        await self._open(client)

    def clients(self) -> Iterator[Coroutine[Any, Any, None]]:
        yield self._open_more()
        yield self._audit_any("audit-any")
        yield self._audit_by_client("audit-client")
        for way, count in _CLIENTS.items():
            for number in range(count):
                yield self._work(way, f"transfers-{way}-{number}")

    def judge(self, contents: Contents) -> None:
        for bank in self._banks:
            bank.check("the end", contents[bank.database].values(), 1 << 62)

    def judge_cut(self, cut: HistoryCut, contents: Contents, final: Contents) -> None:
        for bank in self._banks:
            bank.check_cut(cut, contents.get(bank.database, {}), final[bank.database])

    def histories(self) -> dict[str, list[Operation]]:
        return {}

    async def _open(self, client: AsyncClient) -> None:
        self._opened += 1
        bank = Bank(f"bank-{self._opened}", self._world.recorder)
        await bank.open(client)
        self._banks.append(bank)

    async def _open_more(self) -> None:
        async with self._world.client("banker") as client:
            async for _ in self._world.turns(self._world.random("banker"), 0.2):
                if len(self._banks[-1].transfers) >= _MAX_TRANSFERS:
                    try:
                        await self._open(client)
                    except QuiesceError:
                        # A part of the bank may exist. The next attempt uses another name.
                        continue

    async def _work(self, kind: str, name: str) -> None:
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with open_way(kind, name, self._world) as way:
            async for _ in self._world.turns(rng, _PAUSE_S):
                bank = self._banks[-1]
                floor = recorder.floor
                try:
                    outcome, index = await _transfer(bank, way, rng)
                except QuiesceError as error:
                    recorder.violate(f"{name}: nobody expects {error.name}: {error.message()}")
                    continue
                recorder.count("transfer", outcome, changed=index > 0)
                if index:
                    recorder.saw(f"{name}: a transfer", floor, index, write=True)

    async def _audit_any(self, name: str) -> None:
        """Scan a bank at any node, with linearizable or stale reads."""
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with self._world.raw(name) as raw:
            async for _ in self._world.turns(rng, _AUDIT_S):
                bank = rng.choice(self._banks[-2:])
                node = raw.any_node()
                consistency = rng.choice([LINEARIZABLE, STALE])
                floor = recorder.floor if consistency == LINEARIZABLE else 0
                try:
                    batches = await by_hand(raw.scan(node, bank.database, consistency))
                except DefiniteFailure, Indeterminate:
                    recorder.count("audit", "failed")
                    continue
                except QuiesceError as error:
                    if consistency == STALE:
                        # A node that is behind does not have the database yet.
                        continue
                    recorder.violate(f"{name}: nobody expects {error.name}: {error.message()}")
                    continue
                self._take(bank, f"{name} at node {node}", batches, floor)

    async def _audit_by_client(self, name: str) -> None:
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with self._world.client(name) as client:
            async for _ in self._world.turns(rng, _AUDIT_S):
                bank = self._banks[-1]
                floor = recorder.floor
                try:
                    batches = await by_client(_all(client, bank.database))
                except DefiniteFailure, Indeterminate:
                    recorder.count("audit", "failed")
                else:
                    self._take(bank, name, batches, floor)

    def _take(self, bank: Bank, who: str, batches: Sequence[ScanResponse], floor: int) -> None:
        recorder = self._world.recorder
        recorder.count("audit", "ok")
        indexes = {batch.index for batch in batches}
        if len(indexes) != 1:
            recorder.violate(f"{who}: one scan showed the indexes {sorted(indexes)}")
            return
        (index,) = indexes
        recorder.saw(f"{who}: an audit", floor, index)
        bank.check(who, [Record.from_proto(record) for batch in batches for record in batch.records], index)


async def _all(client: AsyncClient, database: str) -> list[ScanResponse]:
    return [ScanResponse.FromString(batch) async for batch in client.raw.scan_packed(database)]


async def _transfer(bank: Bank, way: WorkloadClient, rng: Random) -> tuple[str, int]:
    giver, taker = rng.sample(bank.accounts, 2)
    try:
        found, _ = await way.get(bank.database, [giver, taker])
    except DefiniteFailure, Indeterminate:
        return "failed", 0
    amount = rng.randrange(1, 50)
    transfer = Transfer(len(bank.transfers), giver, taker, amount)
    bank.transfers[transfer.number] = transfer
    changes = [
        update(
            rid,
            {"@class": "Account", "balance": int(str(found[rid].document()["balance"])) + more},
            expected_version=found[rid].version,
        )
        for rid, more in ((giver, -amount), (taker, amount))
    ]
    try:
        answer = await way.write(bank.database, [*changes, create(transfer.document(), class_name="Transfer")])
    except StaleVersion:
        transfer.outcome = "failed"
        return "refused", 0
    except DefiniteFailure:
        transfer.outcome = "failed"
        return "failed", 0
    except Indeterminate:
        return "unknown", 0
    transfer.outcome, transfer.index, transfer.acknowledged_ms = "ok", answer.log_index, clock_ms()
    return "ok", answer.log_index
