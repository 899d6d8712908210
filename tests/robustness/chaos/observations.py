"""Versions of a record at known log indexes. Versions never decrease, and each version has one value."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class VersionObservation:
    """The version and value of a record at a log index. `change` is True if this index created the version."""

    index: int
    version: int
    value: Any
    change: bool
    who: str


def contradictions(sightings: Iterable[VersionObservation]) -> list[str]:
    """Return descriptions of all contradictions. This includes stale reads at any node."""
    found: list[str] = []
    values: dict[int, VersionObservation] = {}
    latest: VersionObservation | None = None
    # A read may see only the first commands of the entry at its index: see `StoreView.index`.
    for one in sorted(sightings, key=lambda each: (each.index, each.version, not each.change)):
        other = values.setdefault(one.version, one)
        if other.value != one.value:
            found.append(f"version {one.version} is both {_tell(other)} and {_tell(one)}")
        if latest is not None and one.version < latest.version:
            found.append(f"{_tell(one)}, but before that {_tell(latest)}")
        elif latest is not None and one.change and one.version == latest.version:
            found.append(f"{_tell(one)} made a version that was there before: {_tell(latest)}")
        # Only reads are compared. The entry of a write may have a later write, whose answer was lost.
        elif (
            latest and one.index == latest.index and one.version != latest.version and not (one.change or latest.change)
        ):
            found.append(f"one index, two versions: {_tell(latest)}, {_tell(one)}")
        if latest is None or one.version >= latest.version:
            latest = one
    return found


def _tell(one: VersionObservation) -> str:
    did = "wrote" if one.change else "saw"
    return f"{one.who} {did} version {one.version} = {one.value!r} at index {one.index}"
