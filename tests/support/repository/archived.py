"""A real store with its change log, whose snapshots and changes go into a real repository. No daemon runs."""

from pathlib import Path

from dev.harness.archives import get_position
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.records.changes import ChangePosition
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.snapshot.manifest import Manifest
from tests.support.nodes.changes import LoggingReplica
from tests.support.nodes.entries import tick
from tests.support.nodes.restored import back_up

START_MS = 1_700_000_000_000


class ArchivedReplica:
    """Cluster `c1`. Each command comes one second after the one before."""

    def __init__(self, directory: Path, repository: Repository | None = None) -> None:
        self.replica = LoggingReplica(directory / "source")
        self.repository = repository or open_repository(directory / "repository", create=True)
        self.now_ms = START_MS
        self.archive = Archive(self.repository, "c1", lambda: self.now_ms)
        self.end = self.archive.start(self.replica.position, self.now_ms)

    def apply(self, *commands: Command) -> list[Outcome]:
        """Apply one entry. Its commands may fail."""
        for command in commands:
            command.time_ms = self.now_ms = self.now_ms + 1000
        return self.replica(*commands)

    def apply_ok(self, *commands: Command) -> ChangePosition:
        """Apply one entry, and return its end."""
        assert not [outcome for outcome in self.apply(*commands) if outcome.HasField("failure")]
        return self.replica.position

    def back_up(self, snapshot_id: str) -> Manifest:
        self.apply_ok(tick(0))
        return back_up(self.replica, self.repository, snapshot_id, time_ms=self.now_ms)

    def write_file(self, until: ChangePosition | None = None) -> None:
        """Archive the changes up to a position. The default is the end, one idle second later."""
        until = until or self.apply_ok(tick(0))
        changes = [change for change in self.replica.read_changes(self.end.position) if get_position(change) <= until]
        time_ms = self.now_ms if until == self.replica.position else 0
        self.end = self.archive.append(self.end, changes, until, time_ms)

    def lose_changes(self) -> None:
        """Record a gap in place of the changes that are not archived."""
        self.end = self.archive.append_gap(self.end, self.replica.position, self.now_ms, "the bucket was away")

    def close(self) -> None:
        self.replica.state.close()
