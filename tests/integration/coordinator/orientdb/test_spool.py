"""Imports and exports in the coordinator: the bounds of the spool, and options that arrive as they were given."""

from pathlib import Path

import pytest

from quiesce.errors import DirectoryInUse, FileUnusable, InvalidRequest, SpoolFull
from quiesce.v1.orientdb_files_pb2 import ImportHeader, ImportSettings
from quiesce_coordinator.api.orientdb import IMPORT, ImportTask
from quiesce_coordinator.jobs.spool import Spool
from quiesce_core.daemon.children import run_child
from quiesce_core.orientdb import ImportOptions, OnError
from quiesce_core.orientdb.messages import import_options_from_message, import_options_to_message
from quiesce_core.orientdb.options import list_declared_options
from quiesce_core.schema.class_filter import ExactNames
from quiesce_core.server.shares import AdmissionController

OTHERWISE = ImportOptions(
    merge=True,
    preserve_cluster_ids=False,
    preserve_rids=False,
    migrate_links=False,
    delete_rid_mapping=False,
    include_classes=ExactNames({"A", "B c"}),
    exclude_classes=frozenset({"--merge"}),
    include_clusters=frozenset({"a"}),
    exclude_clusters=frozenset({"b"}),
    include_records=False,
    include_indexes=False,
    include_manual_indexes=False,
    on_error=OnError.SKIP,
    dry_run=True,
    discard_unfinished=True,
    time_zone="Europe/Rome",
)

ADMISSION = AdmissionController("here")


@pytest.mark.parametrize("options", [ImportOptions(), OTHERWISE])
def test_import_options_survive_round_trip_through_settings(options: ImportOptions) -> None:
    settings = ImportSettings.FromString(import_options_to_message(options).SerializeToString())
    decoded = import_options_from_message(settings)
    assert decoded == options
    assert type(decoded.include_classes) is type(options.include_classes)
    assert type(decoded.exclude_classes) is frozenset


def test_settings_that_are_absent_are_the_defaults() -> None:
    assert import_options_from_message(ImportSettings()) == ImportOptions()


def test_invalid_setting_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="on_error"):
        import_options_from_message(ImportSettings(on_error="ignore"))


def test_a_coordinator_accepts_every_option_of_an_import() -> None:
    declared = {name for name, _, _ in list_declared_options(ImportOptions)}
    assert set(ImportSettings.DESCRIPTOR.fields_by_name) == {*declared, "exact_includes", "exact_excludes"}


def test_the_bytes_of_all_transfers_are_bounded(tmp_path: Path) -> None:
    spool = Spool(tmp_path / "spool", ADMISSION, "transfer", max_bytes=100, max_directories=5)
    with spool.allocate_directory() as one, spool.allocate_directory() as other:
        one.reserve_bytes(60)
        # One caller gets seven eighths.
        other.reserve_bytes(27)
        with pytest.raises(SpoolFull):
            other.reserve_bytes(1)
        one.reserve_up_to(50)
    with spool.allocate_directory() as one:
        one.reserve_up_to(87)
        with pytest.raises(SpoolFull):
            one.reserve_up_to(88)


def test_transfer_directories_are_limited_and_removed(tmp_path: Path) -> None:
    spool = Spool(tmp_path / "spool", ADMISSION, "transfer", max_bytes=100, max_directories=1)
    with spool.allocate_directory() as place:
        (place.path / "file").write_bytes(b"x")
        with pytest.raises(SpoolFull), spool.allocate_directory():
            pass
    assert not place.path.exists()
    with spool.allocate_directory():
        pass


def test_leftovers_are_removed_unless_spool_is_locked(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    (path / "entry-old").mkdir(parents=True)
    (path / "other").mkdir()
    spool = Spool(path, ADMISSION, "transfer", max_bytes=100, max_directories=1)
    with spool.allocate_directory() as place:
        assert {entry.name for entry in path.iterdir()} == {"other", place.path.name, "entry.lock"}
        with (
            pytest.raises(DirectoryInUse),
            Spool(path, ADMISSION, "transfer", max_bytes=100, max_directories=1).allocate_directory(),
        ):
            pass


@pytest.mark.long
@pytest.mark.parametrize(
    ("on_error", "error", "text"),
    [
        ("ignore", InvalidRequest, "on_error"),
        # It waits until the cluster counts as unreachable.
        pytest.param("skip", FileUnusable, r"theirs\.json cannot be used", marks=pytest.mark.extended),
    ],
)
async def test_errors_of_an_import_keep_their_type(
    tmp_path: Path, on_error: str, error: type[Exception], text: str
) -> None:
    settings = ImportSettings(dry_run=True, on_error=on_error)
    header = ImportHeader(database="x", file_name="theirs.json", settings=settings)
    async with run_child(IMPORT, ImportTask("127.0.0.1:1", tmp_path / "missing", header), silence_s=60) as child:
        with pytest.raises(error, match=text):
            await child.wait()
