"""A recovery point as the user names it, and after a command has opened it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce.records.recovery_target import format_point
from quiesce.text import format_rfc3339, format_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source.files import is_snapshot_file
from quiesce_core.base.paths import is_repository_name

if TYPE_CHECKING:
    from quiesce.records.point_database import PointDatabase
    from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot


@dataclass(frozen=True, slots=True)
class Source:
    """A recovery point, and where to look for it."""

    # An address, the name of a repository of the coordinator, or empty for its default.
    repository: str = ""
    coordinator: str = ""
    source_cluster: str = ""
    # For snapshot files.
    passphrase_file: Path | None = None
    # An id, `latest`, or the path of a snapshot file.
    snapshot: str = "latest"
    # The archived changes up to this target are laid over the snapshot.
    target: RecoveryTarget | None = None

    @property
    def is_direct(self) -> bool:
        """Whether `repository` is an address, so that the command needs no coordinator."""
        return bool(self.repository) and not is_repository_name(self.repository)

    @property
    def file(self) -> Path | None:
        """The snapshot file. None: the snapshot is in a repository."""
        return Path(self.snapshot) if is_snapshot_file(self.snapshot) else None

    def select(self, snapshot: str | None, *targets: RecoveryTarget) -> Source:
        """Return the source for SNAPSHOT, `--at` and `--before`. A target alone goes with `latest`."""
        if len(targets) > 1:
            raise click.UsageError("Give --at or --before only once.")
        if snapshot is None and not targets:
            raise click.UsageError("Missing argument 'SNAPSHOT'. Give its id, `latest`, --at or --before.")
        selected = replace(self, snapshot="latest" if snapshot is None else snapshot, target=next(iter(targets), None))
        if targets and selected.file:
            raise click.UsageError("--at and --before need a repository. A snapshot file has no changes.")
        return selected

    def select_optional(self, snapshot: str | None, *targets: RecoveryTarget) -> Source | None:
        """Like `select`, for a command that reads the running cluster by default. None stands for that cluster."""
        if snapshot is not None or targets:
            return self.select(snapshot, *targets)
        if self.repository or self.source_cluster:
            raise click.UsageError("--repository and --source-cluster need --snapshot, --at or --before.")
        return None


@dataclass(frozen=True, slots=True)
class OpenedPoint:
    """One database of a recovery point, and what the user may know about that point."""

    source: Source
    database: PointDatabase
    # With a target, it has the log position and the databases after the archived changes.
    snapshot: ReadableSnapshot
    # Whether the repository or the file is encrypted.
    is_encrypted: bool
    # What the target means. None: there is none.
    point: ResolvedTarget | None

    @property
    def name(self) -> str:
        """The id of the snapshot, or the path of its file."""
        return self.source.snapshot if self.source.file else self.snapshot.id

    @property
    def exact_source(self) -> Source:
        """The source that opens the same state again, although `latest` and `end` may mean a later one by now."""
        target = self.point and RecoveryTarget(position=self.point.position)
        # The snapshot of a target may be of an ancestor of the cluster that the user has named.
        return replace(self.source, snapshot=self.name, target=target, source_cluster="")

    def __str__(self) -> str:
        if self.point is not None:
            return format_point(self.point)
        return f"snapshot {self.name} of {format_time(self.snapshot.log_position.time_ms)}"

    def identify(self) -> dict[str, Any]:
        """Return what identifies the state, for programs. A Parquet export stores it: see docs/formats/parquet.md."""
        taken = format_rfc3339(self.snapshot.log_position.time_ms)
        identity = {"snapshot": self.name, "taken": taken, "cluster_id": self.snapshot.cluster_id}
        return identity | ({"point": to_json_form(self.point)} if self.point else {})


def print_point(output: Output, point: ResolvedTarget | None) -> None:
    """Say what a target means, with its warnings. None prints nothing."""
    if point is not None:
        lines = [f"Recovery point: {format_point(point)}, from snapshot {point.snapshot_id}."]
        lines += (f"Warning: {warning}." for warning in point.warnings)
        output.print_message("\n".join(lines), point=point)
