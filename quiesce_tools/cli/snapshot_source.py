"""Turns the snapshot or the target that a user names into a database to read, for the console, diff and export."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import format_point, point_to_json
from quiesce.text import format_rfc3339, format_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_tools.cli.clients import connect_coordinator
from quiesce_tools.cli.options import is_repository_address
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.cli.snapshot_files import is_snapshot_file, open_user_file

if TYPE_CHECKING:
    from quiesce.errors import QuiesceError
    from quiesce.records.point_database import PointDatabase
    from quiesce_core.repository import RecoveryPoint


@dataclass(frozen=True, slots=True)
class SnapshotLocation:
    """Where snapshots are looked for: the values of `add_source_options` and the options beside it."""

    # An address, the name of a repository of the coordinator, or empty for its default.
    repository: str
    coordinator: str
    source_cluster: str
    # For snapshot files.
    passphrase_file: Path | None = None


@dataclass(frozen=True, slots=True)
class OpenedSnapshot:
    """One database of a snapshot, and what the user may know about that snapshot."""

    database: PointDatabase
    # What `open_snapshot` takes to open the same state again. It is never `latest`.
    name: str
    # Unix milliseconds.
    taken_ms: int
    cluster_id: str
    database_names: Sequence[str]
    # The last log entry that the state has.
    log_index: int
    # Whether the repository or the file is encrypted.
    is_encrypted: bool
    # What the target means. None: there is none.
    point: ResolvedTarget | None = None

    @property
    def target(self) -> RecoveryTarget | None:
        """What `open_snapshot` takes with `name` to open the same state again."""
        return self.point and RecoveryTarget(position=self.point.position)

    def __str__(self) -> str:
        if self.point is not None:
            return format_point(self.point)
        return f"snapshot {self.name} of {format_time(self.taken_ms)}"

    def to_json(self) -> dict[str, Any]:
        """Return what identifies the snapshot, for programs."""
        json_form = {"snapshot": self.name, "taken": format_rfc3339(self.taken_ms), "cluster_id": self.cluster_id}
        return json_form | ({"point": point_to_json(self.point)} if self.point else {})


@contextmanager
def open_snapshot(
    source: SnapshotLocation, snapshot: str, database: str, target: RecoveryTarget | None = None
) -> Iterator[OpenedSnapshot]:
    """Open a database of a snapshot, which is given by its id, as `latest`, or as the path of a snapshot file.

    With the address of a repository, this process reads it, and pins the snapshot if it may write there. Otherwise the
    coordinator serves the records. With a target, the archived changes up to it are laid over the snapshot.

    Raises:
        UnknownSnapshot, SeveralClusters, UnknownDatabase: there is no such snapshot or database.
        NotAllowed, RepositoryUnusable, DamagedObject: it cannot be read.
        The errors of `open_snapshot_file` and `resolve_target`.
    """
    if is_snapshot_file(snapshot):
        point = open_user_file(Path(snapshot), source.passphrase_file, check_packs=False)
        yield _open_database(point, snapshot, database)
        return
    if not is_repository_address(source.repository):
        served = connect_coordinator(source.coordinator).snapshot_records.open(
            snapshot, database, repository=source.repository, source_cluster=source.source_cluster, at=target
        )
        summary = served.snapshot
        yield OpenedSnapshot(
            served,
            summary.id,
            summary.log_position.time_ms,
            summary.cluster_id,
            summary.databases,
            summary.log_position.index,
            served.from_encrypted_repository,
            served.point,
        )
        return
    # Imported here, because a console on a cluster must start quickly.
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.removal import pin_while_reading
    from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
    from quiesce_core.repository.snapshots.targets import find_snapshot, resolve_target

    repository = open_repository(source.repository)
    resolved = target and resolve_target(
        repository,
        target,
        snapshot_id=snapshot,
        source_cluster=source.source_cluster,
        database=database,
        on_wait=pass_output(Output.print_message),
    )
    manifest = find_snapshot(repository, resolved.snapshot_id if resolved else snapshot, source.source_cluster)
    pin_errors: list[QuiesceError] = []
    with pin_while_reading(
        repository, manifest.snapshot_id, "its records are being read", on_pin_failure=pin_errors.append
    ):
        until = resolved and ChangePosition.from_message(resolved.position)
        point = RecoveryPoint(repository, manifest, until=until, is_pinned=not pin_errors)
        yield _open_database(point, manifest.snapshot_id, database, resolved)


def _open_database(
    point: RecoveryPoint, snapshot: str, database: str, resolved: ResolvedTarget | None = None
) -> OpenedSnapshot:
    manifest = point.manifest
    names = [summary.name for summary in manifest.databases]
    position, is_encrypted = manifest.log_position, point.repository.protection.encrypted
    opened = point.open_database(database)
    return OpenedSnapshot(
        opened, snapshot, position.time_ms, manifest.cluster_id, names, position.index, is_encrypted, resolved
    )
