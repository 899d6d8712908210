"""What `--at` and `--before` mean: their syntax, the position in an archive, and the errors."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from quiesce.errors import ExitCode, InvalidRequest, OutsideRecoveryWindow, SeveralClusters
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import parse_statement_target, parse_target
from quiesce.text import clock_ms, format_exact_time, format_rfc3339
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_cli.terminal.main import run
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor
from tests.support.nodes.entries import alter, body, create, new_class, new_database, update, write
from tests.support.repository.archived import START_MS, ArchivedReplica

END = RecoveryTarget(end=True)
WRONG = "00000000000000ab"


@pytest.fixture
def in_berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_berlin")
def test_time_without_a_zone_is_local_and_never_ambiguous() -> None:
    for text in ("2026-01-02 11:00", "2026-01-02T10:00:00Z", "2026-01-02 07:00:00.000-03"):
        assert format_rfc3339(parse_target(text).time_ms) == "2026-01-02T10:00:00.000Z"
    assert parse_target(format_exact_time(START_MS + 1)).time_ms == START_MS + 1
    assert format_exact_time(parse_target("9:15").time_ms)[11:19] == "09:15:00"
    for text in ("2026-10-25 02:30", "2026-03-29 02:30"):
        with pytest.raises(InvalidRequest, match="Add a UTC offset"):
            parse_target(text)


@pytest.mark.parametrize(
    ("text", "seconds"), [("10 minutes ago", 600), ("1h30m ago", 5400), ("1 Day 2 sec ago", 86402)]
)
def test_relative_time(text: str, seconds: int) -> None:
    before_ms = clock_ms()
    time_ms = parse_target(text).time_ms
    assert before_ms <= time_ms + seconds * 1000 <= clock_ms()


@given(st.text("0123456789-:.+TZ agomined", max_size=30) | st.datetimes().map(str) | st.text(max_size=9))
def test_any_string_is_parsed_or_rejected_as_invalid(text: str) -> None:
    try:
        assert parse_target(text).WhichOneof("kind")
    except InvalidRequest:
        assert text != "end"


@pytest.fixture
def source(tmp_path: Path) -> Iterator[ArchivedReplica]:
    """Snapshot s1 has one record. Then a statement sets its `n` to 1 and to 2, and another one to 3."""
    with closing(ArchivedReplica(tmp_path)) as source:
        source.apply_ok(new_database(), alter(new_class("A")), write(create("A", n=0)))
        source.back_up("s1")
        source.apply_ok(set_number(1, statement_id=int(WRONG, 16)), set_number(2, statement_id=int(WRONG, 16)))
        source.write_file()
        source.apply_ok(set_number(3))
        source.write_file()
        yield source


def set_number(number: int, **fields: Any) -> Any:
    return write(update(6, 0, body("A", n=number)), **fields)


def resolve(source: ArchivedReplica, target: RecoveryTarget | int, **options: Any) -> ResolvedTarget:
    """A number is a time, in seconds after the start."""
    target = RecoveryTarget(time_ms=START_MS + target * 1000) if isinstance(target, int) else target
    return resolve_target(source.repository, target, **options)


def run_json(capsys: pytest.CaptureFixture[str], source: ArchivedReplica, *words: str, code: int = 0) -> list[Any]:
    actual_code = run([*words, "--repository", source.repository.location, "--output", "json"])
    captured = capsys.readouterr()
    assert actual_code == code, captured
    return [json.loads(line) for line in (captured.out + captured.err).splitlines() if line.startswith("{")]


def test_commands_read_the_state_at_a_target(
    source: ArchivedReplica, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """pgbackrest/pgbackrest#1934: an idle time restores, and a later one fails before any work."""

    def query(*target: str) -> str:
        return str(run_json(capsys, source, "console", *target, "--database", "people", "-c", "SELECT n FROM A"))

    for seconds, number in ((4, 0), (4.999, 0), (5, 1), (6, 2), (7.5, 2), (8, 3)):
        assert f"'n': {number}" in query("--at", format_exact_time(START_MS + round(seconds * 1000)))
    assert "'n': 0" in query("--before", WRONG)
    assert "'n': 3" in query("--at", "end")
    diff = run_json(
        capsys,
        source,
        "snapshots",
        "diff",
        "--before",
        WRONG,
        "--at=end",
        "--database=people",
        "--fields",
        code=ExitCode.DIFFERENT,
    )
    assert "'before': '0', 'after': '3'" in str(diff)
    run_json(capsys, source, "export", "people", str(tmp_path / "people.json"), "--plain", "--at", "end")
    assert re.search(r'"n": ?3', (tmp_path / "people.json").read_text())

    data = ("--data", str(tmp_path / "restored"), "--nodes", "1")
    assert re.search("--at end.* s1", str(run_json(capsys, source, "restore", "latest", *data, code=ExitCode.REFUSED)))
    assert "nearest point" in str(
        run_json(capsys, source, "restore", "--at", "1 sec ago", *data, code=ExitCode.NOT_FOUND)
    )
    for target in (["s1"], ["--at=end"]):
        assert run_json(capsys, source, "restore", *target, *data, "--dry-run")[-1]["records"] == 1
    assert not (tmp_path / "restored").exists()
    result = run_json(capsys, source, "restore", "--at", "end", *data)[-1]
    assert result["point"]["position"] == str(source.end.position)
    assert result["content_id"] == source.back_up("s2").content_id
    source.write_file()
    run_json(capsys, source, "restore", "latest", "--data", str(tmp_path / "again"), "--dry-run")


