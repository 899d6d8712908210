"""Makes snapshots incremental, by finding the data that the repository already contains.

There are two sources of reusable data:

* The base snapshot. A page whose stamp (the log index of its last change) is unchanged need not even be read. Other
  segments are deduplicated by digest, or stored as deltas against their older versions.
* Orphan packs, which no manifest references. They are typically left by an interrupted backup, so reusing them lets
  the next attempt keep what was already uploaded.
"""

import struct
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from typing import NamedTuple

from quiesce.errors import DamagedObject, ObjectArchived
from quiesce_core.base.paths import is_bucket_address
from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.pack_reads import PackFetcher
from quiesce_core.repository.snapshots.recovery_point import read_checked_table
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.repository.storage.storage import ObjectInfo
from quiesce_core.snapshot.containers import PACK_BYTES, PackEntry, compute_pack_size, compute_signature_id
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition
from quiesce_core.snapshot.pages import DeltaBase, PageTable, SegmentRow

# Bounds the memory used to index orphan packs, at about 200 bytes per segment. Three attempts to upload the largest
# supported snapshot leave fewer segments than this.
_MAX_ORPHAN_SEGMENTS = 4_000_000
# Pack number, segment offset, segment length, signature offset, signature length. The last two are 0 if there is none.
_ORPHAN_ENTRY = struct.Struct("5I")
# The estimated size of a pack's index relative to the pack. It is used to limit how many indexes are prefetched.
_INDEX_FRACTION = 1 / 48
# A pack is sparse if a snapshot uses less than this fraction of it. With 0.5, backups would upload much more: about
# one unchanged page for every changed page.
SPARSE_FRACTION = 0.25
# The fraction of a snapshot's data that one backup may upload again in order to retire sparse packs.
_MAX_REPACK_FRACTION = 0.02


class _BaseCriteria(NamedTuple):
    """The properties of the new snapshot that determine which existing snapshot is its best base."""

    cluster_id: str
    log_position: ManifestPosition
    database_names: Collection[str]


def find_reusable_content(
    repository: Repository,
    cluster_id: str,
    log_position: ManifestPosition,
    database_names: Collection[str],
    warn: Callable[[str], None],
    excluded_names: Collection[str] = frozenset(),
    *,
    full: bool = False,
    job_started_ms: int | None = None,
    on_index_read: Callable[[int, int], None] = lambda _done, _total: None,
) -> ReusableContent:
    """Find the data that is already in the repository, so that a new snapshot does not upload it again.

    Data is stored in pack files, and each finished snapshot has a manifest that lists its packs. There are two sources:

    * The base: preferably the newest earlier snapshot of this cluster that contains the most of the databases.
      Failing that, a snapshot of another cluster, such as the one that this cluster was restored from.
    * Orphans: packs that no manifest lists, such as the uploads of an interrupted attempt. Their indexes are
      downloaded here, to find out what they contain.

    Args:
        repository: the destination of the new snapshot.
        cluster_id: the cluster that is being backed up.
        log_position: the position of the new snapshot.
        database_names: the databases in the new snapshot.
        warn: receives a message for each damaged or missing object. Such data is uploaded again.
        excluded_names: objects that must not be reused.
        full: use no base, and reuse only the packs uploaded by earlier attempts of the same job.
        job_started_ms: when the job started, by the storage's clock. Packs written since then count as its own.
        on_index_read: receives the number of orphan packs indexed so far, and their total.
    """
    stored_packs = repository.list_packs()
    allowed_packs = {pack: info for pack, info in stored_packs.items() if info.name not in excluded_names}
    job_packs = {
        pack
        for pack, info in allowed_packs.items()
        if job_started_ms is not None and info.modified_ms >= job_started_ms
    }

    # Collect the packs that may be orphans, and then subtract those that a manifest references.
    orphan_digests = set(job_packs)
    if full:
        base = None
        manifests = repository.list_snapshots(lambda damage: warn(damage.message())) if job_packs else []
        # Exclude all existing names. Objects are content-addressed, so identical data would otherwise be shared.
        existing_objects = (*stored_packs.values(), *repository.objects.list_objects(storage.TABLES))
        excluded_names = {*excluded_names, *(info.name for info in existing_objects)}
    else:
        pack_sizes = {pack: info.size for pack, info in allowed_packs.items()}
        criteria = _BaseCriteria(cluster_id, log_position, database_names)
        manifests, base = _read_manifests_until_base(repository, pack_sizes, criteria, warn)
        orphan_digests |= _find_packs_after_base(allowed_packs, base)

    orphan_digests.difference_update(pack.digest for manifest in manifests for pack in manifest.packs)
    orphans = OrphanPacks(repository, {pack: allowed_packs[pack] for pack in orphan_digests}, job_packs, warn)
    orphans.read_indexes(on_index_read)
    return ReusableContent(base, orphans, excluded_names, warn)


