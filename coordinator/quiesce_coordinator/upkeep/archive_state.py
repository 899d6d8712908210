"""What the coordinator and its archiver tell each other, and what the cluster stores about the archive.

All times are Unix milliseconds.
"""

from __future__ import annotations

import msgspec

from quiesce.limits import CHILD_MEMORY_BYTES
from quiesce_coordinator.cluster_state.documents import ConfirmedDocumentStore, define_json_class
from quiesce_core.daemon.children import ChildProgram
from quiesce_core.repository.archive.archive import ArchiveEnd
from quiesce_core.repository.archive.archive_format import ChangeFileHeader
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.daemon_client import DaemonClient


class ArchiverTask(msgspec.Struct, frozen=True):
    """The input of the archiver.

    Args:
        cluster: the addresses of the nodes.
        cluster_id: only the changes of this cluster are archived.
        repository: its address, with the profile.
        protection: what the cluster remembers about the repository.
        change_log: an encoded `ChangeLogStatus`.
        stall_s: the maximum time for a small request to a directory. Requests to a bucket have their own deadlines.
        last_end: the last file that an archiver has reported in this repository.
        timeline_id: the archive to write.
        are_nodes_behind: the clocks of the nodes are behind that of this machine.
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
    """How far an archive is.

    Args:
        end: its last file.
        complete_ms: it has all changes up to this time. This advances without a file while the cluster is idle.
    """

    end: ArchiveEnd
    complete_ms: int


class ArchiverReport(msgspec.Struct, frozen=True):
    """What the archiver reports.

    Args:
        progress: None until it has written a file.
        files: the headers of the files that it has written since the last report.
        error: why summaries fail. That does not end the archiver.
        outage: why its requests to the repository keep failing, while they are still repeated.
    """

    progress: ArchiveProgress | None = None
    files: list[ChangeFileHeader] = []
    error: str = ""
    outage: str = ""


ARCHIVER = ChildProgram(
    "archiver", "quiesce_coordinator.upkeep.archiver:run_archiver", ArchiverReport, CHILD_MEMORY_BYTES
)


class ArchiveState(msgspec.Struct, frozen=True):
    """The document that exists while the coordinators keep the change log on. Each coordinator reports from it.

    Args:
        cluster_id: a salvage keeps the document, but begins another archive.
        location: the address of the repository.
        since_ms: since when a policy asks for this archive.
        progress: None until the first file is written.
        timeline_id: another timeline begins another archive, too.
    """

    cluster_id: str
    location: str
    since_ms: int
    progress: ArchiveProgress | None = None
    timeline_id: str = ""

    def compute_delay_ms(self, now_ms: int) -> int:
        """Return the time since the archive was last known to have all changes."""
        return max(now_ms - (self.progress.complete_ms if self.progress else self.since_ms), 0)


class ArchiveStateStore(ConfirmedDocumentStore[ArchiveState]):
    """Reads and writes the one document about the archive."""

    def __init__(self, client: DaemonClient) -> None:
        super().__init__(client, define_json_class("Archive", ArchiveState, get_key=lambda _: "state"))

    async def load_state(self) -> ArchiveState | None:
        """Return the state of this cluster's archive, or None if there is none."""
        states = (entry.value for entry in await self.load_all())
        return next((state for state in states if state.cluster_id == self._client.cluster_id), None)
