"""Standbys report their progress to the primary through the repository, so the sites need no direct connection.

Reports are used only for monitoring and for the check before a demotion. No restore or promotion depends on them, so
they are not signed. See docs/formats/archive.md.
"""

import contextlib
from typing import Annotated

import msgspec

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce.records.changes import ChangePosition
from quiesce.text import HOUR_MS
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.archive.archive_format import format_archive_folder
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.storage import ObjectInfo
from quiesce_core.snapshot.containers import seal_json

MAX_STANDBYS = 8
MAX_ERROR_CHARACTERS = 500


class StandbyReport(msgspec.Struct, frozen=True):
    """The state that a standby reports. Times are Unix milliseconds."""

    cluster_id: Annotated[str, msgspec.Meta(max_length=100)]
    # How far it has applied the archive. `time_ms` is from the primary's clocks.
    position: ChangePosition
    time_ms: Annotated[int, msgspec.Meta(ge=0)]
    # From the standby's clock. It ensures that each report differs from the previous one.
    written_ms: int
    is_promoted: bool = False
    # Why it cannot follow the archive, or empty if it can.
    error: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_CHARACTERS)] = ""


class StandbyReports:
    """The reports to one primary in one repository. Every method may raise RepositoryUnusable.

    Reuse an instance between calls, because its cache saves requests to the bucket.
    """

    def __init__(self, repository: Repository, primary_id: str) -> None:
        self._repository = repository
        self._objects = repository.objects
        self._prefix = f"{storage.STANDBYS}/{format_archive_folder(primary_id)}"
        self._request_name = f"{self._prefix}/request"
        self._store = MarkerStore(repository.objects, StandbyReport, self._prefix)
        self._written_name = ""
        self._cache: dict[ObjectInfo, StandbyReport] = {}

    def request_and_read(self) -> list[StandbyReport]:
        """Ask the standbys to report, and return the newest readable report of each."""
        infos = {info.name: info for info in self._objects.list_objects(self._prefix)}
        if infos.pop(self._request_name, None) is None:
            self._check_repository_exists()
            self._objects.put_if_absent(self._request_name, b"")
        # Once an hour, a standby briefly has two report objects.
        newest_infos = sorted(infos.values(), key=lambda info: info.modified_ms)[-2 * MAX_STANDBYS :]
        self._cache = {info: report for info in newest_infos if (report := self._read_report(info)) is not None}
        return list({report.cluster_id: report for report in self._cache.values()}.values())

    def _check_repository_exists(self) -> None:
        # An empty listing may mean that the file system is not mounted. A write would then create a stray directory.
        if not self._store.exists(storage.FORMAT):
            raise RepositoryUnusable(repository=self._repository.location, detail=f"{storage.FORMAT} is missing")

    def _read_report(self, info: ObjectInfo) -> StandbyReport | None:
        if info.version and info in self._cache:
            return self._cache[info]
        self._repository.reload_rotated_keys()
        # Treat a damaged report as missing, so that it does not hide the others.
        with contextlib.suppress(DamagedObject):
            return self._store.read(info.name)
        return None

    def withdraw_request(self) -> None:
        """Tell the standbys to stop reporting."""
        if self._store.exists(self._request_name):
            self._store.remove(self._request_name)

    def put_if_requested(self, report: StandbyReport) -> None:
        """Replace the report of a standby, if the primary has asked for reports."""
        if not self._store.exists(self._request_name):
            return
        subject = format_archive_folder(report.cluster_id)
        # A versioned bucket keeps every overwritten report. Changing the name hourly limits the versions per object,
        # while a new name for each report would fill the listings with delete markers.
        name = f"{self._prefix}/{subject}.{report.written_ms // HOUR_MS}.json"
        self._repository.reload_rotated_keys()
        self._objects.replace(name, seal_json(report))
        if name != self._written_name:
            self._written_name = name
            with warn_on_error("could not remove old standby reports", RepositoryUnusable):
                for old_name, _ in self._store.list_names(subject):
                    if old_name != name:
                        self._store.remove(old_name)
