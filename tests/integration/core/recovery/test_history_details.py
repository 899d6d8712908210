"""The history says enough about a statement for people to recognise it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce_core.recovery.history.reader import summarize_statement
from quiesce_core.repository.archive.search import ArchivedStatement
from quiesce_node.state import change_log
from tests.support.core.archived_site import ArchivedSite
from tests.support.nodes.changes import read_changes
from tests.support.nodes.entries import alter, body, create, new_class, update


@pytest.fixture
def site(tmp_path: Path) -> Iterator[ArchivedSite]:
    with contextlib.closing(ArchivedSite(tmp_path)) as site:
        site.sql("CREATE CLASS P EXTENDS V", "INSERT INTO P (n, age) VALUES (0, 0), (1, 30), (2, 30)")
        yield site


def describe_newest(site: ArchivedSite) -> str:
    return site.history(limit=1).statements[0].description


def test_each_kind_of_statement_is_described(site: ArchivedSite) -> None:
    expected = {
        "UPDATE P SET age = 0": "updated 3 P (age)",
        "UPDATE P SET in_stock = 1, n = n": "updated 3 P (in_stock)",
        "UPDATE P SET in_stock = true": "updated 3 P (in_stock)",
        "UPDATE P REMOVE age, in_stock": "updated 3 P (age, in_stock)",
        "CREATE CLASS K EXTENDS E": "create class K",
        "CREATE EDGE K FROM #6:0 TO [#6:1, #6:2]": "created 2 K (edges); updated 3 P (neighbours: in_K, out_K)",
        "CREATE EDGE FROM #6:1 TO #6:2": "created 1 E (edges); updated 2 P (neighbours: in_, out_)",
        "DELETE VERTEX #6:0": "deleted 1 P; deleted 2 K (edges); updated 2 P (neighbours: in_K)",
        "CREATE PROPERTY P.n INTEGER": "create property P.n",
        "ALTER PROPERTY P.n MANDATORY true": "alter property P.n (mandatory)",
        "CREATE INDEX P.n UNIQUE": "create index P.n",
        "DROP INDEX P.n": "drop index P.n",
        "DROP PROPERTY P.n": "drop property P.n",
        "ALTER CLASS P STRICTMODE true": "alter class P (strict_mode)",
        "CREATE CLUSTER extra": "create record cluster extra",
        "ALTER CLUSTER extra NAME spare": "rename record cluster extra to spare",
        "DROP CLUSTER spare": "drop record cluster spare",
        "DROP CLASS K UNSAFE": "drop class K",
    }
    site.sql(*expected)
    statements = site.history(limit=len(expected)).statements[::-1]
    assert [statement.description for statement in statements] == list(expected.values())
    assert statements[0].fields == ["P.age"]


def test_reencoded_value_is_not_listed_as_changed(site: ArchivedSite) -> None:
    site.write([update(6, 0, rb'{"@class": "P", "size": 1.0E3, "name": "\u00e4", "tags": [1, 2]}')])
    site.sql("UPDATE #6:0 SET age = 1")
    assert describe_newest(site) == "updated 1 P (age)"


def test_reordering_changes_lists_but_not_sets(site: ArchivedSite) -> None:
    for items, number in (([3, 1, 2], 5), ([1, 2, 3], 5.0)):
        fields = {
            "tags": items,
            "links": [f"#6:{item}" for item in items],
            "inner": {"@type": "d", "tags": items, "@fieldTypes": "tags=e"},
            "ranking": items,
            "size": number,
            "@fieldTypes": "tags=e,links=n,size=d",
        }
        site.write([update(6, 0, body("P", **fields))])
    assert describe_newest(site) == "updated 1 P (ranking)"


def test_long_descriptions_are_truncated_with_an_ellipsis(site: ArchivedSite) -> None:
    site.write([update(6, 0, body("P", **{f"{number}{'x' * 500}": 1 for number in range(50)}))])
    assert describe_newest(site).endswith(", …)")
    assert len(describe_newest(site)) < 700
    site.write([update(6, 1, body("P", n=1, age=30, text="x" * 100_000)), update(6, 2, body("P", many=[0] * 6_000))])
    assert describe_newest(site) == "updated 2 P (text, …)"
    site.replica.apply_ok(alter(*(new_class(f"C{number:02}") for number in range(12))))
    assert describe_newest(site).endswith("create class C09; …")
    site.write([create(f"C{number:02}") for number in range(12)])
    assert describe_newest(site).endswith("created 1 C09; …")


def test_older_archive_is_described_without_details(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_log, "encode_updated_fields", lambda *_: b"")
    monkeypatch.setattr(change_log, "list_schema_edits", lambda *_: [])
    monkeypatch.setattr(change_log, "count_dropped_records", lambda *_: [])
    site.sql("UPDATE P SET age = 1", "CREATE CLASS Q", "DROP CLASS P UNSAFE")
    descriptions = [statement.description for statement in site.history(limit=3).statements]
    assert descriptions == ["drop records of P", "alter schema", "updated 3 P"]


def test_summary_in_a_job_has_no_field_names(site: ArchivedSite) -> None:
    """Users without the `read` right can see jobs."""
    site.sql("UPDATE P SET diagnosis = 1")
    change = read_changes(site.replica.state.store)[-1]
    statement = ArchivedStatement.from_last_change(change, timeline_index=0)
    statement.add_earlier_change(change, timeline_index=0)
    assert "diagnosis" in describe_newest(site)
    assert "diagnosis" not in str(summarize_statement(statement))


def test_class_filter_includes_the_subclasses_of_that_time(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Child EXTENDS P", "CREATE CLASS Other")
    expected = [site.run("INSERT INTO Child SET n = 3")]
    site.sql("INSERT INTO Other SET n = 4")
    site.flush()
    site.back_up()
    expected.append(site.run("UPDATE Child SET n = 5"))
    site.sql("CREATE CLASS Grandchild EXTENDS Child")
    expected += [site.run("INSERT INTO Grandchild SET n = 6"), site.run("DROP CLASS Grandchild UNSAFE")]
    site.sql("CREATE CLASS Grandchild", "INSERT INTO Grandchild SET n = 7")
    site.flush()
    site.sql("CREATE CLASS Late EXTENDS P")
    site.flush(gap="lost")
    expected.append(site.run("INSERT INTO Late SET n = 8"))
    site.flush()
    site.back_up()

    # The oldest statement is the fixture's INSERT into P itself.
    assert [statement.id for statement in site.history(class_name="p").statements[:-1]] == expected[::-1]
