"""Every reader of the change log rebuilds a vertex exactly from its link changes."""

import pickle
from contextlib import closing
from pathlib import Path

import pytest

from quiesce.client.watch import RawWatchEvent
from quiesce.errors import ChangesDoNotFit, InvalidRequest
from quiesce.records import RID, RawRecord, Record, create_edge, delete, update
from quiesce.records.changes import WatchToken
from quiesce.v1.changes_pb2 import WatchResponse
from quiesce_core.repository.snapshots import changed_pages
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.system import SYSTEM
from tests.support.core.archived_site import ArchivedSite, site
from tests.support.core.site import ADA, ADA_KNOWS_BOB, BOB, CY, NAME
from tests.support.nodes import entries
from tests.support.nodes.changes import read_changes
from tests.support.nodes.standby import StandbyReplica
from tests.support.repository.archived import ArchivedReplica

pytestmark = pytest.mark.extended

__all__ = ["site"]


def add_edges(site: ArchivedSite, count: int = 1) -> int:
    """Add edges from Cy to Bob in one write, and return its statement id."""
    return site.run(lambda: site.write([create_edge(CY, BOB, class_name="Knows")] * count))


def change_graph(site: ArchivedSite) -> None:
    """Mix link changes with a full update of Bob. Cy gets only link changes."""
    add_edges(site, 2_000)
    site.write([delete(ADA_KNOWS_BOB), delete(RID(7, 500)), create_edge(BOB, BOB, class_name="Knows")])
    site.write([update(BOB, {"@class": "Person", "name": "Robert"})])
    add_edges(site)
    site.write([delete(RID(7, 1))])


def test_size_of_a_change_does_not_depend_on_the_vertex(site: ArchivedSite) -> None:
    add_edges(site, 2_000)
    before = site.position
    add_edges(site)
    [change] = read_changes(site.replica.state.store, before)
    assert change.ByteSize() < 500


@pytest.mark.parametrize("buffer_bytes", [0, changed_pages.BUFFER_BYTES])
def test_recovery_point_equals_the_store(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch, buffer_bytes: int
) -> None:
    monkeypatch.setattr(changed_pages, "BUFFER_BYTES", buffer_bytes)
    snapshot = site.back_up().snapshot
    change_graph(site)
    site.flush()
    database = RecoveryPoint(site.repository, snapshot, until=site.position).open_database(NAME)
    vertices = database.get_records(rid.parts for rid in (ADA, BOB, CY))
    assert list(map(RawRecord.from_proto, vertices)) == site.get([ADA, BOB, CY])
    assert database.list_pages() == site.back_up().open_database(NAME).list_pages()


