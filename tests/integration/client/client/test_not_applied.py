"""A change that was applied is never reported as `NotApplied`, even if later requests are rejected."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from quiesce import errors
from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.errors import (
    FINAL_OUTCOME_FIELD,
    EarlierWriteOpen,
    FailedAfterChange,
    NotApplied,
    NotAuthenticated,
    OutcomeUnknown,
    QuiesceError,
    ReadOnlyCluster,
    UnknownClass,
    list_error_classes,
)
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records import create
from quiesce.v1 import backups_pb2_grpc, databases_pb2, policies_pb2_grpc
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, Job, JobProgress
from quiesce_core.server.server import RpcServer
from tests.support.client.scripted_servers import ScriptedServers, drop_response, hang, refuse
from tests.support.nodes.standby import demote

WRITE = [create({}, class_name="P")]
EXPIRED = NotAuthenticated(detail="the token has expired")
FINAL_REFUSALS = [kind for kind in list_error_classes() if isinstance(kind(), NotApplied) and not kind.retryable]
CHANGES: dict[str, tuple[str, Callable[[AsyncClient], Awaitable[Any]]]] = {
    "write": ("Write", lambda client: client.database("d").write(WRITE)),
    "statement": ("Write", lambda client: client.database("d").command("INSERT INTO P SET n = 1")),
    "create_database": ("Create", lambda client: client.create_database("d")),
    "create_class": ("AlterSchema", lambda client: client.database("d").create_class("Person")),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.long
async def test_a_refused_retry_leaves_the_outcome_unknown(change: str) -> None:
    method, make_change = CHANGES[change]
    for kind in FINAL_REFUSALS:
        # A new cluster each time: a late request of the previous client would take an answer of this one.
        cluster = ScriptedServers()
        await cluster.start(1)
        [leader] = cluster.nodes
        leader.after[method] = [refuse(OutcomeUnknown(detail="lost"))]
        leader.before[method] = [hang(0), *[refuse(kind())] * 3]
        leader.before["GetDatabase"] = [refuse(EXPIRED)]
        try:
            async with AsyncClient(leader.address, timeout=30) as client:
                with pytest.raises(OutcomeUnknown):
                    await make_change(client)
        finally:
            await cluster.stop()


async def test_batched_writes_with_refused_retry_have_unknown_outcomes(cluster: ScriptedServers) -> None:
    leader = cluster.nodes[0]
    leader.dropped, leader.before["Write"] = 3, [*[hang(0)] * 3, *[refuse(EXPIRED)] * 20]
    async with AsyncClient(leader.address, timeout=30) as client:
        results = await asyncio.gather(*(client.database("d").write(WRITE) for _ in range(3)), return_exceptions=True)
    assert len(cluster.applied) == 3
    assert all(isinstance(result, OutcomeUnknown) for result in results)


async def test_unsettled_write_blocks_later_calls(cluster: ScriptedServers) -> None:
    leader = cluster.nodes[0]
    leader.after["Write"], leader.before["Write"] = [drop_response()], [hang(0), *[refuse(EXPIRED)] * 20]
    async with AsyncClient(leader.address, timeout=30) as client:
        database = client.database("d")
        with pytest.raises(OutcomeUnknown, match="expired"):
            await database.write(WRITE)
        with pytest.raises(NotAuthenticated):
            await database.get([])
        leader.before["Write"] = [refuse(errors.NotAllowed(user="ada", right="write"))] * 20
        with pytest.raises(EarlierWriteOpen, match="needs the access right"):
            await database.get([])
        leader.before["Write"] = []
        await database.write(WRITE)
    assert len(cluster.applied) == 2


async def test_the_stored_refusal_of_a_write_is_its_outcome(cluster: ScriptedServers, client: AsyncClient) -> None:
    leader = cluster.nodes[0]
    # The first attempt gets no answer, so the client must settle the write although the retry is refused.
    leader.before["Write"] = [drop_response()]
    with pytest.raises(UnknownClass) as caught:
        await client.database("d").write([create({}, class_name="Missing")])
    assert not leader.cluster.last_write.operations
    assert FINAL_OUTCOME_FIELD not in caught.value.fields
    await client.database("d").write(WRITE)


@pytest.mark.parametrize("has_reached_log", [True, False])
async def test_lost_answer_during_a_demotion_does_not_block_the_client(
    cluster: ScriptedServers, client: AsyncClient, has_reached_log: bool
) -> None:
    database = client.database("d")
    await database.write(WRITE)
    demoted = cluster.apply(demote())
    cluster.nodes[0].before["Write"] = [drop_response()] if has_reached_log else [drop_response(), refuse(EXPIRED)]
    with pytest.raises(ReadOnlyCluster):
        await database.write(WRITE)
    await database.get([])
    cluster.apply(Command(change_role={"cancel_demotion": demoted.replication}))
    await database.write(WRITE)
    assert len(cluster.applied) == 2


async def test_failed_index_build_poll_is_not_reported_as_not_applied(
    cluster: ScriptedServers, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    building = databases_pb2.Database(name="d", indexes=[{"name": "P.n", "build": {}}])
    monkeypatch.setattr(cluster, "alter", lambda _: building)
    for node in cluster.nodes:
        node.before["GetDatabase"] = [refuse(EXPIRED)]
    with pytest.raises(OutcomeUnknown, match="was created"):
        await client.database("d").create_index("P", ["n"])


async def test_refusal_after_coordinator_failover_is_not_reported_as_not_applied() -> None:
    refusals: list[QuiesceError] = [errors.Unavailable(detail="lost"), EXPIRED, EXPIRED]

    class Refusing(policies_pb2_grpc.PoliciesServicer):
        async def Update(self, _request: Any, _context: Any) -> Any:  # noqa: N802
            raise refusals.pop(0)

    server = RpcServer("127.0.0.1:0")
    policies_pb2_grpc.add_PoliciesServicer_to_server(Refusing(), server.grpc)
    port = await server.start([])
    async with AsyncCoordinator(f"127.0.0.1:{port},localhost:{port}") as coordinator:
        with pytest.raises(OutcomeUnknown):
            await coordinator.policies.update("nightly", paused=True)
        with pytest.raises(NotAuthenticated):
            await coordinator.policies.update("nightly", paused=True)
    await server.stop(0)


@pytest.mark.parametrize("addresses", ["127.0.0.1:{port}", "127.0.0.1:{port},localhost:{port}"])
async def test_started_job_is_not_reported_as_not_applied_when_all_coordinators_are_lost(addresses: str) -> None:
    class Starting(backups_pb2_grpc.BackupsServicer):
        async def Create(self, _request: Any, context: Any) -> None:  # noqa: N802
            await context.write(JobProgress(job_id="backup-1", job=Job(id="backup-1", state=JOB_STATE_RUNNING)))
            await asyncio.Event().wait()

    server = RpcServer("127.0.0.1:0")
    backups_pb2_grpc.add_BackupsServicer_to_server(Starting(), server.grpc)
    port = await server.start([])
    async with AsyncCoordinator(addresses.format(port=port), timeout=2) as coordinator:
        backup = await coordinator.backups.create()
        await server.stop(0)
        # The first wait reads the call that started the job, and the second one sends a new call.
        for _ in range(2):
            with pytest.raises(FailedAfterChange, match="quiesce jobs show --watch backup-1") as caught:
                await backup.wait()
            assert isinstance(caught.value.__cause__, errors.Unavailable)
            assert "not applied" not in str(caught.value)
