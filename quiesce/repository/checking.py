"""Checks a whole repository, and repairs it.

A check looks at every snapshot and every object that it needs, but reads only a part of the data. It starts after the
last pack of the previous check, in the order of their digests. So twenty checks of 5 % read all data once.
`verify_snapshot` in reader.py reads one snapshot completely. A check records which packs are damaged. New snapshots do
not use them, and the next check reads them again.

A repair replaces damaged and missing objects by equal ones. The name of a pack or a page table is the digest of its
content. So the content may come from anywhere: from another repository, or from segments in other packs. Nothing is
deleted.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import msgspec

from quiesce.errors import DamagedObject, RepositoryFull, RepositoryUnusable, UnknownSnapshot
from quiesce.repository import notes, storage
from quiesce.repository.copying import copy_snapshot
from quiesce.repository.notes import Notes
from quiesce.repository.reader import check_table
from quiesce.repository.repository import Repository
from quiesce.snapshot.containers import MAX_PACK_BYTES, MalformedObject, PackBuilder, PackEntry, decompress, digest
from quiesce.snapshot.pages import MAX_TABLE_BYTES, SegmentRow


class ReadPacks(msgspec.Struct, frozen=True):
    """How far a check has read: the digest of its last pack. `at_ms` is in Unix milliseconds."""

    last: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class ObjectDamage:
    """A damaged or missing object, and the snapshots that need it. `name` is its name before the encryption."""

    name: str
    error: DamagedObject
    snapshots: list[str]


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of a check. Sizes are in bytes."""

    snapshots: int
    packs: int
    stored_bytes: int
    # Packs that no snapshot needs. `quiesce snapshots collect` removes them after a grace period.
    unused_bytes: int
    # All records of all snapshots before compression, as if the snapshots shared nothing.
    raw_bytes: int
    read_bytes: int
    damages: list[ObjectDamage]


def check_repository(
    repository: Repository, share: float, now_ms: int, progress: Callable[[int, int], None] = lambda _done, _total: None
) -> CheckReport:
    """Check all manifests and page tables, the lengths of all packs, and the content of some packs.

    Args:
        repository: the repository.
        share: how much of the data is read, from 0 to 1.
        now_ms: Unix milliseconds.
        progress: gets the number of bytes that were read, and the number that will be read.
    """
    damages: list[ObjectDamage] = []
    there = repository.packs()
    needed: dict[str, int] = {}
    needed_by: defaultdict[str, list[str]] = defaultdict(list)
    manifests = repository.list_snapshots(lambda error: damages.append(ObjectDamage(error.fields["object"], error, [])))
    for manifest in manifests:
        for summary in manifest.packs:
            needed[summary.digest] = summary.size
            needed_by[summary.digest].append(manifest.snapshot_id)
        try:
            check_table(repository, manifest)
        except DamagedObject as error:
            damages.append(ObjectDamage(storage.table(manifest.table.digest), error, [manifest.snapshot_id]))
    for pack, size in needed.items():
        if pack not in there or there[pack].size != size:
            detail = f"it has {there[pack].size} bytes, not {size}" if pack in there else "it is missing"
            name = storage.pack(pack)
            damages.append(ObjectDamage(name, repository.damaged(name, detail), needed_by[pack]))
    if repository.encrypted:
        # Imported here, because the library takes time to load.
        from quiesce.repository.keys import read_slots

        read_slots(
            repository.encrypted.inner, lambda error: damages.append(ObjectDamage(error.fields["object"], error, []))
        )
    complete = {pack: size for pack, size in needed.items() if pack in there and there[pack].size == size}
    read_bytes, total = 0, sum(complete.values())
    positions = Notes(repository.objects, ReadPacks, storage.CHECKS)
    known = notes.damaged(repository.objects)
    again = dict.fromkeys(pack for pack in complete if storage.pack(pack) in known)
    following = dict.fromkeys(pack for pack in _next_packs(complete, positions, share * total) if pack not in again)
    broken = set()
    for pack in (*again, *following):
        name = storage.pack(pack)
        try:
            repository.get_digested(name, pack, complete[pack])
        except DamagedObject as error:
            damages.append(ObjectDamage(name, error, needed_by[pack]))
            broken.add(name)
        read_bytes += complete[pack]
        progress(read_bytes, int(share * total))
        # A copy that can only be read can be checked, too. Then each check begins at the same place.
        with contextlib.suppress(RepositoryUnusable, RepositoryFull):
            if pack in following:
                _remember(positions, ReadPacks(pack, now_ms))
    with contextlib.suppress(RepositoryUnusable, RepositoryFull):
        notes.set_damaged(repository.objects, broken, known - broken, now_ms)
    return CheckReport(
        snapshots=len(manifests),
        packs=len(there),
        stored_bytes=sum(info.size for info in there.values()),
        unused_bytes=sum(info.size for pack, info in there.items() if pack not in needed),
        raw_bytes=sum(manifest.totals.bytes_raw for manifest in manifests),
        read_bytes=read_bytes,
        damages=damages,
    )


