"""nodes/quiesce_node/worker/readers.py: several processes give the same results and errors as one."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from quiesce import reasons
from quiesce.errors import DamagedStore
from quiesce_core.repository import open_repository
from quiesce_node.worker.deltas import VersionReused
from quiesce_node.worker.readers import ReaderDied, ReaderPool
from quiesce_node.worker.walk import PAGES_PER_READER
from tests.support.children import is_dead
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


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


def test_tasks_and_results_may_be_larger_than_the_socket() -> None:
    tasks = [bytes([number]) * (1 << 20) for number in range(6)]
    with closing(ReaderPool(lambda task: iter((task, os.getpid())), 2)) as readers:
        submitted = [readers.submit(task) for task in tasks]
        echoes, pids = zip(*map(tuple, submitted), strict=True)
    assert list(echoes) == tasks
    assert [is_dead(pid) for pid in set(pids)] == [True, True]


@pytest.mark.parametrize(
    "error",
    [
        DamagedStore(path="records", detail="bad block"),
        reasons.snapshot_unreadable(object="delta", detail="it differs"),
        VersionReused("page 3"),
    ],
)
def test_error_of_a_reader_arrives_as_itself(error: Exception) -> None:
    with closing(ReaderPool(Mock(side_effect=error), 1)) as readers, pytest.raises(type(error)) as caught:
        list(readers.submit(0))
    assert str(caught.value) == str(error)


def test_death_of_a_reader_is_not_the_end_of_a_page() -> None:
    def read_and_die(task: int) -> Iterator[int]:
        yield task
        os.kill(os.getpid(), signal.SIGKILL)

    with closing(ReaderPool(read_and_die, 1)) as readers:
        for task in range(2):
            with pytest.raises(ReaderDied):
                list(readers.submit(task))


def test_worker_reads_by_itself_if_it_cannot_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fork", Mock(side_effect=BlockingIOError))
    with closing(ReaderPool(iter, 2)) as readers:
        assert list(readers.submit("ab")) == ["a", "b"]
