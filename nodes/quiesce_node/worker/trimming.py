"""Reduces the checkpoint of a state transfer to ordinary files that its receiver needs.

Only RocksDB knows which tables a checkpoint uses. Opening the checkpoint holds the interpreter lock, so a worker
process does it.
"""

from contextlib import closing
from pathlib import Path

from msgspec import Struct

from quiesce.errors import DamagedStore, build_disk_error
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.daemon.children import START_TIMEOUT_S, URGENT_NICE
from quiesce_node.store.engine import Engine
from quiesce_node.store.metadata import load_state
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import WorkerProgram, run_worker

TRIMMER = WorkerProgram("checkpoint trimmer", "quiesce_node.worker.trimming:trim_files", bool, nice=URGENT_NICE)


class TrimTask(Struct, frozen=True):
    """A checkpoint, and the log index at which it was taken."""

    checkpoint: Path
    index: int


async def trim_checkpoint(node_id: int, checkpoint: Path, index: int) -> None:
    """Replace the linked write-ahead log with an ordinary file, and remove the obsolete and the unfinished tables.

    Raises:
        DamagedStore: the checkpoint cannot be opened, or does not contain the state at the log index `index`.
        SnapshotWorkerFailed, DiskFailed: the work could not be completed.
    """
    await run_worker(
        TRIMMER,
        TrimTask(checkpoint, index),
        node_id=node_id,
        choose_order=lambda: WorkerOrder(0, has_clients=False),
        silence_s=START_TIMEOUT_S,
    )


def trim_files(task: TrimTask, parent: Parent[bool]) -> None:
    """Run the worker process of `trim_checkpoint`."""
    # Opening the checkpoint trims its write-ahead log.
    with closing(Engine(task.checkpoint, read_only=True, strict_wal=True)) as engine:
        index, _ = load_state(engine).applied
        live_names = engine.list_table_names()
    # If the sender's disk has lost the end of a write-ahead log, the files form an intact but older store.
    if index != task.index:
        raise DamagedStore(path=task.checkpoint, detail=f"it ends at log entry {index} instead of {task.index}")
    try:
        for path in task.checkpoint.glob("*.sst"):
            if path.name not in live_names:
                path.unlink()
    except OSError as error:
        raise build_disk_error("removing", task.checkpoint, error) from error
    parent.report(True)