def test_point_inside_a_statement_warns_with_its_id(source: ArchivedReplica) -> None:
    point = resolve(source, 5)
    assert [f"--before {WRONG}" in warning for warning in point.warnings] == [True]
    assert resolve(source, RecoveryTarget(position=point.position)) == point
    assert not resolve(source, 5, database="other").warnings
    assert not resolve(source, 6).warnings
    assert not resolve(source, parse_statement_target(WRONG)).warnings
    with pytest.raises(OutsideRecoveryWindow, match="no statement with this id"):
        resolve(source, RecoveryTarget(before_statement=1))
    with pytest.raises(InvalidRequest):
        resolve(source, RecoveryTarget())


def test_error_offers_the_nearest_points_and_they_work(source: ArchivedReplica) -> None:
    def list_offers(target: RecoveryTarget | int, reason: str) -> list[str]:
        with pytest.raises(OutsideRecoveryWindow, match=reason) as raised:
            resolve(source, target)
        return [
            resolve(source, parse_target(text)).snapshot_id for text in re.findall('`at="(.*?)"`', str(raised.value))
        ]

    assert (
        list_offers(3, "outside") == list_offers(9, "outside") == list_offers(parse_target("999"), "outside") == ["s1"]
    )
    source.apply_ok(set_number(4), set_number(5))
    source.lose_changes()
    assert list_offers(END, "the bucket was away.*no snapshot follows") == ["s1"]
    source.back_up("s2")
    source.write_file()
    assert list_offers(10, "gap .*the bucket was away") == ["s1", "s2"]
    assert resolve(source, END).snapshot_id == resolve(source, 12).snapshot_id == "s2"


def test_end_reports_a_missing_file_in_the_middle(source: ArchivedReplica) -> None:
    source.write_file()
    (Path(source.repository.location) / source.archive.format_name(2)).unlink()
    with pytest.raises(OutsideRecoveryWindow, match="change file 2 is missing"):
        resolve(source, END)


def test_end_is_the_newest_snapshot_after_the_archive_has_stopped(source: ArchivedReplica) -> None:
    source.apply_ok(set_number(4))
    snapshot = source.back_up("s2")
    point = resolve(source, END)
    assert (point.snapshot_id, point.position.index) == ("s2", snapshot.log_position.index)
    assert "no archived changes" in point.warnings[0]


def test_clocks_that_are_far_ahead_need_a_position(source: ArchivedReplica) -> None:
    source.archive = Archive(source.repository, "c1", lambda: START_MS - 100_000)
    source.apply_ok(set_number(4), set_number(5))
    source.write_file()
    with pytest.raises(OutsideRecoveryWindow, match=r"clocks jumped or disagreed.*Specify a log position"):
        resolve(source, 10)


def add_successor(source: ArchivedReplica, name: str, start_s: int, end_s: int) -> Lineage:
    """Add cluster c2, which was restored from s1, with a snapshot and an archive between two times."""
    first = source.repository.read_manifest("s1")
    lineage = Lineage.from_manifest(first).derive_descendant("c2", first.log_position.index, name)
    position = replace(first.log_position, index=10**9, time_ms=START_MS + start_s * 1000)
    identity = {"cluster_id": "c2", "cluster_name": lineage.name, "ancestors": list(lineage.ancestors)}
    source.repository.publish_manifest(replace(first, snapshot_id="t1", log_position=position, **identity))
    archive = Archive(source.repository, "c2")
    archive.append(
        archive.start(ChangePosition(10**9), position.time_ms), [], ChangePosition(10**9 + 5), START_MS + end_s * 1000
    )
    return lineage


def test_restored_cluster_continues_the_time_line(source: ArchivedReplica) -> None:
    add_successor(source, "", 20, 30)
    assert [resolve(source, target).cluster_id for target in (6, 25, END)] == ["c1", "c2", "c2"]
    assert resolve(source, END, source_cluster="id:c1").cluster_id == "c1"


@pytest.mark.parametrize(("name", "end_s"), [("", 8), ("staging", 30)])
def test_two_timelines_require_an_explicit_source_cluster(source: ArchivedReplica, name: str, end_s: int) -> None:
    """pgbackrest/pgbackrest#2064: a stray time line broke restores."""
    lineage = add_successor(source, name, 6, end_s)
    for target in (7, END):
        with pytest.raises(SeveralClusters, match='source_cluster="c2"'):
            resolve(source, target)
        assert resolve(source, target, source_cluster="c2").cluster_id == "c2"
        assert resolve(source, target, lineage=lineage).cluster_id == "c2"


def test_end_is_ambiguous_between_a_trial_cluster_and_a_new_timeline(source: ArchivedReplica) -> None:
    """The lost history has higher log indexes, so they cannot show that production has continued."""
    first = source.repository.read_manifest("s1")
    trial = {"cluster_id": "c2", "ancestors": [Ancestor("c1", 1, end_index=1_000)]}
    production = {"timeline": "c1_2", "earlier_timelines": ["c1"]}
    for snapshot_id, index, seconds, fields in (("t1", 10**9, 20, trial), ("u1", 5, 30, production)):
        position = replace(first.log_position, index=index, time_ms=START_MS + seconds * 1000)
        source.repository.publish_manifest(
            replace(first, snapshot_id=snapshot_id, cluster_name="c1", log_position=position, **fields)
        )
    with pytest.raises(SeveralClusters, match="snapshot u1"):
        resolve(source, END)
