"""The snapshot step of a backup: one replica uploads its checkpoint, and the other replicas verify the result.

The work runs in worker processes on the nodes. The coordinator only receives their progress and results, never records.
"""

import contextlib
import copy
from collections.abc import AsyncIterator, Callable, Sequence

from quiesce.errors import QuiesceError, RepositoryUnreachable, SnapshotWorkerFailed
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
    runner: JobRunner,
    nodes: DaemonAdmin,
    repository: RepositoryHandle,
    writer_id: str,
    log_index: int,
    stall_s: float,
    on_report: Callable[[SnapshotProgress], None],
) -> tuple[bytes, ReplicaContentId]:
    """Have the chosen replica upload its checkpoint to the repository, and record the statistics in the job.

    `writer_id` identifies the registration that protects the uploaded packs. `log_index` is the checkpoint's position,
    which the replica may not have reached yet. `stall_s` is the idle timeout. `on_report` receives each report of the
    replica's worker.

    Returns:
        The encoded draft manifest, and the digests to compare with the other replicas.
    """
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
        log_index=log_index,
        stall_ms=round(stall_s * 1000),
    )
    responses = nodes.take_snapshot(backup.node_id, request, idle_s=stall_s)
    draft, progress = await _follow_upload(runner, responses, repository.location, on_report)

    manifest = decode_draft(draft)
    backup.data_bytes = manifest.totals.bytes_raw
    backup.uploaded_bytes = manifest.totals.bytes_uploaded
    backup.reread_reason = manifest.reread_reason
    # An incremental backup skips unchanged pages, relying on the previous snapshot and on page stamps (the log index of
    # each page's last write). If the checksums then do not match, the worker falls back to reading everything.
    if backup.reread_reason:
        runner.add_event(
            f"node {backup.node_id} read all records again, because the first pass did not match its checksums: "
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
        provenance=progress.provenance,
    )


async def _follow_upload(
    runner: JobRunner,
    responses: AsyncIterator[SnapshotProgress],
    repository_location: str,
    on_report: Callable[[SnapshotProgress], None],
) -> tuple[bytes, SnapshotProgress]:
    """Relay a snapshot worker's progress to the job until it finishes. Return the draft manifest and final counters.

    Raises:
        RepositoryUnreachable: one of the worker's repository requests is overdue.
        SnapshotWorkerFailed: the stream closed without a draft.
    """
    node_id = runner.job.backup.node_id
    draft = b""
    progress = SnapshotProgress()
    was_overdue = False
    async with contextlib.aclosing(responses):  # type: ignore[type-var]
        async for response in responses:
            wait = copy.deepcopy(response.repository_wait)
            if wait.problem:
                # The problem may be on this node alone, so the operator must learn which machine to check.
                wait.problem = f"node {node_id} reports: {wait.problem}"
            runner.report_repository_wait(wait if response.HasField("repository_wait") else None)
            # Require two reports in a row, because every request looks overdue right after the worker was suspended.
            if wait.is_overdue and was_overdue:
                detail = f"node {node_id} is {wait.operation}: {response.repository_wait.problem}"
                raise RepositoryUnreachable(repository=repository_location, detail=detail)
            was_overdue = wait.is_overdue

            if not response.entries_behind:
                on_report(response)
            draft = response.manifest_draft
            # A stuck or waiting worker keeps reporting, so only a change in the counters is treated as progress.
            for name in ("manifest_draft", "repository_wait", "drained", "maintenance_lease"):
                response.ClearField(name)
            if response.entries_behind and not progress.entries_behind:
                runner.add_event(f"node {node_id} has to apply {response.entries_behind:,} more log entries first")
            if response != progress:
                runner.report_progress()
                runner.publish_progress(_build_counters(response))
            progress = response

    if not draft:
        raise SnapshotWorkerFailed(node_id=node_id, detail="it exited without a result")
    return draft, progress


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
    voter_count: int,
    index: int,
    stall_s: float,
    upload_s: float,
) -> tuple[QuiesceError | None, dict[int, str]]:
    """Compare an uploaded snapshot with the other voters, and record the outcome in the job and in the cluster.

    Replicas that differ from the majority stop serving reads, and diverged replicas that match again return to service.
    `voters` are the healthy voters, whereas `voter_count` includes the others.
    `index` is the snapshot's log index, `stall_s` the step's idle timeout, and `upload_s` the duration of the upload.

    Returns:
        The error that forbids publishing the snapshot (None if it is accepted), and the content ids by node id.
    """
    backup = runner.job.backup
    # Skip nodes that an earlier attempt found diverged, because damaged records can have correct stored checksums.
    other_voters = [node for node in voters if node != backup.node_id and node not in backup.diverged_nodes]
    verification = ReplicaVerification(
        nodes,
        other_voters,
        ComputeContentIdRequest(
            epoch=backup.epoch, databases=backup.request.databases, rate_limit=backup.request.rate_limit
        ),
        majority=voter_count // 2 + 1,
        # Give up on a slow node before the whole step times out.
        stall_s=stall_s / 2,
        on_progress=runner.report_progress,
    )
    # A slow replica must not delay the backup indefinitely, so it gets twice as long as the upload took.
    others = await verification.collect_results(snapshot, timeout_s=max(stall_s / 2, 2 * upload_s))
    comparison = compare_replicas(snapshot, others, voter_count=voter_count)

    already_diverged = {replica.node_id for replica in others if replica.was_diverged}
    newly_diverged = sorted(set(comparison.diverged) - already_diverged)
    cleared = sorted(already_diverged.intersection(comparison.agreeing))
    events = list(comparison.events)
    if newly_diverged or cleared:
        events += await _record_verification(nodes, index, newly_diverged, cleared)

    backup.diverged_nodes[:] = sorted({*backup.diverged_nodes, *comparison.diverged})
    backup.confirmed_nodes[:] = comparison.agreeing
    for event in events:
        runner.add_event(event)
    content_ids = sorted((replica.node_id, replica.content_id) for replica in (snapshot, *others) if replica.content_id)
    return comparison.refusal, dict(content_ids)


async def _record_verification(nodes: DaemonAdmin, index: int, diverged: list[int], cleared: list[int]) -> list[str]:
    """Take the `diverged` replicas out of service, and put the `cleared` ones back. Return events for the job's log."""
    try:
        await nodes.record_verification(
            RecordVerificationRequest(index=index, diverged_nodes=diverged, cleared_nodes=cleared)
        )
    except QuiesceError as error:
        # This failure must not discard a good snapshot. The next backup tries again.
        node_names = format_node_ids({*diverged, *cleared})
        return [f"could not update the serving state of {node_names}: {error.message()}"]
    return [
        *(f"node {node} stops serving reads" for node in diverged),
        *(f"node {node} serves again: all its records match the majority" for node in cleared),
    ]
