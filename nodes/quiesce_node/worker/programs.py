"""The entry points of the two worker processes that a backup uses.

`create_snapshot` uploads a checkpoint. `verify_checkpoint` only computes a checkpoint's content id, so that the
coordinator can compare replicas. `runner.py` starts both, and relays their reports to the coordinator.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from quiesce.errors import ChecksumMismatch
from quiesce.internal.v1.checkpoints_pb2 import (
    ComputeContentIdRequest,
    ContentIdProgress,
    SnapshotProgress,
    TakeSnapshotRequest,
)
from quiesce.text import clock_ms
from quiesce_core.base.paths import resolve_shared_repository, strip_profile
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.garbage import find_unreusable_objects, find_writer_start_ms
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.manifest import ManifestPosition, encode_manifest
from quiesce_node.store import CheckpointReader
from quiesce_node.worker.heartbeat import SnapshotReporter
from quiesce_node.worker.orders import enter_worker
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest
from quiesce_node.worker.walk import CheckpointWalk, SnapshotCounts, TallyMismatch, compute_content_id, select_databases


class CheckpointTask[Request](msgspec.Struct, frozen=True):
    """A worker's input: the coordinator's request, and the checkpoint that it refers to."""

    request: Request
    checkpoint: Path
    log_position: ManifestPosition
    node_id: int
    cluster_id: str
    # The daemon's version, which is recorded in the manifest.
    software: str

    @contextlib.contextmanager
    def name_node_in_mismatch(self) -> Iterator[None]:
        """Convert a TallyMismatch raised in the block into a ChecksumMismatch that identifies this node."""
        try:
            yield
        except TallyMismatch as mismatch:
            data_directory = self.checkpoint.absolute().parent.parent
            raise ChecksumMismatch(node_id=self.node_id, detail=mismatch, path=data_directory) from mismatch


def create_snapshot(task: CheckpointTask[TakeSnapshotRequest], parent: Parent[SnapshotProgress]) -> None:
    """Upload a checkpoint as a snapshot, reusing the data that the repository already contains.

    Progress is reported to the daemon (`parent`). The final report contains the draft manifest, which the coordinator
    publishes. The coordinator has already announced the job in the repository, so garbage collection does not delete
    the objects that this worker reuses.
    """
    request = task.request
    database_names = tuple(task.request.databases)
    started_ms = clock_ms()
    address = resolve_shared_repository(request.repository)
    hang_s = request.stall_ms / 1000 if request.stall_ms else None
    reporter = SnapshotReporter(parent, get_link(strip_profile(address)), hang_s)

    def report_progress(counts: SnapshotCounts) -> None:
        cache.drop_pages_if_due(counts.bytes_read)
        reporter.report_pages(counts)

    with enter_worker(task.checkpoint, parent) as (throttle, cache), reporter.send_heartbeats():
        repository = open_repository(
            address,
            expected=Protection.from_message(request.protection),
            has_waiting_clients=lambda: throttle.has_clients,
        )
        with _abort_writes_on_failure(repository), task.name_node_in_mismatch():
            source = CheckpointReader(task.checkpoint)
            reusable = find_reusable_content(
                repository,
                task.cluster_id,
                task.log_position,
                [database.name for database in select_databases(source.list_databases(), database_names)],
                parent.warn,
                find_unreusable_objects(repository),
                full=request.full,
                job_started_ms=find_writer_start_ms(repository.objects, [request.writer_id]),
                on_index_read=reporter.report_packs,
            )

            builder = SnapshotBuilder(
                source,
                repository,
                reusable,
                throttle,
                report_progress,
                throttle.choose_cores(),
                source.open_table_reader(),
            )
            parameters = SnapshotRequest(
                request.snapshot_id, task.cluster_id, task.node_id, task.log_position, database_names, task.software
            )
            manifest = builder.run(parameters, started_ms=started_ms)

    # Report the result only after the cleanup, because the daemon stops the worker as soon as it has the result.
    reporter.report_result(encode_manifest(msgspec.structs.replace(manifest, ended_ms=clock_ms())))


@contextlib.contextmanager
def _abort_writes_on_failure(repository: Repository) -> Iterator[None]:
    """If the block fails or the worker is stopped, remove the temporary files of unfinished uploads."""
    try:
        yield
    except BaseException:
        repository.objects.abort_writes()
        raise


def verify_checkpoint(task: CheckpointTask[ComputeContentIdRequest], parent: Parent[ContentIdProgress]) -> None:
    """Read all records in a checkpoint without uploading anything. The final report contains the content id."""

    def report_progress(counts: SnapshotCounts) -> None:
        cache.drop_pages_if_due(counts.bytes_read)
        if parent.is_progress_due():
            parent.report(_build_content_id_progress(counts))

    with enter_worker(task.checkpoint, parent) as (throttle, cache), task.name_node_in_mismatch():
        source = CheckpointReader(task.checkpoint)
        walk = CheckpointWalk(source, None, throttle, report_progress)
        walk.counts.diverged = source.has_diverged(task.node_id)
        content_id = compute_content_id(walk, task.log_position, tuple(task.request.databases))
    parent.report(_build_content_id_progress(walk.counts, content_id))


def _build_content_id_progress(counts: SnapshotCounts, content_id: str = "") -> ContentIdProgress:
    return ContentIdProgress(
        pages_total=counts.pages_total,
        pages_done=counts.pages_done,
        bytes_read=counts.bytes_read,
        records=counts.records,
        content_id=content_id,
        checksum=counts.checksum,
        definitions_digest=counts.definitions_digest,
        diverged=counts.diverged,
    )
