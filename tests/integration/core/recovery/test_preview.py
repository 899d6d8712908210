"""The previews of undos and recoveries, the history and the diff are for people."""

import contextlib
import io
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest

from quiesce.errors import DatabasesDiffer
from quiesce.records import RID, Document, LinkBag, LinkList, Long, create, delete, update
from quiesce.v1.databases_pb2 import DropDatabaseRequest
from quiesce_cli.terminal import main
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.part_recovery import format_planned_record, format_planned_schema_change
from tests.support.cluster.database import NAME
from tests.support.core.archived_site import ArchivedSite
from tests.support.nodes import entries
from tests.support.tools.output import Terminal

TOWN = RID(6, 0)
NOON = datetime(2024, 1, 11, 12, tzinfo=UTC)
# For each field: its old value, its new value, and how both are shown.
CHANGES = {
    "accents": ("Vitré", "東京", "Vitré", "東京"),
    "time": (NOON, NOON.replace(month=7), "2024-01-11 13:00:00", "2024-07-11 14:00:00"),
    "decimal": (Decimal("19.90"), Decimal("20.00"), "19.90", "20.00"),
    "link": (RID(6, 1), [RID(6, 2)], "#6:1", "[#6:2]"),
    "embedded": (Document({"@class": "Town", "at": [NOON]}), None, "Town{at:[2024-01-11 13:00:00]}", "null"),
    "control": ("a\x1b[2J", "b\n\u202ec", "a\\u001b[2J", "b\\n\\u202ec"),
    "spaces": ("", "a ", '""', '"a "'),
    "type": (7, "7", "7 (INTEGER)", "7 (STRING)"),
    "bag": (LinkBag([TOWN]), LinkList([TOWN]), "[#6:0] (LINKBAG)", "[#6:0] (LINKLIST)"),
    "item_type": ({1}, {Long(1)}, "[1 (INTEGER)]", "[1 (LONG)]"),
    "millis": (NOON, NOON.replace(microsecond=5_000), "2024-01-11 13:00:00.000+01:00", "2024-01-11 13:00:00.005+01:00"),
    "binary": (b"abc", b"abd", "YWJj", "YWJk"),
    "combining": ("é", "e\u0301", '"é"', '"e\\u0301"'),
    "many": ([0] * 11, [0] * 12, f"[{'0,' * 10}0]", f"[{'0,' * 11}0]"),
    "long": (*(f"{'é' * 300}{word}{'z' * 300}" for word in "ab"), *(f"…{'é' * 16}{word}{'z' * 16}…" for word in "ab")),
}
FORWARDS = [f"{name}: {old} -> {new}" for name, (_, _, old, new) in CHANGES.items()]
BACKWARDS = [f"{name}: {new} -> {old}" for name, (_, _, old, new) in CHANGES.items()]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[ArchivedSite]:
    with contextlib.closing(ArchivedSite(tmp_path)) as site:
        site.sql("CREATE CLASS Town")
        site.set_time_zone("Europe/Paris")
        yield site


def run_command(site: ArchivedSite, *arguments: str) -> str:
    """Return what a command that reads the repository prints on a terminal."""
    site.flush()
    out = Terminal()
    arguments += ("--database", NAME, "--repository", site.repository.location)
    with contextlib.suppress(DatabasesDiffer):
        main.cli.main(arguments, obj=Output(out=out, err=io.StringIO()), standalone_mode=False)
    return out.getvalue()


def write_town(site: ArchivedSite, old: dict[str, object], new: dict[str, object]) -> tuple[str, str, int]:
    """Create and update a record. Return the ids of a snapshot after each write, and the id of the update."""
    site.write([create(old, class_name="Town")])
    first = site.back_up().manifest.snapshot_id
    statement_id = site.run(lambda: site.write([update(TOWN, {"@class": "Town", **new})]))
    return first, site.back_up().manifest.snapshot_id, statement_id


def test_every_command_shows_values_as_the_console_does(site: ArchivedSite) -> None:
    old, new = ({name: values[side] for name, values in CHANGES.items()} for side in (0, 1))
    site.write([create(old, class_name="Town")])
    point = site.back_up()
    wrong = site.run(lambda: site.write([update(TOWN, {"@class": "Town", **new})]))
    snapshot_ids = point.manifest.snapshot_id, site.back_up().manifest.snapshot_id

    site.undo(wrong, dry_run=True)
    assert format_planned_record(site.changes[0]) == f"revert     #6:0 Town  {', '.join(BACKWARDS)}"
    site.recover(point, "Town", on_conflict="overwrite", dry_run=True)
    assert format_planned_record(site.changes[-1]) == f"overwrite  #6:0 Town  {', '.join(BACKWARDS)}"
    assert run_command(site, "history", "--record", "6:0").endswith(f"  {', '.join(FORWARDS)}\n")
    lines = run_command(site, "snapshots", "diff", *snapshot_ids, "--fields").splitlines()
    assert sorted(line.strip() for line in lines if line.startswith("    ")) == sorted(FORWARDS)


