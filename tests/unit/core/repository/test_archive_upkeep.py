"""Checks, repairs, copies, retention and keys, with the change files of an archive."""

import json
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot, read_timeline, write_archive
from quiesce.errors import (
    ArchiveAdvanced,
    ChangesNotArchived,
    DamagedObject,
    ObjectsNotDeleted,
    RepositoryKeyRequired,
    RepositoryUnusable,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, clock_ms, format_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import compute_coverage, summarize_full_groups
from quiesce_core.repository.keys.keys import create_repository, generate_key, rotate_keys
from quiesce_core.repository.maintenance import archive_upkeep
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive, find_first_needed_group, prune_archive
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import pin_snapshot, pin_while_reading
from quiesce_core.repository.snapshots.targets import resolve_target

pytestmark = pytest.mark.usefixtures("no_power_is_lost", "small_groups")
CLUSTER = "c0ffee"
ORIGIN = ChangePosition(0)
# With one change per file, change N is in file N. File 14 ends the archive, in its fourth group.
CHANGES = [make_change(index) for index in range(1, 14)]


def create(directory: Path, key: str = "") -> Repository:
    create_repository(str(directory), {"cluster": key} if key else {}, 1)
    return open_repository(directory, key=key)


def fill(repository: Repository) -> Archive:
    archive = write_archive(repository, CLUSTER, CHANGES, commands_per_file=1)
    summarize_full_groups(archive)
    return archive


def list_damaged(repository: Repository, read_fraction: float = 0) -> list[str]:
    return [damage.name for damage in report_damage(repository, read_fraction, clock_ms()).damages]


def swap(path: Path, other: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(other.read_bytes())
    other.write_bytes(data)


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["missing", "missing group", "swapped", "cut", "extended", "changed", "foreign"])
@pytest.mark.extended
def test_damage_in_the_middle_is_reported_and_repaired(tmp_path: Path, kind: str, encrypted: bool) -> None:
    key = generate_key() if encrypted else ""
    chooser = random.Random(f"{kind}{encrypted}")
    repository = create(tmp_path / "repository", key)
    root = tmp_path / "repository"
    fill(repository)
    copy = create(tmp_path / "copy")
    copy_archive(Archive(repository, CLUSTER), Archive(copy, CLUSTER))
    # The same changes, but written at other times.
    other = Archive(create(tmp_path / "other"), CLUSTER, lambda: START_MS)
    end = other.start(ORIGIN, START_MS)
    for change in CHANGES:
        end = other.append(end, [change], ChangePosition(change.position.index, 0), 0)
    for number in (chooser.choice([1, 2, 3]), chooser.choice([4, 7, 8, 11])):
        name = archive_format.format_change_file_name(CLUSTER, number)
        path = root / name
        size = (root / name).stat().st_size
        neighbour = root / archive_format.format_change_file_name(CLUSTER, number + 1)
        damage: dict[str, Callable[[], object]] = {
            "missing": path.unlink,
            "missing group": lambda: shutil.rmtree(path.parent),  # noqa: B023
            "swapped": lambda: swap(path, neighbour),  # noqa: B023
            "cut": lambda: path.write_bytes(path.read_bytes()[: chooser.randrange(size)]),  # noqa: B023
            "extended": lambda: path.write_bytes(path.read_bytes() + b"\0"),  # noqa: B023
            "changed": lambda: flip(path, -1),  # noqa: B023
            "foreign": lambda: repository.objects.replace(name, other.read_file(number).data),  # noqa: B023
        }
        damage[kind]()
        archive = Archive(repository := open_repository(root, key=key), CLUSTER)
        with pytest.raises(DamagedObject):
            list(archive.read_changes(ORIGIN))
        assert list(archive.read_changes(ChangePosition(12))) == CHANGES[12:], "later changes can still be read"
        assert list_damaged(repository, 1 if kind == "changed" else 0)
        assert list_damaged(repository), "the next check does not forget it"
        assert compute_coverage(archive).gaps
        assert repair_repository(repository, None, 0, clock_ms()).remaining_damages
        assert not repair_repository(repository, copy, 0, clock_ms()).remaining_damages
        assert list(archive.read_changes(ORIGIN)) == CHANGES
        assert not compute_coverage(Archive(repository, CLUSTER)).gaps


def test_lost_last_groups_and_damaged_summaries_are_reported(tmp_path: Path) -> None:
    archive = fill(repository := create(tmp_path))
    flip(tmp_path / (summary := archive_format.format_summary_name(CLUSTER, 1)), -1)
    # Each check continues where the previous one stopped, so four checks cover all four groups.
    assert sum(list_damaged(repository, 0.01) == [summary] for _ in range(4)) >= 1
    assert repair_repository(repository, None, 0, clock_ms()).repaired == [summary]
    for group in (2, 3):
        shutil.rmtree(tmp_path / archive_format.format_group_name(CLUSTER, group))
    assert [gap.gap for gap in compute_coverage(archive).gaps] == ["change files 8 to 14 are missing or damaged"]
    assert list_damaged(repository) == [archive.format_name(8)]


def test_the_window_begins_with_the_first_complete_snapshot_of_each_range(tmp_path: Path) -> None:
    archive = write_archive(repository := create(tmp_path), CLUSTER, CHANGES[1:6], after=ChangePosition(1))
    end = archive.read_end()
    assert end is not None
    archive.append_gap(end, ChangePosition(8), START_MS + 8000, "it was off")
    write_archive(repository, CLUSTER, CHANGES[8:])
    publish_empty_snapshot(repository, CLUSTER, 2, complete=False)
    publish_empty_snapshot(repository, "other", 2)
    for index in (0, 3, 5, 7, 10, 14):
        publish_empty_snapshot(repository, CLUSTER, index)
    timeline = read_timeline(archive)
    assert [(base.start.log_index, base.end.log_index) for base in timeline.bases if base.span] == [
        (3, 5),
        (5, 6),
        (10, 13),
    ]
    assert [(period.start_ms - START_MS, period.end_ms - START_MS) for period in timeline.list_periods()] == [
        (3_000, 6_999),
        (7_000, 10_000),
        (10_000, 13_999),
    ]


def test_a_time_between_the_first_snapshot_and_a_late_first_file_is_restorable(tmp_path: Path) -> None:
    # The cluster was idle, and the archiver needed five seconds to start.
    write_archive(
        repository := create(tmp_path), CLUSTER, CHANGES[9:], after=ChangePosition(1), after_ms=START_MS + 8000
    )
    publish_empty_snapshot(repository, CLUSTER, 3)
    assert resolve_target(repository, RecoveryTarget(time_ms=START_MS + 5000)).position.index == 3


def test_a_copy_continues_after_any_failure_and_has_the_same_window(tmp_path: Path) -> None:
    source = fill(create(tmp_path / "source"))
    target = Archive(create(tmp_path / "target", generate_key()), CLUSTER)

    def fail(_done: int, _total: int) -> None:
        raise InterruptedError

    for _ in range(6):
        with pytest.raises(InterruptedError):
            copy_archive(source, target, fail)
    assert copy_archive(source, target) == (9, ChangePosition(13))
    assert copy_archive(source, target) == (0, ChangePosition(13))
    # benbjohnson/litestream#771: files got new times, and recovery points vanished.
    for path in (tmp_path / "target").rglob("*.changes"):
        os.utime(path, (1, 1))
    assert compute_coverage(target) == compute_coverage(source)
    assert summarize_full_groups(target) == 0
    assert list(target.read_changes(ORIGIN)) == CHANGES
    assert not list_damaged(target.repository, 1)


def test_copy_continues_past_damage_and_refuses_another_archive(tmp_path: Path) -> None:
    source = fill(create(tmp_path / "source"))
    target = Archive(create(tmp_path / "target"), CLUSTER)
    source.repository.objects.delete(source.format_name(7))
    with pytest.raises(DamagedObject, match=r"007\.changes"):
        copy_archive(source, target)
    assert [gap.gap for gap in compute_coverage(target).gaps] == ["change file 7 is missing or damaged"]
    assert list(target.read_changes(ChangePosition(7, 0))) == CHANGES[7:]
    other = write_archive(create(tmp_path / "other"), CLUSTER, CHANGES[:2])
    with pytest.raises(RepositoryUnusable, match="differs from the one in"):
        copy_archive(source, other)
    assert other.find_last_number() == 2


def test_a_copy_refuses_a_target_whose_other_archive_has_more_files(tmp_path: Path) -> None:
    """The policy has got a new first repository, whose archive counts from 0 again."""
    old = fill(create(tmp_path / "old"))
    target = Archive(create(tmp_path / "target"), CLUSTER)
    copy_archive(old, target)
    new = write_archive(create(tmp_path / "new"), CLUSTER, [make_change(21)], after=ChangePosition(20))
    with pytest.raises(RepositoryUnusable, match="Copy to another repository"):
        copy_archive(new, target)
    # A source that is only behind has nothing to copy.
    old.repository.objects.delete(old.format_name(14))
    assert copy_archive(old, target).files == 0


@pytest.mark.extended
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_deleted_archive_can_be_written_and_copied_again(tmp_path: Path, is_interrupted: bool) -> None:
    source = fill(create(tmp_path / "source"))
    own, copy = (Archive(create(tmp_path / name), CLUSTER) for name in ("own", "copy"))
    for archive in (own, copy):
        copy_archive(source, archive)
        prune_archive(archive, 4, clock_ms())
        if is_interrupted:
            archive.put_file(source.read_file(13))
    later = [make_change(21)]
    write_archive(own.repository, CLUSTER, later, after=ChangePosition(20))
    write_archive(source.repository, CLUSTER, later)
    copy_archive(source, copy)
    for archive in (own, copy):
        assert list(archive.read_changes(ChangePosition(20))) == later
        assert not list_damaged(archive.repository, 1)


def test_pruning_deletes_whole_old_groups_and_is_no_damage(tmp_path: Path) -> None:
    archive = fill(repository := create(tmp_path / "repository"))
    groups = [find_first_needed_group(archive, ChangePosition(index)) for index in (0, 3, 4, 7, 8, 99)]
    assert groups == [0, 0, 1, 1, 2, 3]
    assert [prune_archive(archive, group, clock_ms()) for group in (1, 2, 2)] == [4, 4, 0]
    collect_garbage(repository, clock_ms() + 9 * DAY_MS, grace_ms=0)
    assert archive.list_groups() == [2, 3]
    assert list(archive.read_changes(ChangePosition(7))) == CHANGES[7:]
    with pytest.raises(ChangesNotArchived, match="it begins at"):
        list(archive.read_changes(ChangePosition(6)))
    copy = Archive(create(tmp_path / "copy"), CLUSTER)
    assert copy_archive(archive, copy).files == 7
    for pruned in (archive, copy):
        assert not list_damaged(pruned.repository, 1)
        assert not compute_coverage(pruned).gaps


def test_paused_writer_does_not_write_into_a_pruned_group(tmp_path: Path) -> None:
    archive = fill(repository := create(tmp_path))
    old_end = archive_upkeep.ArchiveEnd.from_header(archive.read_file(2).header)
    prune_archive(archive, 2, clock_ms())
    with pytest.raises(ArchiveAdvanced):
        Archive(repository, CLUSTER, lambda: START_MS + DAY_MS).append(old_end, [], ChangePosition(9), 0)


def test_pruning_at_each_step_of_a_reader_does_not_disturb_it(tmp_path: Path) -> None:
    """benbjohnson/litestream#1307: retention deleted files under a running restore."""
    archive = fill(repository := create(tmp_path))
    snapshot_id = publish_empty_snapshot(repository, CLUSTER, 5).snapshot_id
    pin_snapshot(repository, snapshot_id, "audit", owner="ann", now_ms=clock_ms())
    with pin_while_reading(repository, snapshot_id, "restore", on_pin_failure=pytest.fail):
        assert prune_archive(archive, 3, clock_ms()) == 4
        for change, expected in zip(archive.read_changes(ChangePosition(5)), CHANGES[5:], strict=True):
            assert (change, prune_archive(archive, 3, clock_ms())) == (expected, 0)
    assert prune_archive(archive, 3, clock_ms()) == 8, "the pin of a user keeps no changes"


def test_a_reader_without_a_pin_does_not_take_pruning_for_damage(tmp_path: Path) -> None:
    archive = fill(create(tmp_path))
    numbers = archive.find_files(ORIGIN)
    prune_archive(archive, 1, clock_ms())
    with pytest.raises(ChangesNotArchived, match="just deleted by retention"):
        list(archive.read_files(numbers))


def test_pin_created_while_pruning_starts_protects_change_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = fill(repository := create(tmp_path))
    snapshot_id = publish_empty_snapshot(repository, CLUSTER, 1).snapshot_id

    def pin(_failpoint: str) -> None:
        pin_snapshot(repository, snapshot_id, "restore", owner="x", now_ms=clock_ms(), until_ms=clock_ms() + DAY_MS)

    monkeypatch.setattr(archive_upkeep, "hit_failpoint", pin)
    assert prune_archive(archive, 3, clock_ms()) == 0
    assert list(archive.read_changes(ChangePosition(1))) == CHANGES[1:]


def test_pruning_continues_past_a_file_that_cannot_be_deleted(tmp_path: Path, immutable: set[str]) -> None:
    archive = fill(repository := create(tmp_path))
    immutable.add(Path(archive.format_name(1)).name)
    for _ in range(3):
        with pytest.raises(ObjectsNotDeleted):
            prune_archive(archive, 2, clock_ms())
    assert [*archive.list_files(0), *archive.list_files(1)] == [1]
    assert len(list(repository.objects.list_objects("starts"))) == 1
    assert not list_damaged(repository)
    immutable.clear()
    assert prune_archive(archive, 2, clock_ms()) == 1


@pytest.mark.extended
@pytest.mark.parametrize("deletions", [0, 1, 3, 5, 7])
def test_pruning_continues_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deletions: int) -> None:
    archive = fill(repository := create(tmp_path))
    delete = repository.objects.delete
    allowed = iter(range(deletions))

    def delete_or_die(name: str) -> None:
        if next(allowed, None) is None:
            raise InterruptedError
        delete(name)

    monkeypatch.setattr(repository.objects, "delete", delete_or_die)
    with pytest.raises(InterruptedError):
        prune_archive(archive, 2, clock_ms())
    archive = Archive(repository := open_repository(tmp_path), CLUSTER)
    assert not list_damaged(repository)
    assert [span.after for span in compute_coverage(archive).unbroken_spans] == [ChangePosition(7, 0)]
    prune_archive(archive, 2, clock_ms())
    assert [group for group in archive.list_groups() if archive.list_files(group)] == [2, 3]


