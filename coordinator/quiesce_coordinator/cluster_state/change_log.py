"""Detects a rolled-back cluster by comparing its change log with the archive.

A cluster that is started from old copies of its disks keeps its id, but reuses log positions for different changes.
Its record of the last archived position is rolled back as well. The cluster and the archive therefore agree up to that
position, and only later changes need to be compared.

Every read in this module is confirmed by a majority of the voters, so that one damaged replica is not mistaken for a
rollback.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from quiesce.errors import DamagedObject, NoLeader, WrongCluster
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd, select_changes
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.coverage import join_spans
from quiesce_core.server.daemon_client import DaemonClient


class _ArchiveTail(NamedTuple):
    """The newest archived changes, summarized for a comparison with the change log."""

    # The ranges of log positions that the digest covers, oldest first.
    spans: list[ArchiveSpan]
    digest: bytes


async def fetch_change_log(client: DaemonClient) -> ChangeLogStatus:
    """Return the status of the change log, including all writes that were acknowledged before this call."""
    return (await client.admin.get_change_log()).status


async def fetch_log_end(client: DaemonClient, cluster_id: str) -> ChangePosition:
    """Return a position that follows every write acknowledged so far. Raises WrongCluster or ChangeLogOff."""
    async with contextlib.aclosing(client.admin.watch_all(None)) as responses:
        token = WatchToken.from_message((await anext(responses)).token)
    if token.cluster_id != cluster_id:
        raise WrongCluster(actual=token.cluster_id, expected=cluster_id)
    return token.position


async def is_unchanged_since_promotion(client: DaemonClient, change_log: ChangeLogStatus) -> bool:
    """Return whether the change log goes back to the cluster's promotion, and contains no change to any database."""
    start = WatchToken(client.cluster_id or "", ChangePosition.from_message(change_log.complete_after))
    has_promotion = False
    async with contextlib.aclosing(client.admin.watch_all(start)) as responses:
        async for response in responses:
            if any(change.database for change in response.changes):
                return False
            has_promotion |= any(change.event.promoted for change in response.changes)
            if ChangePosition.from_message(response.token.position) >= ChangePosition.from_message(change_log.last):
                return has_promotion
    raise NoLeader


async def has_diverged(
    client: DaemonClient,
    cluster_id: str,
    change_log: ChangeLogStatus,
    archive: Archive,
    end: ArchiveEnd,
    run: Callable[[Callable[[], Any]], Awaitable[Any]],
) -> bool:
    """Return whether the archive contains changes or checkpoints that differ from the cluster's change log.

    Only positions that the cluster has not recorded as archived are compared. Usually that is one file at most.

    Args:
        client: reads the change log.
        cluster_id: the id that the cluster is expected to have.
        change_log: the current status of the change log.
        archive: the archive to compare it with.
        end: the number and position of the archive's last file.
        run: runs a blocking repository call in a thread.
    """
    archived_until = ChangePosition.from_message(change_log.archived)
    log_start = ChangePosition.from_message(change_log.complete_after)
    after = max(archived_until, log_start)
    if not change_log.enabled or end.position <= after:
        return False
    if await fetch_log_end(client, cluster_id) < end.position:
        # The archive is ahead of the cluster.
        return True

    tail: _ArchiveTail = await run(lambda: _read_archive_tail(archive, end, after))
    return await _differs_from_change_log(client, cluster_id, tail, after)


async def _differs_from_change_log(
    client: DaemonClient, cluster_id: str, tail: _ArchiveTail, after: ChangePosition
) -> bool:
    """Return whether the newest archived changes differ from the cluster's change log, as they can after a rollback.

    A rolled-back cluster reuses log positions for new writes, so comparing positions is not enough. This streams the
    archived position ranges (`tail.spans`) from the cluster, skipping positions up to `after`, and checks two things:

    * The cluster's data changes must have the same hash as the archived ones (`tail.digest`).
    * Every archived backup checkpoint must appear in the stream. Checkpoints are events, which are not hashed.
    """
    unseen_checkpoint_times: set[int] = set()
    for span in tail.spans:
        unseen_checkpoint_times.update(entry.log_time_ms for entry in span.checkpoints if entry.index > after.log_index)

    committed = hashlib.blake2b()
    for span in tail.spans:
        start = WatchToken(cluster_id, max(after, span.after))
        async with contextlib.aclosing(client.admin.watch_all(start)) as responses:
            async for response in responses:
                for change in response.changes:
                    unseen_checkpoint_times.discard(change.event.checkpoint_log_time_ms)
                    if ChangePosition.from_message(change.position) <= span.until and not change.HasField("event"):
                        committed.update(change.SerializeToString(deterministic=True))
                if ChangePosition.from_message(response.token.position) >= span.until:
                    break
            else:
                # The stream closed before it reached the end of the span.
                raise NoLeader
    return bool(unseen_checkpoint_times) or tail.digest != committed.digest()


def _read_archive_tail(archive: Archive, end: ArchiveEnd, after: ChangePosition) -> _ArchiveTail:
    """Summarize the newest archived changes, so that the caller can detect a rollback of the cluster.

    Read the change files backwards from `end`, and stop at the first one that contains changes, or at position `after`.
    Return the position ranges (spans) of the files read, and a hash of their changes that follow `after`.

    One non-empty file is enough, because each change includes its timestamp and rolling checksums of the records. If
    it matches the cluster's change log, the earlier changes match too.
    """
    digest = hashlib.blake2b()
    spans: list[ArchiveSpan] = []
    for number in archive.iter_numbers_backwards():
        if number > end.number:
            continue
        try:
            file = archive.read_file(number)
        except DamagedObject:
            continue  # safe to skip, because no restore can get past a damaged file
        span = file.header.span
        if span.until <= after:
            break

        # A gap is a range whose changes were never archived, so there is nothing to compare.
        if not span.gap:
            spans = _prepend_span(span, spans)
        for change in select_changes(archive.decode_changes(file), span, after, None, None):
            digest.update(change.SerializeToString(deterministic=True))

        has_changes = bool(file.header.changes_by_minute)
        if has_changes or span.after <= after:
            break
    return _ArchiveTail(spans, digest.digest())


def _prepend_span(span: ArchiveSpan, later_spans: list[ArchiveSpan]) -> list[ArchiveSpan]:
    """Return `span` followed by `later_spans`, merging it with the first of them if the two are adjacent."""
    if later_spans and later_spans[0].after == span.until:
        return [*join_spans([span, later_spans[0]]), *later_spans[1:]]
    return [span, *later_spans]
