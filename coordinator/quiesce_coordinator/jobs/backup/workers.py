"""Follows the workers of a backup: the one that uploads the pages, and those that verify the other replicas."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Sequence

from quiesce import reasons
from quiesce.errors import QuiesceError, RepositoryUnreachable
from quiesce.internal.v1.checkpoints_pb2 import (
    ComputeContentIdRequest,
    RecordVerificationRequest,
    SnapshotProgress,
    TakeSnapshotRequest,
)
from quiesce.limits import MESSAGE_BYTES
from quiesce.text import format_node_ids, format_size
from quiesce.v1.jobs_pb2 import StepProgress
from quiesce_coordinator.jobs.backup.cluster import ReplicaVerification
from quiesce_coordinator.jobs.backup.replicas import ReplicaContentId, compare_replicas
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle, decode_draft
from quiesce_core.server.daemon_client import DaemonAdmin


async def upload_pages(
    runner: JobRunner, nodes: DaemonAdmin, repository: RepositoryHandle, writer_id: str, stall_s: float
) -> tuple[bytes, ReplicaContentId]:
    """Have the replica upload its checkpoint. Return the draft of the manifest, and the digests of its content."""
    backup = runner.job.backup
    request = TakeSnapshotRequest(
        epoch=backup.epoch,
        snapshot_id=runner.job.snapshot_id,
        repository=repository.address_with_profile,
        protection=repository.expected_protection.to_message(),
        databases=backup.request.databases,
        rate_limit=backup.request.rate_limit,
        max_response_bytes=MESSAGE_BYTES,
        full=backup.request.full,
        writer_id=writer_id,
        stall_ms=round(stall_s * 1000),
    )
    draft = b""
    progress = SnapshotProgress()
    was_overdue = False
    responses = nodes.take_snapshot(backup.node_id, request, idle_s=stall_s)
    async with contextlib.aclosing(responses):  # type: ignore[type-var]
        async for response in responses:
            wait = copy.deepcopy(response.repository_wait)
            runner.report_repository_wait(wait if response.HasField("repository_wait") else None)
            # Look twice, because every request seems overdue after the worker was suspended.
            if wait.is_overdue and was_overdue:
                detail = f"node {backup.node_id} is {wait.operation}: {wait.problem}"
                raise RepositoryUnreachable(repository=repository.location, detail=detail)
            was_overdue = wait.is_overdue
            draft = response.manifest_draft
            response.ClearField("manifest_draft")
            response.ClearField("repository_wait")
            # A worker that repeats the same counters is stuck or waits, so only a change counts as progress.
            if response != progress:
                runner.report_progress()
                runner.publish_progress(_build_counters(response))
            progress = response
    if not draft:
        raise reasons.snapshot_worker_failed(node_id=backup.node_id, detail="it ended without a result")
    manifest = decode_draft(draft)
    backup.data_bytes = manifest.totals.bytes_raw
    backup.uploaded_bytes = manifest.totals.bytes_uploaded
    backup.reread_reason = manifest.reread_reason
    if backup.reread_reason:
        runner.add_event(
            f"node {backup.node_id} read all records again, because the base or a page stamp was wrong: "
            f"{backup.reread_reason}"
        )
    runner.add_event(
        f"all pages are in the repository: {progress.pages_done:,} pages, {progress.records:,} records, "
        f"{format_size(progress.bytes_read)} read, {format_size(progress.bytes_uploaded)} uploaded, "
        f"{format_size(progress.bytes_downloaded)} downloaded"
    )
    return draft, ReplicaContentId(
        backup.node_id,
        manifest.content_id,
        checksum=manifest.records_checksum,
        definitions_digest=progress.definitions_digest,
    )


def _build_counters(progress: SnapshotProgress) -> StepProgress | None:
    if progress.pages_total:
        return StepProgress(
            done=progress.pages_done, total=progress.pages_total, unit="pages", uploaded_bytes=progress.bytes_uploaded
        )
    if progress.packs_total:
        return StepProgress(done=progress.packs_done, total=progress.packs_total, unit="packs")
    return None


async def confirm_with_replicas(
    runner: JobRunner,
    nodes: DaemonAdmin,
    snapshot: ReplicaContentId,
    voters: Sequence[int],
    *,
    index: int,
    stall_s: float,
    upload_s: float,
) -> tuple[QuiesceError | None, dict[int, str]]:
    """Compare a snapshot with the other voters. Return why it must not be published, and the content ids by node."""
    backup = runner.job.backup
    verification = ReplicaVerification(
        nodes,
        # A node with damaged records may have the right checksums. It must not count as a confirmation.
        [node for node in voters if node != backup.node_id and node not in backup.diverged_nodes],
        ComputeContentIdRequest(
            epoch=backup.epoch, databases=backup.request.databases, rate_limit=backup.request.rate_limit
        ),
        # Give up on slow nodes before the step gives up the whole snapshot.
        stall_s=stall_s / 2,
        on_progress=runner.report_progress,
    )
    # Another replica must not delay the backup for ever. It gets twice as much time as the snapshot took.
    others = await verification.collect_results(snapshot, max(stall_s / 2, 2 * upload_s))
    comparison = compare_replicas(snapshot, others)
    already_diverged = {replica.node_id for replica in others if replica.was_diverged}
    diverged = sorted(set(comparison.diverged) - already_diverged)
    cleared = sorted(already_diverged.intersection(comparison.agreeing))
    notes = await _record_verification(nodes, index, diverged, cleared) if diverged or cleared else []
    backup.diverged_nodes[:] = sorted({*backup.diverged_nodes, *comparison.diverged})
    backup.confirmed_nodes[:] = comparison.agreeing
    for note in (*comparison.notes, *notes):
        runner.add_event(note)
    content_ids = sorted((replica.node_id, replica.content_id) for replica in (snapshot, *others) if replica.content_id)
    return comparison.refusal, dict(content_ids)


async def _record_verification(nodes: DaemonAdmin, index: int, diverged: list[int], cleared: list[int]) -> list[str]:
    """Take newly diverged replicas out of service, and return those that agree again. Return notes for the job."""
    try:
        await nodes.record_verification(
            RecordVerificationRequest(index=index, diverged_nodes=diverged, cleared_nodes=cleared)
        )
    except QuiesceError as error:
        # A good snapshot must not be lost for this. The next backup tries again.
        return [f"the serving state of {format_node_ids({*diverged, *cleared})} is unchanged: {error.message()}"]
    return [
        *(f"node {node} stops serving reads" for node in diverged),
        *(f"node {node} serves again: all its records equal those of the majority" for node in cleared),
    ]
