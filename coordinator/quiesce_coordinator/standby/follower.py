"""The archive follower, which reads the primary's change files and sends the changes to the standby's nodes.

It runs as a child process of the standby's leading coordinator. Like the archiver, it exits on any error. The next
follower resumes at the cursor: the archive position that the nodes store together with the applied changes. Each
request includes the cursor that it expects, so two concurrent followers do no harm.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from itertools import accumulate

import msgspec

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import StandbyStopped
from quiesce.internal.v1.change_log_pb2 import ApplyChangesRequest
from quiesce.limits import CHILD_MEMORY_BYTES, DEFAULT_WAIT_S, MEBIBYTE
from quiesce.records.changes import ChangePosition, check_known_fields
from quiesce.v1.changes_pb2 import ArchiveCursor, Change, WatchResponse
from quiesce_core.base.paths import resolve_shared_repository, strip_profile
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.daemon.children import URGENT_NICE, ChildProgram
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ChangeFile
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.repository.storage.waiting import describe_outage, start_in_thread, wait_for_repositories
from quiesce_core.server.daemon_client import DaemonAdmin, DaemonClient
from quiesce_core.snapshot.containers import compute_digest

# A request is cut after the command that reaches this size, because reads on the standby wait while it is applied.
_REQUEST_BYTES = MEBIBYTE // 2
# A node stops applying a request after 8 MiB of stored records. If small link changes of a large vertex filled the
# request, most of them would go through the Raft log many times before they are applied.
_VERTEX_BYTES_PER_REQUEST_BYTE = 16
PART_BYTES = 8 * MEBIBYTE


class FollowerTask(msgspec.Struct, frozen=True):
    """The follower's input: the node addresses, the repository address with its profile, and its protection."""

    cluster: list[str]
    repository: str
    protection: Protection
    # The timeout for a small operation on a directory. Bucket requests have their own timeouts.
    stall_s: float
    # If set, the follower exits when it reaches this position, or when the next file is missing.
    until: ChangePosition | None = None


class FollowerReport(msgspec.Struct, frozen=True):
    """Reports a successful step, or a wait for the repository. `outage` explains why its requests are failing."""

    has_succeeded: bool
    outage: str = ""


FOLLOWER = ChildProgram(
    "archive follower",
    "quiesce_coordinator.standby.follower:run_follower",
    FollowerReport,
    CHILD_MEMORY_BYTES,
    nice=URGENT_NICE,
)


async def run_follower(task: FollowerTask, parent: Parent[FollowerReport]) -> None:
    """Apply the primary's change files to the standby, one after another. This is the child process's entry point.

    The standby stores a cursor: the position it has reached, and the digest of the last file it completed. The outer
    loop reads the file after the cursor, and the inner loop sends its changes to the standby. Each step is reported to
    the parent, and so is each wait for the repository, so that a waiting process does not appear to be hung.

    If `task.until` is set, return at that position or at the end of the archive. Otherwise, keep polling for new files.
    In both cases, return if the standby does not advance its cursor after a request.
    """
    address = resolve_shared_repository(task.repository)
    location = strip_profile(address)

    def report_wait() -> None:
        parent.report(FollowerReport(has_succeeded=False, outage=describe_outage(location)))

    async def read[Result](call: Callable[[], Result]) -> Result:
        return await wait_for_repositories(start_in_thread(call), [location], hang_s=task.stall_s, on_poll=report_wait)

    async with DaemonClient(task.cluster, name="archive follower", timeout=DEFAULT_WAIT_S) as client:
        replication = await client.admin.get_replication()
        repository = await read(partial(open_repository, address, expected=task.protection))
        archive = Archive(repository, replication.source.timeline_id)
        cursor = replication.cursor
        while task.until is None or ChangePosition.from_message(cursor.position) < task.until:
            file = await read(partial(read_next_file, archive, cursor))
            if file is None:
                if task.until is not None:
                    return
                parent.report(FollowerReport(has_succeeded=True))
                # There is no backoff, because in a bucket each poll costs a HEAD and a LIST request.
                await asyncio.sleep(SLOW_POLL_S)
                continue

            # A file may take several requests. The digest in the cursor changes when the last one is applied.
            requests = FileRequests(archive, file)
            previous_digest = cursor.file_digest
            while cursor.file_digest == previous_digest:
                previous_cursor = cursor
                cursor = await send_in_parts(client.admin, requests.build_next(cursor))
                if cursor == previous_cursor:
                    return
                parent.report(FollowerReport(has_succeeded=True))


