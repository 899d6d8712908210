"""Deletes snapshots, and pins them against deletion, either for a user or while a process reads them.

Deleting a snapshot deletes its manifest, and leaves its packs and tables to garbage collection. A deletion writes
a delete intent marker and then reads the pins, while pinning writes the pin and then reads the delete intents. If
the two race, at least one sees the other and fails.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice

from quiesce.caching import cached_attribute
from quiesce.errors import (
    DamagedObject,
    LastSnapshot,
    QuiesceError,
    RepositoryFull,
    RepositoryUnusable,
    RetentionNotConfirmed,
    SnapshotBeingRemoved,
    SnapshotPinned,
    UnknownSnapshot,
)
from quiesce.text import clock_ms
from quiesce_core.base import event_log
from quiesce_core.base.paths import is_bucket_address
from quiesce_core.repository import markers
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.markers import Baseline, Pin, PinnedLoss, StoredMarker
from quiesce_core.repository.name_uses import NameUse, record_name_uses
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.gateway import ReadAbandoned
from quiesce_core.snapshot.manifest import Manifest, is_snapshot_id


@dataclass(frozen=True)
class RemovalContext:
    """The state of a repository after a delete intent was written, for the checks that may veto the deletion.

    `pins` maps snapshot ids to pin reasons. `deleting_ids` are all snapshots being deleted, including this one.
    """

    repository: Repository
    snapshot_id: str
    pins: dict[str, str]
    deleting_ids: set[str]

    @cached_attribute
    def window(self) -> RecoveryWindow:
        """The snapshots, their damage, and the archives. Computed once for all checks of one deletion."""
        return compute_window(self.repository)

    @property
    def target(self) -> Manifest | None:
        """The manifest of the snapshot to delete, or None if it cannot be read."""
        return next((manifest for manifest in self.window.manifests if manifest.snapshot_id == self.snapshot_id), None)

    @property
    def remaining(self) -> list[Manifest]:
        """The manifests of the snapshots that are not being deleted, oldest first."""
        return [manifest for manifest in self.window.manifests if manifest.snapshot_id not in self.deleting_ids]


def remove_snapshot(
    repository: Repository, snapshot_id: str, check: Callable[[RemovalContext], None], *, now_ms: int
) -> bool:
    """Delete a snapshot's manifest and drill records. Return False if it did not exist. Safe to retry after a crash.

    `check` can veto the deletion by raising an error. A delete intent marker is written before `check` runs, so any
    process that later changes the state that `check` relied on also sees this deletion.

    Raises:
        SnapshotPinned: the snapshot is pinned, or is being read.
        QuiesceError: raised by `check`. The snapshot is kept.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    delete_intents = markers.open_delete_intents(repository.objects)
    marker = markers.DeletionMarker(snapshot_id, markers.describe_process(), now_ms)
    intent_name = delete_intents.add_removable(snapshot_id, marker)
    try:
        existed = _check_removable(repository, snapshot_id, check, intent_name, now_ms)
        _record_label(repository, snapshot_id)
        _delete_manifest(repository, marker)
        for drill in list(repository.objects.list_objects(f"{storage.DRILLS}/{snapshot_id}")):
            repository.objects.delete(drill.name)
    except Exception:
        with event_log.warn_on_error("could not remove the marker of a failed removal", QuiesceError):
            delete_intents.remove(intent_name)
        raise
    # This also clears the intents of processes that crashed while deleting this snapshot.
    delete_intents.remove_all(snapshot_id)
    return existed


def _record_label(repository: Repository, snapshot_id: str) -> None:
    """Make sure that a snapshot's label outlives it. The backup may have crashed before it wrote the record."""
    try:
        manifest = repository.read_manifest(snapshot_id)
    except UnknownSnapshot, DamagedObject:
        return
    if manifest.label:
        record_name_uses(repository, manifest.label, [NameUse.from_manifest(manifest)])


def _delete_manifest(repository: Repository, marker: markers.DeletionMarker) -> None:
    """Delete a manifest, after writing a tombstone so that the snapshot is not reported as lost."""
    tombstones = markers.open_tombstones(repository.objects)
    tombstone_name = tombstones.add(marker.snapshot_id, marker)
    try:
        repository.objects.delete(storage.format_manifest_name(marker.snapshot_id))
    except RepositoryUnusable:
        # Take the tombstone back. Otherwise each attempt would leave one, and a real loss would raise no alarm.
        with event_log.warn_on_error("could not remove the tombstone of a failed removal", QuiesceError):
            if has_snapshot(repository, marker.snapshot_id):
                tombstones.remove(tombstone_name)
        raise
    event_log.debug("deleted a manifest", repository=repository.location, snapshot=marker.snapshot_id)


