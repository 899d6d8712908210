"""Removes snapshots, and protects them from removal by pins: for a user, or while a process reads a snapshot.

A snapshot is removed by removing its manifest. Objects that only this snapshot needed become garbage.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from quiesce.errors import (
    DamagedObject,
    LastSnapshot,
    QuiesceError,
    RepositoryFull,
    RepositoryUnusable,
    SnapshotBeingRemoved,
    SnapshotPinned,
    UnknownSnapshot,
)
from quiesce.repository import notes, storage
from quiesce.repository.notes import Noted, Pin
from quiesce.repository.repository import Repository, first_missing, objects_of
from quiesce.snapshot.manifest import Manifest, is_snapshot_id
from quiesce.text import clock_ms


@dataclass(frozen=True, slots=True)
class Standing:
    """The state of a repository before a snapshot is removed. Snapshots that are also being removed are not in `left`.

    `removed` is the manifest of the snapshot; None if it cannot be read.
    """

    removed: Manifest | None
    left: list[Manifest]
    pins: dict[str, str]


def remove_snapshot(
    repository: Repository,
    snapshot_id: str,
    check: Callable[[Standing], None],
    *,
    now_ms: int,
    among: Collection[str] | None = None,
) -> bool:
    """Remove a snapshot. Return False if it did not exist. The call can be repeated after a crash.

    The removal is written before `check` looks at the repository. So a process that later changes what `check` has seen
    also sees the removal. `among` are the ids of the other snapshots that `check` gets (default: all).

    Raises:
        SnapshotPinned: the snapshot is pinned, or is being read.
        QuiesceError: `check` has raised it. The snapshot stays.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    removals = notes.removals(repository.objects)
    note = notes.Removal(snapshot_id, notes.who(), now_ms)
    removal = removals.add(snapshot_id, note)
    try:
        found = _look(repository, snapshot_id, check, removal, now_ms, among)
        notes.deletions(repository.objects).add(snapshot_id, note)
        repository.objects.delete(storage.manifest(snapshot_id))
        for drill in list(repository.objects.list_objects(f"{storage.DRILLS}/{snapshot_id}")):
            repository.objects.delete(drill.name)
    except Exception:
        removals.remove(removal)
        raise
    # This includes the notes of processes that died while they removed this snapshot.
    for name, _ in removals.names(snapshot_id):
        removals.remove(name)
    return found


def _look(
    repository: Repository,
    snapshot_id: str,
    check: Callable[[Standing], None],
    removal: str,
    now_ms: int,
    among: Collection[str] | None,
) -> bool:
    """Return whether the snapshot exists. Raise an error if it must stay."""
    pins = pin_reasons(repository, now_ms)
    if snapshot_id in pins:
        raise SnapshotPinned(snapshot_id=snapshot_id, repository=repository.location, reason=pins[snapshot_id])
    if not exists(repository, snapshot_id):
        return False
    check(_standing(repository, snapshot_id, pins, among))
    if not notes.removals(repository.objects).exists(removal):
        # Another process considered this removal abandoned. The snapshot may have been pinned since.
        raise SnapshotBeingRemoved(snapshot_id=snapshot_id, repository=repository.location, by="another process")
    return True


def _standing(
    repository: Repository, snapshot_id: str, pins: dict[str, str], among: Collection[str] | None
) -> Standing:
    going = {about for _, about in notes.removals(repository.objects).names()}
    if among is None:
        manifests = repository.list_snapshots(lambda _: None)
    else:
        manifests = []
        for other_id in {snapshot_id, *among}:
            with contextlib.suppress(DamagedObject, UnknownSnapshot):
                manifests.append(repository.read_manifest(other_id))
    removed = next((one for one in manifests if one.snapshot_id == snapshot_id), None)
    return Standing(removed, [one for one in manifests if one.snapshot_id not in going], pins)


# Longer than the difference between clocks. If a reader dies, its pin holds for this long.
HOLD_MS = 3_600_000


