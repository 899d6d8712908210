"""Snapshot files: selected databases from a snapshot in one portable file. Format: docs/formats/snapshot-file.md.

Internally, the file is a repository with a single snapshot. `save_snapshot_file` writes it, and `open_snapshot_file`
opens it as a RecoveryPoint. It has its own keys, and never contains users, policies or repository addresses.
"""

import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from quiesce.errors import FileUnusable, QuiesceError, SnapshotFileLocked
from quiesce.text import clock_ms
from quiesce_core.base.durable_files import OutputFile
from quiesce_core.repository.keys.encrypted import EncryptedStore, Keyring
from quiesce_core.repository.keys.keys import add_key, generate_master_key, open_key_slots, read_key_slots
from quiesce_core.repository.repository import Repository, list_snapshot_objects
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.file_store import FileStore
from quiesce_core.repository.storage.format_file import FormatFile, encode_format_file, parse_format_file
from quiesce_core.repository.storage.gateway import TrackedStore
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.checksums import digest_tallies, tally_table
from quiesce_core.snapshot.containers import PackBuilder
from quiesce_core.snapshot.manifest import (
    Manifest,
    PackSummary,
    TableSummary,
    encode_manifest,
    reduce_manifest,
    summarise_databases,
)
from quiesce_core.snapshot.pages import PageTable, SegmentRow, TableDatabase, compute_table_content_id

_KEY_LABEL = "file"


class DatabaseToSave(NamedTuple):
    """One database of a snapshot. `manifest` is the result of `reduce_manifest` for it.

    `segments` yields its rows in page table order, each with a full frame (never a delta). The pack locations and
    delta bases in the rows are ignored.
    """

    manifest: Manifest
    segments: Iterable[tuple[SegmentRow, bytes]]


def select_databases_to_save(point: RecoveryPoint, names: Iterable[str]) -> list[DatabaseToSave]:
    """Prepare these databases of a recovery point for `save_snapshot_file`. Raises DatabaseNotInSnapshot."""

    def read_frames(rows: list[SegmentRow]) -> Iterator[tuple[SegmentRow, bytes]]:
        for segment in point.read_segments(rows):
            yield segment.row, segment.build_full_frame()

    return [
        DatabaseToSave(reduce_manifest(point.manifest, name), read_frames(point.list_rows(name)))
        for name in dict.fromkeys(names)
    ]