def read_next_file(archive: Archive, cursor: ArchiveCursor) -> ChangeFile | None:
    """Read the change file that follows the standby's cursor. Return None if it does not exist yet.

    Raises:
        StandbyStopped: the file records a gap, or belongs to a different history.
        DamagedObject, ChangesNotArchived, RepositoryUnusable: the file cannot be read.
    """
    position = ChangePosition.from_message(cursor.position)
    number = cursor.file_number + 1
    if not cursor.file_digest:
        # A new standby has not completed any file yet, so find the file by position.
        number = archive.find_files(position.previous(), position).start
    if not archive.has_file(number):
        return None

    file = archive.read_file(number)
    span = file.header.span
    if span.gap:
        raise StandbyStopped(detail=f"the archive has a gap after position {span.after}, because {span.gap}")
    is_next_in_chain = cursor.file_digest in ("", file.header.previous)
    if not is_next_in_chain or not span.after <= position <= span.until:
        raise StandbyStopped(detail=f"change file {number} does not continue from the files already applied")
    return file


def _weigh_change(change: Change) -> int:
    """Return how much a change counts toward the request size, including a share of the vertices that it edits."""
    vertex_bytes = sum(links.previous_size for columns in change.clusters for links in columns.link_changes)
    return change.ByteSize() + vertex_bytes // _VERTEX_BYTES_PER_REQUEST_BYTE


class FileRequests:
    """Splits a change file into ApplyChanges requests of a limited size. Raises DamagedObject."""

    def __init__(self, archive: Archive, file: ChangeFile) -> None:
        header = file.header
        self._changes = list(archive.decode_with_secrets(file))
        self._positions = [ChangePosition.from_message(change.position) for change in self._changes]
        self._offsets = list(accumulate(map(_weigh_change, self._changes), initial=0))
        self._end = ArchiveCursor(
            position=header.span.until.to_message(),
            time_ms=header.span.until_ms,
            file_number=header.number,
            file_digest=header.digest,
        )

    def build_next(self, cursor: ArchiveCursor) -> ApplyChangesRequest:
        """Build the request for the changes after `cursor`.

        Raises:
            StandbyOutdated: the changes contain fields that this version does not know, which would stop the nodes.
        """
        first = bisect_right(self._positions, ChangePosition.from_message(cursor.position))
        end = bisect_left(self._offsets, self._offsets[first] + _REQUEST_BYTES)
        request = ApplyChangesRequest(after=cursor, until=self._end)
        if end < len(self._changes):
            # All changes of one command share a position, and must stay in the same request.
            end = bisect_right(self._positions, self._positions[end - 1])
            request.until.CopyFrom(cursor)
            request.until.position.CopyFrom(self._changes[end - 1].position)
            request.until.time_ms = self._changes[end - 1].time_ms
        message = WatchResponse(changes=self._changes[first:end])
        check_known_fields(message)
        request.data = message.SerializeToString()
        return request


async def send_in_parts(admin: DaemonAdmin, request: ApplyChangesRequest) -> ArchiveCursor:
    """Send a request, splitting its data across several messages if necessary. Return the standby's new cursor."""
    data = request.data
    parts = [data[start : start + PART_BYTES] for start in range(0, len(data), PART_BYTES)]
    # The request itself carries the last part, and references the earlier parts by digest.
    request.data = parts.pop() if parts else b""
    for part in parts:
        await admin.apply_changes(ApplyChangesRequest(after=request.after, data=part))
        request.parts.append(compute_digest(part))
    return (await admin.apply_changes(request)).cursor
