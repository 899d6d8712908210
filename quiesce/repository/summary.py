"""Summaries of snapshots and of a whole repository, as commands show them, and the results of restore drills.

The result of a drill is stored beside its snapshot. Format: docs/formats/repository.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce.repository import storage
from quiesce.repository.protection import Protection
from quiesce.repository.removal import pin_reasons
from quiesce.repository.repository import Repository
from quiesce.snapshot.containers import MalformedObject, pack_bytes, seal, unseal_as
from quiesce.snapshot.manifest import Manifest, Time
from quiesce.text import clock_ms
from quiesce.v1 import node_pb2, snapshot_pb2

FORMAT_VERSION = 1


class DrillError(msgspec.Struct, frozen=True):
    """Why a snapshot did not pass a drill. docs/errors.md lists the reasons."""

    reason: str
    message: str


class DrillRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A restore drill of a snapshot. Times are Unix milliseconds on the coordinator's clock."""

    drill_id: str
    snapshot_id: str
    content_id: str
    # Whether the snapshot was restored and matched its manifest.
    verified: bool
    started_ms: Time
    ended_ms: Time
    # The duration of each step in milliseconds.
    parts: dict[str, int]
    records: int = 0
    bytes_raw: int = 0
    index_entries: int = 0
    links: int = 0
    dangling_links: int = 0
    error: DrillError | None = None
    software: str = ""
    format: int = FORMAT_VERSION


def put_drill(repository: Repository, record: DrillRecord) -> None:
    """Store a drill record. It is no error to store it twice, because the answer to the first call may have been lost.

    Raises:
        RepositoryFull, RepositoryUnusable: the record was not stored.
    """
    name, data = storage.drill(record.snapshot_id, _moment(record.ended_ms), record.drill_id), seal(record)
    if not repository.objects.put_new(name, data) and repository.objects.get(name) != data:
        raise RepositoryUnusable(
            repository=repository.location, detail=f"{name} already exists with a different content"
        )
    if record.verified:
        repository.key_worked(record.ended_ms)


def verified_times(
    repository: Repository, snapshots: Iterable[str], on_damage: Callable[[DamagedObject], None] = lambda _: None
) -> dict[str, int]:
    """Return when each snapshot was verified, in Unix milliseconds, without snapshots whose latest drill failed.

    `on_damage` is called for each record that cannot be read. The record before it is used instead.
    """
    names: defaultdict[str, list[str]] = defaultdict(list)
    for found in repository.objects.list_objects(storage.DRILLS):
        snapshot_id = storage.drilled_snapshot(found.name)
        if snapshot_id is not None:
            names[snapshot_id].append(found.name)
    latest = ((snapshot_id, _latest(repository, names[snapshot_id], on_damage)) for snapshot_id in snapshots)
    return {snapshot_id: record.ended_ms for snapshot_id, record in latest if record is not None and record.verified}


def _latest(repository: Repository, names: list[str], on_damage: Callable[[DamagedObject], None]) -> DrillRecord | None:
    # Each name begins with the time of its drill.
    for name in sorted(names, reverse=True):
        try:
            record = unseal_as(DrillRecord, repository.objects.get(name), FORMAT_VERSION)
        except FileNotFoundError:
            continue
        except DamagedObject as damage:
            on_damage(damage)
            continue
        except MalformedObject as error:
            on_damage(repository.damaged(name, error))
            continue
        if name == storage.drill(record.snapshot_id, _moment(record.ended_ms), record.drill_id):
            return record
        on_damage(repository.damaged(name, f"it is the record of drill {record.drill_id} of {record.snapshot_id}"))
    return None


def _moment(unix_ms: int) -> str:
    at = datetime.fromtimestamp(unix_ms / 1000, UTC)
    return f"{at:%Y%m%dT%H%M%S}.{unix_ms % 1000:03}Z"


