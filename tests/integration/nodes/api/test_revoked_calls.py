"""Calls whose token is revoked while they wait inside a node. Their user has a second token, which stays valid."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from dev.harness.cluster import use_test_certificate, without_test_certificate
from dev.harness.waiting import async_until
from quiesce import AsyncClient
from quiesce.v1.records_pb2 import (
    RECORD_KIND_DOCUMENT,
    CombineRequest,
    Create,
    GetRequest,
    Operation,
    ScanRequest,
    WriteRequest,
)
from quiesce_core.server import admission
from quiesce_core.server.access import confirm_caller
from quiesce_node.raft import Consensus
from quiesce_node.serving.pacing import ProposalPacer
from tests.support.nodes.whole_node import run_node

# Enough concurrent calls for each token that they are executed in batches.
CALLS = 10
GET = GetRequest(database="shop", ids=[{"cluster": 9, "position": 0}])


@dataclass
class SecureNode:
    """A node with TLS, an operator's client, and a channel for users."""

    operator: AsyncClient
    channel: grpc.aio.Channel
    monkeypatch: pytest.MonkeyPatch

    async def revoke_while_waiting(self, owner: type, step: str, method: str, request: Any) -> None:
        """Hold calls with both tokens before `step`, revoke one token, and check that only its calls fail."""
        tokens = [await self.operator.users.create_token("ada") for _ in range(2)]
        arrivals = []
        may_continue = asyncio.Event()
        run_step = getattr(owner, step)

        async def count_arrival(context: Any) -> None:
            await confirm_caller(context)
            arrivals.append(context)

        async def run_step_later(*arguments: Any, **options: Any) -> Any:
            await may_continue.wait()
            return await run_step(*arguments, **options)

        self.monkeypatch.setattr(admission, "confirm_caller", count_arrival)
        self.monkeypatch.setattr(owner, step, run_step_later)
        start_call: Any = self.channel.unary_stream(f"/quiesce.v1.Records/{method}")
        calls = [
            start_call(request.SerializeToString(), metadata=(("authorization", f"Bearer {token.token}"),), timeout=60)
            for token in tokens * CALLS
        ]
        await async_until(lambda: len(arrivals) >= len(calls))
        await self.operator.users.revoke_tokens("ada", tokens[1].info.id)
        may_continue.set()

        for call in calls[::2]:
            assert [response async for response in call]
        for call in calls[1::2]:
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await call.read()
            assert refusal.value.code() is grpc.StatusCode.UNAUTHENTICATED


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecureNode]:
    with without_test_certificate():
        use_test_certificate(tmp_path / "certificates")
        async with run_node(tmp_path / "node", monkeypatch) as (_, address), AsyncClient(address, timeout=60) as client:
            await client.create_database("shop")
            await client.database("shop").create_class("Item")
            await client.users.create("ada", roles=["writer"])
            authority = await asyncio.to_thread(Path(client.credentials["ca"]).read_bytes)
            credentials = grpc.ssl_channel_credentials(authority)
            async with grpc.aio.secure_channel(address, credentials) as channel:
                yield SecureNode(client, channel, monkeypatch)


async def test_writes_that_wait_for_their_turn_are_not_applied(node: SecureNode) -> None:
    creation = Create(class_name="Item", kind=RECORD_KIND_DOCUMENT, body=b'{"@class":"Item"}')
    request = WriteRequest(database="shop", operations=[Operation(create=creation)])
    await node.revoke_while_waiting(ProposalPacer, "propose", "Write", request)
    assert len([record async for record in node.operator.database("shop").scan(class_name="Item")]) == CALLS


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "read"),
    [
        ("Get", GET),
        ("Combine", CombineRequest(parts=[CombineRequest.Part(get=GET)])),
        ("Scan", ScanRequest(database="shop", whole_database=True)),
    ],
    ids=["Get", "Combine", "Scan"],
)
async def test_reads_that_wait_for_a_read_barrier_are_not_answered(node: SecureNode, method: str, read: Any) -> None:
    await node.revoke_while_waiting(Consensus, "await_read_barrier", method, read)
