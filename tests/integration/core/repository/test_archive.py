"""The archive of change files: writers, readers, the coverage, and searches."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from dev.harness.archives import START_MS, get_position, make_change, read_timeline, write_archive
from quiesce.errors import AmbiguousStatement, ArchiveAdvanced, ArchiveGap, ChangesNotArchived, DamagedObject
from quiesce.limits import CHANGE_BYTES
from quiesce.records.changes import ChangePosition, derive_statement_id, generate_statement_id
from quiesce.v1.changes_pb2 import Change
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive import coverage as archive_coverage
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.coverage import compute_coverage, summarize_full_groups
from quiesce_core.repository.archive.history import ChangeRange, HistoryPeriod
from quiesce_core.repository.archive.search import (
    StatementFilter,
    find_statements,
    list_statements,
    read_record_changes,
)

pytestmark = pytest.mark.usefixtures("no_power_is_lost", "small_groups")
CLUSTER = "c0ffee"
ORIGIN = ChangePosition(0)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "repository", create=True)


def make_changes(count: int) -> list[Change]:
    return [make_change(index, [index % 7], database_id=1 + index % 2) for index in range(1, count + 1)]


def test_changes_are_read_back_from_each_kind_of_storage(make_address: Callable[[], str]) -> None:
    repository = open_repository(make_address(), create=True)
    changes = make_changes(20)
    archive = write_archive(repository, "old name/1", changes)
    assert summarize_full_groups(archive) == 2
    assert list(archive.read_changes(ORIGIN)) == changes
    assert list_archived_timelines(repository) == ["old name/1"]
    [span] = compute_coverage(Archive(repository, "old name/1")).unbroken_spans
    assert (span.after, span.until) == (ORIGIN, ChangePosition(20))


def test_any_range_has_exactly_its_changes(repository: Repository) -> None:
    changes = make_changes(30)
    chooser = random.Random(1)
    archive = write_archive(repository, CLUSTER, changes)
    positions = [ORIGIN, *map(get_position, changes), *map(ChangePosition, range(1, 31))]
    for _ in range(40):
        after, until = sorted(chooser.choices(positions, k=2))
        expected = [change for change in changes if after < get_position(change) <= until]
        assert list(archive.read_changes(after, until)) == expected
        assert list(archive.read_changes(after, until, 2)) == [change for change in expected if change.database_id == 2]
    assert list(archive.read_changes(ChangePosition(30))) == []


def test_a_time_selects_the_changes_up_to_it(repository: Repository) -> None:
    changes = make_changes(12)
    archive = write_archive(repository, CLUSTER, changes)
    for time_ms in range(START_MS, START_MS + 13_000, 500):
        expected = [change for change in changes if change.time_ms <= time_ms]
        assert list(archive.read_changes(ORIGIN, archive.find_position(time_ms))) == expected


def test_targets_outside_the_archive_are_refused_before_any_change(repository: Repository) -> None:
    with pytest.raises(ChangesNotArchived, match="no change files"):
        next(Archive(repository, CLUSTER).read_changes(ORIGIN))
    archive = write_archive(repository, CLUSTER, make_changes(9)[3:], after=ChangePosition(3))
    for read, text in (
        (lambda: next(archive.read_changes(ChangePosition(2))), "it begins at"),
        (lambda: next(archive.read_changes(ChangePosition(3), ChangePosition(10))), "it ends at"),
        (lambda: next(archive.read_changes(ChangePosition(10))), "it ends at"),
        (lambda: archive.find_position(START_MS + 2999), "it begins at"),
        (lambda: archive.find_position(START_MS + 10_000), "it ends at"),
    ):
        with pytest.raises(ChangesNotArchived, match=text):
            read()


def test_stale_writer_is_fenced(repository: Repository) -> None:
    changes = make_changes(4)
    frozen = Archive(repository, CLUSTER)
    successor = Archive(repository, CLUSTER)
    old_end = frozen.start(ORIGIN, START_MS)
    with pytest.raises(ArchiveAdvanced):
        successor.start(ORIGIN, START_MS)
    successor.append(old_end, changes[:2], ChangePosition(2), 0)
    with pytest.raises(ArchiveAdvanced):
        frozen.append(old_end, changes[:3], ChangePosition(3), 0)
    end = frozen.read_end()
    assert end is not None
    with pytest.raises(ValueError, match="not in order"):
        frozen.append(end, changes[1:], ChangePosition(4), 0)
    frozen.append(end, changes[2:], ChangePosition(4), 0)
    assert list(successor.read_changes(ORIGIN)) == changes


def test_large_appends_are_split_between_commands(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_format, "FILE_BYTES", 1)
    changes = [make_change(1), make_change(2), make_change(2, database_id=2), make_change(3)]
    archive = Archive(repository, CLUSTER)
    end = archive.append(archive.start(ORIGIN, START_MS), changes, ChangePosition(3), 0)
    assert [len(archive.read_file(number).decode_messages()) for number in range(1, end.number + 1)] == [1, 2, 1]
    assert list(archive.read_changes(ORIGIN)) == changes


def test_gap_is_reported_and_reads_across_it_fail(repository: Repository) -> None:
    changes = make_changes(30)
    archive = write_archive(repository, CLUSTER, changes[:5])
    end = archive.read_end()
    assert end is not None
    archive.append_gap(end, ChangePosition(10), START_MS + 10_000, "the change log was trimmed")
    write_archive(repository, CLUSTER, changes[10:])
    for _ in range(2):
        coverage = compute_coverage(archive)
        assert [(span.after.log_index, span.until.log_index) for span in coverage.unbroken_spans] == [(0, 5), (10, 30)]
        assert [gap.gap for gap in coverage.gaps] == ["the change log was trimmed"]
        assert (
            sum(coverage.changes_by_minute.values())
            == len(list_statements(read_timeline(archive), StatementFilter(), 99))
            == 25
        )
        for read in (
            lambda: list(archive.read_changes(ORIGIN)),
            lambda: list(read_record_changes([ChangeRange(archive, ORIGIN, None)], 1, [(9, 0)])),
            lambda: archive.find_position(START_MS + 7000),
        ):
            with pytest.raises(ArchiveGap, match="was trimmed"):
                read()
        assert list(archive.read_changes(ORIGIN, ChangePosition(5))) == changes[:5]
        assert list(archive.read_changes(ChangePosition(10))) == changes[10:]
        summarize_full_groups(archive)


def test_a_writer_continues_after_a_damaged_last_file(repository: Repository) -> None:
    changes = make_changes(12)
    archive = write_archive(repository, CLUSTER, changes[:6])
    repository.objects.replace(archive.format_name(3), b"cut")
    with pytest.raises(DamagedObject):
        list(archive.read_changes(ORIGIN))
    assert [gap.gap for gap in compute_coverage(archive).gaps] == ["change file 3 is missing or damaged"]
    write_archive(repository, CLUSTER, changes[6:])
    assert list(archive.read_changes(ChangePosition(6))) == changes[6:]
    assert len(compute_coverage(archive).unbroken_spans) == 2


@pytest.mark.extended
@pytest.mark.parametrize("summaries", ["none", "whole", "headers only", "damaged"])
def test_search_results_do_not_depend_on_summaries(
    repository: Repository, monkeypatch: pytest.MonkeyPatch, summaries: str
) -> None:
    # Statement 77 of ann has writes in several groups. Between them are statements with one write.
    changes = [
        make_change(index, range(100, 110), statement_id=77, user="ann") if index % 9 == 0 else make_change(index)
        for index in range(1, 41)
    ]
    changes[0].hidden = True
    changes[1].clusters[0].kinds[0] = 0
    changes[4].statement_id = 77
    archive = write_archive(repository, CLUSTER, changes)
    if summaries == "headers only":
        monkeypatch.setattr(archive_coverage, "MAX_SUMMARY_BYTES", 1)
    if summaries != "none":
        assert summarize_full_groups(archive) == 3
    if summaries == "damaged":
        repository.objects.replace(archive_format.format_summary_name(CLUSTER, 1), b"damaged")

    def list_last_indexes(limit: int = 99, **selection: object) -> list[int]:
        statements = list_statements(read_timeline(archive), StatementFilter(**selection), limit)
        return [statement.last.log_index for statement in statements]

    assert list_last_indexes() == [index for index in range(40, 1, -1) if index not in (9, 18, 27)]
    assert list_last_indexes(5) == [40, 39, 38, 37, 36]
    assert list_last_indexes(user="ann") == list_last_indexes(min_records=10, class_name="item") == [36]
    assert list_last_indexes(period=HistoryPeriod(START_MS + 10_000, START_MS + 11_000)) == [36, 11, 10]
    assert list_last_indexes(database="other") == list_last_indexes(class_name="Other") == []
    assert list_statements(read_timeline(archive), StatementFilter(), 99)[-1].deleted == 1
    [large] = find_statements(read_timeline(archive), {77}, is_selected=lambda change: change.user == "ann")
    [small] = find_statements(read_timeline(archive), {77}, is_selected=lambda change: not change.user)
    assert large
    assert small
    assert (large.first, large.writes, large.updated, large.classes) == (ChangePosition(9, 0), 4, 10, {"Item": 10})
    assert (small.user, small.records) == ("", 1)
    assert list_statements(read_timeline(archive), StatementFilter(), 5)[-1] == large
    assert (
        list(read_record_changes([ChangeRange(archive, ChangePosition(9), None)], 1, [(9, 105), (8, 0)]))
        == changes[17::9]
    )
    assert summarize_full_groups(archive) == {"none": 3, "damaged": 1}.get(summaries, 0)


@pytest.mark.parametrize("kind", ["derived", "generated", "small", "large"])
def test_a_later_copy_of_an_id_does_not_hide_the_statement(
    repository: Repository, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("quiesce.records.changes.clock_ms", lambda: make_change(50_000).time_ms)
    ids = {"derived": derive_statement_id(50_000, 0), "generated": generate_statement_id(), "small": 7}
    statement_id = ids.get(kind, 2**64 - 1)
    changes = [
        *map(make_change, range(10_000, 50_000, 10_000)),
        make_change(50_000, statement_id=statement_id, user="ann"),
        make_change(60_000),
        make_change(70_000, statement_id=statement_id, user="eve"),
    ]
    archive = write_archive(repository, CLUSTER, changes, commands_per_file=1)
    if kind in ("derived", "generated"):
        # These ids bound the search, so it does not reach this damage.
        repository.objects.replace(archive.format_name(2), archive.read_file(2).data[:-1] + b"!")
    with pytest.raises(AmbiguousStatement, match=r"eve.*--at 69999.*ann.*--at 49999"):
        find_statements(read_timeline(archive), {statement_id}, "db1")


def test_a_predicted_id_does_not_move_the_start_of_a_statement(repository: Repository) -> None:
    changes = [
        make_change(1, statement_id=derive_statement_id(3, 0), database_id=2),
        make_change(2, statement_id=derive_statement_id(4, 0)),
        *map(make_change, (3, 4)),
    ]
    archive = write_archive(repository, CLUSTER, changes)
    [statement] = find_statements(read_timeline(archive), {derive_statement_id(3, 0)}, "db1")
    assert statement
    assert statement.first == ChangePosition(3, 0)
    for index, database in ((3, ""), (4, "db1")):
        with pytest.raises(AmbiguousStatement):
            find_statements(read_timeline(archive), {derive_statement_id(index, 0)}, database)


@pytest.mark.long
def test_the_largest_command_fits_behind_a_full_file(repository: Repository) -> None:
    changes = [make_change(1), make_change(2), make_change(2, database_id=2)]
    changes[0].clusters[0].bodies[0] = random.randbytes(archive_format.FILE_BYTES - 1_000)
    # LZ4 finds no repetition at this distance.
    changes[2].clusters[0].bodies[0] = random.randbytes(1 << 20) * (CHANGE_BYTES >> 20)
    assert len(list(write_archive(repository, CLUSTER, changes).read_changes(ORIGIN))) == 3
