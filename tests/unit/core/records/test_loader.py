"""The bulk loader against the leader's real pacer, in virtual time."""

import asyncio
import contextlib
from random import Random
from typing import cast

import pytest

from quiesce.client import AsyncClient
from quiesce.errors import UserThrottled
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.records import loader
from quiesce_node.serving.pacing import ProposalPacer
from tests.support.virtual_time import in_virtual_time

BATCHES = 200
# The default timeout of `quiesce import`.
TIMEOUT_S = 30.0


class SlowCluster:
    """Applies one write at a time, each in about `apply_s` seconds. As the client does, `write` repeats a refusal."""

    def __init__(self, apply_s: float) -> None:
        self._apply_s = apply_s
        self._apply_seconds = {"": 0.0}
        self._pacer = ProposalPacer(self._apply_seconds)
        self._applier = asyncio.Lock()
        self._random = Random(1)

    @property
    def raw(self) -> SlowCluster:
        return self

    async def write(self, _database: str, _operations: object) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with contextlib.suppress(UserThrottled):
                    return await self._pacer.propose("", self._apply, size=1, timeout_s=TIMEOUT_S, alone=False)
                await asyncio.sleep(self._random.uniform(0.5, 0.75))

    async def _apply(self, _timeout_s: float) -> None:
        async with self._applier:
            work_s = self._apply_s * self._random.uniform(0.5, 1.5)
            await asyncio.sleep(work_s)
            self._apply_seconds[""] += work_s


@pytest.mark.parametrize("apply_s", [0.1, 1.0, 2.0, 4.0])
@in_virtual_time
async def test_no_batch_starves_on_a_slow_cluster(apply_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader, "BATCH_RECORDS", 1)
    records = [(1, position, 1, RecordKind.ValueType(1), b"{}") for position in range(BATCHES)]
    counts: list[int] = []
    await loader.load_records(cast("AsyncClient", SlowCluster(apply_s)), "db", records, counts.append, ordered=False)
    assert counts[-1] == BATCHES
