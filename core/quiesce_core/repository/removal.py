"""Removes snapshots, and protects them from removal by pins: for a user, or while a process reads a snapshot.

A snapshot is removed by removing its manifest. Objects that only this snapshot needed become garbage.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice

from quiesce import reasons
from quiesce.errors import (
    DamagedObject,
    QuiesceError,
    RepositoryFull,
    RepositoryUnusable,
    UnknownSnapshot,
    suppress_errors,
)
from quiesce.text import clock_ms
from quiesce_core.base import event_log
from quiesce_core.base.cached_attribute import cached_attribute
from quiesce_core.base.paths import is_bucket_address
from quiesce_core.repository import markers
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.markers import Pin, StoredMarker
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest, is_snapshot_id


@dataclass(frozen=True)
class RemovalContext:
    """The state of a repository after the removal of a snapshot was announced.

    `pins` has the reasons by snapshot id. `deleting_ids` are the snapshots under removal, including this one.
    """

    repository: Repository
    snapshot_id: str
    pins: dict[str, str]
    deleting_ids: set[str]

    @cached_attribute
    def window(self) -> RecoveryWindow:
        """The snapshots, their damage, and the archives. All checks of one removal share this look."""
        return compute_window(self.repository)

    @property
    def target(self) -> Manifest | None:
        """The manifest of the snapshot; None if it cannot be read."""
        return next((manifest for manifest in self.window.manifests if manifest.snapshot_id == self.snapshot_id), None)

    @property
    def remaining(self) -> list[Manifest]:
        """The manifests of the snapshots that are not under removal, the oldest first."""
        return [manifest for manifest in self.window.manifests if manifest.snapshot_id not in self.deleting_ids]


def remove_snapshot(
    repository: Repository, snapshot_id: str, check: Callable[[RemovalContext], None], *, now_ms: int
) -> bool:
    """Remove a snapshot. Return False if it did not exist. The call can be repeated after a crash.

    The removal is written before `check` looks at the repository. So a process that later changes what `check` has seen
    also sees the removal.

    Raises:
        SnapshotPinned: the snapshot is pinned, or is being read.
        QuiesceError: `check` has raised it. The snapshot stays.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    delete_intents = markers.open_delete_intents(repository.objects)
    marker = markers.DeletionMarker(snapshot_id, markers.describe_process(), now_ms)
    intent_name = delete_intents.add_removable(snapshot_id, marker)
    try:
        existed = _check_removable(repository, snapshot_id, check, intent_name, now_ms)
        _delete_manifest(repository, marker)
        for drill in list(repository.objects.list_objects(f"{storage.DRILLS}/{snapshot_id}")):
            repository.objects.delete(drill.name)
    except Exception:
        with event_log.warn_on_error("the note of a failed removal stays", QuiesceError):
            delete_intents.remove(intent_name)
        raise
    # This includes the notes of processes that died while they removed this snapshot.
    for name, _ in delete_intents.list_names(snapshot_id):
        delete_intents.remove(name)
    return existed


def _delete_manifest(repository: Repository, marker: markers.DeletionMarker) -> None:
    tombstones = markers.open_tombstones(repository.objects)
    tombstone_name = tombstones.add(marker.snapshot_id, marker)
    try:
        repository.objects.delete(storage.format_manifest_name(marker.snapshot_id))
    except RepositoryUnusable:
        # Otherwise each attempt would leave a tombstone, and the loss of this snapshot would raise no alarm.
        with event_log.warn_on_error("the tombstone of a failed removal stays", QuiesceError):
            if has_snapshot(repository, marker.snapshot_id):
                tombstones.remove(tombstone_name)
        raise
    event_log.debug("a manifest is deleted", repository=repository.location, snapshot=marker.snapshot_id)


def remove_for_operator(repository: Repository, snapshot_id: str, *, force: bool, now_ms: int) -> bool:
    """Call `remove_snapshot`. Without `force`, the snapshot must be readable, and another one must replace it."""
    if force:
        return remove_snapshot(repository, snapshot_id, lambda _: None, now_ms=now_ms)
    repository.read_manifest(snapshot_id)
    return remove_snapshot(repository, snapshot_id, build_min_redundancy_check(repository), now_ms=now_ms)