def save_snapshot_file(
    path: Path,
    databases: Sequence[DatabaseToSave],
    passphrase: str = "",
    *,
    overwrite: bool = False,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> Manifest:
    """Write one or more databases from the same snapshot to a file, and return the file's manifest.

    The data goes to a temporary file, which is read back and verified before it is renamed to `path`. Only its
    owner can read it. The file is encrypted if a `passphrase` is given. `databases` come from
    `select_databases_to_save`, and `progress(done, total)` counts segments.

    Raises:
        FileExists, FileUnusable: the file exists, or cannot be written.
        InvalidRequest: the passphrase is too short.
        DamagedObject: a segment is damaged.
    """
    databases = sorted(databases, key=lambda database: database.manifest.databases[0].name)
    output = OutputFile(path, overwrite=overwrite, secret=True)
    try:
        # The file is a small repository with one snapshot: its objects, followed by a directory of them.
        store = FileStore(output.temporary_path, str(path), output.file)
        repository = _create_repository(store, passphrase)
        table, packs = _write_packs(repository, databases, progress)
        table_digest, table_size = repository.put_table(table)
        summary = TableSummary(table_digest, table_size, len(table.rows))
        manifest = _build_manifest([database.manifest for database in databases], table, summary, packs)
        repository.objects.put_if_absent(storage.format_manifest_name(manifest.snapshot_id), encode_manifest(manifest))
        store.write_directory()
        check_repository(repository, Depth.RECORDS, [repository.read_manifest(manifest.snapshot_id)])
        output.publish()
    finally:
        output.discard()  # cleans up the temporary file, and leaves a published file alone
    return manifest


def _create_repository(store: FileStore, passphrase: str) -> Repository:
    protection = Protection(uuid.uuid4().hex, encrypted=bool(passphrase))
    store.put_if_absent(storage.FORMAT, encode_format_file(FormatFile(protection)))
    if not passphrase:
        return Repository(store, protection.id)
    master_keys = (generate_master_key(),)
    slot = add_key(store, protection.id, master_keys, passphrase, _KEY_LABEL, clock_ms())
    return Repository(store, protection.id, EncryptedStore(store, Keyring(slot, master_keys)))


def _write_packs(
    repository: Repository, databases: Sequence[DatabaseToSave], progress: Callable[[int, int], None]
) -> tuple[PageTable, list[PackSummary]]:
    """Write the databases' segments into new packs, in order. Return a page table for them, and the packs."""
    summaries = [database.manifest.databases[0] for database in databases]
    segment_count = sum(summary.segments for summary in summaries)
    rows: list[SegmentRow] = []
    packs: list[PackSummary] = []
    # Maps a segment's digest to the (pack number, offset, length) of its frame, that is, its compressed bytes. Storing
    # each frame only once also rules out two identical packs, which a page table does not allow.
    locations: dict[bytes, tuple[int, int, int]] = {}
    builder = PackBuilder()
    for number, database in enumerate(databases):
        for row, frame in database.segments:
            if row.digest not in locations:
                if not builder.has_space_for(frame):
                    packs.append(_put_pack(repository, builder))
                    builder = PackBuilder()
                offset = builder.add(row.digest, frame, row.raw_length)
                locations[row.digest] = len(packs), offset, len(frame)
            pack, offset, stored_length = locations[row.digest]
            moved = replace(row, database=number, pack=pack, offset=offset, stored_length=stored_length)
            # The file stores every segment in full, so clear the fields that are used for deltas.
            rows.append(replace(moved, base=None, signature=None))
            progress(len(rows), segment_count)
    packs.append(_put_pack(repository, builder))

    table_databases = [TableDatabase(summary.name, summary.id) for summary in summaries]
    table = PageTable(table_databases, [bytes.fromhex(pack.digest) for pack in packs], rows)
    if summarise_databases(table) != summaries:
        raise QuiesceError(detail="the segments that were read do not match the manifest of their snapshot")
    return table, packs


def _put_pack(repository: Repository, builder: PackBuilder) -> PackSummary:
    data, digest = builder.finish()
    repository.put_pack(data, digest)
    return PackSummary(digest.hex(), len(data))


def _build_manifest(
    manifests: Sequence[Manifest], table: PageTable, summary: TableSummary, packs: list[PackSummary]
) -> Manifest:
    """Combine the per-database manifests into the file's manifest, recomputing checksums and totals from `table`."""
    first = manifests[0]
    unbuilt = [index for manifest in manifests for index in manifest.source.unbuilt_indexes]
    return replace(
        first,
        content_id=compute_table_content_id(table),
        records_checksum=digest_tallies(tally_table(table)),
        databases=summarise_databases(table),
        table=summary,
        packs=packs,
        totals=replace(
            first.totals,
            records=sum(row.records for row in table.rows),
            pages=len({(row.database, row.cluster, row.page) for row in table.rows}),
            bytes_raw=sum(row.raw_length for row in table.rows),
            bytes_stored=sum(row.stored_length for row in table.rows),
        ),
        source=replace(first.source, unbuilt_indexes=unbuilt, unbuilt_index_count=len(unbuilt)),
    )


def is_snapshot_file_encrypted(path: Path) -> bool:
    """Return whether a snapshot file needs a passphrase. Raises the errors of `open_snapshot_file`."""
    return _read_protection(FileStore(path, str(path))).encrypted


def open_snapshot_file(path: Path, passphrase: str = "", *, check_packs: bool = True, name: str = "") -> RecoveryPoint:
    """Open the snapshot in a snapshot file. The file is closed when the result is garbage collected.

    If a `passphrase` is given, an unencrypted file is rejected, because it may have been swapped for the real one.
    With `check_packs`, the whole file is verified now; otherwise segments are verified as they are read. `name`
    replaces `path` in error messages. The snapshot does not have to be pinned.

    Raises:
        FileUnusable: the file is unreadable, is not a snapshot file, or is unexpectedly unencrypted.
        OrientDbBackupFile: it is a zip archive. The message explains how to convert it.
        SnapshotFileLocked: the passphrase is missing or wrong.
        DamagedSnapshotFile, DamagedObject: the file is truncated or corrupt.
    """
    store = FileStore(path, name or str(path))
    protection = _read_protection(store)
    if passphrase and not protection.encrypted:
        detail = "it is not encrypted, but a passphrase was specified. If this is expected, omit the passphrase"
        raise FileUnusable(file=store.location, detail=detail)
    objects = TrackedStore(store)
    encrypted = EncryptedStore(objects, _unlock(store, protection.id, passphrase)) if protection.encrypted else None
    repository = Repository(objects, protection.id, encrypted)
    repository.needs_pins = False
    manifest = _read_single_manifest(store, repository)
    if check_packs:
        for pack in manifest.packs:
            repository.get_verified(storage.format_pack_name(pack.digest), pack.digest, pack.size)
    return RecoveryPoint(repository, manifest)


def _read_protection(store: FileStore) -> Protection:
    try:
        return parse_format_file(store, store.get(storage.FORMAT)).protection
    except FileNotFoundError:
        raise store.build_damage_error(f"it has no `{storage.FORMAT}`") from None


def _unlock(store: FileStore, repository_id: str, passphrase: str) -> Keyring:
    # Each slot costs a slow key derivation, so a malicious file with many slots could tie up the process.
    if sum(1 for _ in store.list_objects(storage.KEYS)) != 1:
        raise store.build_damage_error("it must contain exactly one key")
    if not (slots := read_key_slots(store)):
        raise store.build_damage_error("its key is corrupt")
    keyring = open_key_slots(store, repository_id, slots, [passphrase]) if passphrase else None
    if keyring is None:
        detail = "the passphrase is wrong" if passphrase else "no passphrase was specified"
        raise SnapshotFileLocked(file=store.location, detail=detail)
    return keyring


def _read_single_manifest(store: FileStore, repository: Repository) -> Manifest:
    """Return the file's only manifest, after checking that the file contains exactly that snapshot's objects."""
    snapshot_ids = repository.list_snapshot_ids()
    if len(snapshot_ids) != 1:
        raise store.build_damage_error(f"it contains {len(snapshot_ids)} snapshots instead of one")
    manifest = repository.read_manifest(snapshot_ids.pop())
    # A restore would create these. Encryption does not make them trustworthy, as the author chooses the passphrase.
    if manifest.user_table or manifest.policies is not None or manifest.repositories:
        raise store.build_damage_error("it contains users, policies or repositories, which snapshot files never do")
    names = [storage.FORMAT, storage.format_manifest_name(manifest.snapshot_id), *list_snapshot_objects(manifest)]
    if repository.encrypted:
        names.append(repository.encrypted.keyring.slot)
    if set(map(repository.objects.to_stored_name, names)) != {info.name for info in store.list_objects("")}:
        raise store.build_damage_error("its objects do not match its manifest")
    return manifest
