"""A command still asks for confirmation if the coordinator's first refusal is lost."""

import asyncio
import io
from functools import partial

import pytest

from quiesce import Coordinator
from quiesce.errors import FailedAfterChange, RetentionNotConfirmed, UnknownPolicy
from quiesce.v1 import policies_pb2_grpc
from quiesce.v1.policies_pb2 import Policy
from quiesce_cli.terminal.commands.backups.confirmation import call_with_confirmation
from quiesce_cli.terminal.output import Output
from quiesce_core.server.server import RpcServer


async def update_policy_after_a_lost_response(refusal):
    """Return what the command has printed. The first coordinator stops during the call, and the second refuses it."""
    is_called = asyncio.Event()

    class Stopping(policies_pb2_grpc.PoliciesServicer):
        async def Update(self, _request, _context):  # noqa: N802
            is_called.set()
            await asyncio.Event().wait()

    class Refusing(policies_pb2_grpc.PoliciesServicer):
        async def Update(self, request, _context):  # noqa: N802
            if not request.confirm:
                raise refusal
            return Policy()

    servers = [RpcServer("127.0.0.1:0"), RpcServer("127.0.0.1:0")]
    for server, service in zip(servers, (Stopping(), Refusing()), strict=True):
        policies_pb2_grpc.add_PoliciesServicer_to_server(service, server.grpc)
    addresses = ",".join([f"127.0.0.1:{await server.start([])}" for server in servers])
    printed = io.StringIO()

    def update():
        with Coordinator(addresses) as coordinator:
            output = Output(out=printed, err=printed)
            output.confirmed = True
            call_with_confirmation(output, partial(coordinator.policies.update, "nightly", paused=True))

    updating = asyncio.create_task(asyncio.to_thread(update))
    try:
        await is_called.wait()
        await servers[0].stop(0)
        await updating
    finally:
        await servers[1].stop(0)
    return printed.getvalue()


async def test_change_is_confirmed():
    printed = await update_policy_after_a_lost_response(RetentionNotConfirmed(loss="The policy is paused."))
    assert "Warning: The policy is paused." in printed


async def test_other_refusals_leave_the_outcome_unknown():
    with pytest.raises(FailedAfterChange, match="may have been applied"):
        await update_policy_after_a_lost_response(UnknownPolicy(policy="nightly"))
