"""A backup with several threads writes the same snapshot as a backup with one."""

from pathlib import Path
from random import Random

import pytest

from quiesce_core.repository import open_repository
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot


@pytest.mark.extended
def test_snapshots_do_not_depend_on_the_number_of_threads(tmp_path: Path) -> None:
    store = build_sample_store(pages=16)
    store.put(1, 3, 2, Random(1).randbytes(1000))
    for version, snapshot_id in enumerate(("full", "incremental"), 1):
        store.put(1, 3, 1, b"changed", version)
        manifest, counts = take_snapshot(store, tmp_path / "parallel", snapshot_id, cores=3)
        assert (manifest, counts) == take_snapshot(store, tmp_path / "serial", snapshot_id)
    assert verify_snapshot(open_repository(tmp_path / "parallel"), "incremental").totals.delta_pages == 1
