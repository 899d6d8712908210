"""What really happened in a history, and what its repositories contain now. Times are Unix milliseconds."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

# The value of each record by its unique name, or None while their class does not exist.
type Records = dict[str, int] | None


class State(NamedTuple):
    """The records of a cluster from a log index on. `statement_id` is 0 for the state in which a cluster began."""

    index: int
    time_ms: int
    records: Records
    statement_id: int = 0


@dataclass(eq=False)
class Cluster:
    id: str
    states: list[State] = field(repr=False)
    parent: Cluster | None = field(default=None, repr=False)
    # The last log index of the parent that this cluster has received.
    fork_index: int = 0
    is_promoted: bool = False
    # Whether the repositories show that the parent was lost, and that the restore has all of its stored writes.
    is_evident_successor: bool = False
    # Whether an operator has let this cluster use the repositories of its parent.
    is_confirmed: bool = True
    lost_ms: float = math.inf
    first_backup_ms: float = math.inf
    # The repository of each policy, and the policies that are not paused.
    policies: dict[str, str] = field(default_factory=dict)
    active_policies: set[str] = field(default_factory=set)

    @property
    def born_ms(self) -> int:
        return self.states[0].time_ms

    @property
    def history(self) -> dict[Cluster, float]:
        """This cluster and its ancestors, nearest first, each with the last log index that belongs to this history."""
        if self.parent is None:
            return {self: math.inf}
        return {self: math.inf, **self.parent.history, self.parent: self.fork_index}

    def includes(self, cluster: Cluster, index: int) -> bool:
        return index <= self.history.get(cluster, -1)

    def get_state(self, index: int) -> State:
        return [state for state in self.states if state.index <= index][-1]

    def get_state_at(self, time_ms: int) -> State:
        return [self.states[0], *(state for state in self.states if state.time_ms <= time_ms)][-1]


class Mark(NamedTuple):
    """A moment of a cluster that a user can refer to: a restore point, or the moment before a statement."""

    cluster: Cluster
    state: State
    # The archive must reach this log index to know of the moment.
    index: int


@dataclass(eq=False)
class Snapshot:
    id: str
    cluster: Cluster
    index: int
    time_ms: int
    policy: str
    # The repositories that have ever contained it. The first one received the backup.
    repositories: list[str] = field(default_factory=list)
    label: str = ""
    # Until when a label or a pin protects it from retention.
    kept_until_ms: float = 0

    @property
    def state(self) -> State:
        return self.cluster.get_state(self.index)


class Span(NamedTuple):
    """An archive contains the log indexes after `after` and up to `until`, unless this is a gap."""

    cluster: Cluster
    after: int
    until: int
    until_ms: int
    is_gap: bool


class Contents(NamedTuple):
    """The backups in a repository, oldest first."""

    name: str
    snapshots: list[Snapshot]
    spans: list[Span]
    # A restore point is only in the archive that was being written at the time, and in its copies.
    point_names: set[str]

    def list_snapshots(self, cluster: Cluster) -> list[Snapshot]:
        return [snapshot for snapshot in self.snapshots if snapshot.cluster is cluster]

    def has_backups(self, cluster: Cluster) -> bool:
        return any(backup.cluster is cluster for backup in (*self.snapshots, *self.spans))

    def find_last_index(self, cluster: Cluster) -> int:
        indexes = [span.until for span in self.spans if span.cluster is cluster]
        return max([0, *indexes, *(snapshot.index for snapshot in self.list_snapshots(cluster))])

    def find_last_time_ms(self, cluster: Cluster) -> int:
        times_ms = [span.until_ms for span in self.spans if span.cluster is cluster]
        return max([0, *times_ms, *(snapshot.time_ms for snapshot in self.list_snapshots(cluster))])

    def list_archived_states(self, cluster: Cluster) -> list[State]:
        spans = [span for span in self.spans if span.cluster is cluster and not span.is_gap]
        return [state for state in cluster.states[1:] if any(span.after < state.index <= span.until for span in spans)]

    def list_stored_states(self, cluster: Cluster) -> list[State]:
        """Return the states of which there is a trace, even if they cannot be restored."""
        return [*self.list_archived_states(cluster), *(snapshot.state for snapshot in self.list_snapshots(cluster))]

    def iter_replays(self, cluster: Cluster) -> Iterator[tuple[Snapshot, Span]]:
        """Yield each snapshot with the changes that can be replayed on it."""
        for snapshot in self.list_snapshots(cluster):
            for span in self.spans:
                if span.cluster is cluster and not span.is_gap and span.after < snapshot.index <= span.until:
                    yield snapshot, span


@dataclass
class Facts:
    clusters: list[Cluster] = field(default_factory=list)
    # All snapshots that have ever existed, by id, oldest first.
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    restore_points: dict[str, Mark] = field(default_factory=dict)
    statements: dict[int, Mark] = field(default_factory=dict)
    repositories: dict[str, Contents] = field(default_factory=dict)

    def get_cluster(self, cluster_id: str) -> Cluster:
        return next(cluster for cluster in self.clusters if cluster.id == cluster_id)

    def is_present(self, snapshot: Snapshot) -> bool:
        return any(snapshot in contents.snapshots for contents in self.repositories.values())

    def list_holders(self, label: str) -> list[Snapshot]:
        return [snapshot for snapshot in self.snapshots.values() if snapshot.label == label]
