"""What the coordinator and its archiver tell each other, and what the cluster stores about the archive.

All times are Unix milliseconds.
"""

from __future__ import annotations

import signal

import msgspec

from coordinator.state.documents import DocumentStore, define_json_class
from quiesce.client import AsyncClient
from quiesce.records.changes import ChangePosition
from quiesce.v1 import health_pb2
from quiesce_core.repository.protection import Protection

# Tells the archiver that snapshots were added or deleted. Before its first report, this signal would end it.
REFRESH_SIGNAL = signal.SIGUSR1


class ArchiverTask(msgspec.Struct, frozen=True):
    """The input of the archiver.

    Args:
        cluster: the addresses of the nodes.
        cluster_id: only the changes of this cluster are archived.
        repository: its address, with the profile.
        protection: what the cluster remembers about the repository.
        change_log: an encoded `ChangeLogStatus`.
        stall_s: the maximum time for a small request to the repository.
        archived_since_ms: since when this repository gets the changes. 0: no archiver has reported a file in it.
    """

    cluster: list[str]
    cluster_id: str
    repository: str
    protection: Protection
    change_log: bytes
    stall_s: float
    archived_since_ms: int


class Period(msgspec.Struct, frozen=True):
    """A time that can be restored. Or a gap of the archive, if `gap` says why its changes are missing."""

    start_ms: int
    end_ms: int
    gap: str = ""


class Histogram(msgspec.Struct, frozen=True):
    """The numbers of changes in successive intervals of `step_ms`."""

    start_ms: int
    step_ms: int
    counts: list[int]


class WindowState(msgspec.Struct, frozen=True):
    """The recovery window. `ArchiveStatus` in health.proto describes the first four fields.

    Args:
        needs_snapshot: no snapshot is in the unbroken end of the archive, so new changes cannot be restored.
        new_gap: a gap that an operator should still see.
    """

    periods: list[Period]
    snapshots_ms: list[int]
    histograms: list[Histogram]
    restorable: ChangePosition | None
    needs_snapshot: bool
    new_gap: Period | None


class ArchiveProgress(msgspec.Struct, frozen=True):
    """How far an archive is.

    Args:
        position: the end of its last file.
        complete_ms: it has all changes up to this time. This advances without a file while the cluster is idle.
        window: None until the archiver has read it.
    """

    position: ChangePosition
    complete_ms: int
    window: WindowState | None


class ArchiverReport(msgspec.Struct, frozen=True):
    """A line of the archiver's output.

    Args:
        progress: None until it has written a file.
        window_read_s: when it began to read the window, on the monotonic clock of the machine.
        error: the message of what fails at present.
    """

    progress: ArchiveProgress | None = None
    window_read_s: float = 0.0
    error: str = ""


class ArchiveState(msgspec.Struct, frozen=True):
    """The document that exists while the coordinators keep the change log on. Each coordinator reports from it.

    Args:
        cluster_id: a salvage keeps the document, but begins another archive.
        location: the address of the repository.
        since_ms: since when a policy asks for this archive.
        progress: None until the first file is written.
        error: why the archiver fails.
    """

    cluster_id: str
    location: str
    since_ms: int
    progress: ArchiveProgress | None = None
    error: str = ""

    @property
    def window(self) -> WindowState | None:
        """The recovery window, if it is known."""
        return self.progress.window if self.progress else None

    def compute_delay_ms(self, now_ms: int) -> int:
        """Return the time since the archive was last known to have all changes."""
        return max(now_ms - (self.progress.complete_ms if self.progress else self.since_ms), 0)

    def to_message(self, last_change: ChangePosition | None, now_ms: int) -> health_pb2.ArchiveStatus:
        """Return the status. `last_change` is the newest change of the cluster, or None if that is not known."""
        is_complete = self.progress is not None and last_change is not None and last_change <= self.progress.position
        status = health_pb2.ArchiveStatus(
            archived=self.progress.position.to_message() if self.progress else None,
            lag_ms=0 if is_complete else self.compute_delay_ms(now_ms),
        )
        if (window := self.window) is not None:
            if window.restorable is not None:
                status.restorable.CopyFrom(window.restorable.to_message())
            status.snapshots_ms.extend(window.snapshots_ms)
            for period in window.periods:
                status.periods.add(**msgspec.structs.asdict(period))
            for histogram in window.histograms:
                status.histograms.add(**msgspec.structs.asdict(histogram))
        return status


class ArchiveStateStore(DocumentStore[ArchiveState]):
    """Reads and writes the one document about the archive."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client, define_json_class("Archive", ArchiveState, get_key=lambda _: "state"))

    async def load_state(self) -> ArchiveState | None:
        """Return the state of this cluster's archive, or None if there is none."""
        states = (entry.value for entry in await self.load_all())
        return next((state for state in states if state.cluster_id == self._client.cluster_id), None)

    async def store_state(self, state: ArchiveState) -> None:
        """Write the document. Raises StaleVersion or DuplicateKey if another coordinator does the same."""
        if entries := await self.load_all():
            await self.compare_and_set(entries[0], state)
        else:
            await self.ensure_class()
            await self.create(state)
