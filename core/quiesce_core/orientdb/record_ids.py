"""A compact set of all record ids in an export, and the mapping to new ids for imports that renumber records."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from quiesce.records.types import MAX_POSITION
from quiesce.unicode import to_lower_case

Rid = tuple[int, int]

# Records without an id in the file get provisional record cluster ids starting here. No link can refer to them.
FIRST_NEW_CLUSTER = 1 << 30


def format_rid(rid: Sequence[Any]) -> str:
    """Format a record id. A record without an id in the file is shown as `#-1:-1`, like a new record in OrientDB."""
    return f"#{rid[0]}:{rid[1]}" if rid[0] < FIRST_NEW_CLUSTER else "#-1:-1"


class TemporaryRidAllocator:
    """Assigns temporary ids to records that have no id in the file. Every pass over the file assigns the same ids."""

    def __init__(self) -> None:
        # The classes of these records. The class at index N uses record cluster FIRST_NEW_CLUSTER + N.
        self.classes: list[str] = []
        # The next record id to assign, by lower-case class name.
        self._next_rids: dict[str, Rid] = {}

    def allocate_rid(self, class_name: str) -> Rid:
        """Return an id for a record of this class, or of no class if the name is empty."""
        key = to_lower_case(class_name)
        if key not in self._next_rids:
            self._next_rids[key] = FIRST_NEW_CLUSTER + len(self.classes), 0
            self.classes.append(class_name)
        cluster, position = self._next_rids[key]
        self._next_rids[key] = cluster, position + 1
        return cluster, position


class DuplicateRecord(ValueError):
    """A record id occurs twice. The message is just the id, `#cluster:position`."""


class RidSet:
    """A set of record ids, stored as runs of consecutive positions. A run takes 24 bytes, and exports have long runs.

    Add all ids and then call `close` before using any other method.
    """

    def __init__(self) -> None:
        # The first position and the exclusive end position of each run, by record cluster id.
        self._starts: dict[int, array[int]] = {}
        self._ends: dict[int, array[int]] = {}
        # For each run, the number of ids in the earlier runs of the same record cluster.
        self._run_ranks: dict[int, array[int]] = {}
        # The run that `add` is currently extending. A record cluster of -1 means that there is none.
        self._cluster = -1
        self._run_start = 0
        self._next_position = 0

    def add(self, records: Iterable[tuple[int, int, *tuple[Any, ...]]]) -> None:
        """Add the ids of records, or of any tuples that start with (record cluster, position).

        An id that directly follows the previous one extends the current run, and any other id starts a new run.
        Raises DuplicateRecord if an id repeats immediately. Other duplicates are detected by `close`.
        """
        cluster = self._cluster
        next_position = self._next_position
        for record in records:
            position = record[1]
            if position == next_position and record[0] == cluster:
                next_position += 1
                continue

            self._next_position = next_position
            self._end_run()
            if record[0] == cluster and position == next_position - 1:
                raise DuplicateRecord(f"#{cluster}:{position}")
            cluster = self._cluster = record[0]
            self._run_start = position
            next_position = position + 1
        self._next_position = next_position

    def _end_run(self) -> None:
        if self._cluster >= 0:
            self._starts.setdefault(self._cluster, array("Q")).append(self._run_start)
            self._ends.setdefault(self._cluster, array("Q")).append(self._next_position)

    def close(self) -> None:
        """Sort the runs so that the set can be queried. Raises DuplicateRecord if two runs overlap."""
        self._end_run()
        self._cluster = -1
        for cluster in self._starts:
            self._sort_runs(cluster)
            next_starts = iter(self._starts[cluster])
            next(next_starts)
            for end, next_start in zip(self._ends[cluster], next_starts, strict=False):
                if next_start < end:
                    raise DuplicateRecord(f"#{cluster}:{next_start}")
            lengths = (end - start for start, end in zip(self._starts[cluster], self._ends[cluster], strict=True))
            self._run_ranks[cluster] = array("Q", accumulate(lengths, initial=0))

    def _sort_runs(self, cluster: int) -> None:
        starts = self._starts[cluster]
        ends = self._ends[cluster]
        if any(a > b for a, b in pairwise(starts)):
            order = sorted(range(len(starts)), key=starts.__getitem__)
            self._starts[cluster] = array("Q", [starts[i] for i in order])
            self._ends[cluster] = array("Q", [ends[i] for i in order])

    def __contains__(self, rid: tuple[int, int]) -> bool:
        starts = self._starts.get(rid[0])
        if starts is None:
            return False
        run = bisect_right(starts, rid[1]) - 1
        return run >= 0 and rid[1] < self._ends[rid[0]][run]

    def get_position_runs(self, clusters: Iterable[int]) -> dict[int, tuple[array[int], array[int]]]:
        """Return the sorted start positions and end positions of the runs in each given record cluster."""
        return {
            cluster: (self._starts[cluster], self._ends[cluster]) for cluster in clusters if cluster in self._starts
        }

    def get_rank_in_cluster(self, rid: tuple[int, int]) -> int:
        """Return the number of ids in the same record cluster that are below this id. The id must be in the set."""
        starts = self._starts[rid[0]]
        run = bisect_right(starts, rid[1]) - 1
        return self._run_ranks[rid[0]][run] + rid[1] - starts[run]

    def get_end_position(self, cluster: int) -> int:
        """Return the greatest position of a record cluster plus one, or 0 if it has no records."""
        ends = self._ends.get(cluster)
        return ends[-1] if ends else 0

    def count_by_cluster(self) -> dict[int, int]:
        """Return the number of records by cluster id."""
        return {cluster: sum(self._ends[cluster]) - sum(starts) for cluster, starts in self._starts.items()}

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for cluster in sorted(self._starts):
            for start, end in zip(self._starts[cluster], self._ends[cluster], strict=True):
                for position in range(start, end):
                    yield cluster, position


@dataclass(frozen=True, slots=True)
class RidMap:
    """Maps the record ids in a file to ids in the database. New ids are computed on demand, not stored per record.

    Attributes:
        rids: all record ids in the file.
        clusters: {old id: new id} of the record clusters, including any that occur only in dangling links.
        dense: renumber the positions in each record cluster from 0, preserving their order, instead of keeping them.
    """

    rids: RidSet
    clusters: Mapping[int, int]
    dense: bool = False

    @property
    def is_identity(self) -> bool:
        """Whether all records keep their ids."""
        return not self.dense and all(old == new for old, new in self.clusters.items())

    def map_cluster_id(self, old_id: int) -> int:
        """Return the new id of a record cluster."""
        return self.clusters.get(old_id, old_id)

    def __getitem__(self, rid: Rid) -> Rid:
        """Return the new id of a record. The target of a dangling link is mapped to an id that no record uses.

        With `dense`, such a target gets a position beyond the last record. Otherwise it keeps its position, which the
        import reserves.
        """
        cluster, position = rid
        if cluster < 0 or position < 0:
            return rid
        if self.dense:
            if rid in self.rids:
                position = self.rids.get_rank_in_cluster(rid)
            else:
                position = min(self.rids.get_end_position(cluster) + position, MAX_POSITION)
        return self.clusters.get(cluster, cluster), position

    def iter_changed_rids(self) -> Iterator[tuple[Rid, Rid]]:
        """Yield the old and the new id of each record whose id changes."""
        for old in self.rids:
            new = self[old]
            if new != old:
                yield old, new