def _check_removable(
    repository: Repository,
    snapshot_id: str,
    check: Callable[[RemovalContext], None],
    intent_name: str,
    now_ms: int,
) -> bool:
    """Return whether the snapshot exists. Raise an error if it must stay."""
    pins = read_pin_reasons(repository, now_ms)
    if snapshot_id in pins:
        raise reasons.snapshot_pinned(snapshot_id=snapshot_id, repository=repository.location, reason=pins[snapshot_id])
    if not has_snapshot(repository, snapshot_id):
        return False
    # Read the removals before the manifests. If a removal is already gone, its manifest is gone too, or will stay.
    deleting_ids = {subject for _, subject in markers.open_delete_intents(repository.objects).list_names()}
    check(RemovalContext(repository, snapshot_id, pins, deleting_ids))
    if not markers.open_delete_intents(repository.objects).exists(intent_name):
        # Another process considered this removal abandoned. The snapshot may have been pinned since.
        raise reasons.snapshot_being_removed(
            snapshot_id=snapshot_id, repository=repository.location, by="another process"
        )
    return True


# Longer than the difference between clocks. If a reader dies, its pin holds for this long.
READER_PIN_TTL_MS = 3_600_000
_UNPIN_WAIT_S = 5.0


def pin_snapshot(
    repository: Repository, snapshot_id: str, reason: str, *, owner: str, now_ms: int, until_ms: int | None = None
) -> str:
    """Protect a snapshot from removal, and return the name of the pin. An equal pin without an end is reused.

    This writes the pin and then reads the removals. `remove_snapshot` writes its removal and then reads the pins. So at
    least one of the two sees the other.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        SnapshotBeingRemoved: another process is removing the snapshot.
    """
    repository.read_manifest(snapshot_id)
    pins = markers.open_pins(repository.objects)
    new_pin = Pin(snapshot_id, reason, owner, now_ms, until_ms)
    if until_ms is None:
        for name, _ in pins.list_names(snapshot_id):
            with contextlib.suppress(DamagedObject):
                existing_pin = pins.read(name)
                if existing_pin is not None and (existing_pin.reason, existing_pin.by, existing_pin.until_ms) == (
                    reason,
                    owner,
                    None,
                ):
                    return name
    name = pins.add(snapshot_id, new_pin)
    try:
        for intent in markers.open_delete_intents(repository.objects).read_all(snapshot_id):
            raise reasons.snapshot_being_removed(
                snapshot_id=snapshot_id, repository=repository.location, by=intent.value.by
            )
        if not has_snapshot(repository, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    except QuiesceError:
        pins.remove(name)
        raise
    return name


def unpin_snapshot(repository: Repository, snapshot_id: str) -> int:
    """Remove the pins that users have set on a snapshot, and return their number. Pins of readers stay.

    Raises:
        UnknownSnapshot: the text is not a snapshot id. `latest` is not accepted, because it may have been another
            snapshot when the pin was set.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    pins = markers.open_pins(repository.objects)
    # This includes pins that cannot be read, because the user has decided to remove them all.
    user_pin_names = [name for name, _ in pins.list_names(snapshot_id) if _read_pin_expiry_ms(repository, name) is None]
    for name in user_pin_names:
        pins.remove(name)
    return len(user_pin_names)


def copy_pins(source: Repository, target: Repository, now_ms: int) -> None:
    """Give the copies in `target` the pins that users have set in `source`, and remove those that users have removed.

    A copy keeps its pins if its original has disappeared, because it may be the last one.
    """
    owner = f"repository {source.id}"
    # Read the target first. Then a pin that another process copies at this moment is not taken for a removed one.
    copied_pins = [marker for marker in list_active_pins(target, now_ms) if marker.value.by == owner]
    pin_reasons = {
        marker.subject: marker.value.reason
        for marker in list_active_pins(source, now_ms)
        if marker.value.until_ms is None
    }
    for snapshot_id in pin_reasons.keys() - {marker.subject for marker in copied_pins}:
        with suppress_errors(UnknownSnapshot, reasons.snapshot_being_removed, DamagedObject):
            pin_snapshot(target, snapshot_id, pin_reasons[snapshot_id], owner=owner, now_ms=now_ms)
    for marker in copied_pins:
        if marker.subject not in pin_reasons and (
            has_snapshot(source, marker.subject) or markers.find_deleted_snapshots(source.objects, {marker.subject})
        ):
            markers.open_pins(target.objects).remove(marker.name)


def _read_pin_expiry_ms(repository: Repository, pin_name: str) -> int | None:
    try:
        stored_pin = markers.open_pins(repository.objects).read(pin_name)
    except DamagedObject:
        return None
    return None if stored_pin is None else stored_pin.until_ms


def list_active_pins(repository: Repository, now_ms: int, snapshot_id: str = "") -> list[StoredMarker[Pin]]:
    """Return the pins that hold now. A pin that cannot be read holds, too."""
    pins = markers.open_pins(repository.objects)
    active_pins = []
    for name, subject in pins.list_names(snapshot_id):
        try:
            stored_pin = pins.read(name)
        except DamagedObject:
            stored_pin = Pin(subject, f"its pin {name} cannot be read", "somebody", 0)
        if stored_pin is not None and (stored_pin.until_ms is None or stored_pin.until_ms > now_ms):
            active_pins.append(StoredMarker(name, subject, stored_pin))
    return active_pins


def read_pin_reasons(repository: Repository, now_ms: int, snapshot_id: str = "") -> dict[str, str]:
    """Return why snapshots are pinned, by snapshot id."""
    pin_reasons: dict[str, list[str]] = {}
    for marker in list_active_pins(repository, now_ms, snapshot_id):
        pin_reasons.setdefault(marker.subject, []).append(f"{marker.value.reason} ({marker.value.by})")
    return {pinned_id: "; ".join(texts) for pinned_id, texts in pin_reasons.items()}


def has_snapshot(repository: Repository, snapshot_id: str) -> bool:
    """Return whether there is a manifest with this id, even if it is damaged."""
    try:
        repository.objects.get_size(storage.format_manifest_name(snapshot_id))
    except FileNotFoundError:
        return False
    return True


@contextlib.contextmanager
def pin_while_reading(
    repository: Repository,
    snapshot_id: str,
    reason: str,
    *,
    on_pin_failure: Callable[[QuiesceError], None],
    clock: Callable[[], int] = clock_ms,
) -> Iterator[None]:
    """Protect a snapshot from removal while the block reads it. A thread renews the pin.

    The block also runs if the pin cannot be written, for example because the repository is read-only. `on_pin_failure`
    is then called with the error.

    Raises:
        UnknownSnapshot, SnapshotBeingRemoved: as in `pin_snapshot`.
    """

    def write_pin() -> str:
        now_ms = clock()
        owner = markers.describe_process()
        until_ms = now_ms + READER_PIN_TTL_MS
        return pin_snapshot(repository, snapshot_id, reason, owner=owner, now_ms=now_ms, until_ms=until_ms)

    if not repository.needs_pins:
        yield
        return
    try:
        name = write_pin()
    except (RepositoryUnusable, RepositoryFull, DamagedObject) as error:
        on_pin_failure(error)
        yield
        return
    stopped = threading.Event()

    def renew_pin() -> None:
        nonlocal name
        while not stopped.wait(READER_PIN_TTL_MS / 6_000):
            # If this renewal fails, the old pin still holds for several rounds.
            with event_log.warn_on_error("a pin is not renewed", QuiesceError, snapshot=snapshot_id):
                old_name, name = name, write_pin()
                markers.open_pins(repository.objects).remove(old_name)

    def remove_pin() -> None:
        # If this fails, the pin expires by itself.
        with event_log.warn_on_error("a pin is not removed", QuiesceError, snapshot=snapshot_id):
            markers.open_pins(repository.objects).remove(name)

    renewer = threading.Thread(target=renew_pin, name="pin", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        stopped.set()
        renewer.join(_UNPIN_WAIT_S)
        if is_bucket_address(repository.location):
            # During an outage, the request is repeated for minutes. That must delay neither the result nor Ctrl-C.
            remover = threading.Thread(target=remove_pin, name="unpin", daemon=True)
            remover.start()
            remover.join(_UNPIN_WAIT_S)
        else:
            remove_pin()


def build_min_redundancy_check(
    repository: Repository, min_snapshots: int = 1, is_same_cluster: Callable[[Manifest], bool] | None = None
) -> Callable[[RemovalContext], None]:
    """Return a check that raises LastSnapshot if fewer than `min_snapshots` snapshots could replace the removed one.

    A replacement is undamaged, has all its databases, and is of the same cluster. If a policy made the removed
    snapshot, only snapshots of that policy count. A damaged snapshot is protected too, because it may be repaired.
    `is_same_cluster` says which snapshots count as those of the same cluster, if some were handed over.
    """

    def is_still_readable(manifest: Manifest) -> bool:
        # The manifest may come from the cache, which does not notice bit rot.
        try:
            repository.read_manifest(manifest.snapshot_id)
        except (DamagedObject, UnknownSnapshot):
            return False
        return True

    def check_redundancy(context: RemovalContext) -> None:
        target = context.target
        if target is None:
            return
        replacements = [
            manifest
            for manifest in reversed(context.remaining)
            if (is_same_cluster(manifest) if is_same_cluster else manifest.cluster_id == target.cluster_id)
            and target.policy in ("", manifest.policy)
            and manifest.contains_databases_of(target)
            and manifest.snapshot_id not in context.window.damaged_ids
        ]
        intact_count = len(list(islice(filter(is_still_readable, replacements), min_snapshots)))
        if intact_count < min_snapshots:
            owner = f"policy {target.policy}" if target.policy else f"cluster {target.cluster_id}"
            raise reasons.last_snapshot(
                snapshot_id=target.snapshot_id, owner=owner, left=intact_count, wanted=min_snapshots
            )

    return check_redundancy
