"""quiesce snapshots save: writes some or all databases of a snapshot to a single file."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from quiesce.errors import DatabaseNotInSnapshot, InvalidRequest, QuiesceError
from quiesce.rpc.conversion import to_protos
from quiesce.text import escape_to_single_line, format_amount, format_size, format_time
from quiesce.v1.recovery_target_pb2 import DataOrigin
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.options import names_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.repository_options import add_source_cluster_option
from quiesce_cli.terminal.source.files import add_passphrase_option, choose_passphrase
from quiesce_cli.terminal.source.options import add_source_options
from quiesce_cli.terminal.source.point import Source, print_origin
from quiesce_cli.terminal.source.routes import DirectRoute
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository.snapshots.targets import check_is_snapshot
from quiesce_core.snapshot.manifest import decode_manifest
from quiesce_core.snapshot.origin import build_origin
from quiesce_core.snapshot.pages import SegmentRow

if TYPE_CHECKING:
    from quiesce.client.blocking.coordinator import Coordinator
    from quiesce.client.coordinator.snapshot_records import ServedDatabase
    from quiesce_core.repository.snapshots.snapshot_file import DatabaseToSave


@click.command("save")
@click.argument("snapshot", type=NAME_OR_FILE, shell_complete=complete_snapshots)
@click.argument("file", type=click.Path(path_type=Path))
@names_option(
    "--database",
    "databases",
    shell_complete=complete_databases,
    help="Database to save (default: all databases that you can read). Can be repeated.",
)
@add_passphrase_option
@click.option("--plain", is_flag=True, help="Do not encrypt the file, even if the repository is encrypted.")
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@add_source_cluster_option
@add_source_options
@pass_output
def save_snapshot_command(
    output: Output, snapshot: str, file: Path, databases: tuple[str, ...], plain: bool, overwrite: bool, source: Source
) -> None:
    """Save a snapshot to a single file. Users and policies are not included.

    $ quiesce snapshots save latest shop.snapshot --database shop

    You can pass FILE instead of a snapshot id to `restore`, `recover`, `console --snapshot` and `snapshots diff`.

    If the repository is encrypted, the file is encrypted with a separate passphrase, which you enter at the prompt or
    supply with --passphrase-file. To write an unencrypted file instead, use --plain.
    """
    if str(file) == "-":
        raise click.UsageError(
            "Cannot save to standard output, because the file is read back to verify it. Specify a path."
        )
    save_snapshot(output, source.select(snapshot), file, databases, plain=plain, overwrite=overwrite)


def save_snapshot(
    output: Output,
    source: Source,
    path: Path,
    names: Sequence[str],
    passphrase: str = "",
    *,
    plain: bool,
    overwrite: bool,
) -> None:
    """Save a snapshot to `path` and print the result.

    `names` selects databases; empty means all readable ones. Unless `prepare_save` has returned a `passphrase`, it is
    chosen once it is known whether the repository is encrypted.
    """
    # Imported here because the encryption library is slow to load.
    from quiesce_core.repository.snapshots.snapshot_file import save_snapshot_file

    open_databases = _open_in_repository if source.is_direct else _open_through_coordinator
    with open_databases(source, names) as (databases, source_encrypted, origin):
        print_origin(output, origin, None)
        passphrase = passphrase or choose_passphrase(
            source.passphrase_file, plain=plain, source_encrypted=source_encrypted
        )
        with output.show_progress("Save", unit="pages") as bar:
            manifest = save_snapshot_file(path, databases, passphrase, overwrite=overwrite, progress=bar.update)

    saved_names = [database.name for database in manifest.databases]
    file_bytes = path.stat().st_size
    json_form = {
        "id": manifest.snapshot_id,
        "file": str(path),
        "databases": saved_names,
        "records": manifest.totals.records,
        "bytes": file_bytes,
        "encrypted": bool(passphrase),
        "origin": origin,
    }
    encryption = "encrypted with its passphrase" if passphrase else "not encrypted"
    output.print_result(
        json_form,
        f"Snapshot {manifest.snapshot_id} of {format_time(manifest.log_position.time_ms)} saved to "
        f"{escape_to_single_line(shlex.quote(str(path)))}, read back and checked.\n"
        f"Databases: {escape_to_single_line(', '.join(saved_names))}. "
        f"{format_amount(manifest.totals.records, 'records')}, {format_size(file_bytes)}, {encryption}.",
    )


def prepare_save(client: Coordinator, repository_name: str | None, passphrase_file: Path | None, *, plain: bool) -> str:
    """Check that the user may read snapshots, and return the passphrase for `save_new_snapshot`, which may be empty.

    Call this before the backup. Otherwise a cron job with such a mistake would leave a snapshot on every run.
    """
    from quiesce_core.repository.keys.keys import check_new_key

    # This call needs the same right as reading the snapshot.
    client.snapshot_records.list_repositories()
    [repository] = to_protos(client.snapshots.list_repositories(repository_name or DEFAULT_REPOSITORY))
    is_encrypted = repository.expected.encrypted or repository.actual.encrypted
    passphrase = choose_passphrase(passphrase_file, plain=plain, source_encrypted=is_encrypted)
    if passphrase:
        check_new_key(passphrase)
    return passphrase


def save_new_snapshot(
    output: Output, source: Source, path: Path, names: Sequence[str], passphrase: str, *, plain: bool, overwrite: bool
) -> None:
    """Like `save_snapshot`, for the snapshot of a backup that has just finished. A failure says how to retry."""
    try:
        save_snapshot(output, source, path, names, passphrase, plain=plain, overwrite=overwrite)
    except QuiesceError:
        words = ["quiesce", "snapshots", "save", source.snapshot, str(path)]
        if plain:
            words.append("--plain")
        if source.passphrase_file:
            words += ["--passphrase-file", str(source.passphrase_file)]
        words += [word for name in names for word in ("--database", name)]
        if source.repository:
            words += ["--repository", source.repository]
        output.print_message(
            f"The snapshot is in the repository, but the file could not be written. To retry, run: {shlex.join(words)}"
        )
        raise


class _OpenedSnapshot(NamedTuple):
    databases: list[DatabaseToSave]
    is_encrypted: bool
    origin: DataOrigin


@contextmanager
def _open_in_repository(source: Source, names: Sequence[str]) -> Iterator[_OpenedSnapshot]:
    from quiesce_core.repository.snapshots.snapshot_file import select_databases_to_save

    with DirectRoute(source).open_pinned() as (point, resolved):
        check_is_snapshot(source.snapshot, resolved)
        if not point.manifest.databases:
            raise InvalidRequest(detail=f"snapshot {point.manifest.snapshot_id} contains no databases to save")
        names = names or [database.name for database in point.manifest.databases]
        origin = build_origin(point.repository.location, point.snapshot)
        yield _OpenedSnapshot(select_databases_to_save(point, names), point.repository.protection.encrypted, origin)


@contextmanager
def _open_through_coordinator(source: Source, names: Sequence[str]) -> Iterator[_OpenedSnapshot]:
    from quiesce_core.repository.snapshots.snapshot_file import DatabaseToSave

    records = connect_coordinator(source.coordinator).snapshot_records
    # Resolve the name only once, because another backup may finish while the remaining databases are opened.
    if names:
        first = records.open(
            source.snapshot, names[0], repository=source.repository, source_cluster=source.source_cluster
        )
    else:
        first = _open_readable_database(source)
    check_is_snapshot(source.snapshot, first.point.proto if first.point else None)
    served = [
        first if name == first.definition.name else records.open(first.snapshot.id, name, repository=source.repository)
        for name in dict.fromkeys(names or first.snapshot.databases)
    ]
    databases = [DatabaseToSave(decode_manifest(database.manifest), _read_frames(database)) for database in served]
    yield _OpenedSnapshot(databases, first.from_encrypted_repository, first.origin.proto)


def _open_readable_database(source: Source) -> ServedDatabase:
    """Open any database of the snapshot that the user can read, because only the coordinator can resolve its name.

    The databases of the newest snapshots are tried first. Usually, the first one is in the requested snapshot too.
    """
    records = connect_coordinator(source.coordinator).snapshot_records
    if not source.source_cluster:
        snapshots = to_protos(records.list(source.repository))
        for name in dict.fromkeys(name for snapshot in snapshots for name in snapshot.databases):
            with suppress(DatabaseNotInSnapshot):
                return records.open(source.snapshot, name, repository=source.repository)
    raise InvalidRequest(
        detail=f"snapshot {source.snapshot} was not found for this cluster, or contains no database that you can read. "
        "To save another cluster's snapshot, specify its databases with --database"
    )


def _read_frames(database: ServedDatabase) -> Iterator[tuple[SegmentRow, bytes]]:
    """Yield the metadata and frame of each segment. The pack location is 0, because the frame is not in a pack yet."""
    for segment in database.read_segments():
        row = SegmentRow(
            database=0,
            cluster=segment.cluster,
            page=segment.page,
            segment=segment.segment,
            digest=segment.digest,
            records=segment.records,
            raw_length=segment.raw_length,
            pack=0,
            offset=0,
            stored_length=0,
            stamp=segment.stamp,
            checksum=segment.checksum,
        )
        yield row, segment.frame