def _find_packs_after_base(packs: Mapping[str, ObjectInfo], base: BaseSnapshot | None) -> set[str]:
    """Return the packs that may be orphans. Packs older than the base belong to manifests that were not read."""
    if base is None or not base.same_timeline:
        return set(packs)
    base_packs = (packs[summary.digest] for summary in base.manifest.packs if summary.digest in packs)
    since_ms = max((info.modified_ms for info in base_packs), default=0)
    return {pack for pack, info in packs.items() if info.modified_ms >= since_ms}


def _read_manifests_until_base(
    repository: Repository,
    pack_sizes: Mapping[str, int],
    criteria: _BaseCriteria,
    warn: Callable[[str], None],
) -> tuple[list[Manifest], BaseSnapshot | None]:
    """Choose a base snapshot. Return the manifests that were read, and the base, or None if there is no usable one.

    Manifests are read newest first, stopping at the first usable earlier snapshot of this cluster that contains all the
    databases, so the cost does not grow with the number of snapshots. If there is none, choose the best of the rest.
    """
    cluster_id, log_position, database_names = criteria
    manifests: list[Manifest] = []
    for manifest in repository.iter_manifests_newest_first(lambda damage: warn(damage.message())):
        manifests.append(manifest)
        covers_all = {database.name for database in manifest.databases} >= {*database_names}
        if covers_all and _is_earlier_in_cluster(manifest, cluster_id, log_position):
            base = _select_best_base(repository, [manifest], pack_sizes, criteria, warn)
            if base is not None:
                return manifests, base
    return manifests, _select_best_base(repository, manifests, pack_sizes, criteria, warn)


def _select_best_base(
    repository: Repository,
    manifests: Iterable[Manifest],
    pack_sizes: Mapping[str, int],
    criteria: _BaseCriteria,
    warn: Callable[[str], None],
) -> BaseSnapshot | None:
    """Choose the existing snapshot (the base) whose data a new backup will reuse. Return None if none is intact.

    Prefer earlier snapshots of the same cluster, then snapshots that contain more of the databases, and then later
    log positions. Packs that are missing or mostly obsolete (sparse) are not reused, so their pages are uploaded again.
    """
    cluster_id, log_position, database_names = criteria

    def rank_manifest(manifest: Manifest) -> tuple[bool, int, int, int]:
        covered_count = len({database.name for database in manifest.databases} & set(database_names))
        return (
            _is_earlier_in_cluster(manifest, cluster_id, log_position),
            covered_count,
            manifest.log_position.term,
            manifest.log_position.index,
        )

    for manifest in sorted(manifests, key=rank_manifest, reverse=True):
        try:
            table = read_checked_table(repository, manifest)
        except DamagedObject as damage:
            warn(damage.message())
            continue
        usable_packs = _find_usable_packs(manifest, pack_sizes, warn)
        if manifest.complete:
            # Only a snapshot of all databases shows which packs are sparse, because databases share packs.
            usable_packs -= _find_sparse_packs(table, pack_sizes)
        # Only within one cluster's history do log indexes and record versions prove that data is unchanged.
        same_timeline = _is_earlier_in_cluster(manifest, cluster_id, log_position)
        return BaseSnapshot(repository, manifest, table, usable_packs, same_timeline=same_timeline)
    return None


