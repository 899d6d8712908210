"""Finds data that the repository already has: unchanged pages by their stamps, equal content by its digest.

For a changed page, it finds the older segment that a delta can refer to.

Packs that no manifest names count too: a worker that died has uploaded them.
"""

from __future__ import annotations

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

# Bounds the memory for the segments in packs without a manifest, at about 200 bytes each. This is more than three
# attempts to upload the largest supported snapshot can leave.
_MAX_ORPHAN_SEGMENTS = 4_000_000
# The number of a pack, the offset and length of a segment, and the offset and length of its signature, or zeros.
_ORPHAN_ENTRY = struct.Struct("5I")
# The part of a pack that is assumed to be its index, to limit how many indexes are read ahead.
_INDEX_FRACTION = 1 / 48
# A pack is sparse if a snapshot uses less than this part of it. With a half, backups would upload much more: a page
# would be stored again each time that as many other pages have changed.
SPARSE_FRACTION = 0.25
_MAX_REPACK_FRACTION = 0.02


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
    """Return the content that a snapshot of `database_names` may reuse, except the objects in `excluded_names`.

    This is the base, and packs without a manifest. A `full` snapshot may reuse only the packs of the earlier attempts
    of its job. These are the packs since `job_started_ms`, which is by the clock of the storage. `on_index_read` gets
    the number of packs without a manifest whose index was read, and their total.

    The base is the newest snapshot of the same cluster up to that log position that has most of those databases. If
    there is none, a snapshot of another cluster still saves uploads, for example the one that this cluster was restored
    from. Damaged or missing objects are reported to `warn` and uploaded again.
    """
    stored_packs = repository.list_packs()
    packs = {pack: info for pack, info in stored_packs.items() if info.name not in excluded_names}
    own_packs = {
        pack for pack, info in packs.items() if job_started_ms is not None and info.modified_ms >= job_started_ms
    }
    candidates = set(own_packs)
    if full:
        base = None
        manifests = repository.list_snapshots(lambda damage: warn(damage.message())) if own_packs else []
        # Equal content would get the name of an existing object, and so share it.
        infos = (*stored_packs.values(), *repository.objects.list_objects(storage.TABLES))
        excluded_names = {*excluded_names, *(info.name for info in infos)}
    else:
        pack_sizes = {pack: info.size for pack, info in packs.items()}
        criteria = cluster_id, log_position, database_names
        manifests, base = _read_manifests_until_base(repository, pack_sizes, criteria, warn)
        candidates |= _find_packs_after_base(packs, base)
    candidates.difference_update(pack.digest for manifest in manifests for pack in manifest.packs)
    orphans = OrphanPacks(repository, {pack: packs[pack] for pack in candidates}, own_packs, warn)
    orphans.read_indexes(on_index_read)
    return ReusableContent(base, orphans, excluded_names, warn)


def _find_packs_after_base(packs: Mapping[str, ObjectInfo], base: BaseSnapshot | None) -> set[str]:
    """Leave out the packs that are older than the base. They belong to snapshots whose manifests were not read."""
    if base is None or not base.same_timeline:
        return set(packs)
    base_packs = (packs[summary.digest] for summary in base.manifest.packs if summary.digest in packs)
    since_ms = max((info.modified_ms for info in base_packs), default=0)
    return {pack for pack, info in packs.items() if info.modified_ms >= since_ms}