def _summary(manifest: Manifest, verified_ms: int, pinned: str, protection: Protection) -> snapshot_pb2.SnapshotSummary:
    at, totals = manifest.log_position, manifest.totals
    return snapshot_pb2.SnapshotSummary(
        id=manifest.snapshot_id,
        content_id=manifest.content_id,
        log_position=node_pb2.CheckpointPosition(term=at.term, index=at.index, time_ms=at.time_ms, epoch=at.epoch),
        cluster_id=manifest.cluster_id,
        cluster_name=manifest.cluster_name or manifest.cluster_id,
        node_id=manifest.node_id,
        started_ms=manifest.started_ms,
        ended_ms=manifest.ended_ms,
        pages=totals.pages,
        pages_uploaded=totals.pages_uploaded,
        records=totals.records,
        bytes_raw=totals.bytes_raw,
        bytes_uploaded=totals.bytes_uploaded,
        databases=[database.name for database in manifest.databases],
        complete=manifest.complete,
        verified_ms=verified_ms,
        policy=manifest.policy,
        pinned=pinned,
        protection=protection.to_message(),
    )


def summarise(
    repository: Repository,
    manifests: Sequence[Manifest],
    on_damaged_drill: Callable[[DamagedObject], None] = lambda _: None,
) -> list[snapshot_pb2.SnapshotSummary]:
    """Return the summaries of some snapshots of a repository."""
    verified = verified_times(repository, [manifest.snapshot_id for manifest in manifests], on_damaged_drill)
    pinned = pin_reasons(repository, clock_ms())
    return [
        _summary(
            manifest, verified.get(manifest.snapshot_id, 0), pinned.get(manifest.snapshot_id, ""), repository.protection
        )
        for manifest in manifests
    ]


def summarise_all(
    repository: Repository, on_damaged_drill: Callable[[DamagedObject], None] = lambda _: None
) -> list[snapshot_pb2.SnapshotSummary]:
    """Return the summaries of all snapshots: first those with a damaged manifest, then the others, the oldest first."""
    damaged: list[snapshot_pb2.SnapshotSummary] = []

    def note(damage: DamagedObject) -> None:
        snapshot_id = storage.snapshot_of(damage.fields["object"]) or damage.fields["object"]
        damaged.append(snapshot_pb2.SnapshotSummary(id=snapshot_id, damage=damage.fields["detail"]))

    whole = repository.list_snapshots(note)
    return damaged + summarise(repository, whole, on_damaged_drill)


@dataclass(frozen=True, slots=True)
class RepositoryStatistics:
    """What a repository stores, and what its snapshots save by shared data and compression. Sizes are in bytes."""

    snapshots: int
    # Packs, page tables and manifests.
    objects: int
    stored_bytes: int
    # The records of all snapshots, as if each was restored.
    raw_bytes: int
    # The records without repetitions: before compression, and after it.
    unique_bytes: int
    compressed_bytes: int
    # What no snapshot needs: whole packs, and parts of packs.
    unused_bytes: int


def read_statistics(
    repository: Repository, progress: Callable[[int, int], None] = lambda _done, _total: None
) -> RepositoryStatistics:
    """Read the page tables of all snapshots, but no records.

    `progress` gets the number of snapshots done, and their total.

    Raises:
        DamagedObject: a manifest or a page table is damaged.
    """
    packs = repository.packs()
    others = [
        info for prefix in (storage.TABLES, storage.SNAPSHOTS) for info in repository.objects.list_objects(prefix)
    ]
    manifests = repository.list_snapshots()
    # The raw and the stored length of each segment, by pack and offset.
    used: defaultdict[str, dict[int, tuple[int, int]]] = defaultdict(dict)
    for done, manifest in enumerate(manifests, 1):
        table = repository.read_table(manifest)
        segments = [used[pack.hex()] for pack in table.packs]
        for row in table.rows:
            segments[row.pack][row.offset] = row.raw_length, row.stored_length
        progress(done, len(manifests))
    lengths = [length for of_pack in used.values() for length in of_pack.values()]
    needed = {pack: pack_bytes([stored for _, stored in of_pack.values()]) for pack, of_pack in used.items()}
    return RepositoryStatistics(
        snapshots=len(manifests),
        objects=len(packs) + len(others),
        stored_bytes=sum(info.size for info in (*packs.values(), *others)),
        raw_bytes=sum(manifest.totals.bytes_raw for manifest in manifests),
        unique_bytes=sum(raw for raw, _ in lengths),
        compressed_bytes=sum(stored for _, stored in lengths),
        unused_bytes=sum(max(info.size - needed.get(pack, 0), 0) for pack, info in packs.items()),
    )