def _is_earlier_in_cluster(manifest: Manifest, cluster_id: str, log_position: ManifestPosition) -> bool:
    """Return whether a snapshot was taken of this cluster, at or before `log_position`."""
    if manifest.cluster_id != cluster_id:
        return False
    return (manifest.log_position.term, manifest.log_position.index) <= (log_position.term, log_position.index)


def _find_usable_packs(manifest: Manifest, pack_sizes: Mapping[str, int], warn: Callable[[str], None]) -> set[bytes]:
    usable_packs = set()
    for pack in manifest.packs:
        if pack_sizes.get(pack.digest) == pack.size:
            usable_packs.add(bytes.fromhex(pack.digest))
        else:
            warn(
                f"pack {pack.digest} of snapshot {manifest.snapshot_id} is missing, damaged, in cold storage or about "
                "to be removed; its pages are read again"
            )
    return usable_packs


def _find_sparse_packs(table: PageTable, pack_sizes: Mapping[str, int]) -> set[bytes]:
    """Return the digests of mostly obsolete packs, whose remaining pages the next snapshot should upload again.

    Otherwise, a few unchanged pages would keep such a pack alive forever. The sparsest packs are chosen first, within
    a budget, so that each backup uploads only a small part of the data again.
    """
    frame_lengths_by_pack: defaultdict[int, list[int]] = defaultdict(list)
    for row in table.rows:
        for frame in row.stored_frames:
            frame_lengths_by_pack[frame.pack].append(frame.stored_length)
    # Count the pack's index as used, or a pack of tiny deltas would be sparse as soon as it is written.
    used_bytes = {
        table.packs[pack].hex(): compute_pack_size(lengths) for pack, lengths in frame_lengths_by_pack.items()
    }
    packs_by_usage = sorted(
        (length / pack_sizes[pack], pack) for pack, length in used_bytes.items() if pack_sizes.get(pack)
    )

    budget_bytes = max(PACK_BYTES * SPARSE_FRACTION, sum(used_bytes.values()) * _MAX_REPACK_FRACTION)
    sparse_packs = set()
    for used_fraction, pack in packs_by_usage:
        budget_bytes -= used_bytes[pack]
        if used_fraction >= SPARSE_FRACTION or budget_bytes < 0:
            break
        sparse_packs.add(bytes.fromhex(pack))
    return sparse_packs


