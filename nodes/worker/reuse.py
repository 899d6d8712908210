"""Finds data that the repository already has: unchanged pages by their stamps, equal content by its digest.

For a changed page, it finds the older segment that a delta can refer to.

Packs that no manifest names count too: a worker that died has uploaded them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from quiesce.errors import DamagedObject, ObjectArchived
from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.pack_reads import PackFetcher
from quiesce_core.repository.snapshots.recovery_point import read_checked_table
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import PACK_BYTES, compute_pack_size, compute_signature_id
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition
from quiesce_core.snapshot.pages import DeltaBase, PageTable, SegmentRow

# If there are more, they should be cleaned up instead of reused.
_MAX_PACKS = 1024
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
) -> ReusableContent:
    """Return the content that a snapshot of `database_names` may reuse, except the objects in `excluded_names`.

    This is the base, and packs without a manifest. A `full` snapshot may reuse nothing.

    The base is the newest snapshot of the same cluster up to that log position that has most of those databases. If
    there is none, a snapshot of another cluster still saves uploads, for example the one that this cluster was restored
    from. Damaged or missing objects are reported to `warn` and uploaded again.
    """
    if full:
        # Equal content would get the name of an existing object, and so share it.
        infos = (*repository.objects.list_objects(storage.PACKS), *repository.objects.list_objects(storage.TABLES))
        all_names = {*excluded_names, *(info.name for info in infos)}
        return ReusableContent(None, OrphanPacks(repository, {}, warn), all_names, warn)
    packs = {pack: info for pack, info in repository.list_packs().items() if info.name not in excluded_names}
    pack_sizes = {pack: info.size for pack, info in packs.items()}
    manifests, base = _read_manifests_until_base(
        repository, pack_sizes, (cluster_id, log_position, database_names), warn
    )
    referenced_packs = {pack.digest for manifest in manifests for pack in manifest.packs}
    since_ms = 0
    if base is not None and base.same_timeline:
        # Older packs belong to snapshots whose manifests were not read.
        since_ms = max(
            (packs[summary.digest].modified_ms for summary in base.manifest.packs if summary.digest in packs), default=0
        )
    orphan_sizes = {
        pack: info.size for pack, info in packs.items() if info.modified_ms >= since_ms and pack not in referenced_packs
    }
    return ReusableContent(base, OrphanPacks(repository, orphan_sizes, warn), excluded_names, warn)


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
    """Finds the segments in such packs by digest."""

    def __init__(self, repository: Repository, packs: Mapping[str, int], warn: Callable[[str], None]) -> None:
        self._repository = repository
        self._sizes = dict(sorted(packs.items())[:_MAX_PACKS])
        self._warn = warn
        self.bytes_read = 0
        self._intact_by_pack: dict[str, bool] = {}
        self._entries: dict[bytes, tuple[str, SegmentLocation]] = {}
        for pack, size in self._sizes.items():
            try:
                index = repository.read_pack_index(pack, size)
            except DamagedObject as damage:
                warn(damage.message())
                continue
            extents = {entry.digest: (entry.offset, entry.stored_length) for entry in index}
            for digest, extent in extents.items():
                signature = extents.get(compute_signature_id(digest))
                self._entries[digest] = pack, SegmentLocation(bytes.fromhex(pack), *extent, signature=signature)

    def find_segment(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, if a pack has it and the pack is undamaged."""
        if digest not in self._entries:
            return None
        pack, location = self._entries[digest]
        # A pack without a manifest was never verified.
        if pack not in self._intact_by_pack:
            self._intact_by_pack[pack] = self._is_pack_intact(pack)
        return location if self._intact_by_pack[pack] else None

    def _is_pack_intact(self, pack: str) -> bool:
        self.bytes_read += self._sizes[pack]
        try:
            self._repository.get_verified(storage.format_pack_name(pack), pack, self._sizes[pack])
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