def test_writers_and_readers_follow_a_rotation_of_the_keys(tmp_path: Path) -> None:
    key = generate_key()
    leaked_key = generate_key()
    create_repository(str(tmp_path), {"cluster": key, "leaked": leaked_key}, 1)
    writer, reader, thief = (open_repository(tmp_path, key=text) for text in (key, key, leaked_key))
    write_archive(writer, CLUSTER, CHANGES[:3])
    assert writer.encrypted is not None
    rotate_keys(writer.encrypted, writer.id, {"cluster": key}, 2)
    write_archive(writer, CLUSTER, CHANGES[3:])
    assert list(Archive(reader, CLUSTER).read_changes(ORIGIN)) == CHANGES
    assert Archive(thief, CLUSTER).read_file(1)
    with pytest.raises(RepositoryKeyRequired):
        Archive(thief, CLUSTER).read_file(3)
    assert not any(b"Item" in path.read_bytes() for path in tmp_path.rglob("*.changes"))


def test_the_commands_cover_change_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    source = str(tmp_path / "source")
    target = str(tmp_path / "target")
    archive = fill(repository := create(tmp_path / "source"))
    publish_empty_snapshot(repository, CLUSTER, 1)
    change_bytes = sum(path.stat().st_size for path in tmp_path.rglob("*.changes"))
    assert run(["repository", "copy", source, target]) == 0
    assert "15 change files copied" in capsys.readouterr().out
    assert run(["repository", "check", target, "--output", "json"]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["change_files"], result["change_bytes"]) == (15, change_bytes)
    repository.objects.delete(archive.format_name(5))
    assert run(["repository", "check", source]) == DamagedObject.exit_code
    assert f"Needed by the archive of cluster {CLUSTER}" in capsys.readouterr().err
    assert run(["repository", "repair", source, "--from", target]) == 0


def test_deleting_the_first_snapshot_names_the_lost_times(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fill(repository := create(tmp_path))
    first, second = (publish_empty_snapshot(repository, CLUSTER, index) for index in (2, 9))
    for snapshot, is_loss in ((first, True), (second, False)):
        assert run(["snapshots", "delete", snapshot.snapshot_id, "--repository", str(tmp_path)]) != 0
        question = " ".join(capsys.readouterr().err.split())
        assert (f"from this snapshot to {format_time(START_MS + 9000)}" in question) == is_loss
