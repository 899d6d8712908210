"""A name after `since` or `until` stands for an exact position, in the history as in an undo."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from quiesce.errors import (
    ChangesSinceNotArchived,
    ClassNotInHistory,
    InvalidRequest,
    OutsideRecoveryWindow,
    UnknownSnapshot,
    UserNotInHistory,
)
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import parse_target, to_period_fields
from quiesce.text import DAY_MS
from quiesce.v1.changes_pb2 import StatementPeriod, TimelinePosition
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce_core.recovery.history.filter_names import CurrentNames
from quiesce_core.recovery.history.reader import read_history
from quiesce_core.repository.archive.history import ChangeRange, clip_ranges
from quiesce_core.repository.name_uses import NameUse, record_name_uses
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point_in
from tests.support.core.archived_site import ArchivedSite, read_ages, site
from tests.support.core.site import ADA, BOB, NAME

__all__ = ["site"]

MARKERS: dict[str, Callable[[ArchivedSite, str], str]] = {
    "restore point": ArchivedSite.create_restore_point,
    "label": ArchivedSite.back_up_with_label,
    "snapshot id": lambda site, _name: site.back_up().snapshot.snapshot_id,
}


def set_age(site: ArchivedSite, age: int) -> int:
    return site.run(f"UPDATE {ADA} SET age = {age}")


def list_ids(site: ArchivedSite, **filters: object) -> list[int]:
    return [statement.id for statement in site.history(None, **filters).statements]


@pytest.mark.extended
@pytest.mark.parametrize("kind", MARKERS)
def test_history_and_undo_select_the_same_statements_within_one_millisecond(site: ArchivedSite, kind: str) -> None:
    def set_age_without_advancing_the_clock(age: int) -> int:
        site.time_ms -= 1_000
        return set_age(site, age)

    earlier = set_age(site, 1)
    start = MARKERS[kind](site, "start")
    selected = set_age_without_advancing_the_clock(2)
    end = MARKERS[kind](site, "finish")
    later = set_age_without_advancing_the_clock(3)

    assert list_ids(site, since_name=start) == [later, selected]
    assert list_ids(site, until_name=start, limit=1) == [earlier]
    history = site.history(since_name=start, until_name=end, limit=1)
    assert ([statement.id for statement in history.statements], history.more) == ([selected], False)
    versions = site.history(ADA, since_name=start, until_name=end).versions
    assert [version.statement_id for version in versions] == [selected]

    site.undo([], "skip", since_name=start, until_name=end, database=NAME, dry_run=True)
    assert site.last_request.undo.resolved.ids == [selected]


def test_names_are_exact_if_the_promoted_standby_has_an_earlier_clock(site: ArchivedSite) -> None:
    site.time_ms += DAY_MS
    set_age(site, 0)
    site.flush()
    start = site.back_up_with_label("start")
    before_promotion = set_age(site, 1)
    site.flush()
    site.time_ms -= DAY_MS
    site.fail_over()
    after_promotion = set_age(site, 2)
    end = site.back_up_with_label("finish")
    set_age(site, 3)
    assert list_ids(site, since_name=start, until_name=end) == [after_promotion, before_promotion]


def test_history_lists_the_restore_points_of_its_period(site: ArchivedSite) -> None:
    def list_names(**filters: object) -> list[str]:
        return [point.name for point in site.history(None, **filters).restore_points]

    for age, name in enumerate("abcd"):
        site.create_restore_point(name)
        set_age(site, age)
    assert list_names(since_name="b", until_name="c") == ["c", "b"]
    site.sql(f"UPDATE {BOB} SET age = 0")
    assert list_names(limit=2) == ["d"]


def test_history_warns_of_a_gap_after_a_name_where_the_undo_refuses(site: ArchivedSite) -> None:
    name = site.create_restore_point("start")
    set_age(site, 1)
    site.flush(gap="the change log was full")
    later = set_age(site, 2)
    history = site.history(since_name=name)
    assert [statement.id for statement in history.statements] == [later]
    assert "the change log was full" in history.warnings[0]
    with pytest.raises(ChangesSinceNotArchived):
        site.undo([], since_name=name, database=NAME)


def test_snapshot_of_another_log_is_refused(site: ArchivedSite) -> None:
    manifest = site.back_up().manifest
    set_age(site, 1)
    site.repository.publish_manifest(replace(manifest, snapshot_id="rolled-back", checkpoint_log_time_ms=1))
    with pytest.raises(InvalidRequest, match="not a part of this cluster's history"):
        site.history(since_name="rolled-back")
    with pytest.raises(ChangesSinceNotArchived, match="does not continue that state"):
        site.undo([], since_name="rolled-back", database=NAME)


def test_invalid_periods_are_refused(site: ArchivedSite) -> None:
    site.create_restore_point("first")
    set_age(site, 1)
    site.create_restore_point("second")
    with pytest.raises(InvalidRequest, match="later than"):
        site.history(since_name="second", until_name="first")
    with pytest.raises(UnknownSnapshot):
        site.history(since_name="misspelt")
    with pytest.raises(InvalidRequest, match="until"):
        to_period_fields("first", "")


def test_string_that_can_be_both_is_the_name_if_it_exists_and_otherwise_the_time(site):
    earlier = set_age(site, 1)
    earlier_ms = site.time_ms
    site.create_restore_point("2020-01-01_10-15-30")
    later = set_age(site, 2)
    assert list_ids(site, **to_period_fields("2020-01-01_10-15-30", None)) == [later]
    assert list_ids(site, **to_period_fields("2020-01-01_10-15-31", None))[:2] == [later, earlier]
    assert list_ids(site, until_name="today 10:15", until_fallback_ms=earlier_ms)[0] == earlier

    site.undo([], since_name="2020-01-01_10-15-30", since_fallback_ms=earlier_ms, database=NAME, dry_run=True)
    assert site.last_request.undo.resolved.ids == [later]
    with pytest.raises(InvalidRequest, match="requires `user=` if it is a time"):
        site.undo([], since_name="today 10:15", since_fallback_ms=earlier_ms, database=NAME)

    point = choose_point_in(site.repository, PointRequest(target=parse_target("2020-01-01_10-15-30"))).point
    assert point.position == site.history().restore_points[0].position
    with pytest.raises(OutsideRecoveryWindow):
        choose_point_in(site.repository, PointRequest(target=parse_target("2020-01-01_10-15-31")))

    with pytest.raises(InvalidRequest, match="February 2027 has 28 days"):
        site.history(**to_period_fields(None, "2027-02-31"))
    site.create_restore_point("2027-02-31")
    assert list_ids(site, **to_period_fields("2020-01-01_10-15-30", "2027-02-31")) == [later]

    record_name_uses(site.repository, "2020-01-01_10-15-32", [NameUse("2020-01-01_10-15-32", "deleted")])
    with pytest.raises(UnknownSnapshot, match="which stood for"):
        site.history(**to_period_fields("2020-01-01_10-15-32", None))
    for fields in ({"until_fallback_ms": 1}, {"since_name": "2027-02-31", "since_ms": 1}):
        with pytest.raises(InvalidRequest, match="_name`"):
            site.history(**fields)


def test_filter_for_a_user_or_class_that_never_existed_is_an_error(site):
    site.sql("CREATE CLASS Note")
    site.sql("DROP CLASS Note")
    site.user = "former"
    set_age(site, 1)
    idle = {"since_ms": site.time_ms + DAY_MS}
    for known in ({"user": "former"}, {"class_name": "note"}, {"class_name": "Person"}):
        assert list_ids(site, **idle, **known) == []
    with pytest.raises(ClassNotInHistory, match="Persn"):
        site.history(class_name="Persn")
    for record in (None, ADA):
        with pytest.raises(UserNotInHistory, match="formr"):
            site.history(record, user="formr")

    request = GetHistoryRequest(database=NAME, user="new", class_name="New")
    assert not read_history(site.open_history(), request, current=CurrentNames(True, True)).statements


async def test_class_of_another_database_is_not_in_the_history(site):
    raw = site.cluster.async_client.raw
    await raw.create_database("other")
    await raw.alter_schema("other", [SchemaChange(create_class={"name": "Other"})])
    site.history(database="other", class_name="Other")
    with pytest.raises(ClassNotInHistory):
        site.history(class_name="Other")


def test_period_is_clipped_to_the_ranges_that_an_undo_reads(site: ArchivedSite) -> None:
    def clip(timeline_id: str, after: ChangePosition) -> tuple[list[ChangeRange], bool]:
        period = StatementPeriod(
            after=TimelinePosition(timeline_id=timeline_id, position=after.to_message()),
            until=TimelinePosition(timeline_id="c1", position=site.position.to_message()),
        )
        return clip_ranges([ChangeRange(site.archive, start, None)], period)

    start = site.position
    set_age(site, 1)
    middle = site.position
    set_age(site, 2)
    site.flush()
    whole_range = ChangeRange(site.archive, start, site.position)
    assert clip("c1", start) == ([whole_range], True)
    assert clip("c1", middle) == ([whole_range._replace(after=middle)], True)
    assert clip("c1", start.previous()) == clip("older", middle) == ([whole_range], False)


def test_write_that_claims_to_undo_the_future_does_not_prevent_an_undo(site: ArchivedSite) -> None:
    mistake = set_age(site, 0)
    period = StatementPeriod(
        after=TimelinePosition(timeline_id="c1", position=site.position.to_message()),
        until=TimelinePosition(timeline_id="c1", position=ChangePosition(1 << 60).to_message()),
    )
    write = create({"name": "Dan"}, class_name="Person")
    site.cluster.run_with_client(lambda client: client.raw.write(NAME, [write], undoes_period=period))
    site.undo(mistake)
    assert read_ages(site) == [30, 30, 30]
