"""The ids of all records of an export in little memory, and their new ids if an import does not keep them."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from quiesce.records.types import MAX_POSITION
from quiesce.unicode import to_lower_case

Rid = tuple[int, int]

# Record clusters from this id on contain the records that have no id in the file. No link can name such an id.
FIRST_NEW_CLUSTER = 1 << 30


def format_rid(rid: Sequence[Any]) -> str:
    """Return a record id as text. A record that has no id in the file is `#-1:-1`, as OrientDB shows a new record."""
    return f"#{rid[0]}:{rid[1]}" if rid[0] < FIRST_NEW_CLUSTER else "#-1:-1"


class TemporaryRidAllocator:
    """Gives temporary ids to the records of a file that have none. Each pass over the file gives the same ids."""

    def __init__(self) -> None:
        # The classes of these records. Their record clusters have the ids from FIRST_NEW_CLUSTER on.
        self.classes: list[str] = []
        # By class in lower case: the id of its record cluster, and the next position.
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
    """A record id occurs twice: `#cluster:position`."""


class RidSet:
    """Stores record ids as runs of consecutive positions: 24 bytes for each run. Exports have long runs.

    First add all ids, then call `close`. The other methods work only after that.
    """

    def __init__(self) -> None:
        self._starts: dict[int, array[int]] = {}
        self._ends: dict[int, array[int]] = {}
        # For each run, the number of ids of its record cluster in the runs before it.
        self._run_ranks: dict[int, array[int]] = {}
        self._cluster = -1
        self._run_start = 0
        self._next_position = 0

    def add(self, records: Iterable[tuple[int, int, *tuple[Any, ...]]]) -> None:
        """Add ids, given as ids or as records, which start with their id. Duplicates may be found only in `close`.

        Raises DuplicateRecord.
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
        """Finish the set, so that it can be read. Raises DuplicateRecord."""
        self._end_run()
        self._cluster = -1
        for cluster in self._starts:
            self._sort_runs(cluster)
            starts = iter(self._starts[cluster])
            next(starts)
            for end, start in zip(self._ends[cluster], starts, strict=False):
                if start < end:
                    raise DuplicateRecord(f"#{cluster}:{start}")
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
        """Return the starts and ends of the runs of record clusters, in ascending order."""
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
    """Maps record ids of a file to ids in the database. They are computed, which needs no memory for each record.

    Args (of the constructor):
        rids: the ids of the file.
        clusters: old cluster id to new one, including record clusters that only dangling links name.
        dense: number the positions of each record cluster from 0, in their order. False: keep them.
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
        """Return the new id of a record. A missing record gets an id that no record has.

        If `dense` is set, a missing record gets a position after all records. Otherwise it keeps its position, which
        the import reserves.
        """
        cluster, position = rid
        if cluster < 0 or position < 0:
            return rid
        if self.dense:
            exists = rid in self.rids
            position = (
                self.rids.get_rank_in_cluster(rid)
                if exists
                else min(self.rids.get_end_position(cluster) + position, MAX_POSITION)
            )
        return self.clusters.get(cluster, cluster), position

    def iter_changed_rids(self) -> Iterator[tuple[Rid, Rid]]:
        """Yield the old and the new id of each record whose id changes."""
        for old in self.rids:
            new = self[old]
            if new != old:
                yield old, new
