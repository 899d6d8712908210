import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from quiesce_node.store.engine import META, RECORDS
from tests.robustness.simulation.disk import PowerLoss, SimulatedDisk
from tests.robustness.simulation.engine import SimulatedEngine
from tests.robustness.simulation.files import SimulatedFileSystem
from tests.robustness.simulation.simulator import simulate
from tests.support.sampling import EXHAUSTIVE, sample

ROOT = Path("/disk")
SEEDS = range(1, 201 if EXHAUSTIVE else 26)


@pytest.fixture
def counts() -> Counter[str]:
    total: Counter[str] = Counter()
    for seed in SEEDS:
        result = simulate(seed, 3000)
        assert result.broken is None, f"seed {seed}: {result.broken}"
        total += result.counts
    return total


@pytest.mark.long
def test_runs_reach_every_coverage_target(counts):
    assert counts["crashes"] > len(SEEDS)
    assert counts["terms"] > len(SEEDS)
    assert counts["writes"] > 10 * len(SEEDS)
    assert counts["reads"] > 5 * len(SEEDS)
    # Each change of the product changes what a seed does, so a rare event may need further seeds.
    spare_seeds = list(range(SEEDS.stop, SEEDS.stop + 100))
    for rare in (
        "second tries",
        "unknown",
        "refusals",
        "partitions",
        "disk errors",
        "checkpoints",
        "installs",
        "repairs",
        "logs rewritten",
        "trims",
        "above the budget",
        "throttled",
        "indexes built",
        "indexes not built",
        "reads on learners",
        "reads with five voters",
        "deposed leaders",
    ):
        while not counts[rare] and spare_seeds:
            counts += simulate(spare_seeds.pop(0), 3000).counts
        assert counts[rare] > 0, f"no {rare} in {counts}"


def test_one_seed_keeps_the_invariants() -> None:
    assert simulate(0, 3000).broken is None


def trace(seed: int, hash_seed: int, project_root: Path) -> str:
    options = ["--seed", str(seed), "--count", "1", "--steps", "1500", "--trace"]
    command = [sys.executable, "-m", "tests.robustness", "simulation", *options]
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": str(project_root)}
    done = subprocess.run(command, cwd=project_root, env=environment, capture_output=True, text=True, check=True)
    return done.stdout.partition("\nAfter ")[0]


@pytest.mark.long
def test_seed_is_deterministic_across_hash_seeds(project_root):
    for seed in sample((7, 26), one_in=2):
        first = trace(seed, 1, project_root)
        assert len(first.splitlines()) > 500
        assert trace(seed, 2, project_root) == first


# --- the simulated disk, whose model of data loss the simulation relies on


def disk(seed: int = 0) -> SimulatedDisk:
    return SimulatedDisk(ROOT, random.Random(seed))


def write_file(one: SimulatedDisk, name: str, data: bytes, *, sync: bool) -> Path:
    path = ROOT / name
    descriptor = one.create(path)
    one.write(descriptor, data, path)
    if sync:
        one.sync(descriptor, path)
    return path


def test_a_synced_file_loses_its_name_unless_its_directory_is_synced():
    found = set()
    for seed in range(50):
        one = disk(seed)
        path = write_file(one, "a", b"x" * 10, sync=True)
        one.crash(power=True)
        found.add(path in one.names)
    assert found == {True, False}
    one = disk()
    path = write_file(one, "a", b"x" * 10, sync=True)
    one.sync_directory(ROOT)
    one.crash(power=True)
    assert one.read(path) == b"x" * 10


def test_unsynced_data_is_lost_kept_or_torn():
    outcomes = set()
    for seed in range(300):
        one = disk(seed)
        path = write_file(one, "a", b"a" * 100, sync=True)
        one.sync_directory(ROOT)
        one.write(one.open(path), b"b" * 1000, path)
        one.crash(power=True)
        data = one.read(path)
        assert data[:100] == b"a" * 100
        rest = data[100:]
        outcomes.add("torn" if b"\0" in rest else "short" if 0 < len(rest) < 1000 else len(rest))
    assert outcomes == {"torn", "short", 0, 1000}


def test_a_killed_process_loses_nothing():
    one = disk()
    path = write_file(one, "a", b"x", sync=False)
    one.crash(power=False)
    assert one.read(path) == b"x"


def test_directory_changes_survive_in_order():
    for seed in range(100):
        one = disk(seed)
        for name in "abc":
            write_file(one, name, b"", sync=True)
        one.sync_directory(ROOT)
        for name in "abc":
            one.remove(ROOT / name)
        one.crash(power=True)
        left = "".join(sorted(path.name for path in one.names if path != ROOT))
        assert "abc".endswith(left)


def test_power_loss_hits_the_chosen_operation():
    one = disk()
    one.power = 1
    descriptor = one.create(ROOT / "a")
    with pytest.raises(PowerLoss):
        one.write(descriptor, b"x", ROOT / "a")


def put(engine: SimulatedEngine, key: bytes, value: bytes) -> None:
    batch = engine.create_batch()
    for family in (RECORDS, META):
        engine.select_column_family(batch, family)
        batch[key] = value
    engine.write(batch)


def test_store_keeps_a_prefix_of_atomic_writes():
    found = set()
    for seed in range(100):
        one = disk(seed)
        files = SimulatedFileSystem(one)
        engine = files.open_engine(ROOT / "store")
        one.sync_directory(ROOT)
        for number in range(5):
            put(engine, bytes((number,)), b"v")
            if number == 1:
                engine.sync()
        one.crash(power=True)
        again = files.open_engine(ROOT / "store")
        keys = [[key for key, _ in again.scan(family, b"", b"\xff")] for family in (RECORDS, META)]
        assert keys[0] == keys[1] == [bytes((number,)) for number in range(len(keys[0]))]
        found.add(len(keys[0]))
    assert found == {2, 3, 4, 5}


def test_delete_range_keeps_later_puts_of_the_batch():
    engine = SimulatedFileSystem(disk()).open_engine(ROOT / "store")
    for key in (b"a", b"b", b"c"):
        put(engine, key, b"1")
    batch = engine.create_batch()
    engine.delete_range(batch, RECORDS, b"a", b"c")
    engine.select_column_family(batch, RECORDS)
    batch[b"b"] = b"2"
    engine.write(batch)
    assert dict(engine.scan(RECORDS, b"", b"\xff")) == {b"b": b"2", b"c": b"1"}
