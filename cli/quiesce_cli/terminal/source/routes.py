"""The two ways for a command to access a repository: through the coordinator, or directly.

`CoordinatorRoute` and `DirectRoute` offer the same operations. They return the same results, because the direct route
calls the same functions as the coordinator's services.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from datetime import datetime
from typing import Any

import click

from quiesce import models
from quiesce.errors import DamagedObject, UnknownSnapshot
from quiesce.records import RID
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import to_period_fields
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.recovery_target_pb2 import ResolvedTarget, RestorePoint
from quiesce.v1.retention_pb2 import CollectGarbageResponse
from quiesce.v1.snapshots_pb2 import SnapshotDetails, SnapshotSummary, UnpinSnapshotResponse, VerifyProgress
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter
from quiesce_cli.terminal.output import pass_output
from quiesce_cli.terminal.source.files import open_user_file
from quiesce_cli.terminal.source.point import OpenedPoint, Source
from quiesce_core.recovery.history.reader import open_only_history, read_history
from quiesce_core.repository import RecoveryPoint, open_repository, removal
from quiesce_core.repository.maintenance.garbage import GRACE_MS, collect_garbage
from quiesce_core.repository.maintenance.summary import (
    read_snapshot_details,
    summarise_all_snapshots,
    summarise_for_reader,
)
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point_in
from quiesce_core.repository.snapshots.names import find_snapshot_id, list_restore_points
from quiesce_core.repository.snapshots.recovery_point import pin_base_snapshot
from quiesce_core.repository.snapshots.targets import check_is_snapshot
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.origin import build_origin


@contextmanager
def open_point(source: Source, database: str) -> Iterator[OpenedPoint]:
    """Open one database of a recovery point for reading.

    Depending on `source`, the data is read from a snapshot file, directly from a repository, or through the
    coordinator.

    Raises:
        UnknownSnapshot, SeveralClusters, UnknownDatabase: there is no such snapshot or database.
        NotAllowed, RepositoryUnusable, DamagedObject: the recovery point cannot be read.
        Any error from `open_snapshot_file` or `choose_point`.
    """

    def open_locally(point: RecoveryPoint, resolved: ResolvedTarget | None) -> OpenedPoint:
        snapshot = summarise_for_reader(point.manifest, may_read=None)
        is_encrypted = point.repository.protection.encrypted
        origin = build_origin(point.repository.location, point.snapshot, resolved)
        return OpenedPoint(source, point.open_database(database), snapshot, is_encrypted, resolved, origin)

    if file := source.file:
        yield open_locally(open_user_file(file, source.passphrase_file, check_packs=False), None)
    elif source.is_direct:
        with DirectRoute(source).open_pinned(database) as (point, resolved):
            yield open_locally(point, resolved)
    else:
        served = connect_coordinator(source.coordinator).snapshot_records.open(
            source.snapshot,
            database,
            repository=source.repository,
            source_cluster=source.source_cluster,
            at=source.target,
        )
        resolved = served.point.proto if served.point else None
        yield OpenedPoint(
            source, served, served.snapshot.proto, served.from_encrypted_repository, resolved, served.origin.proto
        )


def open_route(source: Source) -> DirectRoute | CoordinatorRoute:
    """Return the direct route if the source has a repository address, and the coordinator route otherwise."""
    return DirectRoute(source) if source.is_direct else CoordinatorRoute(source)


class DirectRoute:
    """A repository that this process opens by its address, with its own credentials and keys."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.repository = open_repository(source.repository)

    @contextmanager
    def open_pinned(self, database: str = "") -> Iterator[tuple[RecoveryPoint, ResolvedTarget | None]]:
        """Open the source's recovery point. If the repository is writable, pin the snapshot while it is open."""
        manifest, resolved = self.find_point(database)
        until = ChangePosition.from_message(resolved.position) if resolved else None
        with pin_base_snapshot(self.repository, manifest, "its records are being read") as open_at:
            yield open_at(until=until), resolved

    def find_point(self, database: str = "") -> tuple[Manifest, ResolvedTarget | None]:
        """Return the base snapshot and the resolved target. If `database` is set, consider only its statements."""
        source = self._source
        on_wait = pass_output(lambda output, text: output.print_message(text))
        request = PointRequest(
            source.snapshot, source.target, source.source_cluster, database=database, on_wait=on_wait
        )
        chosen = choose_point_in(self.repository, request)
        return chosen.snapshot, chosen.point

    def find_id(self, name: str) -> str:
        """Return the full id for a short id, a label or `latest`. The snapshot may be damaged."""
        return find_snapshot_id(self.repository, name, self._source.source_cluster)

    def list_snapshots(self, on_damaged_drill: Callable[[DamagedObject], None]) -> list[SnapshotSummary]:
        """Return all snapshots, oldest first. Raises UnknownSnapshot if none belongs to the source's policy."""
        summaries = summarise_all_snapshots(self.repository, on_damaged_drill)
        policy = self._source.policy
        if policy and not any(summary.policy == policy or summary.damage for summary in summaries):
            raise UnknownSnapshot(snapshot_id=f"of policy {policy}", repository=self.repository.location)
        return summaries

    def list_restore_points(self) -> list[RestorePoint]:
        """Return the restore points, oldest first."""
        return list_restore_points(self.repository, self._source.source_cluster)

    def get(self, snapshot_id: str, *, with_window: bool = False) -> SnapshotDetails:
        """Return a snapshot with its manifest."""
        chosen = choose_point_in(self.repository, PointRequest(snapshot_id, source_cluster=self._source.source_cluster))
        check_is_snapshot(snapshot_id, chosen.point)
        return read_snapshot_details(chosen, with_window=with_window)

    def verify(self, snapshot_id: str, on_progress: Callable[[int, int], None]) -> VerifyProgress:
        """Check every object of a snapshot. `on_progress` receives the number of checked pages and the total."""
        # Ignore a failure to pin, so that read-only repositories can be checked too.
        with removal.pin_while_reading(self.repository, snapshot_id, "verification", on_pin_failure=lambda _: None):
            findings = check_repository(
                self.repository,
                Depth.RECORDS,
                [self.repository.read_manifest(snapshot_id)],
                on_page=lambda step: on_progress(step.pages_done, step.pages_total),
            )
        return VerifyProgress(
            pages_total=findings.pages, pages_done=findings.pages, bytes_read=findings.page_bytes, done=True
        )

    def delete(self, snapshot_id: str, *, force: bool) -> None:
        """Delete a snapshot."""
        if not removal.has_snapshot(self.repository, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=self.repository.location)
        removal.remove_for_operator(self.repository, snapshot_id, force=force, now_ms=clock_ms())

    def pin(self, snapshot_id: str, reason: str, owner: str) -> None:
        """Keep a snapshot until it is unpinned."""
        removal.pin_snapshot(self.repository, snapshot_id, reason, owner=owner, now_ms=clock_ms())

    def unpin(self, snapshot_id: str, *, confirm: bool) -> UnpinSnapshotResponse:
        """Remove all pins from a snapshot. Several pins need `confirm`, or RetentionNotConfirmed is raised."""
        full_id = self.find_id(snapshot_id)
        removed = removal.unpin_snapshot(self.repository, full_id, confirm=confirm)
        return UnpinSnapshotResponse(snapshot_id=full_id, pins=len(removed.reasons), **asdict(removed))

    def collect_garbage(self, grace_ms: int | None, *, dry_run: bool) -> CollectGarbageResponse:
        """Delete objects that have been unused for the whole grace period."""
        grace_ms = GRACE_MS if grace_ms is None else grace_ms
        return collect_garbage(self.repository, clock_ms(), grace_ms=grace_ms, dry_run=dry_run).to_message()

    def read_history(
        self,
        *,
        record: RID | None = None,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        **filters: Any,
    ) -> GetHistoryResponse:
        """Return the matching statements or record versions. `get_history` describes the arguments."""
        record_id = None if record is None else record.to_proto()
        request = GetHistoryRequest(record=record_id, **to_period_fields(since, until), **filters)
        return read_history(open_only_history(self.repository, self._source.source_cluster), request)


