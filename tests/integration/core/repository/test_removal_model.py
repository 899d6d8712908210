"""Random interleavings of writers, removers, collectors and readers, which can crash or pause at any step.

Every listed snapshot stays intact, pinned snapshots and the last snapshot of each policy survive, and all garbage
is eventually removed.
"""

import shutil
from collections.abc import Callable

import pytest

from tests.support.repository.fixtures import build_long_param
from tests.support.repository.stepped_world import SteppedRepository, is_slow
from tests.support.sampling import EXHAUSTIVE

SEEDS = range(1_000 if EXHAUSTIVE else 4)


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("no_power_is_lost")
@pytest.mark.parametrize(
    "storage_kind", ["directory", build_long_param("bucket"), build_long_param("encrypted bucket")]
)
def test_protected_snapshots_survive_and_garbage_is_removed(make_address: Callable[[], str]) -> None:
    seeds = SEEDS[:1] if is_slow(make_address) and not EXHAUSTIVE else SEEDS
    deltas = 0
    for seed in seeds:
        address = make_address()
        try:
            world = SteppedRepository(address, seed)
            for _ in range(60):
                world.happen()
            world.end()
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
        deltas += len(world.seen_with_deltas)
        shutil.rmtree(address, ignore_errors=True)
    assert deltas >= len(seeds) // 4, "the races must also cover packs that contain delta bases"
