"""The leader's loop with a real child process, while proposals, the disk and the store fail."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import DamagedStore, DiskFull, IndexNotBuilt, OutcomeUnknown, QuiesceError, build_error_from_reason
from quiesce.internal.v1.peer_pb2 import BuildIndex
from quiesce_core.base.waiting import Notifier, run_until_first_completes
from quiesce_node.index_build import builder
from quiesce_node.store.engine import RECORDS
from tests.support.nodes.damages import read_first_row, set_row
from tests.support.nodes.entries import (
    Replica,
    alter,
    alter_in_steps,
    command,
    create,
    new_class,
    new_database,
    new_index,
)

pytestmark = pytest.mark.extended


class Leader(Replica):
    """A fake consensus and proposer. `fault` is called for each step with entries, before it is applied."""

    is_leader = True

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.fault: Callable[[], None] = lambda: None
        self.leader_changed = Notifier()
        self.damages: list[QuiesceError] = []

    async def propose(self, build_index: BuildIndex, **_: object) -> None:
        if build_index.keys:
            self.fault()
        self.apply_ok(command(build_index=build_index))

    async def build(self: Any) -> None:
        """Run the builder until it has nothing to do, and has removed its files."""
        directory = self.directory / "index-build"

        def is_idle() -> bool:
            return not directory.exists() and not self.state.store.state.list_index_builds()

        indexes = builder.IndexBuilder(
            self, self.state, self, directory, has_clients=lambda: True, on_damage=self.damages.append
        )
        await run_until_first_completes(indexes.run(), async_until(lambda: self.damages or is_idle(), 30))

    def get_failure(self, index: str) -> str:
        return self.state.store.state.databases["people"].indexes[index].build.failure


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Leader]:
    monkeypatch.setattr(builder, "ERROR_BACKOFF_S", 0.01)
    leader = Leader(tmp_path)
    leader.apply_ok(new_database(), alter(new_class("A")))
    leader.write(*(create("A", name=name, other=name, same="x") for name in "abc"))
    leader.apply_ok(alter_in_steps(new_index("A", "name")))
    yield leader
    leader.state.close()


async def test_failed_build_does_not_stop_the_next_one(leader: Leader) -> None:
    # Left over from a killed node.
    (leader.directory / "index-build" / "checkpoint").mkdir(parents=True)
    leader.apply_ok(alter_in_steps(new_index("A", "same"), new_index("A", "other")))
    await leader.build()
    assert leader.get_failure("A.same") == "DUPLICATE_KEY"
    assert len(leader.read_index("A.name")) == len(leader.read_index("A.other")) == 3


@pytest.mark.parametrize("stays_leader", [True, False])
async def test_lost_step_is_repeated(leader: Leader, stays_leader: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_step() -> None:
        leader.fault = lambda: None
        leader.is_leader = stays_leader
        asyncio.get_running_loop().call_later(0, setattr, leader, "is_leader", True)
        raise OutcomeUnknown(detail="no answer")

    # Neither case counts as a failed sort.
    monkeypatch.setattr(builder, "MAX_FAILED_SORTS", 1)
    leader.fault = lose_step
    await leader.build()
    assert len(leader.read_index("A.name")) == 3


async def test_build_that_keeps_filling_the_disk_fails(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_step() -> None:
        raise build_error_from_reason(DiskFull.reason, {})

    monkeypatch.setattr(builder, "MAX_FAILED_SORTS", 2)
    leader.fault = refuse_step
    await leader.build()
    assert leader.get_failure("A.name") == IndexNotBuilt.reason


async def test_damaged_leader_proposes_no_entries(leader: Leader) -> None:
    engine = leader.state.store.engine
    key, value = read_first_row(engine, RECORDS)
    set_row(RECORDS, key, value.replace(b'"a"', b'"z"'))(engine, batch := engine.create_batch())
    engine.write(batch)
    leader.fault = lambda: pytest.fail("the damage reaches the other replicas")
    await leader.build()
    assert isinstance(leader.damages[0], DamagedStore)