class ReusableContent:
    """All existing data that a new snapshot may reference: the base snapshot, if any, and the orphan packs.

    The objects in `excluded_names` must not be reused, and nothing may be stored under their names.
    """

    def __init__(
        self,
        base: BaseSnapshot | None,
        orphans: OrphanPacks,
        excluded_names: Collection[str],
        warn: Callable[[str], None],
    ) -> None:
        self.base = base
        self.excluded_names = excluded_names
        self._orphans = orphans
        self._warn = warn
        self._damaged_packs: dict[bytes, DamagedObject] = {}
        self._stored: dict[bytes, SegmentLocation] = {}

    @property
    def bytes_downloaded(self) -> int:
        """The number of bytes downloaded from packs so far."""
        return self._orphans.bytes_read + (self.base.fetcher.bytes_read if self.base else 0)

    def exclude_packs(self, damaged_packs: Mapping[bytes, DamagedObject]) -> None:
        """Warn about damaged packs in the base, and stop reusing them. `damaged_packs` maps digests to errors."""
        for pack, damage in damaged_packs.items():
            self._warn(damage.message())
            self._damaged_packs[pack] = damage
            if self.base:
                self.base.usable_packs.discard(pack)

    def list_damaged_packs(self, pack_sizes: Mapping[str, int]) -> set[str]:
        """Return the base's packs that were found damaged, or that are missing or the wrong size in `pack_sizes`."""
        summaries = self.base.manifest.packs if self.base else ()
        incomplete = {summary.digest for summary in summaries if pack_sizes.get(summary.digest) != summary.size}
        # A pack in cold storage is unreadable, but not damaged.
        corrupt = {pack.hex() for pack, damage in self._damaged_packs.items() if not isinstance(damage, ObjectArchived)}
        return incomplete | corrupt

    def add_table(self, table: PageTable) -> None:
        """Make the segments from this worker's previous pass reusable, so that the next pass does not upload them."""
        self._stored = {
            row.digest: SegmentLocation.from_row(table, row)
            for row in table.rows
            if self._damaged_packs.keys().isdisjoint(table.packs[frame.pack] for frame in row.frames)
        }

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the location of the segment with this digest, or the delta with this id, or None if it is new."""
        base_location = self.base.find_segment(digest) if self.base else None
        return base_location or self._stored.get(digest) or self._orphans.find_segment(digest)


class BaseSnapshot:
    """An existing snapshot whose pages need not be uploaded again, or even read if their stamps are unchanged.

    Attributes:
        usable_packs: the digests of the packs that a new snapshot may reference.
        same_timeline: this is an earlier snapshot of the same cluster. Only then can its stamps and record versions be
            compared with the checkpoint.
    """

    def __init__(
        self,
        repository: Repository,
        manifest: Manifest,
        table: PageTable,
        usable_packs: set[bytes],
        *,
        same_timeline: bool,
    ) -> None:
        self.manifest = manifest
        self.table = table
        self.fetcher = PackFetcher(repository, manifest, table)
        self.usable_packs = usable_packs
        self.same_timeline = same_timeline
        self._databases = {(database.name, database.id) for database in table.databases}
        self._rows_by_digest = {row.digest: row for row in table.rows}
        self._pages: dict[tuple[str, int, int], list[SegmentRow]] = {}
        for row in table.rows:
            self._pages.setdefault((table.databases[row.database].name, row.cluster, row.page), []).append(row)

    def _is_usable(self, row: SegmentRow) -> bool:
        return all(self.table.packs[frame.pack] in self.usable_packs for frame in row.frames)

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the location of the segment with this digest, or None if no usable pack contains it."""
        row = self._rows_by_digest.get(digest)
        return SegmentLocation.from_row(self.table, row) if row and self._is_usable(row) else None

    def find_outdated_rows(
        self, database_name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> list[SegmentRow]:
        """Return the base's rows for a page that has changed since the base, or whose packs cannot be reused.

        These are the candidates for delta bases. The list is empty if the base comes from another cluster or
        database, because equal record versions do not imply equal content there.
        """
        if not self.same_timeline or (database_name, database_id) not in self._databases:
            return []
        rows = self._pages.get((database_name, cluster, page), [])
        return [row for row in rows if row.stamp != stamp or not self._is_usable(row)]

    def find_unchanged_segments(
        self, database_name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> list[tuple[SegmentRow, SegmentLocation]] | None:
        """Return the base's segments for a page if the page is unchanged, or None if it must be read.

        `stamp` is the log index of the page's last change. An empty list means that the page was and still is empty.
        """
        # Missing rows prove that a page was empty only if the base contains this database.
        is_covered = (
            self.same_timeline
            and (database_name, database_id) in self._databases
            and stamp <= self.manifest.log_position.index
        )
        if not is_covered:
            return None
        rows = self._pages.get((database_name, cluster, page), [])
        # The page has not changed since the base, so differing stamps mean that one of them is wrong. Read the page in
        # that case, and also if a row has no checksum, because its content could not be verified.
        if all(row.stamp == stamp and row.checksum and self._is_usable(row) for row in rows):
            return [(row, SegmentLocation.from_row(self.table, row)) for row in rows]
        return None


class OrphanPacks:
    """Indexes the packs that no manifest references, so that their segments can be reused.

    `packs` maps pack digests to their listings. `own_packs` are the digests of the packs that this job uploaded.
    """

    def __init__(
        self,
        repository: Repository,
        packs: Mapping[str, ObjectInfo],
        own_packs: Collection[str],
        warn: Callable[[str], None],
    ) -> None:
        self._repository = repository
        self._infos = packs
        # The newest packs come first, because they are the most likely to match the checkpoint.
        self._packs = sorted(packs, key=lambda pack: (-packs[pack].modified_ms, pack))
        self._warn = warn
        self.bytes_read = 0
        # A pack is normally downloaded and verified before it is reused, because it may be left over from a snapshot
        # that was deleted as damaged. This job's own packs in a bucket are exempt: downloading them could take as long
        # as uploading them again, and they are as reliable as if the worker had never been interrupted.
        trusted_packs = own_packs if is_bucket_address(repository.location) else ()
        self._intact_by_pack = dict.fromkeys(trusted_packs, True)
        # Maps each segment digest to a packed `_ORPHAN_ENTRY`.
        self._entries: dict[bytes, bytes] = {}

    def read_indexes(self, on_index_read: Callable[[int, int], None]) -> None:
        """Read the pack indexes in parallel. Raise RepositoryUnusable if the storage fails."""
        requests = ((pack, int(self._infos[pack].size * _INDEX_FRACTION)) for pack in self._packs)
        with closing(run_ahead(self._read_index, requests, self._repository.location)) as indexes:
            for pack_number, index in enumerate(indexes):
                self._add_index(pack_number, index)
                on_index_read(pack_number + 1, len(self._packs))
                if len(self._entries) >= _MAX_ORPHAN_SEGMENTS:
                    self._warn(f"only the newest {pack_number + 1} of {len(self._packs)} unused packs are reused")
                    return

    def _read_index(self, pack: str) -> list[PackEntry]:
        try:
            return self._repository.read_pack_index(pack, self._infos[pack].size)
        except DamagedObject as damage:
            self._warn(damage.message())
            return []

    def _add_index(self, pack_number: int, index: list[PackEntry]) -> None:
        extents = {entry.digest: (entry.offset, entry.stored_length) for entry in index}
        # A signature comes after its segment in the index, so it is popped before the loop can take it for a segment.
        for entry in index:
            if (extent := extents.pop(entry.digest, None)) is not None:
                signature = extents.pop(compute_signature_id(entry.digest), (0, 0))
                self._entries.setdefault(entry.digest, _ORPHAN_ENTRY.pack(pack_number, *extent, *signature))

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the location of the segment with this digest, or None if no intact orphan pack contains it."""
        if (entry := self._entries.get(digest)) is None:
            return None
        pack_number, offset, stored_length, signature_offset, signature_length = _ORPHAN_ENTRY.unpack(entry)
        pack = self._packs[pack_number]
        if pack not in self._intact_by_pack:
            self._intact_by_pack[pack] = self._is_pack_intact(pack)
        if not self._intact_by_pack[pack]:
            return None
        signature = (signature_offset, signature_length) if signature_length else None
        return SegmentLocation(bytes.fromhex(pack), offset, stored_length, signature=signature)

    def _is_pack_intact(self, pack: str) -> bool:
        size = self._infos[pack].size
        self.bytes_read += size
        try:
            self._repository.get_verified(storage.format_pack_name(pack), pack, size)
        except DamagedObject as damage:
            self._warn(damage.message())
            return False
        return True


class SegmentLocation(NamedTuple):
    """Where a segment is stored.

    `pack` is the digest of an existing pack, or the sequence number of a new pack whose digest is not known yet. A
    delta also has a `base`, which is stored in the pack with the digest `base_pack`. See `SegmentRow` for `signature`.
    """

    pack: bytes | int
    offset: int
    stored_length: int
    base: DeltaBase | None = None
    base_pack: bytes = b""
    signature: tuple[int, int] | None = None

    @classmethod
    def from_row(cls, table: PageTable, row: SegmentRow) -> SegmentLocation:
        """Return the location that a page table row references."""
        base_pack = table.packs[row.base.pack] if row.base else b""
        return cls(table.packs[row.pack], row.offset, row.stored_length, row.base, base_pack, row.signature)
