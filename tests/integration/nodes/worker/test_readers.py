"""A backup with several reader processes writes the same snapshot as a backup with one."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from quiesce_core.repository import open_repository
from quiesce_node.worker.walk import PAGES_PER_READER
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.mark.extended
def test_snapshots_do_not_depend_on_the_number_of_readers(tmp_path: Path) -> None:
    store = build_sample_store(pages=PAGES_PER_READER)
    store.put(1, 3, 2, Random(1).randbytes(1000))
    for version, snapshot_id in enumerate(("full", "incremental"), 1):
        store.put(1, 3, 1, b"changed", version)
        store.pages_read.clear()
        manifest, counts = take_snapshot(store, tmp_path / "parallel", snapshot_id, cores=3)
        assert store.pages_read == [], "only the readers read"
        assert (manifest, counts) == take_snapshot(store, tmp_path / "serial", snapshot_id)
    assert verify_snapshot(open_repository(tmp_path / "parallel"), "incremental").totals.delta_pages == 1
