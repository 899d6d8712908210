"""Reads the change log of the cluster, and compares it with an archive.

A cluster that starts from old copies of its disks keeps its id, and uses the same positions for other changes. The
archived position that it remembers goes back with it, so the two timelines are equal up to there.

A majority of the voters confirms everything that is read here. So one damaged replica does not look like a rollback.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from typing import Any

from quiesce.errors import DamagedObject, NoLeader, WrongCluster
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd, select_changes
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.outline import join_spans
from quiesce_core.server.daemon_client import DaemonClient


async def fetch_change_log(client: DaemonClient) -> ChangeLogStatus:
    """Return the state of the change log after all writes that were confirmed so far."""
    return (await client.admin.get_change_log()).status


async def fetch_log_end(client: DaemonClient, cluster_id: str) -> ChangePosition:
    """Return a position that is after every write that was confirmed before. Raises WrongCluster or ChangeLogOff."""
    async with contextlib.aclosing(client.admin.watch_all(None)) as responses:
        token = WatchToken.from_message((await anext(responses)).token)
    if token.cluster_id != cluster_id:
        raise WrongCluster(actual=token.cluster_id, expected=cluster_id)
    return token.position


async def is_unchanged_since_promotion(client: DaemonClient, change_log: ChangeLogStatus) -> bool:
    """Return whether the change log reaches back to the promotion of the cluster, and has no change of a database."""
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
    """Return whether an archive has other changes than the cluster. Usually this compares nothing, or one file.

    `run` runs a call to the repository in a thread.
    """
    after = max(map(ChangePosition.from_message, (change_log.archived, change_log.complete_after)))
    if not change_log.enabled or end.position <= after:
        return False
    if await fetch_log_end(client, cluster_id) < end.position:
        return True
    archived = hashlib.blake2b()
    committed = hashlib.blake2b()
    spans: list[ArchiveSpan] = await run(lambda: _hash_last_changes(archived, archive, end, after))
    checkpoints = {entry.log_time_ms for span in spans for entry in span.checkpoints if entry.index > after.log_index}
    for span in spans:
        async with contextlib.aclosing(
            client.admin.watch_all(WatchToken(cluster_id, max(after, span.after)))
        ) as responses:
            async for response in responses:
                for change in response.changes:
                    checkpoints.discard(change.event.checkpoint_log_time_ms)
                    if ChangePosition.from_message(change.position) <= span.until and not change.HasField("event"):
                        committed.update(change.SerializeToString(deterministic=True))
                if ChangePosition.from_message(response.token.position) >= span.until:
                    break
            else:
                raise NoLeader
    return bool(checkpoints) or archived.digest() != committed.digest()


def _hash_last_changes(
    digest: hashlib.blake2b, archive: Archive, end: ArchiveEnd, after: ChangePosition
) -> list[ArchiveSpan]:
    """Hash the last readable file that has changes. Return its span, and those of the empty files after it.

    A change has its time and the checksums of its record clusters, so an equal one vouches for those before it.
    """
    spans: list[ArchiveSpan] = []
    for number in (number for number in archive.iter_numbers_backwards() if number <= end.number):
        try:
            file = archive.read_file(number)
        except DamagedObject:
            continue  # no restore passes this file
        if (span := file.header.span).until <= after:
            break
        if not span.gap:
            spans[:1] = join_spans([span, spans[0]]) if spans and spans[0].after == span.until else [span, *spans[:1]]
        for change in select_changes(archive.decode_changes(file), span, after, None, None):
            digest.update(change.SerializeToString(deterministic=True))
        if file.header.changes_by_minute or span.after <= after:
            break
    return spans