class CoordinatorRoute:
    """A repository accessed through the coordinator, which holds the keys and checks the user's rights."""

    def __init__(self, source: Source) -> None:
        self._name = source.repository
        self._source_cluster = source.source_cluster
        self._policy = source.policy
        # The client's default timeouts leave the coordinator enough time to reach a remote repository.
        self._client = connect_coordinator(source.coordinator)

    def find_id(self, name: str) -> str:
        """Return the full id for a short id, a label or `latest`. The snapshot may be damaged or missing."""
        return self._client.snapshots.find_id(name, repository=self._name, source_cluster=self._source_cluster)

    def list_snapshots(self, _on_damaged_drill: Callable[[DamagedObject], None]) -> list[SnapshotSummary]:
        """Return all snapshots, including missing ones. The coordinator logs damaged drill records itself."""
        return to_protos(self._client.snapshots.list(self._name, policy=self._policy))

    def list_restore_points(self) -> list[RestorePoint]:
        """Return the restore points, oldest first."""
        return to_protos(self._client.restore_points.list(self._name, source_cluster=self._source_cluster))

    def get(self, snapshot_id: str, *, with_window: bool = False) -> SnapshotDetails:
        """Return a snapshot with its manifest."""
        return self._client.snapshots.get(
            snapshot_id, repository=self._name, source_cluster=self._source_cluster, with_window=with_window
        ).proto

    def verify(self, snapshot_id: str, on_progress: Callable[[int, int], None]) -> VerifyProgress:
        """Ask the coordinator to check every object of a snapshot."""
        waits = pass_output(RepositoryWaitPrinter)()

        def show_step(step: models.VerifyProgress) -> None:
            waits.show(step.proto.repository_wait)
            on_progress(step.pages_done, step.pages_total)

        return self._client.snapshots.verify(snapshot_id, repository=self._name, on_progress=show_step).proto

    def delete(self, snapshot_id: str, *, force: bool) -> None:
        """Delete a snapshot. If it is already missing from the repository, clear the warnings about it."""
        self._client.snapshots.delete(snapshot_id, repository=self._name, force=force)

    def pin(self, snapshot_id: str, reason: str, owner: str) -> None:
        """Keep a snapshot and its copies until it is unpinned."""
        self._client.snapshots.pin(snapshot_id, reason, by=owner, repository=self._name)

    def unpin(self, snapshot_id: str, *, confirm: bool) -> UnpinSnapshotResponse:
        """Remove all pins from a snapshot. Several pins need `confirm`, or RetentionNotConfirmed is raised."""
        return self._client.snapshots.unpin(snapshot_id, repository=self._name, confirm=confirm).proto

    def collect_garbage(self, grace_ms: int | None, *, dry_run: bool) -> CollectGarbageResponse:
        """Delete objects that have been unused for the whole grace period."""
        grace_s = None if grace_ms is None else grace_ms / 1000
        return self._client.retention.collect(repository=self._name, dry_run=dry_run, grace=grace_s).proto

    def read_history(self, **filters: Any) -> GetHistoryResponse:
        """Return statements or record versions, after waiting for all acknowledged writes to be archived."""
        if self._source_cluster:
            raise click.UsageError(
                "--source-cluster requires --repository with an address, because a coordinator only shows the history "
                "of its own cluster."
            )
        return self._client.snapshot_records.get_history(repository=self._name, **filters).proto