def remove_for_operator(repository: Repository, snapshot_id: str, *, force: bool, now_ms: int) -> bool:
    """Delete a snapshot on request. Unless `force` is set, it must be readable and have an intact replacement."""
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
    """Raise an error if the snapshot must not be deleted. Otherwise return whether it exists.

    A pin or `check` can veto the deletion. A delete intent is a marker that announces a deletion and blocks new pins.
    `intent_name` is the caller's own intent, which must still exist.
    """
    pins = read_pin_reasons(repository, now_ms)
    if snapshot_id in pins:
        raise SnapshotPinned(snapshot_id=snapshot_id, repository=repository.location, reason=pins[snapshot_id])
    if not has_snapshot(repository, snapshot_id):
        return False

    # `check` must not count a snapshot that another process is deleting as a survivor. That process removes its intent
    # last, so read the intents before `check` reads the manifests: we then see either the intent or the outcome.
    deleting_ids = {subject for _, subject in markers.open_delete_intents(repository.objects).list_names()}
    check(RemovalContext(repository, snapshot_id, pins, deleting_ids))
    if not markers.open_delete_intents(repository.objects).exists(intent_name):
        # Another process considered this removal abandoned. The snapshot may have been pinned since.
        raise SnapshotBeingRemoved(snapshot_id=snapshot_id, repository=repository.location, by="another process")
    return True


# How long a pin outlives a crashed reader. This must exceed the clock skew between machines.
READER_PIN_TTL_MS = 3_600_000
_RENEWALS_PER_TTL = 6
_UNPIN_WAIT_S = 5.0


