"""Finds data that the repository already has: unchanged pages by their stamps, equal content by its digest.

Packs that no manifest names count too: a worker that died has uploaded them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce.repository import Repository, storage
from quiesce.repository.reader import check_table
from quiesce.snapshot import Manifest, ManifestPosition, PageTable, SegmentRow
from quiesce.snapshot.containers import PACK_BYTES

# If there are more, they should be cleaned up instead of reused.
_MAX_PACKS = 1024
# A pack is sparse if a snapshot uses less than this part of it. With a half, backups would upload much more: a page
# would be stored again each time that as many other pages have changed.
SPARSE = 0.25
_MOVED_AT_ONCE = 0.02


def find_known(
    repository: Repository,
    cluster_id: str,
    log_position: ManifestPosition,
    wanted: Collection[str],
    warn: Callable[[str], None],
    avoid: Collection[str] = frozenset(),
) -> ReusableContent:
    """Return the content that a snapshot of the databases `wanted` may reuse, except the objects in `avoid`.

    This is the base (see `find_base`) and packs without a manifest.
    """
    packs = {pack: info for pack, info in repository.packs().items() if info.name not in avoid}
    sizes = {pack: info.size for pack, info in packs.items()}
    manifests, base = _read_until_base(repository, sizes, (cluster_id, log_position, wanted), warn)
    named = {pack.digest for manifest in manifests for pack in manifest.packs}
    since_ms = 0
    if base is not None and base.same_history:
        # Older packs belong to snapshots whose manifests were not read.
        since_ms = max((packs[one.digest].modified_ms for one in base.manifest.packs if one.digest in packs), default=0)
    strays = {pack: info.size for pack, info in packs.items() if info.modified_ms >= since_ms and pack not in named}
    return ReusableContent(base, StrayPacks(repository, strays, warn), avoid)


def find_base(
    repository: Repository,
    cluster_id: str,
    log_position: ManifestPosition,
    wanted: Collection[str],
    warn: Callable[[str], None],
) -> BaseSnapshot | None:
    """Return the base for a snapshot of the databases `wanted` at a log position.

    The base is the newest snapshot of the same cluster up to that log position that has most of those databases. If
    there is none, a snapshot of another cluster still saves uploads, for example the one that this cluster was restored
    from. Damaged or missing objects are reported to `warn` and uploaded again.
    """
    return _read_until_base(repository, repository.pack_sizes(), (cluster_id, log_position, wanted), warn)[1]


def _read_until_base(
    repository: Repository,
    sizes: Mapping[str, int],
    sought: tuple[str, ManifestPosition, Collection[str]],
    warn: Callable[[str], None],
) -> tuple[list[Manifest], BaseSnapshot | None]:
    """Return the manifests that were read, and the base.

    The newest manifests are read first, and no more than necessary. So the cost does not grow with the number of
    snapshots.
    """
    cluster_id, log_position, wanted = sought
    manifests: list[Manifest] = []
    for manifest in repository.newest_first(lambda damage: warn(damage.message())):
        manifests.append(manifest)
        covers_all = {database.name for database in manifest.databases} >= {*wanted}
        if covers_all and _earlier(manifest, cluster_id, log_position):
            base = _best(repository, [manifest], sizes, sought, warn)
            if base is not None:
                return manifests, base
    return manifests, _best(repository, manifests, sizes, sought, warn)


def _best(
    repository: Repository,
    manifests: Iterable[Manifest],
    sizes: Mapping[str, int],
    sought: tuple[str, ManifestPosition, Collection[str]],
    warn: Callable[[str], None],
) -> BaseSnapshot | None:
    cluster_id, log_position, wanted = sought

    def usefulness(manifest: Manifest) -> tuple[bool, int, int, int]:
        covered = len({database.name for database in manifest.databases} & set(wanted))
        return (
            _earlier(manifest, cluster_id, log_position),
            covered,
            manifest.log_position.term,
            manifest.log_position.index,
        )

    for manifest in sorted(manifests, key=usefulness, reverse=True):
        try:
            table = check_table(repository, manifest)
        except DamagedObject as damage:
            warn(damage.message())
            continue
        usable = _usable(manifest, sizes, warn)
        if manifest.complete:
            # The snapshot of a single database uses little of the packs that it shares with the others.
            usable -= _sparse(table, sizes)
        return BaseSnapshot(manifest, table, usable, same_history=_earlier(manifest, cluster_id, log_position))
    return None


def _earlier(manifest: Manifest, cluster_id: str, log_position: ManifestPosition) -> bool:
    there = manifest.log_position
    return manifest.cluster_id == cluster_id and (there.term, there.index) <= (log_position.term, log_position.index)


def _usable(manifest: Manifest, sizes: Mapping[str, int], warn: Callable[[str], None]) -> set[bytes]:
    usable = set()
    for pack in manifest.packs:
        if sizes.get(pack.digest) == pack.size:
            usable.add(bytes.fromhex(pack.digest))
        else:
            warn(
                f"pack {pack.digest} of snapshot {manifest.snapshot_id} is missing, damaged or about to be removed; "
                "its pages are read again"
            )
    return usable


def _sparse(table: PageTable, sizes: Mapping[str, int]) -> set[bytes]:
    """Return packs of which a snapshot uses little. The next snapshot stores their pages again.

    Otherwise the packs would have to stay for ever, although most of their pages have changed since. The sparsest packs
    come first, and only a small part of the data is stored again at once.
    """
    lengths: Counter[int] = Counter()
    for row in table.rows:
        lengths[row.pack] += row.stored_length
    used = {table.packs[pack].hex(): length for pack, length in lengths.items()}
    left = max(PACK_BYTES * SPARSE, lengths.total() * _MOVED_AT_ONCE)
    found = set()
    for share, pack in sorted((length / sizes[pack], pack) for pack, length in used.items() if pack in sizes):
        left -= used[pack]
        if share >= SPARSE or left < 0:
            break
        found.add(bytes.fromhex(pack))
    return found


class ReusableContent:
    """All data that a new snapshot may refer to: the base, if there is one, and packs without a manifest.

    `avoid` has the names of objects that must neither be used nor stored again under the same name.
    """

    def __init__(self, base: BaseSnapshot | None, stray: StrayPacks, avoid: Collection[str]) -> None:
        self.base = base
        self.avoid = avoid
        self._stray = stray
        self._stored: dict[bytes, SegmentLocation] = {}

    def add(self, table: PageTable) -> None:
        """Add the segments of a table that this run has made, so that a second pass does not upload them again."""
        for row in table.rows:
            self._stored[row.digest] = SegmentLocation(table.packs[row.pack], row.offset, row.stored_length)

    def find(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, or None."""
        return (self.base.find(digest) if self.base else None) or self._stored.get(digest) or self._stray.find(digest)


