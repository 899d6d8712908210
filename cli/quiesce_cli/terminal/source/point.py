"""A recovery point as specified by the user (`Source`), and as opened by a command (`OpenedPoint`)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce.records.recovery_target import format_point
from quiesce.text import format_rfc3339, format_time
from quiesce.v1.recovery_target_pb2 import DataOrigin, RecoveryTarget, ResolvedTarget
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source.files import is_snapshot_file
from quiesce_core.base.paths import is_repository_name

if TYPE_CHECKING:
    from quiesce.records.point_database import PointDatabase
    from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot


@dataclass(frozen=True, slots=True)
class Source:
    """A recovery point, and where to look for it."""

    # An address, the name of a repository configured on the coordinator, or empty for the coordinator's default.
    repository: str = ""
    coordinator: str = ""
    source_cluster: str = ""
    # For snapshot files.
    passphrase_file: Path | None = None
    # A name that `resolve_name` accepts, or the path of a snapshot file.
    snapshot: str = "latest"
    # If set, archived changes up to this target are applied on top of the snapshot.
    target: RecoveryTarget | None = None
    # If set, only the backups of this policy are used.
    policy: str = ""

    @property
    def is_direct(self) -> bool:
        """Whether `repository` is an address, so that the command needs no coordinator."""
        return bool(self.repository) and not is_repository_name(self.repository)

    @property
    def file(self) -> Path | None:
        """The path of the snapshot file, or None if the snapshot is in a repository."""
        return Path(self.snapshot) if is_snapshot_file(self.snapshot) else None

    def select(self, snapshot: str | None, *targets: RecoveryTarget) -> Source:
        """Return a copy that selects SNAPSHOT, `--at` or `--before`. A target or policy implies `latest`."""
        if len(targets) > 1:
            raise click.UsageError("Specify --at or --before only once.")
        if snapshot is None and not targets and not self.policy:
            raise click.UsageError(
                "Missing argument 'SNAPSHOT'. Specify a snapshot id, a label, `latest`, --at or --before."
            )
        target = targets[0] if targets else None
        selected = replace(self, snapshot="latest" if snapshot is None else snapshot, target=target)
        if targets and selected.file:
            raise click.UsageError(
                "--at and --before require a repository, because a snapshot file contains no archived changes."
            )
        if self.policy and selected.file:
            raise click.UsageError("--policy does not apply to a snapshot file.")
        return selected

    def select_optional(self, snapshot: str | None, *targets: RecoveryTarget) -> Source | None:
        """Like `select`, but return None if no backup is specified, meaning that the command reads the live cluster."""
        if snapshot is not None or targets:
            return self.select(snapshot, *targets)
        if self.repository or self.source_cluster:
            raise click.UsageError("--repository and --source-cluster require --snapshot, --at or --before.")
        return None


@dataclass(frozen=True, slots=True)
class OpenedPoint:
    """One open database of a recovery point, with the metadata that the user is allowed to see."""

    source: Source
    database: PointDatabase
    # If the source has a target, this reflects the log position and databases after applying the archived changes.
    snapshot: ReadableSnapshot
    # Whether the repository or the file is encrypted.
    is_encrypted: bool
    # The exact position that the target resolved to, or None if the source has no target.
    point: ResolvedTarget | None
    origin: DataOrigin

    @property
    def name(self) -> str:
        """The id of the snapshot, or the path of its file."""
        return self.source.snapshot if self.source.file else self.snapshot.id

    @property
    def exact_source(self) -> Source:
        """A source that reopens exactly this state, even if `latest` or `end` now refers to a later one."""
        target = RecoveryTarget(position=self.point.position) if self.point else None
        # Clear `source_cluster`, because the base snapshot may belong to an ancestor of the specified cluster.
        exact = replace(self.source, snapshot=self.name, target=target, source_cluster="")
        return exact if exact.repository or exact.file else replace(exact, repository=self.origin.repository)

    def __str__(self) -> str:
        if self.point is not None:
            return format_point(self.point)
        return f"snapshot {self.name} of {format_time(self.snapshot.log_position.time_ms)}"

    def identify(self) -> dict[str, Any]:
        """Return JSON fields that identify this state. Parquet exports store them: see docs/formats/parquet.md."""
        snapshot_time = format_rfc3339(self.snapshot.log_position.time_ms)
        identity = {"snapshot": self.name, "taken": snapshot_time, "cluster_id": self.snapshot.cluster_id}
        return identity | ({"point": to_json_form(self.point)} if self.point else {})


def print_origin(output: Output, origin: DataOrigin, point: ResolvedTarget | None) -> None:
    """Print where a command's data comes from, and the warnings of the point that its target resolved to.

    The text goes to standard error. With `--output json`, the result must contain `origin` instead.
    """
    # Imported here, because a console on the live cluster does not need it.
    from quiesce_core.snapshot.origin import format_origin

    lines = [f"Recovery point: {format_origin(origin)}."] if origin.snapshot_id else []
    if point is not None:
        lines += (f"Warning: {translate_arguments(warning)}." for warning in point.warnings)
        output.print_message("\n".join(lines), point=point, origin=origin)
    elif lines and not output.json:
        output.print_message(lines[0])
