"""Clients that move money by SQL transactions, a reader, and backups whose snapshots are restored and checked."""

import asyncio
import contextlib
import shutil
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

from quiesce import AsyncClient
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.backups import AsyncBackups
from quiesce.errors import NotApplied, OutcomeUnknown, QuiesceError, Scope, StaleVersion, TransactionAborted
from quiesce.records import Record
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import Job
from quiesce_node.data_directory import DataDirectory
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import Store
from tests.robustness.chaos.backup_site import COORDINATOR
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.workload_context import Contents, HistoryCut, WorkloadContext
from tests.robustness.chaos.workloads.ledger import ACCOUNTS, BALANCE, Ledger, LedgerState
from tests.support.nodes.entries import scan_cluster

# After this many payments, another ledger is opened, because an audit reads all records of a ledger.
_MAX_PAYMENTS = 200
_PAUSE_S = 0.15
_AUDIT_PAUSE_S = 0.5
_BACKUP_PAUSE_S = 2.0
_BACKUP_TIMEOUT_S = 30.0
_LEASE_MS = 10_000
_SCHEMA = ("CREATE CLASS Account EXTENDS V", "CREATE CLASS Payment EXTENDS E")
_SCRIPT = """
BEGIN
LET payer = SELECT FROM Account WHERE name = :payer
LET payee = SELECT FROM Account WHERE name = :payee
UPDATE $payer SET balance = $payer[0].balance - :amount
CREATE EDGE Payment FROM $payer TO $payee SET number = :number, amount = :amount
UPDATE $payee SET balance = balance + :amount
COMMIT RETRY 2
"""