def pin_snapshot(
    repository: Repository,
    snapshot_id: str,
    reason: str,
    *,
    owner: str,
    now_ms: int,
    until_ms: int | None = None,
    loss: PinnedLoss | None = None,
) -> str:
    """Protect a snapshot from deletion until `until_ms`, or permanently, and return the pin's object name.

    An existing permanent pin with the same reason and owner is reused. This function writes the pin and then reads
    the delete intents, while `remove_snapshot` does the reverse, so at least one of the two sees the other.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        SnapshotBeingRemoved: another process is removing the snapshot.
    """
    repository.read_manifest(snapshot_id)  # raises if the snapshot is unknown or its manifest is damaged
    pins = markers.open_pins(repository.objects)
    if until_ms is None:
        for name, _ in pins.list_names(snapshot_id):
            with contextlib.suppress(DamagedObject):
                pin = pins.read(name)
                if pin is not None and (pin.until_ms, pin.reason, pin.by, pin.loss) == (None, reason, owner, loss):
                    return name

    name = pins.add(snapshot_id, Pin(snapshot_id, reason, by=owner, at_ms=now_ms, until_ms=until_ms, loss=loss))
    try:
        intents = markers.open_delete_intents(repository.objects).read_all(snapshot_id)
        if intents:
            raise SnapshotBeingRemoved(snapshot_id=snapshot_id, repository=repository.location, by=intents[0].value.by)
        if not has_snapshot(repository, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
        if until_ms is None:
            # Otherwise an intruder could remove the pin without a trace, and let retention delete the snapshot.
            repository.lock_object(name, now_ms)
    except QuiesceError, ReadAbandoned:
        pins.remove(name)
        raise
    return name


@dataclass(frozen=True)
class RemovedPins:
    """The reason and owner of each removed pin, and a description of each loss of records that was accepted."""

    reasons: list[str]
    accepted_losses: list[str]


def unpin_snapshot(repository: Repository, snapshot_id: str, *, confirm: bool = True) -> RemovedPins:
    """Remove the user pins from a snapshot. Reader pins are kept.

    If the snapshot was pinned because of a loss of records, this accepts the loss.

    Raises:
        UnknownSnapshot: `snapshot_id` is not a valid id. `latest` is not accepted, because it may have referred to a
            different snapshot when the pin was set.
        RetentionNotConfirmed: `confirm` is false and the snapshot has several pins. Nothing was changed.
    """
    if not is_snapshot_id(snapshot_id):
        raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
    pins = markers.open_pins(repository.objects)
    # This includes pins that cannot be read, because the user has decided to remove them all.
    user_pins = [pin for pin in list_active_pins(repository, 0, snapshot_id) if pin.value.until_ms is None]
    losses = [pin.value.loss for pin in user_pins if pin.value.loss is not None]
    # A new baseline for a closed loss would accept another loss that nobody has seen yet.
    open_losses = [loss for loss in losses if not _is_loss_closed(repository, snapshot_id, loss)]
    removed = RemovedPins(
        reasons=sorted(_describe_pin(pin.value) for pin in user_pins),
        accepted_losses=sorted(f"database {loss.database} (policy {loss.policy})" for loss in open_losses),
    )
    if len(user_pins) > 1 and not confirm:
        text = f"This removes all {len(user_pins)} pins of snapshot {snapshot_id}: {'; '.join(removed.reasons)}."
        if open_losses:
            text += f" It accepts the loss of records in {' and '.join(removed.accepted_losses)}."
        raise RetentionNotConfirmed(loss=text)

    # Accept the losses first, or a coordinator would pin the snapshot again.
    for loss in open_losses:
        _accept_loss(repository, snapshot_id, loss)
    for pin in user_pins:
        pins.remove(pin.name)
    return removed


def _is_loss_closed(repository: Repository, snapshot_id: str, loss: PinnedLoss) -> bool:
    for baseline in markers.read_baselines(repository.objects, loss.policy):
        is_later = baseline.timeline_id == loss.timeline_id and baseline.log_index >= loss.log_index
        if baseline.database == loss.database and (baseline.snapshot_id == snapshot_id or is_later):
            return True
    return False


def _accept_loss(repository: Repository, snapshot_id: str, loss: PinnedLoss) -> None:
    """Make the policy's newest snapshot the first one with which the database's record count is compared."""
    indexes = [
        manifest.log_position.index
        for manifest in repository.list_snapshots(lambda _: None)
        if manifest.policy == loss.policy and manifest.timeline_id == loss.timeline_id
    ]
    baseline = Baseline(loss.database, snapshot_id, loss.timeline_id, max([loss.log_index, *indexes]))
    markers.open_baselines(repository.objects).add(loss.policy, baseline)


def _select_needed_baselines(
    repository: Repository, baselines: list[StoredMarker[Baseline]]
) -> list[StoredMarker[Baseline]]:
    """Return the latest baseline of each policy, database and timeline, if a snapshot in `repository` needs it."""
    latest = {
        (marker.subject, marker.value.database, marker.value.timeline_id): marker
        for marker in sorted(baselines, key=lambda marker: (marker.value.log_index, marker.name))
    }
    manifests = repository.list_snapshots(lambda _: None) if latest else []
    needed = []
    for (policy, _, timeline_id), marker in latest.items():
        snapshots = [manifest for manifest in manifests if manifest.policy == policy]
        indexes = [manifest.log_position.index for manifest in snapshots if manifest.timeline_id == timeline_id]
        # The snapshots of another timeline may precede the baseline, if they were handed over.
        has_other_timelines = len(indexes) < len(snapshots)
        if indexes and (min(indexes) < marker.value.log_index or has_other_timelines):
            needed.append(marker)
    return needed


def list_obsolete_baselines(repository: Repository) -> list[str]:
    """Return the names of the baselines that a later baseline has replaced, or whose earlier snapshots are deleted."""
    baselines = markers.open_baselines(repository.objects).read_intact()
    needed = _select_needed_baselines(repository, baselines)
    return [marker.name for marker in baselines if marker not in needed]


def copy_baselines(source: Repository, target: Repository) -> None:
    """Copy the baselines that the snapshots in `target` need, so that a closed loss of records stays closed there."""
    baselines = markers.open_baselines(source.objects).read_intact()
    if not baselines:
        return
    store = markers.open_baselines(target.objects)
    present = store.read_intact()
    present_values = {(marker.subject, marker.value) for marker in present}
    for marker in _select_needed_baselines(target, [*baselines, *present]):
        if (marker.subject, marker.value) not in present_values:
            store.add(marker.subject, marker.value)


def copy_pins(source: Repository, target: Repository, now_ms: int) -> None:
    """Mirror the user pins of `source` to the snapshot copies in `target`, adding and removing pins as needed.

    If the original snapshot was lost rather than deleted, its copy stays pinned, because it may be the last one.
    The baselines are copied too, because they record which of the removed pins accepted a loss of records.
    """
    owner = f"repository {source.id}"
    # Read the target first, so that a pin that another process is copying right now is not mistaken for a removed one.
    copied_pins = [marker for marker in list_active_pins(target, now_ms) if marker.value.by == owner]
    pin_reasons = {
        marker.subject: marker.value.reason
        for marker in list_active_pins(source, now_ms)
        if marker.value.until_ms is None
    }

    already_pinned_ids = {marker.subject for marker in copied_pins}
    for snapshot_id in pin_reasons.keys() - already_pinned_ids:
        with contextlib.suppress(UnknownSnapshot, SnapshotBeingRemoved, DamagedObject):
            pin_snapshot(target, snapshot_id, pin_reasons[snapshot_id], owner=owner, now_ms=now_ms)

    for marker in copied_pins:
        if marker.subject in pin_reasons:
            continue
        if has_snapshot(source, marker.subject) or markers.find_deleted_snapshots(source.objects, {marker.subject}):
            markers.open_pins(target.objects).remove(marker.name)
    copy_baselines(source, target)


def list_active_pins(repository: Repository, now_ms: int, snapshot_id: str = "") -> list[StoredMarker[Pin]]:
    """Return the pins that have not expired. An unreadable pin is treated as permanent."""
    pins = markers.open_pins(repository.objects)
    active_pins = []
    for name, subject in pins.list_names(snapshot_id):
        try:
            stored_pin = pins.read(name)
        except DamagedObject:
            stored_pin = Pin(subject, f"its pin {name} cannot be read", by="unknown owner", at_ms=0)
        if stored_pin is not None and (stored_pin.until_ms is None or stored_pin.until_ms > now_ms):
            active_pins.append(StoredMarker(name, subject, stored_pin))
    return active_pins


def read_pin_reasons(repository: Repository, now_ms: int, snapshot_id: str = "") -> dict[str, str]:
    """Return why snapshots are pinned, by snapshot id."""
    pin_reasons: dict[str, list[str]] = {}
    for marker in list_active_pins(repository, now_ms, snapshot_id):
        pin_reasons.setdefault(marker.subject, []).append(_describe_pin(marker.value))
    return {pinned_id: "; ".join(texts) for pinned_id, texts in pin_reasons.items()}


def _describe_pin(pin: Pin) -> str:
    return f"{pin.reason} ({pin.by})"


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
    """Protect a snapshot from deletion during the `with` block, using an expiring pin that a thread keeps renewing.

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
        # This is a snapshot file, whose snapshot cannot be deleted.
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
        while not stopped.wait(READER_PIN_TTL_MS / 1_000 / _RENEWALS_PER_TTL):
            # If this renewal fails, the old pin remains valid for several more attempts.
            with event_log.warn_on_error("could not renew a pin", QuiesceError, snapshot=snapshot_id):
                old_name = name
                name = write_pin()
                markers.open_pins(repository.objects).remove(old_name)

    def remove_pin() -> None:
        # If this fails, the pin expires by itself.
        with event_log.warn_on_error("could not remove a pin", QuiesceError, snapshot=snapshot_id):
            markers.open_pins(repository.objects).remove(name)

    renewer = threading.Thread(target=renew_pin, name="pin", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        stopped.set()
        renewer.join(_UNPIN_WAIT_S)
        if is_bucket_address(repository.location):
            # During an outage the request is retried for minutes, which must not delay the result or Ctrl-C.
            remover = threading.Thread(target=remove_pin, name="unpin", daemon=True)
            remover.start()
            remover.join(_UNPIN_WAIT_S)
        else:
            remove_pin()


def build_min_redundancy_check(
    repository: Repository, min_snapshots: int = 1, is_same_cluster: Callable[[Manifest], bool] | None = None
) -> Callable[[RemovalContext], None]:
    """Return a check for `remove_snapshot` that raises LastSnapshot unless `min_snapshots` replacements remain.

    A replacement is an intact snapshot of the same cluster that contains all databases of the deleted snapshot.
    If a policy took the deleted snapshot, the replacement must come from that policy too. Even a damaged snapshot
    is protected, because it may be repairable. `is_same_cluster` overrides the comparison of cluster ids, for
    snapshots that were handed over from another cluster.
    """

    def is_still_readable(manifest: Manifest) -> bool:
        # Reread the manifest, because a cached copy would hide bit rot.
        try:
            repository.read_manifest(manifest.snapshot_id)
        except DamagedObject, UnknownSnapshot:
            return False
        return True

    def can_replace(manifest: Manifest, target: Manifest) -> bool:
        same_cluster = is_same_cluster(manifest) if is_same_cluster else manifest.cluster_id == target.cluster_id
        policy_matches = not target.policy or manifest.policy == target.policy
        return same_cluster and policy_matches and manifest.contains_databases_of(target)

    def check_redundancy(context: RemovalContext) -> None:
        target = context.target
        if target is None:
            return  # the manifest is unreadable, so there is no way to tell what would replace it
        replacements = [
            manifest
            for manifest in reversed(context.remaining)
            if can_replace(manifest, target) and manifest.snapshot_id not in context.window.damaged_ids
        ]
        # Stop rereading manifests as soon as there are enough.
        intact_count = len(list(islice(filter(is_still_readable, replacements), min_snapshots)))
        if intact_count < min_snapshots:
            owner = f"policy {target.policy}" if target.policy else f"cluster {target.cluster_id}"
            raise LastSnapshot(snapshot_id=target.snapshot_id, owner=owner, left=intact_count, wanted=min_snapshots)

    return check_redundancy
