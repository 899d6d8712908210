"""Composes a damaged pack again, from its undamaged frames and from equal segments in other packs.

After a backup, other packs have all pages that were in the pack and have not changed since. They may be stored in
another form there: in full instead of as a delta, or the reverse. Then the lost frame is compressed again. The result
is used only if its digest is the name of the pack.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce_core._native import segment_signature
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import (
    COMPRESSIONS,
    MalformedObject,
    PackBuilder,
    PackEntry,
    compress,
    compress_delta,
    compress_signature,
    compute_delta_id,
    compute_signature_id,
    decompress_signature,
    unpack_segment,
)


class _StoredSegment(NamedTuple):
    """A segment in a pack, or its signature. `entry` is as in the index of the pack. A delta has a `base`."""

    digest: bytes
    pack: str
    entry: PackEntry
    base: _StoredSegment | None

    @property
    def is_signature(self) -> bool:
        return self.entry.digest == compute_signature_id(self.digest)


def rebuild_packs(repository: Repository, packs: list[str]) -> None:
    """Replace those of the damaged or missing packs whose segments all exist elsewhere.

    Raises:
        RepositoryFull, RepositoryUnusable: a pack could not be written.
    """
    while packs:
        remaining_packs = []
        for pack in packs:
            try:
                data = _compose_pack(repository, pack)
            except ValueError:
                continue  # a forged page table has a signature or a delta for bytes that are no records
            if data:
                repository.replace_content_addressed(storage.format_pack_name(pack), data)
            else:
                remaining_packs.append(pack)
        # A repaired pack may have the base that a delta in another one needs.
        packs = remaining_packs if remaining_packs != packs else []


def _compose_pack(repository: Repository, pack: str) -> bytes | None:
    segments = _list_pack_segments(repository, pack)
    damaged = {segment for segment in segments if _read_content(repository, segment) is None}
    wanted_digests = {part.digest for segment in damaged for part in (segment, segment.base) if part}
    sources: dict[bytes, _StoredSegment] = {}
    for source in _iter_stored_segments(repository) if damaged else ():
        is_wanted = source.digest in wanted_digests and not source.is_signature
        if is_wanted and source not in damaged and _read_content(repository, source):
            sources[source.digest] = source
            wanted_digests.remove(source.digest)
            if not wanted_digests:
                break
    builder = PackBuilder()
    for segment in segments:
        candidates = _iter_replacements(repository, segment, sources) if segment in damaged else ()
        frame = next((candidate for candidate in candidates if len(candidate) == segment.entry.stored_length), None)
        # A delta that cannot be read may be intact: its base is damaged, or no page table names it any longer.
        if not (frame := frame or _read_frame(repository, segment)):
            return None
        builder.add(segment.entry.digest, frame, segment.entry.raw_length)
    data, data_digest = builder.finish()
    return data if data_digest.hex() == pack else None


def _iter_replacements(
    repository: Repository, segment: _StoredSegment, sources: dict[bytes, _StoredSegment]
) -> Iterator[bytes]:
    """Yield the frames that a damaged segment may have had. `sources` has intact segments by digest."""
    source = sources.get(segment.digest)
    if source is None or not (raw := _read_content(repository, source)):
        return
    if source.entry.digest == segment.entry.digest:
        # Another version of the library might compress it differently.
        yield _read_frame(repository, source)
    if segment.is_signature:
        yield compress_signature(raw, segment.digest)
    elif segment.base is None:
        yield from (compress(raw, compression) for compression in COMPRESSIONS)
    elif segment.base.digest in sources and (base := _read_content(repository, sources[segment.base.digest])):
        yield compress_delta(raw, segment_signature(base, segment.base.digest), segment.base.digest) or b""


def _list_pack_segments(repository: Repository, pack: str) -> list[_StoredSegment]:
    """Return the segments of a damaged pack. If its index is lost, the page tables have those that are in use."""
    used = {segment.entry: segment for segment in _iter_stored_segments(repository) if segment.pack == pack}
    try:
        entries = repository.read_pack_index(pack, repository.objects.get_size(storage.format_pack_name(pack)))
    except (FileNotFoundError, DamagedObject):
        entries = sorted(used, key=lambda entry: entry.offset)
    return [used.get(entry) or _StoredSegment(entry.digest, pack, entry, None) for entry in entries]


def _iter_stored_segments(repository: Repository) -> Iterator[_StoredSegment]:
    """Yield the segments, bases and signatures of all undamaged page tables, the newest table first."""
    for manifest in reversed(repository.list_snapshots(lambda _: None)):
        try:
            table = repository.read_table(manifest)
        except DamagedObject:
            continue
        packs = [pack.hex() for pack in table.packs]
        for row in table.rows:
            base = None
            for frame in row.frames:
                entry_digest = compute_delta_id(base.digest, frame.digest) if base else frame.digest
                entry = PackEntry(entry_digest, frame.offset, frame.stored_length, frame.raw_length)
                base = _StoredSegment(frame.digest, packs[frame.pack], entry, base)
                yield base
            if row.signature:
                full = row.full_frame
                entry = PackEntry(compute_signature_id(full.digest), *row.signature, full.raw_length)
                yield _StoredSegment(full.digest, packs[full.pack], entry, None)


def _read_content(repository: Repository, segment: _StoredSegment) -> bytes | None:
    """Return the content of a segment or a signature; None if it or its base is damaged."""
    base = _read_content(repository, segment.base) if segment.base else b""
    if base is None:
        return None
    try:
        if segment.is_signature:
            return decompress_signature(_read_frame(repository, segment))
        return unpack_segment(_read_frame(repository, segment), segment.entry.raw_length, segment.digest, base)
    except MalformedObject:
        return None


def _read_frame(repository: Repository, segment: _StoredSegment) -> bytes:
    """Return the unchecked frame of a segment. It is empty if the pack is missing, or cannot be decrypted."""
    name = storage.format_pack_name(segment.pack)
    try:
        return repository.objects.get_range(name, segment.entry.offset, segment.entry.stored_length)
    except (FileNotFoundError, DamagedObject):
        return b""
