"""A forwarded call that must not be repeated gets the answer of the leader, if the leader changes meanwhile."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from quiesce.errors import OutcomeUnknown
from quiesce.rpc.credentials import Credentials
from quiesce.text import clock_ms
from quiesce.v1.policies_pb2 import CreatePolicyRequest, Policy
from quiesce_coordinator.api.forwarding import LeaderForwarder
from quiesce_coordinator.cluster_state.leadership import LEASE_NAME, CoordinatorLease, Leadership

LEADER = "first:7100"


async def run_policy_during_takeover(successor_address: str, answer_s: float, *, is_silent: bool = False) -> Any:
    """Forward a call to a leader that answers after `answer_s`. Meanwhile, the follower learns of a new term.

    From then on, a silent leader answers no health checks.
    """
    leadership = Leadership(mock.Mock(), holder="follower", address="follower:7100", clock_ms=clock_ms)
    first_leader = CoordinatorLease(LEASE_NAME, "old process", LEADER, 1, 0)
    leadership._leader = first_leader  # noqa: SLF001

    async def refuse(_request: object, _context: object) -> None:
        raise leadership.build_not_leading_error()

    async def answer_health_check(*_arguments: object, **_options: object) -> None:
        if is_silent and leadership.has_successor(first_leader):
            await asyncio.sleep(answer_s)

    async def answer_late(*_arguments: object) -> Policy:
        leadership._leader = CoordinatorLease(LEASE_NAME, "new process", successor_address, 2, 0)  # noqa: SLF001
        await asyncio.sleep(answer_s)
        return Policy(paused=True)

    forwarder = LeaderForwarder(leadership, mock.Mock(), Credentials(ca="", token="", insecure=True, verify_host=False))
    context = mock.Mock(invocation_metadata=tuple, time_remaining=lambda: None, peer=lambda: "ipv4:127.0.0.1:1")
    with mock.patch.multiple(
        forwarder.connections, call=answer_late, send_unary=answer_health_check, get_connection=mock.Mock()
    ):
        return await forwarder.wrap_handler("/quiesce.v1.Policies/Create", refuse)(CreatePolicyRequest(), context)


async def test_forwarded_call_keeps_waiting_for_a_restarted_leader() -> None:
    assert (await run_policy_during_takeover(LEADER, answer_s=60)).paused


async def test_replaced_leader_that_is_alive_may_still_answer() -> None:
    assert (await run_policy_during_takeover("second:7100", answer_s=1)).paused


@pytest.mark.parametrize(
    ("is_silent", "cause"),
    [(True, "it has stopped responding"), (False, "it no longer leads")],
    ids=["suspended", "cut off from the nodes"],
)
async def test_replaced_leader_that_does_not_respond_is_abandoned(is_silent: bool, cause: str) -> None:
    with pytest.raises(OutcomeUnknown, match=cause):
        await run_policy_during_takeover("second:7100", answer_s=60, is_silent=is_silent)