class BaseSnapshot:
    """An earlier snapshot.

    Its pages need not be uploaded again. If a page's stamp is unchanged, it need not even be read.
    """

    def __init__(self, manifest: Manifest, table: PageTable, usable: Collection[bytes], *, same_history: bool) -> None:
        self.manifest = manifest
        self.same_history = same_history
        self._databases = {(database.name, database.id) for database in table.databases}
        self._pages: dict[tuple[str, int, int], list[tuple[SegmentRow, SegmentLocation]] | None] = {}
        self._places: dict[bytes, SegmentLocation] = {}
        for row in table.rows:
            key = (table.databases[row.database].name, row.cluster, row.page)
            pack = table.packs[row.pack]
            if pack not in usable:
                self._pages[key] = None
                continue
            place = SegmentLocation(pack, row.offset, row.stored_length)
            self._places[row.digest] = place
            segments = self._pages.setdefault(key, [])
            if segments is not None:
                segments.append((row, place))

    def find(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, or None."""
        return self._places.get(digest)

    def unchanged(
        self, name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> list[tuple[SegmentRow, SegmentLocation]] | None:
        """Return the segments of a page that has not changed since the base. None: the page must be read.

        The list is empty if the page had no records then and has none now.
        """
        # A database that is not in the base has no rows there, but it need not be empty.
        known = (
            self.same_history and (name, database_id) in self._databases and stamp <= self.manifest.log_position.index
        )
        if not known:
            return None
        segments = self._pages.get((name, cluster, page), [])
        # If the stamps differ, one of them is wrong. So the page must be read.
        if segments is None or any(row.stamp != stamp for row, _ in segments):
            return None
        # Snapshots before version 0.3.0 have no checksums, so nothing could confirm their pages.
        return segments if all(row.checksum for row, _ in segments) else None


class StrayPacks:
    """Finds the segments in such packs by digest."""

    def __init__(self, repository: Repository, packs: Mapping[str, int], warn: Callable[[str], None]) -> None:
        self._repository = repository
        self._sizes = dict(sorted(packs.items())[:_MAX_PACKS])
        self._warn = warn
        self._checked: dict[str, bool] = {}
        self._entries: dict[bytes, tuple[str, SegmentLocation]] = {}
        for pack, size in self._sizes.items():
            try:
                index = repository.read_pack_index(pack, size)
            except DamagedObject as damage:
                warn(damage.message())
                continue
            for entry in index:
                self._entries[entry.digest] = (
                    pack,
                    SegmentLocation(bytes.fromhex(pack), entry.offset, entry.stored_length),
                )

    def find(self, digest: bytes) -> SegmentLocation | None:
        """Return the place of the content with this digest, if a pack has it and the pack is undamaged."""
        if digest not in self._entries:
            return None
        pack, place = self._entries[digest]
        # A pack without a manifest was never verified.
        if pack not in self._checked:
            self._checked[pack] = self._whole(pack)
        return place if self._checked[pack] else None

    def _whole(self, pack: str) -> bool:
        try:
            self._repository.get_digested(storage.pack(pack), pack, self._sizes[pack])
        except DamagedObject as damage:
            self._warn(damage.message())
            return False
        return True


class SegmentLocation(NamedTuple):
    """The place of a segment. `pack` is the digest of a pack in the repository, or the number of a pack of this run."""

    pack: bytes | int
    offset: int
    stored_length: int
