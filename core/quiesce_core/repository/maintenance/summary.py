"""Builds the snapshot and repository summaries that commands display, and stores the results of restore drills.

Each drill result is stored as a drill record in the snapshot's repository. A snapshot is "verified" if its latest
drill succeeded. Format: docs/formats/repository.md.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from itertools import accumulate, chain

import msgspec

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1 import node_pb2, snapshots_pb2
from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.maintenance.archive_upkeep import list_archive_objects
from quiesce_core.repository.removal import read_pin_reasons
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.choice import ChosenPoint
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as
from quiesce_core.snapshot.manifest import Manifest, Time
from quiesce_core.snapshot.origin import build_origin

GROWTH_DAYS = 30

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


def put_drill_record(repository: Repository, record: DrillRecord) -> None:
    """Store a drill record. This is idempotent, so the caller can retry after a lost response.

    Raises:
        RepositoryFull, RepositoryUnusable: the record was not stored.
    """
    name = storage.format_drill_name(record.snapshot_id, _format_timestamp(record.ended_ms), record.drill_id)
    data = seal_json(record)
    if not repository.objects.put_if_absent(name, data) and repository.objects.get(name) != data:
        raise RepositoryUnusable(repository=repository.location, detail=f"{name} already exists with different content")
    if record.verified:
        repository.record_key_use(record.ended_ms)


def read_verified_times(
    repository: Repository, snapshot_ids: Iterable[str], on_damage: Callable[[DamagedObject], None] = lambda _: None
) -> dict[str, int]:
    """Return when each snapshot passed its latest drill, in Unix milliseconds. Unverified snapshots are omitted.

    An unreadable drill record is reported to `on_damage`, and the previous record is used instead.
    """
    names: defaultdict[str, list[str]] = defaultdict(list)
    for info in repository.objects.list_objects(storage.DRILLS):
        snapshot_id = storage.parse_drill_snapshot_id(info.name)
        if snapshot_id is not None:
            names[snapshot_id].append(info.name)

    verified_ms_by_id = {}
    for snapshot_id in snapshot_ids:
        record = _read_latest_drill(repository, names[snapshot_id], on_damage)
        if record is not None and record.verified:
            verified_ms_by_id[snapshot_id] = record.ended_ms
    return verified_ms_by_id


def _read_latest_drill(
    repository: Repository, names: list[str], on_damage: Callable[[DamagedObject], None]
) -> DrillRecord | None:
    """Return the newest valid drill record among `names`, or None. Corrupt or misnamed records go to `on_damage`."""
    # The names sort by the time of the drill.
    for name in sorted(names, reverse=True):
        try:
            record = unseal_json_as(DrillRecord, repository.objects.get(name), FORMAT_VERSION)
        except FileNotFoundError:
            continue
        except DamagedObject as damage:
            on_damage(damage)
            continue
        except MalformedObject as error:
            on_damage(repository.build_damage_error(name, error))
            continue
        if name == storage.format_drill_name(record.snapshot_id, _format_timestamp(record.ended_ms), record.drill_id):
            return record
        detail = f"its name does not match its content, the record of drill {record.drill_id} of {record.snapshot_id}"
        on_damage(repository.build_damage_error(name, detail))
    return None


def _format_timestamp(unix_ms: int) -> str:
    timestamp = datetime.fromtimestamp(unix_ms / 1000, UTC)
    return f"{timestamp:%Y%m%dT%H%M%S}.{unix_ms % 1000:03}Z"


def _build_summary(
    manifest: Manifest, verified_ms: int, pin_reason: str, protection: Protection
) -> snapshots_pb2.SnapshotSummary:
    """Convert a manifest to a summary message. `verified_ms` is 0 if unverified, and `pin_reason` empty if unpinned."""
    position = manifest.log_position
    totals = manifest.totals
    return snapshots_pb2.SnapshotSummary(
        id=manifest.snapshot_id,
        content_id=manifest.content_id,
        log_position=node_pb2.CheckpointPosition(
            term=position.term, index=position.index, time_ms=position.time_ms, epoch=position.epoch
        ),
        cluster_id=manifest.cluster_id,
        cluster_name=manifest.cluster_name,
        node_id=manifest.node_id,
        started_ms=manifest.started_ms,
        ended_ms=manifest.ended_ms,
        pages=totals.pages,
        pages_uploaded=totals.pages_uploaded,
        records=totals.records,
        bytes_raw=totals.bytes_raw,
        bytes_uploaded=totals.bytes_uploaded,
        bytes_downloaded=totals.bytes_downloaded,
        delta_pages=totals.delta_pages,
        databases=[database.name for database in manifest.databases],
        complete=manifest.complete,
        verified_ms=verified_ms,
        policy=manifest.policy,
        requested_by=manifest.requester,
        label=manifest.label,
        pinned=pin_reason,
        protection=protection.to_message(),
    )


def summarise_snapshots(
    repository: Repository,
    manifests: Sequence[Manifest],
    on_damaged_drill: Callable[[DamagedObject], None] = lambda _: None,
) -> list[snapshots_pb2.SnapshotSummary]:
    """Return a summary of each of these snapshots, including its drill status and its pins."""
    verified_ms_by_id = read_verified_times(
        repository, [manifest.snapshot_id for manifest in manifests], on_damaged_drill
    )
    pin_reasons_by_id = read_pin_reasons(repository, clock_ms())
    return [
        _build_summary(
            manifest,
            verified_ms_by_id.get(manifest.snapshot_id, 0),
            pin_reasons_by_id.get(manifest.snapshot_id, ""),
            repository.protection,
        )
        for manifest in manifests
    ]


def read_snapshot_details(chosen: ChosenPoint, *, with_window: bool) -> snapshots_pb2.SnapshotDetails:
    """Describe the snapshot of a recovery point. For `with_window`, see `GetSnapshotRequest`."""
    repository = chosen.repository
    manifest = chosen.snapshot
    return snapshots_pb2.SnapshotDetails(
        summary=summarise_snapshots(repository, [manifest])[0],
        manifest=repository.read_manifest_bytes(manifest.snapshot_id)[1],
        point=chosen.point,
        origin=build_origin(chosen.repository_name, manifest, chosen.point),
        sole_base_end_ms=compute_window(repository).find_sole_base_end_ms(manifest) if with_window else 0,
    )


def summarise_for_reader(manifest: Manifest, may_read: Callable[[str, int], bool] | None) -> ReadableSnapshot:
    """Return the summary that a reader may see. `may_read` filters the databases by name and id; None lists all."""
    readable = [database for database in manifest.databases if may_read is None or may_read(database.name, database.id)]
    return ReadableSnapshot(
        id=manifest.snapshot_id,
        log_position=node_pb2.CheckpointPosition(**msgspec.structs.asdict(manifest.log_position)),
        cluster_id=manifest.cluster_id,
        cluster_name=manifest.cluster_name,
        databases=[database.name for database in readable],
        complete=manifest.complete,
        requested_by=manifest.requester,
        label=manifest.label,
    )


def summarise_all_snapshots(
    repository: Repository, on_damaged_drill: Callable[[DamagedObject], None] = lambda _: None
) -> list[snapshots_pb2.SnapshotSummary]:
    """Summarise all snapshots. Snapshots with a damaged manifest come first, followed by the rest, oldest first."""
    window = compute_window(repository)
    summaries = summarise_snapshots(repository, window.manifests, on_damaged_drill)
    for summary in summaries:
        if summary.id in window.damaged_ids:
            summary.damage = "it needs an object that is missing or damaged: see `quiesce repository check --help`"
    unreadable = [
        snapshots_pb2.SnapshotSummary(id=snapshot_id, damage=error.fields["detail"])
        for snapshot_id, error in window.damaged_manifests.items()
    ]
    return unreadable + summaries


def measure_daily_sizes(repository: Repository) -> list[int]:
    """Return `RepositoryStatus.daily_sizes`, from listings and archive summary headers.

    The last item is the repository's size, as in `CheckReport.stored_bytes`.
    """
    folders = storage.PACKS, storage.TABLES, storage.SNAPSHOTS
    objects = chain.from_iterable(map(repository.objects.list_objects, folders))
    now_ms = clock_ms()
    bytes_by_age = [0] * (GROWTH_DAYS + 1)
    for info in chain(objects, list_archive_objects(repository)):
        age_days = max(now_ms - info.modified_ms, 0) // DAY_MS
        bytes_by_age[min(age_days, GROWTH_DAYS)] += info.size
    return list(accumulate(reversed(bytes_by_age)))
