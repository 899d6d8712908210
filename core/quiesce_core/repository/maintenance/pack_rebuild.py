"""Rebuilds a damaged pack from its intact frames (compressed segments) and from identical segments in other packs.

After the next backup, other packs contain every page of the damaged pack that has not changed since. A page may be
stored in a different form there, in full instead of as a delta or vice versa, in which case it is recompressed.
The rebuilt pack is used only if its digest matches the name of the original.
"""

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
    """A segment, or a segment's signature, in a pack. `entry` is its pack index entry. `base` is set for a delta."""

    digest: bytes
    pack: str
    entry: PackEntry
    base: _StoredSegment | None

    @property
    def is_signature(self) -> bool:
        return self.entry.digest == compute_signature_id(self.digest)


def rebuild_packs(repository: Repository, packs: list[str]) -> None:
    """Rebuild and replace each of these damaged or missing packs, if all its segments can be recovered.

    Raises:
        RepositoryFull, RepositoryUnusable: a pack could not be written.
    """
    while packs:
        remaining_packs = []
        for pack in packs:
            try:
                data = _compose_pack(repository, pack)
            except ValueError:
                continue  # a forged page table lists a signature or a delta for bytes that are not records
            if data:
                repository.replace_content_addressed(storage.format_pack_name(pack), data)
            else:
                remaining_packs.append(pack)
        # Repeat as long as there is progress, because a repaired pack may contain the base of another pack's delta.
        if remaining_packs == packs:
            break
        packs = remaining_packs


def _compose_pack(repository: Repository, pack: str) -> bytes | None:
    """Reconstruct the original bytes of the pack with this hex digest, or return None if that is impossible."""
    segments = _list_pack_segments(repository, pack)
    damaged = {segment for segment in segments if _read_content(repository, segment) is None}
    sources = _find_intact_sources(repository, damaged) if damaged else {}

    builder = PackBuilder()
    for segment in segments:
        frame = None
        if segment in damaged:
            candidates = _iter_replacements(repository, segment, sources)
            frame = next((data for data in candidates if len(data) == segment.entry.stored_length), None)
        if not frame:
            # Even an unreadable delta may be intact, if its base is damaged or no page table references it any more.
            frame = _read_frame(repository, segment)
        if not frame:
            return None
        builder.add(segment.entry.digest, frame, segment.entry.raw_length)
    data, data_digest = builder.finish()
    return data if data_digest.hex() == pack else None


def _find_intact_sources(repository: Repository, damaged: set[_StoredSegment]) -> dict[bytes, _StoredSegment]:
    """Search all snapshots for readable copies of the damaged segments and their bases. Return them by digest."""
    wanted_digests = {segment.digest for segment in damaged}
    wanted_digests |= {segment.base.digest for segment in damaged if segment.base}
    sources: dict[bytes, _StoredSegment] = {}
    for source in _iter_stored_segments(repository):
        is_wanted = source.digest in wanted_digests and not source.is_signature
        if is_wanted and source not in damaged and _read_content(repository, source):
            sources[source.digest] = source
            wanted_digests.remove(source.digest)
            if not wanted_digests:
                break
    return sources


def _iter_replacements(
    repository: Repository, segment: _StoredSegment, sources: dict[bytes, _StoredSegment]
) -> Iterator[bytes]:
    """Yield candidates for the original frame of a damaged segment. `sources` maps digests to intact segments."""
    source = sources.get(segment.digest)
    if source is None or not (raw := _read_content(repository, source)):
        return
    if source.entry.digest == segment.entry.digest:
        # Prefer the stored frame, because another version of the library might compress the data differently.
        yield _read_frame(repository, source)
    if segment.is_signature:
        yield compress_signature(raw, segment.digest)
    elif segment.base is None:
        yield from (compress(raw, compression) for compression in COMPRESSIONS)
    elif segment.base.digest in sources and (base := _read_content(repository, sources[segment.base.digest])):
        yield compress_delta(raw, segment_signature(base, segment.base.digest), segment.base.digest) or b""


def _list_pack_segments(repository: Repository, pack: str) -> list[_StoredSegment]:
    """Return the segments of a damaged pack. If its index is lost, return the segments that page tables reference."""
    used = {segment.entry: segment for segment in _iter_stored_segments(repository) if segment.pack == pack}
    try:
        entries = repository.read_pack_index(pack, repository.objects.get_size(storage.format_pack_name(pack)))
    except FileNotFoundError, DamagedObject:
        entries = sorted(used, key=lambda entry: entry.offset)
    return [used.get(entry) or _StoredSegment(entry.digest, pack, entry, None) for entry in entries]


def _iter_stored_segments(repository: Repository) -> Iterator[_StoredSegment]:
    """Yield the segments, bases and signatures that the intact page tables reference, newest table first."""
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
    """Return the decompressed content of a segment or a signature, or None if it or its base is damaged."""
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
    except FileNotFoundError, DamagedObject:
        return b""