class PaymentWorkload:
    """The ledgers, their clients, and their backups into `repository`, which are restored in `directory`."""

    def __init__(self, world: WorkloadContext, directory: Path, repository: Path) -> None:
        self._world = world
        self._directory = directory
        self._repository = repository
        self._ledgers: list[Ledger] = []

    async def prepare(self, client: AsyncClient) -> None:
        await self._open_ledger(client)

    def clients(self) -> Iterator[Coroutine[Any, Any, None]]:
        yield self._pay("payments-script", _pay_by_script)
        yield self._pay("payments-block", _pay_in_block)
        yield self._audit("audit-sql")
        yield self._back_up_until_over()

    def judge(self, contents: Contents) -> None:
        for ledger in self._ledgers:
            ledger.check("the end", contents[ledger.database], ledger.list_acknowledged())

    def judge_cut(self, cut: HistoryCut, contents: Contents, final: Contents) -> None:
        for ledger in self._ledgers:
            acknowledged = [number for number, time_ms in ledger.acknowledged_ms.items() if cut.is_after(time_ms)]
            # Without accounts, the point is before the ledger was opened.
            if (state := contents.get(ledger.database, {})) or acknowledged:
                ledger.check(cut.name, state, acknowledged)

    def histories(self) -> dict[str, list[Operation]]:
        return {}

    async def _open_ledger(self, client: AsyncClient) -> None:
        # A part of a ledger may remain after a failure, so each attempt has a new name.
        database = f"ledger-{uuid.uuid4().hex[:8]}"
        await client.create_database(database)
        for statement in _SCHEMA:
            await client.database(database).command(statement)
        accounts = [{"name": name, "balance": BALANCE} for name in range(ACCOUNTS)]
        await client.database(database).command("INSERT INTO Account CONTENT :accounts", {"accounts": accounts})
        self._ledgers.append(Ledger(database, self._world.recorder))

    async def _pay(self, name: str, pay: Callable[..., Awaitable[None]]) -> None:
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with self._world.client(name) as client:
            async for _ in self._world.turns(rng, _PAUSE_S):
                ledger = self._ledgers[-1]
                number, (payer, payee) = len(ledger.outcomes), rng.sample(range(ACCOUNTS), 2)
                ledger.outcomes.append("unknown")
                try:
                    await pay(
                        client, ledger.database, payer=payer, payee=payee, amount=rng.randrange(1, 50), number=number
                    )
                except OutcomeUnknown:
                    pass
                except NotApplied as error:
                    ledger.outcomes[number] = "failed"
                    self._check_expected(name, error)
                else:
                    ledger.outcomes[number], ledger.acknowledged_ms[number] = "ok", clock_ms()
                recorder.count("sql payment", ledger.outcomes[number], changed=ledger.outcomes[number] == "ok")

    async def _audit(self, name: str) -> None:
        """Read all accounts, and then all payments, in one transaction."""
        rng = self._world.random(name)
        recorder = self._world.recorder
        async with self._world.client(name) as client:
            async for _ in self._world.turns(rng, _AUDIT_PAUSE_S):
                if len(self._ledgers[-1].outcomes) >= _MAX_PAYMENTS:
                    with contextlib.suppress(QuiesceError):
                        await self._open_ledger(client)
                ledger = self._ledgers[-1]
                acknowledged = ledger.list_acknowledged()
                try:
                    async with client.database(ledger.database).transaction() as tx:
                        rows = [row for target in ("V", "E") async for row in tx.query(f"SELECT FROM {target}")]
                except NotApplied as error:
                    recorder.count("sql audit", "failed")
                    self._check_expected(name, error)
                else:
                    recorder.count("sql audit", "ok")
                    ledger.check(
                        name,
                        {row.rid: {name: row[name] for name in row if name[0] != "@"} for row in rows if row.rid},
                        acknowledged,
                    )

    def _check_expected(self, name: str, error: QuiesceError) -> None:
        if not (
            isinstance(error, StaleVersion | TransactionAborted) or error.retryable or error.scope is Scope.CLUSTER
        ):
            self._world.recorder.violate(f"{name}: unexpected {error.name}: {error.message()}")

    async def _back_up_until_over(self) -> None:
        """Take snapshots until the run is over. The end does not wait for a backup."""
        backups = asyncio.create_task(self._back_up())
        run_end = asyncio.create_task(self._world.over.wait())
        try:
            await asyncio.wait({backups, run_end}, return_when=asyncio.FIRST_COMPLETED)
            if backups.done():
                backups.result()
        finally:
            backups.cancel()
            run_end.cancel()

    async def _back_up(self) -> None:
        """Back up the newest ledger again and again. Restore each snapshot, and check it."""
        async for _ in self._world.turns(self._world.random("backups"), _BACKUP_PAUSE_S):
            # A snapshot without payments would prove nothing.
            if (ledger := self._ledgers[-1]).list_acknowledged():
                await self._check_new_snapshot(ledger)

    async def _check_new_snapshot(self, ledger: Ledger) -> None:
        recorder = self._world.recorder
        acknowledged = ledger.list_acknowledged()
        began_s = recorder.seconds()
        try:
            async with AsyncCoordinator(COORDINATOR) as coordinator:
                job = await _run_backup(coordinator.backups, ledger.database)
        except QuiesceError as error:
            recorder.note(f"backup: {error.message()}")
            step = error.fields.get("step")
            recorder.backup_failures[f"{error.name} in the step {step}" if step else error.name] += 1
            recorder.count("snapshot", "failed")
            return
        ended_s = recorder.seconds()
        state = await asyncio.to_thread(self._restore_ledger, job.snapshot_id, ledger.database)
        ledger.check(f"snapshot {job.snapshot_id}", state, acknowledged)
        recorder.note(f"snapshot {job.snapshot_id} is checked: {len(state) - ACCOUNTS} payments")
        recorder.count("snapshot", "ok")
        recorder.checked_backups.append((began_s, ended_s))
        backup_replica = self._world.nodes.backup_replica
        if job.backup.node_id == backup_replica:
            recorder.learner_backups += 1
        elif backup_replica and not job.backup.fallback_reason:
            recorder.violate(f"backup {job.id} has read the voter {job.backup.node_id}, and gives no reason")

    def _restore_ledger(self, snapshot_id: str, database: str) -> LedgerState:
        directory = self._directory / f"restored-{snapshot_id}"
        restore_node(directory, self._repository, snapshot_id, 1, uuid.uuid4().hex, {1: "127.0.0.1:1"})
        with contextlib.closing(Store(DataDirectory(directory).store)) as store, store.open_view() as view:
            clusters = [cluster.id for cluster in view.get_database(database).clusters]
            batches = [batch for cluster in clusters for batch in scan_cluster(view, database, cluster)]
        shutil.rmtree(directory)
        return {record.rid: record for batch in batches for record in map(Record.from_proto, batch)}


async def _run_backup(backups: AsyncBackups, database: str) -> Job:
    """Return the job if it succeeds, and raise its error otherwise."""
    # A drain would move the leadership, and disturb the faults that aim at the leader.
    backup = await backups.create(databases=[database], repository="default", lease=_LEASE_MS / 1000, drain="never")
    try:
        return (await asyncio.wait_for(backup.wait(), _BACKUP_TIMEOUT_S)).proto
    except TimeoutError:
        # Its replica is probably cut off from the log. Let the next backup begin.
        await backup.cancel()
        return (await backup.wait()).proto


async def _pay_by_script(client: AsyncClient, database: str, **parameters: int) -> None:
    await client.database(database).command(_SCRIPT, parameters)


async def _pay_in_block(
    client: AsyncClient, database: str, *, payer: int, payee: int, amount: int, number: int
) -> None:
    async with client.database(database).transaction() as tx:
        accounts = {row["name"]: row async for row in tx.query("SELECT FROM Account WHERE name IN ?", [[payer, payee]])}
        # The program computes the balances, so only the version checks of the commit prevent a lost update.
        for name, change in ((payer, -amount), (payee, amount)):
            await tx.command("UPDATE ? SET balance = ?", [accounts[name], accounts[name]["balance"] + change])
        await tx.command(
            "CREATE EDGE Payment FROM ? TO ? SET number = ?, amount = ?",
            [accounts[payer], accounts[payee], number, amount],
        )
