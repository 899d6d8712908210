"""Requests do not grow with the history of a repository. dev/benchmarks/terabyte measures this model at full size."""

from pathlib import Path

import pytest

from dev.benchmarks.terabyte import history
from dev.benchmarks.terabyte.history import CLUSTER_ID, ModelSize
from dev.benchmarks.terabyte.operations import PROCESSES, run_process
from dev.benchmarks.terabyte.store import CountingStore
from dev.harness.archives import publish_empty_snapshot
from dev.harness.waiting import until
from quiesce.errors import DamagedObject, LastSnapshot
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import RELISTED_GROUPS, compute_coverage
from quiesce_core.repository.removal import remove_for_operator
from quiesce_core.repository.storage import storage

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("small_groups")]
_GROUP_COUNT = 3 * RELISTED_GROUPS


def count_requests(directory: Path, snapshots: int) -> dict[str, int]:
    directory.mkdir()
    size = ModelSize(pages=100, snapshots=snapshots, files_per_snapshot=16)
    return {cost.operation: cost.requests for work in PROCESSES for cost in run_process(work, directory, size)}


def test_requests_do_not_grow_with_snapshots_and_change_files(tmp_path: Path) -> None:
    short = count_requests(tmp_path / "short", snapshots=11)
    long = count_requests(tmp_path / "long", snapshots=22)
    # A new process reads each manifest and lists each group once, and the scrub reads each object once a week.
    expected_to_grow = {"first check after a start", "restore of one node", "scrub of one hour"}
    assert long["first check after a start"] > short["first check after a start"]
    # A binary search takes another step.
    allowed_growth = 3
    growth = {name: long[name] - short[name] for name in short.keys() - expected_to_grow}
    assert {name: count for name, count in growth.items() if count > allowed_growth} == {}


@pytest.fixture
def store(tmp_path: Path) -> CountingStore:
    """A store with a long archive, which this process has seen complete."""
    store = CountingStore(tmp_path)
    store.open_repository(create=True)
    history.write_change_files(store, ModelSize(1, _GROUP_COUNT, archive_format.GROUP_FILES))
    assert not find_lost_files(store)
    return store


def find_lost_files(store: CountingStore, damaged_names: tuple[str, ...] = ()) -> list[int]:
    coverage = compute_coverage(Archive(store.open_repository(), CLUSTER_ID), damaged_names)
    return [number for hole in coverage.lost_numbers for number in hole]


def get_file_name(number: int) -> str:
    return archive_format.format_change_file_name(CLUSTER_ID, number)


def test_later_check_reads_no_header_again(store: CountingStore) -> None:
    store.requests.clear()
    find_lost_files(store)
    # The format file, and the marker of the end.
    assert store.requests["GET"] == 2


def test_every_group_of_long_archive_is_eventually_relisted(store: CountingStore) -> None:
    number = (_GROUP_COUNT - 1) * archive_format.GROUP_FILES
    store.delete(get_file_name(number))
    assert [find_lost_files(store) for _ in range(5)][3:] == [[number], [number]]


@pytest.mark.parametrize("first_group", [0, 1])
def test_first_loss_makes_check_list_all_groups(store: CountingStore, first_group: int) -> None:
    numbers = [group * archive_format.GROUP_FILES + 1 for group in (first_group, _GROUP_COUNT - 1)]
    for number in numbers:
        store.delete(get_file_name(number))
    assert find_lost_files(store) == numbers


def test_damage_marker_and_lost_group_are_detected_immediately(store: CountingStore) -> None:
    damaged_number = (_GROUP_COUNT - 5) * archive_format.GROUP_FILES
    assert find_lost_files(store, (get_file_name(damaged_number),)) == [damaged_number]
    numbers = list(archive_format.list_group_numbers(_GROUP_COUNT - 1))
    for number in numbers:
        store.delete(get_file_name(number))
    assert find_lost_files(store) == numbers


def test_replaced_change_file_is_read_again(store: CountingStore) -> None:
    number = (Archive(store.open_repository(), CLUSTER_ID).find_last_number() or 0) - 1
    store.replace(get_file_name(number), bytes(store.get_size(get_file_name(number))))
    assert find_lost_files(store) == [number]


def test_manifest_in_directory_is_cached_until_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = open_repository(tmp_path, create=True)
    old, new = (publish_empty_snapshot(repository, "c1", index) for index in (1, 2))
    until(lambda: repository.list_snapshots()[1] is repository.list_snapshots()[1], 30, "the manifest is cached")
    name = storage.format_manifest_name(new.snapshot_id)
    rotten = bytes((tmp_path / name).stat().st_size)
    with monkeypatch.context() as patch:
        # Bit rot changes no time of the file. The last readable snapshot must stay nevertheless.
        get = repository.objects.get
        patch.setattr(repository.objects, "get", lambda other, *limit: rotten if other == name else get(other, *limit))
        with pytest.raises(LastSnapshot):
            remove_for_operator(repository, old.snapshot_id, force=False, now_ms=0)
    (tmp_path / name).write_bytes(rotten)
    with pytest.raises(DamagedObject):
        repository.list_snapshots()