def _read_manifests_until_base(
    repository: Repository,
    pack_sizes: Mapping[str, int],
    criteria: tuple[str, ManifestPosition, Collection[str]],
    warn: Callable[[str], None],
) -> tuple[list[Manifest], BaseSnapshot | None]:
    """Return the manifests that were read, and the base.

    The newest manifests are read first, and no more than necessary. So the cost does not grow with the number of
    snapshots.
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
    criteria: tuple[str, ManifestPosition, Collection[str]],
    warn: Callable[[str], None],
) -> BaseSnapshot | None:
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
            # The snapshot of a single database uses little of the packs that it shares with the others.
            usable_packs -= _find_sparse_packs(table, pack_sizes)
        same_timeline = _is_earlier_in_cluster(manifest, cluster_id, log_position)
        return BaseSnapshot(repository, manifest, table, usable_packs, same_timeline=same_timeline)
    return None


def _is_earlier_in_cluster(manifest: Manifest, cluster_id: str, log_position: ManifestPosition) -> bool:
    manifest_position = manifest.log_position
    return manifest.cluster_id == cluster_id and (manifest_position.term, manifest_position.index) <= (
        log_position.term,
        log_position.index,
    )


def _find_usable_packs(manifest: Manifest, pack_sizes: Mapping[str, int], warn: Callable[[str], None]) -> set[bytes]:
    usable_packs = set()
    for pack in manifest.packs:
        if pack_sizes.get(pack.digest) == pack.size:
            usable_packs.add(bytes.fromhex(pack.digest))
        else:
            warn(
                f"pack {pack.digest} of snapshot {manifest.snapshot_id} is missing, damaged, archived or about to be "
                "removed; its pages are read again"
            )
    return usable_packs


def _find_sparse_packs(table: PageTable, pack_sizes: Mapping[str, int]) -> set[bytes]:
    """Return packs of which a snapshot uses little. The next snapshot stores their pages again.

    Otherwise the packs would have to stay for ever, although most of their pages have changed since. The sparsest packs
    come first, and only a small part of the data is stored again at once.
    """
    lengths: defaultdict[int, list[int]] = defaultdict(list)
    for frame in (frame for row in table.rows for frame in row.stored_frames):
        lengths[frame.pack].append(frame.stored_length)
    # The index counts too. Otherwise a pack of tiny deltas would be sparse as soon as it is written.
    used_bytes = {table.packs[pack].hex(): compute_pack_size(frames) for pack, frames in lengths.items()}
    budget_bytes = max(PACK_BYTES * SPARSE_FRACTION, sum(used_bytes.values()) * _MAX_REPACK_FRACTION)
    sparse_packs = set()
    for used_fraction, pack in sorted(
        (length / pack_sizes[pack], pack) for pack, length in used_bytes.items() if pack_sizes.get(pack)
    ):
        budget_bytes -= used_bytes[pack]
        if used_fraction >= SPARSE_FRACTION or budget_bytes < 0:
            break
        sparse_packs.add(bytes.fromhex(pack))
    return sparse_packs


class ReusableContent:
    """All data that a new snapshot may refer to: the base, if there is one, and packs without a manifest.

    `excluded_names` has the names of objects that must neither be used nor stored again under the same name.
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
        """Total bytes of packs that were fetched so far."""
        return self._orphans.bytes_read + (self.base.fetcher.bytes_read if self.base else 0)

    def exclude_packs(self, damaged_packs: Mapping[bytes, DamagedObject]) -> None:
        """Report packs of the base as damaged, given their errors by digest. Nothing in them is reused from now on."""
        for pack, damage in damaged_packs.items():
            self._warn(damage.message())
            self._damaged_packs[pack] = damage
            if self.base:
                self.base.usable_packs.discard(pack)

    def list_damaged_packs(self, pack_sizes: Mapping[str, int]) -> set[str]:
        """Return the packs of the base that this run has found damaged, or that lack their size in `pack_sizes`."""
        summaries = self.base.manifest.packs if self.base else ()
        return {summary.digest for summary in summaries if pack_sizes.get(summary.digest) != summary.size} | {
            pack.hex() for pack, damage in self._damaged_packs.items() if not isinstance(damage, ObjectArchived)
        }

    def add_table(self, table: PageTable) -> None:
        """Add the segments of a table that this run has made, so that a second pass does not upload them again."""
        self._stored = {
            row.digest: SegmentLocation.from_row(table, row)
            for row in table.rows
            if self._damaged_packs.keys().isdisjoint(table.packs[frame.pack] for frame in row.frames)
        }

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, or of the delta with this id, or None."""
        return (
            (self.base.find_segment(digest) if self.base else None)
            or self._stored.get(digest)
            or self._orphans.find_segment(digest)
        )


class BaseSnapshot:
    """An earlier snapshot.

    Its pages need not be uploaded again. If a page's stamp is unchanged, it need not even be read.

    Attributes:
        usable_packs: the digests of the packs that a new snapshot may refer to.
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
        """Return the place of the content with this digest, or None."""
        row = self._rows_by_digest.get(digest)
        return SegmentLocation.from_row(self.table, row) if row and self._is_usable(row) else None

    def find_outdated_rows(
        self, database_name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> list[SegmentRow]:
        """Return the rows of a page that has changed since the base, or whose packs must not be used.

        There are none for another cluster or database, because equal versions say nothing about its records.
        """
        if not self.same_timeline or (database_name, database_id) not in self._databases:
            return []
        rows = self._pages.get((database_name, cluster, page), [])
        return [row for row in rows if row.stamp != stamp or not self._is_usable(row)]

    def find_unchanged_segments(
        self, database_name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> list[tuple[SegmentRow, SegmentLocation]] | None:
        """Return the segments of a page that has not changed since the base. None: the page must be read.

        The list is empty if the page had no records then and has none now.
        """
        # A database that is not in the base has no rows there, but it need not be empty.
        is_covered = (
            self.same_timeline
            and (database_name, database_id) in self._databases
            and stamp <= self.manifest.log_position.index
        )
        if not is_covered:
            return None
        rows = self._pages.get((database_name, cluster, page), [])
        # If the stamps differ, one of them is wrong. So the page must be read. A page without a checksum must be
        # read too, because nothing could confirm it.
        if all(row.stamp == stamp and row.checksum and self._is_usable(row) for row in rows):
            return [(row, SegmentLocation.from_row(self.table, row)) for row in rows]
        return None


class OrphanPacks:
    """Finds segments by their digests in packs that no manifest names. `own_packs` were uploaded by this job."""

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
        # A pack is normally read once before it is reused: it may be left of a snapshot that was deleted because of
        # damage. But a download from a bucket could take as long as a new upload, and a pack that this job has stored
        # there is as reliable as if its worker had not died.
        trusted_packs = own_packs if is_bucket_address(repository.location) else ()
        self._intact_by_pack = dict.fromkeys(trusted_packs, True)
        self._entries: dict[bytes, bytes] = {}

    def read_indexes(self, on_index_read: Callable[[int, int], None]) -> None:
        """Read the indexes of the packs in parallel. Raises RepositoryUnusable if the storage fails."""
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
        # The signatures follow their segments, so each is taken out before the loop reaches it.
        for entry in index:
            if (extent := extents.pop(entry.digest, None)) is not None:
                signature = extents.pop(compute_signature_id(entry.digest), (0, 0))
                self._entries.setdefault(entry.digest, _ORPHAN_ENTRY.pack(pack_number, *extent, *signature))

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, if a pack has it and the pack is undamaged."""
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
    """The place of a segment. `pack` is the digest of a pack in the repository, or the number of a pack of this run.

    A delta has a `base`, which is in the pack with the digest `base_pack`. `signature` is as in `SegmentRow`.
    """

    pack: bytes | int
    offset: int
    stored_length: int
    base: DeltaBase | None = None
    base_pack: bytes = b""
    signature: tuple[int, int] | None = None

    @classmethod
    def from_row(cls, table: PageTable, row: SegmentRow) -> SegmentLocation:
        """Return the place that a row of a table names."""
        base_pack = table.packs[row.base.pack] if row.base else b""
        return cls(table.packs[row.pack], row.offset, row.stored_length, row.base, base_pack, row.signature)
