"""Detects a rolled-back cluster by comparing its change log with the archive.

A cluster that is started from old copies of its disks keeps its id, but reuses log positions for different changes.
Its record of the last archived position is rolled back as well. The cluster and the archive therefore agree up to that
position, and only later changes need to be compared.

Every read in this module is confirmed by a majority of the voters, so that one damaged replica is not mistaken for a
rollback.
"""

import contextlib
import hashlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NamedTuple

from quiesce.errors import DamagedObject, NoLeader, WrongCluster
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import Change, ChangeLogStatus
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd, select_changes
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.coverage import join_spans
from quiesce_core.server.daemon_client import DaemonClient


class _Fingerprint(NamedTuple):
    """What two copies of the same part of a log have in common."""

    # A hash of the changes. It excludes events, because the archive does not store them as changes.
    digest: bytes
    # The log time of each checkpoint that a backup took. A checkpoint is an event, so the digest does not cover it.
    checkpoint_times_ms: set[int]


class _ArchiveTail(NamedTuple):
    """The newest part of an archive, which is compared with the change log."""

    # Oldest first. Gaps are left out.
    spans: list[ArchiveSpan]
    fingerprint: _Fingerprint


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
    async with contextlib.aclosing(
        _read_changes(client, start, ChangePosition.from_message(change_log.last))
    ) as changes:
        async for change in changes:
            if change.database:
                return False
            has_promotion |= change.event.promoted
    return has_promotion


async def _read_changes(client: DaemonClient, start: WatchToken, until: ChangePosition) -> AsyncGenerator[Change]:
    """Yield the cluster's changes after `start`, up to at least `until`. The last response may contain later ones.

    Raises:
        NoLeader: the stream closed before it reached `until`. A caller must not mistake that for missing changes.
    """
    async with contextlib.aclosing(client.admin.watch_all(start)) as responses:
        async for response in responses:
            for change in response.changes:
                yield change
            if ChangePosition.from_message(response.token.position) >= until:
                return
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
    # A rolled-back cluster reuses positions for new writes, so reaching the end of the archive proves nothing.
    archived = tail.fingerprint
    committed = await _fingerprint_change_log(client, cluster_id, tail.spans, after)
    has_other_changes = archived.digest != committed.digest
    has_lost_checkpoint = not archived.checkpoint_times_ms.issubset(committed.checkpoint_times_ms)
    return has_other_changes or has_lost_checkpoint


async def _fingerprint_change_log(
    client: DaemonClient, cluster_id: str, spans: list[ArchiveSpan], after: ChangePosition
) -> _Fingerprint:
    """Return the fingerprint of what the cluster has committed in `spans`, leaving out the positions up to `after`."""
    digest = hashlib.blake2b()
    checkpoint_times_ms: set[int] = set()
    for span in spans:
        start = WatchToken(cluster_id, max(after, span.after))
        async with contextlib.aclosing(_read_changes(client, start, span.until)) as changes:
            async for change in changes:
                if change.HasField("event"):
                    checkpoint_times_ms.add(change.event.checkpoint_log_time_ms)
                elif ChangePosition.from_message(change.position) <= span.until:
                    digest.update(change.SerializeToString(deterministic=True))
    return _Fingerprint(digest.digest(), checkpoint_times_ms)


def _read_archive_tail(archive: Archive, end: ArchiveEnd, after: ChangePosition) -> _ArchiveTail:
    """Summarize the newest archived changes, so that the caller can detect a rollback of the cluster.

    Read the change files backwards from `end`, and stop at the first one that contains changes, or at position `after`.
    Return the spans of the files read, and the fingerprint of what they contain after `after`.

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

        # The changes in a gap were never archived, so there is nothing to compare.
        if not span.gap:
            spans = _prepend_span(span, spans)
        for change in select_changes(archive.decode_changes(file), span, after, None, None):
            digest.update(change.SerializeToString(deterministic=True))

        has_changes = bool(file.header.changes_by_minute)
        if has_changes or span.after <= after:
            break

    checkpoints = (checkpoint for span in spans for checkpoint in span.checkpoints)
    checkpoint_times_ms = {checkpoint.log_time_ms for checkpoint in checkpoints if checkpoint.index > after.log_index}
    return _ArchiveTail(spans, _Fingerprint(digest.digest(), checkpoint_times_ms))


def _prepend_span(span: ArchiveSpan, later_spans: list[ArchiveSpan]) -> list[ArchiveSpan]:
    """Return `span` followed by `later_spans`, merging it with the first of them if the two are adjacent."""
    if later_spans and later_spans[0].after == span.until:
        return [*join_spans([span, later_spans[0]]), *later_spans[1:]]
    return [span, *later_spans]