def pin(
    repository: Repository, snapshot_id: str, reason: str, *, by: str, now_ms: int, until_ms: int | None = None
) -> str:
    """Protect a snapshot from removal, and return the name of the pin. An equal pin without an end is reused.

    This writes the pin and then reads the removals. `remove_snapshot` writes its removal and then reads the pins. So at
    least one of the two sees the other.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        SnapshotBeingRemoved: another process is removing the snapshot.
    """
    repository.read_manifest(snapshot_id)
    pins = notes.pins(repository.objects)
    value = Pin(snapshot_id, reason, by, now_ms, until_ms)
    if until_ms is None:
        for name, _ in pins.names(snapshot_id):
            with contextlib.suppress(DamagedObject):
                found = pins.read(name)
                if found is not None and (found.reason, found.by, found.until_ms) == (reason, by, None):
                    return name
    name = pins.add(snapshot_id, value)
    try:
        for removal in notes.removals(repository.objects).all(snapshot_id):
            raise SnapshotBeingRemoved(snapshot_id=snapshot_id, repository=repository.location, by=removal.value.by)
        if not exists(repository, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    except QuiesceError:
        pins.remove(name)
        raise
    return name


def unpin(repository: Repository, snapshot_id: str) -> int:
    """Remove the pins that users have set on a snapshot, and return their number. Pins of readers stay.

    Raises:
        UnknownSnapshot: the text is not a snapshot id. `latest` is not accepted, because it may have been another
            snapshot when the pin was set.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    pins = notes.pins(repository.objects)
    # This includes pins that cannot be read, because the user has decided to remove them all.
    gone = [name for name, _ in pins.names(snapshot_id) if _until(repository, name) is None]
    for name in gone:
        pins.remove(name)
    return len(gone)


def copy_pins(source: Repository, target: Repository, now_ms: int) -> None:
    """Give the copies in `target` the pins that users have set in `source`, and remove those that users have removed.

    A copy keeps its pins if its original has disappeared, because it may be the last one.
    """
    by = f"repository {source.id}"
    # Read the target first. Then a pin that another process copies at this moment is not taken for a removed one.
    copied = [noted for noted in live_pins(target, now_ms) if noted.value.by == by]
    reasons = {noted.subject: noted.value.reason for noted in live_pins(source, now_ms) if noted.value.until_ms is None}
    for snapshot_id in reasons.keys() - {noted.subject for noted in copied}:
        with contextlib.suppress(UnknownSnapshot, SnapshotBeingRemoved, DamagedObject):
            pin(target, snapshot_id, reasons[snapshot_id], by=by, now_ms=now_ms)
    for noted in copied:
        if noted.subject not in reasons and (
            exists(source, noted.subject) or notes.deleted(source.objects, {noted.subject})
        ):
            notes.pins(target.objects).remove(noted.name)


def _until(repository: Repository, name: str) -> int | None:
    try:
        found = notes.pins(repository.objects).read(name)
    except DamagedObject:
        return None
    return None if found is None else found.until_ms


def live_pins(repository: Repository, now_ms: int, snapshot_id: str = "") -> list[Noted[Pin]]:
    """Return the pins that hold now. A pin that cannot be read holds, too."""
    pins, found = notes.pins(repository.objects), []
    for name, about in pins.names(snapshot_id):
        try:
            value = pins.read(name)
        except DamagedObject:
            value = Pin(about, f"its pin {name} cannot be read", "somebody", 0)
        if value is not None and (value.until_ms is None or value.until_ms > now_ms):
            found.append(Noted(name, about, value))
    return found


def pin_reasons(repository: Repository, now_ms: int, snapshot_id: str = "") -> dict[str, str]:
    """Return why snapshots are pinned, by snapshot id."""
    reasons: dict[str, list[str]] = {}
    for found in live_pins(repository, now_ms, snapshot_id):
        reasons.setdefault(found.subject, []).append(f"{found.value.reason} ({found.value.by})")
    return {one: "; ".join(why) for one, why in reasons.items()}


def exists(repository: Repository, snapshot_id: str) -> bool:
    """Return whether there is a manifest with this id, even if it is damaged."""
    try:
        repository.objects.size(storage.manifest(snapshot_id))
    except FileNotFoundError:
        return False
    return True


@contextlib.contextmanager
def held(
    repository: Repository,
    snapshot_id: str,
    reason: str,
    *,
    unprotected: Callable[[QuiesceError], None],
    clock: Callable[[], int] = clock_ms,
    hold_ms: int = HOLD_MS,
) -> Iterator[None]:
    """Protect a snapshot from removal while the block reads it. A thread renews the pin.

    The block also runs if the pin cannot be written, for example because the repository is read-only. `unprotected` is
    then called with the error.

    Raises:
        UnknownSnapshot, SnapshotBeingRemoved: as in `pin`.
    """

    def take() -> str:
        now_ms = clock()
        return pin(repository, snapshot_id, reason, by=notes.who(), now_ms=now_ms, until_ms=now_ms + hold_ms)

    try:
        name = take()
    except (RepositoryUnusable, RepositoryFull, DamagedObject) as error:
        unprotected(error)
        yield
        return
    ended = threading.Event()

    def renew() -> None:
        nonlocal name
        while not ended.wait(hold_ms / 6_000):
            # If this renewal fails, the old pin still holds for several rounds.
            with contextlib.suppress(QuiesceError):
                before, name = name, take()
                notes.pins(repository.objects).remove(before)

    renewing = threading.Thread(target=renew, name="pin", daemon=True)
    renewing.start()
    try:
        yield
    finally:
        ended.set()
        renewing.join(5.0)
        # If this fails, the pin expires by itself.
        with contextlib.suppress(QuiesceError):
            notes.pins(repository.objects).remove(name)


def whole(repository: Repository, manifests: list[Manifest]) -> list[Manifest]:
    """Return the snapshots whose objects all exist with the right lengths, and are not known to be damaged."""
    sizes, damaged = repository.pack_sizes(), notes.damaged(repository.objects)
    return [
        manifest
        for manifest in manifests
        if first_missing(repository, manifest, sizes) is None and damaged.isdisjoint(objects_of(manifest))
    ]


def keep_enough(
    repository: Repository, minimum: int = 1, owns: Callable[[Manifest], bool] | None = None
) -> Callable[[Standing], None]:
    """Return a check that raises LastSnapshot if fewer than `minimum` snapshots could replace the removed one.

    A replacement is undamaged, has all its databases, and is of the same cluster. If a policy made the removed
    snapshot, only snapshots of that policy count. A damaged snapshot is protected too, because it may be repaired.
    `owns` says which snapshots count as those of the same cluster, if some were handed over.
    """

    def check(standing: Standing) -> None:
        removed = standing.removed
        if removed is None:
            return
        replacements = [
            manifest
            for manifest in standing.left
            if (owns(manifest) if owns else manifest.cluster_id == removed.cluster_id)
            and removed.policy in ("", manifest.policy)
            and manifest.holds_databases_of(removed)
        ]
        left = len(whole(repository, replacements))
        if left < minimum:
            owner = f"policy {removed.policy}" if removed.policy else f"cluster {removed.cluster_id}"
            raise LastSnapshot(snapshot_id=removed.snapshot_id, owner=owner, left=left, wanted=minimum)

    return check
