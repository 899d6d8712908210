"""The leader divides the applier's time fairly among users. These tests run in virtual time."""

import asyncio
import contextlib
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.errors import DeadlineExceeded, UserThrottled
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.limits import APPLY_DELAY_S, MEBIBYTE
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_node.serving.pacing import ProposalPacer
from tests.support.nodes.unguarded import build_proposer
from tests.support.virtual_time import in_virtual_time


class SlowApply:
    """Applies one proposal at a time, also if its caller has left."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.pacer = ProposalPacer(self.seconds)
        self.proposed = 0
        self._thread = asyncio.Lock()

    async def apply(self, user: str, seconds: float) -> None:
        async with self._thread:
            await asyncio.sleep(seconds)
            self.seconds[user] += seconds

    async def call(
        self, user: str, seconds: float, *, timeout_s: float = 10, size: int = 1, alone: bool = False
    ) -> float:
        """Make one call, and return its duration."""

        async def propose(_: float) -> None:
            self.proposed += 1
            await asyncio.shield(self.apply(user, seconds))

        started_s = asyncio.get_running_loop().time()
        await self.pacer.propose(user, propose, size=size, timeout_s=timeout_s, alone=alone)
        return asyncio.get_running_loop().time() - started_s

    async def flood(self, user: str, seconds: float, callers: int, duration_s: float) -> None:
        async def call_forever() -> None:
            while True:
                with contextlib.suppress(UserThrottled):
                    await self.call(user, seconds)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await asyncio.gather(*(call_forever() for _ in range(callers)))

    async def work_lightly(self, count: int) -> list[float]:
        durations = []
        for _ in range(count):
            durations.append(await self.call("other", 0.001))
            await asyncio.sleep(0.5)
        return durations

    def read_metric(self, name: str, user: str) -> float:
        samples = (sample for family in self.pacer.build_metrics() for sample in family.samples)
        return next(sample.value for sample in samples if (sample.name, sample.labels) == (name, {"user": user}))


@in_virtual_time
async def test_single_user_is_not_delayed() -> None:
    apply = SlowApply()
    await apply.flood("importer", 0.1, callers=8, duration_s=60)
    assert apply.seconds["importer"] > 59
    assert apply.read_metric("quiesce_apply_delay_seconds_total", "importer") == 0


@pytest.mark.parametrize("flooders", [["a"], ["a", "b", "c"]])
@in_virtual_time
async def test_flooding_users_get_half_of_the_apply_together(flooders: list[str]) -> None:
    apply = SlowApply()
    floods = (apply.flood(user, 0.8, callers=2, duration_s=200) for user in flooders)
    durations, *_ = await asyncio.gather(apply.work_lightly(200), *floods)
    assert 60 < sum(apply.seconds[user] for user in flooders) < 125
    assert max(durations[20:]) <= 0.81 * len(flooders)
    assert apply.read_metric("quiesce_apply_delay_seconds_total", "a") > 0
    assert apply.read_metric("quiesce_apply_delay_seconds_total", "other") == 0


@in_virtual_time
async def test_many_small_writes_keep_their_share() -> None:
    apply = SlowApply()
    await asyncio.gather(apply.work_lightly(10), apply.flood("busy", 0.01, callers=20, duration_s=6))
    # Half of the 6 s, plus a burst of up to 0.5 s.
    assert 2.9 < apply.seconds["busy"] < 3.6


@in_virtual_time
async def test_single_user_is_delayed_if_the_apply_is_behind() -> None:
    apply = SlowApply()
    # The applier is considered behind once an outcome takes more than 2 s.
    await apply.call("user", 3)
    assert await apply.call("user", 0) > 2
    await asyncio.sleep(20)
    assert await apply.call("user", 0) == 0


@in_virtual_time
async def test_delay_debt_and_waiting_bytes_are_bounded() -> None:
    apply = SlowApply()
    clock = asyncio.get_running_loop().time
    await apply.call("user", 500)
    # 16 MiB is the limit for one user's delayed proposals, so the next call is refused immediately.
    waiting = asyncio.create_task(apply.call("user", 0, size=16 * MEBIBYTE))
    await asyncio.sleep(0)
    with pytest.raises(UserThrottled):
        await apply.call("user", 0)
    assert clock() == 500
    with pytest.raises(UserThrottled):
        await waiting
    assert clock() == 500 + APPLY_DELAY_S
    assert (apply.proposed, apply.read_metric("quiesce_apply_refusals_total", "user")) == (1, 2)
    assert await apply.call("user", 0) < APPLY_DELAY_S


@in_virtual_time
async def test_schema_change_holds_the_turn_after_its_caller_has_left() -> None:
    apply = SlowApply()
    with pytest.raises(DeadlineExceeded):
        await apply.call("user", 30, timeout_s=0.01, alone=True)
    await asyncio.sleep(15)
    with pytest.raises(UserThrottled):
        await apply.call("user", 30, alone=True)
    await asyncio.sleep(11)
    with pytest.raises(UserThrottled):
        await apply.call("user", 30, alone=True)
    assert apply.proposed == 1


@in_virtual_time
async def test_control_commands_and_coordinators_never_wait() -> None:
    apply = SlowApply()
    headers = list[Command]()

    class Log:
        async def propose(self, command: Command, **_: object) -> Outcome:
            await apply.apply("", 60 if command.HasField("alter_schema") else 0)
            return Outcome()

        async def propose_writes(self, _: object, header: Command, **__: object) -> list[Outcome]:
            headers.append(header)
            return [Outcome()]

        def now_ms(self) -> int:
            return 1

    log: Any = Log()
    proposals = build_proposer(log, log, ClusterLevel, apply_seconds=apply.seconds, compute_work_limit=lambda _: 7)
    await proposals.propose_writes([b""], timeout_s=1)
    await proposals.propose(timeout_s=100, alter_schema={"database": "people"})
    with pytest.raises(UserThrottled):
        await proposals.propose_writes([b""], timeout_s=1)
    with pytest.raises(UserThrottled):
        await proposals.propose_writes([b""], timeout_s=1, may_use_reserve=True)
    await proposals.propose(timeout_s=1, acquire_lease={})
    await proposals.propose_writes([b""], timeout_s=1, is_control=True)
    assert [header.work_limit for header in headers] == [7, 0]


@pytest.mark.parametrize(
    "kind",
    ["create_database", "alter_schema", "drop_database", "publish_database", "set_key_owners", "publish_recovered"],
)
@in_virtual_time
async def test_commands_without_a_budget_go_one_at_a_time(kind: str) -> None:
    started_s: list[float] = []

    async def propose(*_: object, **__: object) -> Outcome:
        started_s.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1)
        return Outcome()

    log: Any = SimpleNamespace(propose=propose, now_ms=lambda: 1)
    proposals = build_proposer(log, log, ClusterLevel)
    command = dict[str, Any]({kind: {}})
    await asyncio.gather(*(proposals.propose(timeout_s=10, **command) for _ in range(3)))
    assert started_s == [0, 1, 2]
