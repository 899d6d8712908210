"""The child process of an index build: computes and sorts the index entries for the records in a checkpoint.

It reports them to `IndexBuilder` as steps, which are `BuildIndex` commands that the leader proposes to the Raft log.
"""

from collections.abc import Generator
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile

from quiesce.date_keys import count_key_forms
from quiesce.errors import DuplicateKey, InvalidDocument
from quiesce.indexing import plan_index
from quiesce.internal.v1.peer_pb2 import BuildIndex, Failure
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce_core._native import segment_rows
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.store import keys
from quiesce_node.store.checkpoint_reader import SnapshotReader
from quiesce_node.store.engine import Engine
from quiesce_node.store.index_entries import check_key_work
from quiesce_node.store.index_sort import BATCH_BYTES, IndexMerger, IndexSorter
from quiesce_node.store.metadata import load_state


def report_build_steps(task: Path, parent: Parent[BuildIndex]) -> None:
    """Run the child process: report the steps of every pending index build in the checkpoint directory `task`."""
    engine = Engine(task, read_only=True, strict_wal=True)
    acknowledgements = parent.iter_orders(bool)
    reader = SnapshotReader(engine)
    for schema, definition in load_state(engine).list_index_builds():
        for step in iter_build_steps(reader, schema, definition, task.parent):
            if step.keys or step.WhichOneof("end") or parent.is_progress_due():
                parent.report(step)
                # Wait for the acknowledgement, so that steps do not pile up in the daemon's memory.
                next(acknowledgements)


def iter_build_steps(
    reader: SnapshotReader,
    schema: CompiledSchema,
    definition: IndexDefinition,
    directory: Path,
    step_bytes: int = BATCH_BYTES,
) -> Generator[BuildIndex]:
    """Yield the `BuildIndex` steps that build one index from the records in a checkpoint.

    While the records are being read, the steps only report progress. The following steps carry the sorted entries,
    about `step_bytes` each. The last step marks the build as complete, or as failed if a record cannot be indexed.

    Raises:
        DamagedStore, DiskFailed, OSError: the store cannot be read, or the sort file in `directory` cannot be written.
    """
    index = plan_index(schema.id, definition)
    # The replicas look up all forms of each key, and other commands wait meanwhile.
    step_bytes = max(step_bytes // count_key_forms(index, schema), 1)
    record_count = 0
    entry_count = 0
    build_step = partial(BuildIndex, database_id=schema.id, index_id=index.id)
    try:
        with NamedTemporaryFile(dir=directory) as sort_file:
            sorter = IndexSorter(Path(sort_file.name))
            for cluster in sorted(schema.list_cluster_ids(definition.class_name)):
                key_prefix = keys.CLUSTER.pack(schema.id, cluster)
                for page, raw, count in reader.iter_verified_segments(schema.id, cluster):
                    if index.list_fields:
                        # Each list item yields a key, so a record may have more keys than a write is allowed to.
                        check_key_work(schema, index, segment_rows(key_prefix, page, raw))
                    sorter.add_segment(index, key_prefix, page, raw)
                    record_count += count
                    yield build_step(records_read=record_count)

            for batch in IndexMerger(sorter.finish()).iter_batches(index, step_bytes):
                entry_count += len(batch)
                yield build_step(
                    records_read=record_count, entries_added=entry_count, keys=list(batch), values=list(batch.values())
                )
    except (DuplicateKey, InvalidDocument) as error:
        yield build_step(failure=Failure(reason=error.reason, fields=error.fields))
    else:
        yield build_step(complete=True)
