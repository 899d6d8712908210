"""A real store that follows the archive of an `ArchivedReplica`, through the code of the follower. No daemon runs."""

from pathlib import Path

from quiesce.internal.v1.change_log_pb2 import ApplyChangesRequest, ChangeRoleRequest
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1.changes_pb2 import Replication, StandbySource
from quiesce_coordinator.standby.follower import FileRequests, read_next_file
from quiesce_node.offline.restore import restore_node
from quiesce_node.serving.proposals import raise_on_failure
from tests.support.nodes.entries import Replica, command
from tests.support.nodes.original_and_restored import stored_state
from tests.support.repository.archived import ArchivedReplica


def demote(successor_id: str = "") -> Command:
    return command(change_role=ChangeRoleRequest(demote=ChangeRoleRequest.Demotion(successor_id=successor_id)))


def promote(*, forced: bool = False) -> Command:
    return command(change_role=ChangeRoleRequest(promote=ChangeRoleRequest.Promotion(forced=forced)))


class StandbyReplica(Replica):
    """It begins with a new snapshot. The first database of the primary must be `system`, as in a real cluster."""

    def __init__(self, directory: Path, primary: ArchivedReplica, *, with_users: bool = True) -> None:
        self.primary = primary
        primary.back_up(directory.name)
        primary.write_file()
        source = StandbySource(cluster_id="c1", timeline_id="c1", with_users=with_users)
        restore_node(directory, primary.repository, directory.name, 1, "c2", {1: "127.0.0.1:1"}, standby=source)
        super().__init__(directory)

    @property
    def replication(self) -> Replication:
        return self.state.store.state.replication

    def build_request(self) -> ApplyChangesRequest | None:
        """Return what a new follower would send first."""
        archive = self.primary.archive
        cursor = self.replication.cursor
        file = read_next_file(archive, cursor)
        return None if file is None else FileRequests(archive, file).build_next(cursor)

    def follow(self) -> None:
        """Archive and apply all changes of the primary. Each request comes twice, as after a lost answer."""
        self.primary.write_file()
        while (request := self.build_request()) is not None:
            raise_on_failure(self(command(apply_changes=request), command(apply_changes=request))[0])

    def compare(self) -> None:
        """Finish all index builds, and check that both stores are equal."""
        while self.primary.replica.state.store.state.list_index_builds():
            self.primary.replica.build_index()
        self.follow()
        while self.state.store.state.list_index_builds():
            self.build_index()
        assert stored_state(self) == stored_state(self.primary.replica)
