"""States where the data of a result comes from: its repository, its cluster and its time.

In an incident, several repositories and clusters may have backups that look alike. So every command, job and page that
reads a backup builds its `DataOrigin` here, and shows it in the same words.
"""

from quiesce.records.changes import ChangePosition
from quiesce.text import escape_to_single_line, format_time
from quiesce.v1.recovery_target_pb2 import DataOrigin, ResolvedTarget
from quiesce_core.snapshot.manifest import Manifest

# `--source-cluster` accepts a prefix of the id.
_SHOWN_ID_CHARACTERS = 8


def build_origin(repository: object, snapshot: Manifest, point: ResolvedTarget | None = None) -> DataOrigin:
    """Describe a snapshot, or the recovery point after it. `repository` is a configured name, an address or a file."""
    return DataOrigin(
        # The name of a file need not be valid UTF-8.
        repository=str(repository).encode(errors="backslashreplace").decode(),
        cluster_name=snapshot.cluster_name,
        cluster_id=snapshot.cluster_id,
        snapshot_id=snapshot.snapshot_id,
        position=None if point is None else point.position,
        time_ms=snapshot.log_position.time_ms if point is None else point.time_ms,
    )


def format_origin(origin: DataOrigin) -> str:
    """Return a phrase such as `snapshot ID of TIME, cluster prod (3f2a9c1e), repository offsite`.

    It is empty for an origin that is not set, as in a job that has not opened its backup.
    """
    if not origin.snapshot_id:
        return ""
    time = format_time(origin.time_ms)
    state = f"snapshot {origin.snapshot_id} of {time}"
    if origin.HasField("position"):
        position = ChangePosition.from_message(origin.position)
        state = f"log position {position} of {time}, from snapshot {origin.snapshot_id}"
    cluster = f"{origin.cluster_name} ({origin.cluster_id[:_SHOWN_ID_CHARACTERS]})"
    return escape_to_single_line(f"{state}, cluster {cluster}, repository {origin.repository}")
