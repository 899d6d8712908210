"""A real store whose change log is on, for tests of everything that reads changes."""

from pathlib import Path

from nodes.levels import CHANGE_LOG_LEVEL
from nodes.store.store import Store
from quiesce.records.changes import ChangePosition
from quiesce.v1.change_pb2 import Change
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import Command, ComputeChecksums, SetChangeLog, TrimChanges
from tests.unit.nodes.state.entries import Replica, command

LIMIT_BYTES = 1 << 30


def set_change_log(*, enabled: bool = True, time_ms: int = 0) -> Command:
    return command(time_ms, set_change_log=SetChangeLog(enabled=enabled, limit_bytes=LIMIT_BYTES))


def trim(through: ChangePosition) -> Command:
    return command(trim_changes=TrimChanges(through=through.to_message(), limit_bytes=LIMIT_BYTES))


def read_changes(store: Store, after: ChangePosition | None = None) -> list[Change]:
    """Return the changes after a position. The default is the beginning of the change log."""
    with store.open_change_log() as log:
        return list(map(Change.FromString, log.read_changes(after or log.state.complete_after, 1 << 60).values))


class LoggingReplica(Replica):
    """A replica at level 3, with rolling checksums and with the change log.

    Commands come from `entries.py`. Set `user` of a command, and pass `statement_id=` and `time_ms=` to `write`.
    """

    def __init__(self, directory: Path, node_id: int = 1) -> None:
        super().__init__(directory, node_id)
        self.apply_ok(
            command(raise_level=ClusterLevel(level=CHANGE_LOG_LEVEL, version="0.3.0")),
            command(compute_checksums=ComputeChecksums(records=1, bytes=1)),
            set_change_log(),
        )

    @property
    def position(self) -> ChangePosition:
        """The end of the last entry."""
        return self.state.store.state.position

    def read_changes(self, after: ChangePosition | None = None) -> list[Change]:
        return read_changes(self.state.store, after)

    def apply_and_read(self, *commands: Command) -> list[Change]:
        """Apply one entry whose commands must succeed, and return its changes."""
        before = self.position
        self.apply_ok(*commands)
        return self.read_changes(before)