def test_json_output_has_the_stored_values(site: ArchivedSite) -> None:
    *snapshot_ids, _ = write_town(site, {"at": NOON}, {"at": "Vitré"})
    history = json.loads(run_command(site, "history", "--record", "6:0", "-o", "json").splitlines()[-1])
    [field] = history["versions"][-1]["fields"]
    assert (json.loads(field["before"]), json.loads(field["after"])) == (1704974400000, "Vitré")
    assert (field["before_text"], field["after_text"]) == ("2024-01-11 13:00:00", "Vitré")
    lines = map(
        json.loads, run_command(site, "snapshots", "diff", *snapshot_ids, "--fields", "-o", "json").splitlines()
    )
    [record] = (line for line in lines if line["type"] == "record")
    assert record["fields"] == [{"path": "at", "before": "1704974400000 (t)", "after": '"Vitr\\u00e9"'}]


def test_diff_shows_nested_values_and_definitions(site: ArchivedSite) -> None:
    site.sql("CREATE PROPERTY Town.name STRING")
    later = NOON.replace(hour=13)
    old = {"inner": Document(times=[NOON, NOON]), "sets": [{NOON}], "text": "x" * 200}
    first, _, _ = write_town(site, old, {"inner": Document(times=[NOON, later]), "sets": [{later}], "new": [NOON]})
    site.sql("ALTER PROPERTY Town.name DEFAULT 'Vitré'")
    second = site.back_up().manifest.snapshot_id
    assert run_command(site, "snapshots", "diff", first, second, "--fields", "-o", "wide").splitlines()[1:6] == [
        "    inner.times[1]: 2024-01-11 13:00:00 -> 2024-01-11 14:00:00",
        "    new: (nothing) -> [2024-01-11 13:00:00]",
        "    sets[0]: [2024-01-11 13:00:00] -> [2024-01-11 14:00:00]",
        f"    text: {'x' * 200} -> (nothing)",
        "~ class Town: properties.name.default_value: (nothing) -> Vitré",
    ]


def test_missing_time_zone_does_not_prevent_a_preview(site: ArchivedSite) -> None:
    first, _, wrong = write_town(site, {"at": NOON}, {"at": 1})
    site.set_time_zone("Nowhere/Land")
    site.undo(wrong, dry_run=True)
    assert format_planned_record(site.changes[0]).endswith("at: 1 -> 1704974400000")
    second = site.back_up().manifest.snapshot_id
    assert "at: 1704974400000 (t) -> 1\n" in run_command(site, "snapshots", "diff", first, second, "--fields")


def test_record_that_changed_in_five_batches_counts_once(site: ArchivedSite) -> None:
    site.write([create({"n": 0}, class_name="Town") for _ in range(2)])
    site.write([create({"n": 0}, class_name="Town")], statement_id=7)
    for number in range(1, 6):
        site.write([update(RID(6, position), {"@class": "Town", "n": number}) for position in range(3)], statement_id=7)
    site.write([delete(RID(6, 1))], statement_id=7)

    assert site.history(limit=1).statements[0].description == "deleted 1 Town; created 1 Town; updated 1 Town (n)"
    assert not site.history(min_records=4).statements
    assert site.undo(7).records == 3
    total = site.last_request.undo.resolved.total
    assert (total.created, total.updated, total.deleted) == (1, 1, 1)


def test_history_counts_dropped_records(site: ArchivedSite) -> None:
    site.sql("INSERT INTO Town (n) VALUES (1), (2), (3), (4)", "CREATE CLASS Empty", "CREATE CLASS Road")
    site.sql("CREATE CLUSTER spare", "INSERT INTO CLUSTER:spare SET n = 1", "INSERT INTO Road (n) VALUES (1), (2)")
    ids = [site.run(text) for text in ("UPDATE Town SET n = 0", f"DELETE FROM {TOWN}", "DROP CLASS Town")]
    site.undo(ids, dry_run=True)
    total = site.last_request.undo.resolved.total
    assert (total.updated, total.deleted) == (0, 4)

    site.sql("DROP CLASS Empty", "DROP CLUSTER spare")
    site.replica.apply_ok(entries.command(drop_database=DropDatabaseRequest(name=NAME)))
    assert [statement.description for statement in site.history(limit=4).statements[::-1]] == [
        "drop class Town; deleted 3 Town",
        "drop class Empty",
        "drop record cluster spare; deleted 1 without class",
        "drop database; deleted 2 Road",
    ]
    assert site.history(min_records=3).statements[0].id == ids[-1]


def test_dropped_records_are_not_logged_below_level_6(tmp_path: Path) -> None:
    """Replicas of 0.7.0 must store the same bytes, and a standby of 0.7.0 stops at an unknown field."""
    with contextlib.closing(ArchivedSite(tmp_path, level=5)) as site:
        site.sql("CREATE CLASS Town", "INSERT INTO Town SET n = 1", "DROP CLASS Town")
        assert site.history(limit=1).statements[0].description == "drop class Town"


def test_plan_counts_the_records_of_dropped_classes(site: ArchivedSite) -> None:
    site.sql("INSERT INTO Town (n) VALUES (1), (2), (3)")
    ids = [site.run(text) for text in ("DROP CLASS Town", "CREATE CLASS City", "INSERT INTO City SET n = 1")]
    report = site.undo(ids, dry_run=True)
    assert sorted(map(format_planned_schema_change, site.attempt.schema_changes)) == [
        "schema     drop class City (1 record)",
        "schema     drop record cluster city (1 record)",
        "schema     restore class Town (3 records)",
        "schema     restore record cluster town (3 records)",
    ]
    assert site.undo(ids).part.listed_schema_changes == report.part.listed_schema_changes
