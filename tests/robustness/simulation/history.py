"""Records the requests and answers of clients, and checks at once that they are linearizable.

The log defines the order of all operations, so two checks are enough:

* The order agrees with real time. Assume that index I was acknowledged to any client before an operation began. Then a
  write gets an index after I, and a read sees index I or later.
* A read at index I returns the state that the entries up to I produce.
"""

import bisect
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tests.robustness.simulation.violation import require

Rid = tuple[int, int]


@dataclass(slots=True)
class _Versions:
    """The versions of one record: the index of each change, with the new version and body.

    None stands for a deletion.
    """

    indexes: list[int] = field(default_factory=list)
    states: list[tuple[int, bytes] | None] = field(default_factory=list)


class RecordModel:
    """The true content of all records, according to the log."""

    def __init__(self) -> None:
        self._records: dict[Rid, _Versions] = {}

    def change(self, rid: Rid, index: int, state: tuple[int, bytes] | None) -> None:
        """Record a change of a record. Changes must come in the order of the log."""
        versions = self._records.setdefault(rid, _Versions())
        if versions.indexes and index < versions.indexes[-1]:
            return
        versions.indexes.append(index)
        versions.states.append(state)

    def at(self, rid: Rid, index: int) -> tuple[int, bytes] | None:
        """Return the version and body of a record at a log index, or None."""
        versions = self._records.get(rid)
        if versions is None:
            return None
        found = bisect.bisect_right(versions.indexes, index)
        return versions.states[found - 1] if found else None

    def within(self, rid: Rid, after: int, index: int) -> list[tuple[int, bytes] | None]:
        """Return the state of a record at index `after`, and all later states up to `index`."""
        versions = self._records.get(rid)
        found = [self.at(rid, after)]
        if versions is not None:
            first, last = (bisect.bisect_right(versions.indexes, place) for place in (after, index))
            found += versions.states[first:last]
        return found

    def rids(self) -> Iterable[Rid]:
        """Return the ids of all records that ever existed."""
        return self._records.keys()


class History:
    """The history as described in the module."""

    def __init__(self, truth: RecordModel) -> None:
        self.truth = truth
        # The greatest index that was acknowledged to any client.
        self.acknowledged = 0
        self.writes = self.reads = self.stale_reads = self.unknown = self.refusals = 0
        # By record: the greatest version that was returned to any client.
        self._versions: dict[Rid, int] = {}
        self._written: set[tuple[Rid, int]] = set()

    def begin(self) -> tuple[int, dict[Rid, int]]:
        """Return the index and versions that an operation must see if it begins now."""
        return self.acknowledged, dict(self._versions)

    def wrote(self, began: tuple[int, Mapping[Rid, int]], index: int, written: Iterable[tuple[Rid, int]]) -> None:
        """Check a successful write: its index, and the versions that it created."""
        self.writes += 1
        require(index > began[0], f"a write took effect at {index}, and began after {began[0]} had been acknowledged")
        for rid, version in written:
            require((rid, version) not in self._written, f"two writes made version {version} of {rid}")
            self._written.add((rid, version))
            minimum = began[1].get(rid, 0)
            require(version > minimum, f"a write made version {version} of {rid}, and began when {minimum} was known")
            self._versions[rid] = max(self._versions.get(rid, 0), version)
        self.acknowledged = max(self.acknowledged, index)

    def saw_version(self, began: tuple[int, Mapping[Rid, int]], rid: Rid, version: int) -> None:
        """Check the record version that a refusal contained."""
        minimum = began[1].get(rid, 0)
        require(version >= minimum, f"a write met version {version} of {rid}, and began when {minimum} was known")
        self._versions[rid] = max(self._versions.get(rid, 0), version)

    def read(
        self,
        began: tuple[int, Mapping[Rid, int]] | None,
        applied: int,
        index: int,
        found: Mapping[Rid, tuple[int, bytes] | None],
    ) -> None:
        """Check the records that a read found at an index. `began` is None for a stale read.

        If `applied` is less than `index`, the node is in the middle of the next entry.
        """
        for rid, state in found.items():
            true = self.truth.within(rid, applied, index)
            require(state in true, f"a read at {index} found {rid} as {state}, and it was {true}")
        if began is None:
            self.stale_reads += 1
            return
        self.reads += 1
        require(index >= began[0], f"a read saw {index}, and began after {began[0]} had been acknowledged")
        for rid, state in found.items():
            if state is not None:
                require(state[0] >= began[1].get(rid, 0), f"a read saw version {state[0]} of {rid}: too old")
                self._versions[rid] = max(self._versions.get(rid, 0), state[0])
        self.acknowledged = max(self.acknowledged, index)