def test_link_change_for_a_different_record_body_is_refused(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = site.back_up().snapshot
    site.flush()
    add_edges(site)
    after_first = site.position
    add_edges(site)
    monkeypatch.setattr(
        "tests.support.core.archived_site.read_changes",
        lambda store, after: read_changes(store, max(after, after_first)),
    )
    site.flush()
    database = RecoveryPoint(site.repository, snapshot, until=site.position).open_database(NAME)
    for read in (database.list_pages, lambda: database.get_records([BOB.parts]), lambda: site.history(BOB)):
        with pytest.raises(ChangesDoNotFit):
            read()


def test_watcher_keeps_an_exact_copy_across_restarts(site: ArchivedSite) -> None:
    copy = {rid: record.decode() for rid, record in site.read_all().items()}
    start = site.position
    change_graph(site)
    for change in read_changes(site.replica.state.store, start):
        previous, copy = copy, pickle.loads(pickle.dumps(copy))  # noqa: S301
        event = RawWatchEvent(WatchToken("c1", start), change).decode()
        copy.update({changed.rid: changed.apply_to(copy.get(changed.rid)) for changed in event.records})
    stored = {rid: (record.version, record.body) for rid, record in site.read_all().items()}
    assert {rid: (record.version, record.body) for rid, record in copy.items() if record} == stored
    changed = event.records[0]
    assert (changed.action, changed.added_links, changed.removed_links) == ("link", {}, {"in_Knows": ["#7:1"]})
    for wrong in (None, copy[BOB], previous[CY], Record(previous[BOB])):
        with pytest.raises(InvalidRequest):
            changed.apply_to(wrong)


def test_history_shows_each_version(site: ArchivedSite) -> None:
    change_graph(site)
    versions = site.history(BOB).versions
    assert [version.version for version in versions] == [7, 6, 5, 4, 3, 2, 1]
    assert [(field.name, field.before, field.after) for field in versions[0].fields] == [
        ("in_Knows", '[…,"#7:1"]', "[…]")
    ]
    assert [(field.before_text, field.after_text) for field in versions[0].fields] == [("[…,#7:1]", "[…]")]
    assert {field.name for field in versions[2].fields} == {"name", "age"}
    assert site.history(ADA).versions[0].body.encode() == site.read(ADA).body


@pytest.mark.promise("P20")
@pytest.mark.parametrize(
    "accident",
    [
        f"CREATE EDGE Knows FROM {ADA} TO {BOB}",
        f"DELETE EDGE {ADA_KNOWS_BOB}",
        f"DELETE VERTEX {ADA}",
        "UPDATE Person SET age = 0",
    ],
)
def test_undo_finishes_although_a_vertex_gains_an_edge_before_each_attempt(site: ArchivedSite, accident: str) -> None:
    wrong = site.run(accident)
    later = [add_edges(site), add_edges(site)]
    site.before_write = lambda: later.append(add_edges(site))
    assert site.undo(wrong).part.atomic
    assert list(site.read(ADA)["out_Knows"]) == [ADA_KNOWS_BOB]
    assert (len(site.read(BOB)["in_Knows"]), site.read(BOB)["age"]) == (1 + len(later), 30)
    assert site.find_problems() == set()


@pytest.mark.promise("P20")
def test_undo_keeps_a_field_that_changes_just_before_its_merge(site: ArchivedSite) -> None:
    wrong = site.run(f"UPDATE {BOB} SET age = 0")
    statements = [f"UPDATE {BOB} SET {assignment}" for assignment in ("a = 1", "b = 1", "b = 2")]
    site.before_write = lambda: statements and site.sql(statements.pop(0))
    site.undo(wrong)
    assert [site.read(BOB)[name] for name in ("age", "a", "b")] == [30, 1, 2]


def test_undo_merges_into_a_vertex_with_an_untyped_empty_edge_field(site: ArchivedSite) -> None:
    site.write([update(BOB, {"@class": "Person", "name": "Bob", "age": 30, "out_": []})])
    wrong = site.run(f"UPDATE {BOB} SET age = 0")
    site.before_write = lambda: add_edges(site)
    site.undo(wrong)
    assert (site.read(BOB)["age"], site.read(BOB)["out_"]) == (30, [])


@pytest.mark.promise("P21")
def test_standby_follows_a_large_vertex_in_small_requests(tmp_path: Path) -> None:
    with closing(ArchivedReplica(tmp_path)) as primary:
        primary.apply_ok(entries.new_database(SYSTEM), entries.new_database())
        primary.apply_ok(entries.write(entries.create("V", text="x" * 1_000_000)))
        hub = RID(primary.replica.read_changes()[-1].clusters[0].cluster, 0)
        standby = StandbyReplica(tmp_path / "standby", primary)
        with closing(standby.state):
            standby.follow()
            primary.apply_ok(*(entries.write(create_edge(hub, hub, class_name="E")) for _ in range(20)))
            primary.write_file()
            request = standby.build_request()
            assert 1 < len(WatchResponse.FromString(request.data).changes) < 10
            for position, reason in ((5, "a link change expects"), (None, "checksum")):
                message = WatchResponse.FromString(request.data)
                vertices = next(columns for columns in message.changes[0].clusters if columns.link_changes)
                vertices.positions[0] = position or 0
                vertices.link_changes[0].splices[0].inserted += b" "
                damaged = {"after": request.after, "until": request.until, "data": message.SerializeToString()}
                assert reason in str(standby(entries.command(apply_changes=damaged))[0].failure)
            standby.compare()
