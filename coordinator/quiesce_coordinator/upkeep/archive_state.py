"""The messages between the coordinator and its archiver process, and the archive state stored in the cluster.

All times are Unix milliseconds.
"""

import msgspec

from quiesce.limits import CHILD_MEMORY_BYTES
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import ConfirmedDocumentStore
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.daemon.children import URGENT_NICE, ChildProgram
from quiesce_core.repository.archive.archive import ArchiveEnd
from quiesce_core.repository.archive.archive_format import ChangeFileHeader
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.daemon_client import DaemonClient


class ArchiverTask(msgspec.Struct, frozen=True):
    """The archiver's input.

    Args:
        cluster: the node addresses.
        cluster_id: only this cluster's changes are archived.
        repository: the repository address, including the profile.
        protection: the id, encryption and object lock that the repository must have.
        change_log: an encoded `ChangeLogStatus`.
        stall_s: the timeout for a small operation on a directory. Bucket requests have their own timeouts.
        last_end: the last file that any archiver reported for this repository.
        timeline_id: the timeline whose archive is written.
        are_nodes_behind: whether the node clocks are behind this machine's clock.
    """

    cluster: list[str]
    cluster_id: str
    repository: str
    protection: Protection
    change_log: bytes
    stall_s: float
    last_end: ArchiveEnd | None
    timeline_id: str
    are_nodes_behind: bool = False


class ArchiveProgress(msgspec.Struct, frozen=True):
    """How far archiving has progressed.

    Args:
        end: the last file in the archive.
        complete_ms: all changes up to this time are archived. On an idle cluster, this advances without a new file.
    """

    end: ArchiveEnd
    complete_ms: int


class ArchiverReport(msgspec.Struct, frozen=True):
    """A progress report from the archiver to the coordinator.

    Args:
        progress: None until the archiver has written a file.
        files: the headers of the files written since the last report.
        error: why writing group summaries is failing. This does not stop the archiver.
        outage: why repository requests are failing, while they are still being retried.
    """

    progress: ArchiveProgress | None = None
    files: list[ChangeFileHeader] = []
    error: str = ""
    outage: str = ""


ARCHIVER = ChildProgram(
    "archiver", "quiesce_coordinator.upkeep.archiver:run_archiver", ArchiverReport, CHILD_MEMORY_BYTES, nice=URGENT_NICE
)


class ArchiveState(msgspec.Struct, frozen=True):
    """The archive's document, which all coordinators report from. It exists while they keep the change log enabled.

    Args:
        cluster_id: detects a salvaged cluster, which inherits the document but starts a new archive.
        location: the repository address.
        since_ms: when continuous backup was enabled for this archive.
        progress: None until the first file is written.
        timeline_id: a new timeline also starts a new archive.
    """

    cluster_id: str
    location: str
    since_ms: int
    progress: ArchiveProgress | None = None
    timeline_id: str = ""

    def compute_delay_ms(self, now_ms: int) -> int:
        """Return the time since the archive was last known to be up to date."""
        return max(now_ms - (self.progress.complete_ms if self.progress else self.since_ms), 0)


ARCHIVE_STATES = JsonDocumentClass("Archive", TolerantCodec(ArchiveState), get_key=lambda _: "state")


class ArchiveStateStore(ConfirmedDocumentStore[ArchiveState]):
    """Reads and writes the single ArchiveState document."""

    def __init__(self, client: DaemonClient) -> None:
        super().__init__(client, ARCHIVE_STATES)

    async def load_state(self) -> ArchiveState | None:
        """Return the state of this cluster's archive, or None if there is none."""
        states = (entry.value for entry in await self.load_all())
        return next((state for state in states if state.cluster_id == self._client.cluster_id), None)
