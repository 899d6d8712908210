"""Notices that a database has lost most of its records, and pins the last good snapshot before retention deletes it.

Everything is derived from the policy's first repository, so any coordinator can repeat any step after a crash:

* The manifests contain the record counts.
* A pin that describes a loss keeps that loss open, even after retention has deleted the snapshots around it.
* A baseline marker closes a loss: earlier snapshots are no longer compared. It is written when an operator unpins
  the snapshot, or when the records are back. In the second case the pin stays, because a count cannot prove that they
  are the same records.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
import structlog

from quiesce.caching import cached_attribute
from quiesce.limits import LOSS_COMPARISON_DAYS, LOSS_MIN_RECORDS
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.scheduling.spec import get_max_loss_percent
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.markers import Baseline, PinnedLoss
from quiesce_core.repository.removal import list_active_pins, pin_snapshot
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("retention")
# A snapshot is good if it lacks at most this share of the tolerated loss, which is 10 % of the records by default.
# Ordinary deletions must not disqualify a snapshot, but one that was taken in the middle of the loss is not good.
_GOOD_SHARE = 0.2


class RecordLoss(msgspec.Struct, frozen=True):
    """A database that has lost records. `snapshot_id` is the last good snapshot."""

    policy: str
    database: str
    snapshot_id: str
    # The largest count among the recent snapshots when the loss was found, and the count in the newest snapshot.
    records_before: int
    records_now: int
    is_pinned: bool
    # The newest snapshot does not contain the database.
    is_dropped: bool = False

    @property
    def pin_reason(self) -> str:
        """Why retention keeps the snapshot."""
        return format_pin_reason(self.database)


def format_pin_reason(database: str) -> str:
    """Return the reason of the pin for a loss of records. It is all that identifies such a pin in a copy."""
    return f"the last good snapshot before database {database} lost records"


class _Count(NamedTuple):
    """The number of records that one snapshot contains of a database."""

    manifest: Manifest
    records: int
    is_dropped: bool


class _LossPin(NamedTuple):
    """A pin that describes a loss, with its object name."""

    name: str
    manifest: Manifest
    loss: PinnedLoss


class LossDetector:
    """Compares the record counts of one policy's snapshots. It reads the repository, so it must run in a thread.

    Args:
        repository: the policy's first repository.
        spec: the policy's settings.
        manifests: the policy's snapshots, including those of the cluster's earlier timelines, oldest first.
        now_ms: Unix milliseconds.
    """

    def __init__(self, repository: Repository, spec: PolicySpec, manifests: Sequence[Manifest], now_ms: int) -> None:
        self._repository = repository
        self._policy = spec.name
        self._max_loss_percent = get_max_loss_percent(spec)
        self._manifests = manifests
        self._is_enabled = self._max_loss_percent < 100 and bool(manifests)
        self._now_ms = now_ms
        self._timeline_ids = list(dict.fromkeys(manifest.timeline_id for manifest in manifests))
        # A cache of the record counts, by snapshot id and database.
        self._records: dict[str, dict[str, int]] = {}

    def find_losses(self) -> list[RecordLoss]:
        """Return the losses that are neither accepted nor repaired, whether or not their snapshots are pinned yet."""
        if not self._is_enabled:
            return []
        databases = {pin.loss.database for pin in self._pins}
        databases.update(database.name for manifest in self._recent_manifests for database in manifest.databases)
        return [loss for database in sorted(databases) if (loss := self._find_loss(database))]

    def pin_good_snapshots(self) -> list[RecordLoss]:
        """Pin the last good snapshot of each loss, close the losses whose records are back, and return the open ones.

        Raises:
            QuiesceError: a snapshot could not be pinned, so retention must not run.
        """
        if not self._is_enabled:
            return []
        losses = self.find_losses()
        for pin in self._pins:
            if self._is_open(pin) and (repaired := self._find_repair(pin)):
                index = repaired.log_position.index
                baseline = Baseline(pin.loss.database, pin.manifest.snapshot_id, repaired.timeline_id, index)
                markers.open_baselines(self._repository.objects).add(self._policy, baseline)
        for loss in losses:
            if not loss.is_pinned:
                self._pin_snapshot(loss)
        if losses:
            self._remove_replaced_pins()
        return [msgspec.structs.replace(loss, is_pinned=True) for loss in losses]

    def _find_loss(self, database: str) -> RecordLoss | None:
        start = self._find_baseline(database)
        pin = next((pin for pin in reversed(self._pins) if pin.loss.database == database), None)
        if pin is not None and self._is_open(pin):
            repaired = self._find_repair(pin)
            if repaired is None:
                newest = list(self._count_records(self._manifests, database))[-1]
                return self._build_loss(database, pin.manifest.snapshot_id, pin.loss.records, newest, is_pinned=True)
            start = self._locate_snapshot(repaired)

        compared = [manifest for manifest in self._recent_manifests if self._locate_snapshot(manifest) >= start]
        counts = list(self._count_records(compared, database))
        largest = max((count.records for count in counts), default=0)
        if largest < LOSS_MIN_RECORDS or not _has_lost(largest, counts[-1].records, self._max_loss_percent):
            return None
        good_ids = [count.manifest.snapshot_id for count in counts if self._is_good(count, largest)]
        intact_ids = [snapshot_id for snapshot_id in good_ids if snapshot_id not in self._damaged_ids]
        # A damaged snapshot is better than none, because it may be repaired from a copy.
        snapshot_id = (intact_ids or good_ids)[-1]
        return self._build_loss(database, snapshot_id, largest, counts[-1], is_pinned=False)

    def _build_loss(self, database: str, good_id: str, before: int, newest: _Count, *, is_pinned: bool) -> RecordLoss:
        return RecordLoss(self._policy, database, good_id, before, newest.records, is_pinned, newest.is_dropped)

    def _count_records(self, manifests: Sequence[Manifest], database: str) -> Iterator[_Count]:
        """Yield a database's count in each snapshot that covers it. A dropped database has no records."""
        for manifest in manifests:
            if manifest.snapshot_id not in self._records:
                self._records[manifest.snapshot_id] = {summary.name: summary.records for summary in manifest.databases}
            records = self._records[manifest.snapshot_id]
            if manifest.complete or database in records:
                yield _Count(manifest, records.get(database, 0), is_dropped=database not in records)

    def _is_good(self, count: _Count, largest: int) -> bool:
        return not _has_lost(largest, count.records, self._max_loss_percent * _GOOD_SHARE)

    def _is_open(self, pin: _LossPin) -> bool:
        return self._locate_snapshot(pin.manifest) >= self._find_baseline(pin.loss.database)

    def _find_repair(self, pin: _LossPin) -> Manifest | None:
        """Return the first snapshot after the loss in which the records are back."""
        lost_at = self._locate(pin.loss.timeline_id, pin.loss.log_index)
        start = max(lost_at, self._locate_snapshot(pin.manifest))
        later = [manifest for manifest in self._manifests if self._locate_snapshot(manifest) > start]
        counts = self._count_records(later, pin.loss.database)
        return next((count.manifest for count in counts if self._is_good(count, pin.loss.records)), None)

    def _find_baseline(self, database: str) -> tuple[int, int]:
        """Return the position before which the snapshots of a database are not compared."""
        baselines = (baseline for baseline in self._baselines if baseline.database == database)
        return max((self._locate(baseline.timeline_id, baseline.log_index) for baseline in baselines), default=(-1, 0))

    def _locate(self, timeline_id: str, log_index: int) -> tuple[int, int]:
        """Return a position that can be compared across timelines. Another cluster's position precedes all of ours."""
        rank = self._timeline_ids.index(timeline_id) if timeline_id in self._timeline_ids else -1
        return rank, log_index

    def _locate_snapshot(self, manifest: Manifest) -> tuple[int, int]:
        return self._locate(manifest.timeline_id, manifest.log_position.index)

    @cached_attribute
    def _recent_manifests(self) -> list[Manifest]:
        # Count back from the previous snapshot, so that neither a rare schedule nor a clock jump can hide a loss.
        previous_ms = min(manifest.log_position.time_ms for manifest in self._manifests[-2:])
        since_ms = previous_ms - LOSS_COMPARISON_DAYS * DAY_MS
        return [manifest for manifest in self._manifests if manifest.log_position.time_ms >= since_ms]

    @cached_attribute
    def _damaged_ids(self) -> set[str]:
        return compute_window(self._repository).damaged_ids

    @cached_attribute
    def _baselines(self) -> list[Baseline]:
        # This must be read after `_pins`, because unpinning writes the baseline and then removes the pin.
        return markers.read_baselines(self._repository.objects, self._policy)

    @cached_attribute
    def _pins(self) -> list[_LossPin]:
        return self._read_pins()

    def _read_pins(self) -> list[_LossPin]:
        """Return the pins that describe losses of this policy, oldest snapshot first."""
        manifests = {manifest.snapshot_id: manifest for manifest in self._manifests}
        pins = [
            _LossPin(marker.name, manifests[marker.subject], marker.value.loss)
            for marker in list_active_pins(self._repository, self._now_ms)
            if marker.value.loss is not None and marker.subject in manifests
        ]
        return sorted(pins, key=lambda pin: (self._locate_snapshot(pin.manifest), pin.name))

    def _pin_snapshot(self, loss: RecordLoss) -> None:
        newest = self._manifests[-1]
        pin_snapshot(
            self._repository,
            loss.snapshot_id,
            loss.pin_reason,
            owner=f"policy {self._policy}",
            now_ms=self._now_ms,
            loss=PinnedLoss(
                self._policy, loss.database, loss.records_before, newest.timeline_id, newest.log_position.index
            ),
        )
        log.error("a database has lost records", **msgspec.structs.asdict(loss))

    def _remove_replaced_pins(self) -> None:
        """Keep only the newest pin of each database. All coordinators choose the same pin, so one always remains."""
        pins = self._read_pins()
        newest_names = {pin.loss.database: pin.name for pin in pins}
        for pin in pins:
            if pin.name != newest_names[pin.loss.database]:
                markers.open_pins(self._repository.objects).remove(pin.name)


def _has_lost(before: int, after: int, percent: float) -> bool:
    """Return whether a record count has fallen by more than `percent`."""
    return 100 * (before - after) > percent * before
