"""A query reads one state, although another client moves an amount between two accounts before each of its reads.

The client and the service for records are real. Only the log is missing.
"""

from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from quiesce.client import AsyncClient
from quiesce.v1 import node_pb2_grpc, records_pb2_grpc
from quiesce.v1.databases_pb2 import IndexField, SchemaChange
from quiesce_core.server.server import RpcServer
from tests.support.client.scripted_servers import NodeService, ScriptedNode, ScriptedServers
from tests.support.nodes.entries import Replica, alter, body, create, new_class, new_database, new_index, update, write
from tests.support.nodes.records_node import FakeRecordsNode

TOTAL = 1_000


class Bank:
    """Two accounts that link to each other, and the service that reads them."""

    def __init__(self, replica: Replica, threads: ThreadPoolExecutor) -> None:
        self.replica = replica
        # The names of the methods that were called.
        self.calls: list[str] = []
        self._amount = 0
        replica.apply_ok(new_database(), alter(new_class("Account", properties=[{"name": "branch", "type": "STRING"}])))
        branch = IndexField(name="branch", key_type="STRING")
        replica.apply_ok(alter(new_index("Account", "branch", kind="NOTUNIQUE", fields=[branch])))
        replica.apply_ok(write(create("Account"), create("Account")))
        self.transfer()
        self.service = FakeRecordsNode(replica, threads).service

    def transfer(self) -> None:
        """Change both amounts, and both keys of the index. The sum stays the same."""
        self._amount += 7
        amounts = self._amount, TOTAL - self._amount
        self.replica.apply_ok(
            write(*(update(6, place, self._account(amount, f"#6:{1 - place}")) for place, amount in enumerate(amounts)))
        )

    def _account(self, amount: int, other: str) -> bytes:
        branch = f"{self._amount % 2}{other}"
        return body("Account", amount=amount, other=other, branch=branch, **{"@fieldTypes": "other=x"})


class BetweenReads(records_pb2_grpc.RecordsServicer):
    """Transfers an amount before each read."""

    def __init__(self, bank: Bank) -> None:
        for name in ("OpenView", "Scan", "ScanIndex", "Get", "Lookup", "ReadRanges"):
            setattr(self, name, self._after_transfer(bank, getattr(bank.service, name)))

    @staticmethod
    def _after_transfer(bank: Bank, method: Any) -> Any:
        async def handler(request: Any, context: Any) -> Any:
            bank.transfer()
            bank.calls.append(method.__name__)
            return await method(request, context)

        return handler


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    with ThreadPoolExecutor(4) as threads:
        yield Bank(Replica(tmp_path), threads)


@pytest.fixture
async def client(bank: Bank) -> AsyncIterator[AsyncClient]:
    cluster = ScriptedServers()
    cluster.cluster_id = "x"
    node = ScriptedNode(cluster, 1)
    cluster.nodes.append(node)
    server = RpcServer("127.0.0.1:0")
    calls = server.admission.create_pool("data_calls", 100)
    services = server.create_intake(calls, packed={"/quiesce.v1.Records/Scan"}).as_server
    records_pb2_grpc.add_RecordsServicer_to_server(BetweenReads(bank), services)
    node_pb2_grpc.add_NodeServicer_to_server(NodeService(node), server.grpc)
    node.address = f"127.0.0.1:{await server.start([])}"
    async with AsyncClient(node.address) as client:
        yield client
    await server.stop(0)


@pytest.mark.extended
@pytest.mark.parametrize(
    "statement",
    [
        "SELECT sum(amount) AS total FROM Account",
        "SELECT amount + other.amount AS total FROM Account",
        "SELECT amount + other.other.other.amount AS total FROM [#6:0, #6:1]",
        "SELECT amount + other.amount AS total FROM Account WHERE branch IN ['0#6:1', '0#6:0', '1#6:1', '1#6:0']",
        "SELECT sum(amount) AS total FROM Account WHERE branch >= '0'",
        "SELECT amount + other['amount'] AS total FROM Account WHERE branch >= '0'",
        "SELECT sum(rid.amount) AS total FROM index:Account.branch",
        "SELECT sum(mine) + sum(others) AS total FROM (SELECT amount AS mine, other.amount AS others FROM #6:0)",
        "SELECT amount + (SELECT amount FROM #6:1)[0].amount AS total FROM #6:0",
        "SELECT sum(amount) AS total FROM Account WHERE other IN (SELECT FROM Account WHERE amount > -1000000)",
    ],
)
async def test_all_reads_of_a_query_see_one_state(client: AsyncClient, statement: str) -> None:
    # The second time, the client knows the definition and may begin without a view.
    for _ in range(2):
        totals = [row["total"] async for row in client.database("people").query(statement)]
        assert totals
        assert set(totals) == {TOTAL}


@pytest.mark.parametrize(
    ("condition", "method"), [("branch >= '0'", "ReadRanges"), ("branch IN ['0#6:1', '1#6:1']", "Lookup")]
)
async def test_a_single_read_needs_no_view_while_the_definition_stays(
    client: AsyncClient, bank: Bank, condition: str, method: str
) -> None:
    async def list_calls() -> list[str]:
        bank.calls.clear()
        assert [row async for row in client.database("people").query(f"SELECT FROM Account WHERE {condition}")]
        return bank.calls

    assert await list_calls() == ["OpenView", method]
    assert await list_calls() == [method]
    # The new index has the same name, but none of the keys that the client would ask for.
    other = new_index("Account", "branch", kind="NOTUNIQUE", fields=[IndexField(name="missing", key_type="STRING")])
    bank.replica.apply_ok(alter(SchemaChange(drop_index="Account.branch"), other))
    assert await list_calls() == [method, "OpenView", "Scan"]
    bank.replica.apply_ok(alter(new_class("New")))
    assert [row async for row in client.database("people").query("SELECT FROM New WHERE a = 1")] == []