def _next_packs(sizes: dict[str, int], positions: Notes[ReadPacks], wanted: float) -> list[str]:
    """Return packs with at least `wanted` bytes, from the position of the latest check on."""
    last = max((note.value for note in positions.all()), key=lambda value: value.at_ms, default=ReadPacks("", 0)).last
    chosen: list[str] = []
    for pack in sorted(sizes, key=lambda pack: (pack <= last, pack)):
        if wanted <= 0:
            break
        chosen.append(pack)
        wanted -= sizes[pack]
    return chosen


def _remember(positions: Notes[ReadPacks], position: ReadPacks) -> None:
    before = positions.names()
    positions.add("check", position)
    for name, _ in before:
        positions.remove(name)


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The result of a repair: the names of the repaired objects, and the damage that is left."""

    repaired: list[str]
    left: list[ObjectDamage]


def repair_repository(
    repository: Repository,
    source: Repository | None,
    share: float,
    now_ms: int,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> RepairReport:
    """Check a repository as `check_repository` does, and replace the damaged objects.

    `source` is another repository that may have the same snapshots.

    Raises:
        RepositoryFull, RepositoryUnusable: an object could not be written.
    """
    manifests = _replace_manifests(repository, source) if source else []
    # Snapshots share objects, so the same one can be reported twice.
    found = {damage.name: damage for damage in check_repository(repository, share, now_ms, progress).damages}
    for name in found:
        data = _from_source(source, name) if source else None
        if data is None and (pack := storage.pack_of(name)):
            data = _composed(repository, pack)
        if data is not None:
            repository.replace_digested(name, data)
    # This check also reads the packs again that the first one has found damaged.
    left = check_repository(repository, 0, now_ms).damages if found else []
    return RepairReport([*manifests, *found.keys() - {damage.name for damage in left}], left)


def _replace_manifests(repository: Repository, source: Repository) -> list[str]:
    """Copy the snapshots with damaged manifests again, and return the names of these manifests."""
    damaged: list[str] = []
    repository.list_snapshots(lambda error: damaged.append(error.fields["object"]))
    repaired = []
    for name in damaged:
        try:
            manifest = source.read_manifest(storage.snapshot_of(name) or "")
            copy_snapshot(source, repository, manifest, lambda _done, _total: None)
        except (UnknownSnapshot, DamagedObject):
            continue  # the check reports the manifest
        repaired.append(name)
    return repaired


def _from_source(source: Repository, name: str) -> bytes | None:
    """Return an undamaged copy of a pack or a page table, or None."""
    try:
        data = source.objects.get(name, max(MAX_PACK_BYTES, MAX_TABLE_BYTES))
    except (FileNotFoundError, DamagedObject):
        return None
    return data if digest(data).hex() == storage.content_digest(name) else None


def _composed(repository: Repository, pack: str) -> bytes | None:
    """Return a pack, composed of its undamaged segments and of equal segments in other packs; None if one is lost.

    After a backup, other packs have all pages that were in the pack and have not changed since.
    """
    parts = {entry: _frame(repository, pack, entry) for entry in _layout(repository, pack)}
    lost = {entry.digest for entry, frame in parts.items() if frame is None}
    found: dict[bytes, bytes] = {}
    for other, row in _rows(repository) if lost else ():
        if row.digest in lost and other != pack:
            entry = PackEntry(row.digest, row.offset, row.stored_length, row.raw_length)
            frame = _frame(repository, other, entry)
            if frame is not None:
                found[row.digest] = frame
                lost.remove(row.digest)
        if not lost:
            break
    builder = PackBuilder()
    for entry, frame in parts.items():
        if (content := frame or found.get(entry.digest)) is None:
            return None
        builder.add(entry.digest, content, entry.raw_length)
    data, data_digest = builder.finish()
    return data if data_digest.hex() == pack else None


def _layout(repository: Repository, pack: str) -> list[PackEntry]:
    """Return the index of a damaged pack. If it cannot be read, the page tables have the segments that are in use."""
    try:
        return repository.read_pack_index(pack, repository.objects.size(storage.pack(pack)))
    except (FileNotFoundError, DamagedObject):
        rows = (row for other, row in _rows(repository) if other == pack)
        used = {PackEntry(row.digest, row.offset, row.stored_length, row.raw_length) for row in rows}
        return sorted(used, key=lambda entry: entry.offset)


def _rows(repository: Repository) -> Iterator[tuple[str, SegmentRow]]:
    """Yield the rows of all undamaged page tables, the newest first, each with the digest of its pack."""
    for manifest in reversed(repository.list_snapshots(lambda _: None)):
        try:
            table = repository.read_table(manifest)
        except DamagedObject:
            continue
        for row in table.rows:
            yield table.packs[row.pack].hex(), row


def _frame(repository: Repository, pack: str, entry: PackEntry) -> bytes | None:
    """Return a compressed segment in a pack; None if it is damaged."""
    try:
        frame = repository.objects.get_range(storage.pack(pack), entry.offset, entry.stored_length)
        return frame if digest(decompress(frame, entry.raw_length)) == entry.digest else None
    except (FileNotFoundError, DamagedObject, MalformedObject):
        return None
