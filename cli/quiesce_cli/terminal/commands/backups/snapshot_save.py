"""quiesce snapshots save: writes databases of a snapshot to one file."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quiesce.errors import InvalidRequest
from quiesce.rpc.conversion import to_protos
from quiesce.text import escape_to_single_line, format_amount, format_size, format_time
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.options import add_source_cluster_option, names_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.source.files import add_passphrase_option, choose_passphrase
from quiesce_cli.terminal.source.options import add_source_options
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import DirectRoute
from quiesce_core.snapshot.manifest import LATEST, decode_manifest
from quiesce_core.snapshot.pages import SegmentRow

if TYPE_CHECKING:
    from quiesce.client.coordinator.snapshot_records import ServedDatabase
    from quiesce_core.repository.snapshots.snapshot_file import DatabaseToSave


@click.command("save")
@click.argument("snapshot", shell_complete=complete_snapshots)
@click.argument("file", type=click.Path(path_type=Path))
@names_option(
    "--database",
    "databases",
    shell_complete=complete_databases,
    help="Database to save (default: all that you may read). Repeatable.",
)
@add_passphrase_option
@click.option("--plain", is_flag=True, help="Do not encrypt the file, although the repository is encrypted.")
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@add_source_cluster_option
@add_source_options
@pass_output
def save_snapshot_command(
    output: Output, snapshot: str, file: Path, databases: tuple[str, ...], plain: bool, overwrite: bool, source: Source
) -> None:
    """Write a snapshot to one file, without users and policies.

    $ quiesce snapshots save latest shop.snapshot --database shop

    `restore`, `recover`, `console --snapshot` and `snapshots diff` take FILE in place of a snapshot. If the repository
    is encrypted, the file needs a passphrase of its own (--passphrase-file, or the terminal), or --plain.
    """
    if str(file) == "-":
        raise click.UsageError("FILE cannot be standard output, because it is read back and checked.")
    save_snapshot(output, source.select(snapshot), file, databases, plain=plain, overwrite=overwrite)


def save_snapshot(
    output: Output, source: Source, path: Path, names: Sequence[str], *, plain: bool, overwrite: bool
) -> None:
    """Save the databases `names` of a snapshot, or all that the user may read, and print the result."""
    # Imported here, because the library for the encryption takes time to load.
    from quiesce_core.repository.snapshots.snapshot_file import save_snapshot_file

    open_databases = _open_in_repository if source.is_direct else _open_through_coordinator
    with open_databases(source, names) as (databases, source_encrypted):
        passphrase = choose_passphrase(source.passphrase_file, plain=plain, source_encrypted=source_encrypted)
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
    }
    output.print_result(
        json_form,
        f"Snapshot {manifest.snapshot_id} of {format_time(manifest.log_position.time_ms)} saved to "
        f"{escape_to_single_line(shlex.quote(str(path)))}, read back and checked.\n"
        f"Databases: {escape_to_single_line(', '.join(saved_names))}. "
        f"{format_amount(manifest.totals.records, 'records')}, {format_size(file_bytes)}, "
        f"{'encrypted with its passphrase' if passphrase else 'not encrypted'}.",
    )


@contextmanager
def _open_in_repository(source: Source, names: Sequence[str]) -> Iterator[tuple[list[DatabaseToSave], bool]]:
    """Yield the databases, and whether their repository is encrypted."""
    from quiesce_core.repository.snapshots.snapshot_file import select_databases_to_save

    with DirectRoute(source).open_pinned() as (point, _):
        if not point.manifest.databases:
            raise InvalidRequest(detail=f"snapshot {point.manifest.snapshot_id} has no database to save")
        names = names or [database.name for database in point.manifest.databases]
        yield select_databases_to_save(point, names), point.repository.protection.encrypted


@contextmanager
def _open_through_coordinator(source: Source, names: Sequence[str]) -> Iterator[tuple[list[DatabaseToSave], bool]]:
    """Yield the databases, and whether their repository is encrypted."""
    from quiesce_core.repository.snapshots.snapshot_file import DatabaseToSave

    records = connect_coordinator(source.coordinator).snapshot_records
    first_name = names[0] if names else _find_readable_database(source)
    # This decides what `latest` means. A backup may end while the other databases are opened.
    first = records.open(
        source.snapshot, first_name, repository=source.repository, source_cluster=source.source_cluster
    )
    served = [
        first if name == first_name else records.open(first.snapshot.id, name, repository=source.repository)
        for name in dict.fromkeys(names or first.snapshot.databases)
    ]
    databases = [DatabaseToSave(decode_manifest(database.manifest), _read_frames(database)) for database in served]
    yield databases, first.from_encrypted_repository


def _find_readable_database(source: Source) -> str:
    """Return one database of a snapshot that the user may read. Only with it can the user open the snapshot."""
    snapshot = source.snapshot
    records = connect_coordinator(source.coordinator).snapshot_records
    for readable in () if source.source_cluster else to_protos(records.list(source.repository)):
        if snapshot == readable.id or (snapshot == LATEST and readable.complete):
            return readable.databases[0]
    raise InvalidRequest(
        detail=f"this cluster has no snapshot {snapshot} with a database that you may read. "
        "For a snapshot of another cluster, name its databases with --database"
    )


def _read_frames(database: ServedDatabase) -> Iterator[tuple[SegmentRow, bytes]]:
    for segment in database.read_segments():
        place = 0, segment.cluster, segment.page, segment.segment
        content = segment.digest, segment.records, segment.raw_length
        yield SegmentRow(*place, *content, 0, 0, 0, segment.stamp, segment.checksum), segment.frame
