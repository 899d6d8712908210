"""The guarantees of partial recovery, for random graph histories and random selections."""

import contextlib
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, event, given, settings
from hypothesis import strategies as st

from quiesce.errors import NotApplied, QuiesceError, RecordsConflict, UndoConflict
from quiesce.records import RID, LinkBag, RawRecord, update
from quiesce.v1.recovery_job_pb2 import (
    RECORD_ACTION_OMIT,
    RECORD_ACTION_OVERWRITE,
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_RELINK,
)
from quiesce_cli.terminal.console import database_check
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from tests.support.core.site import BackedUpDatabase, count_links, is_bag, limit_writes
from tests.support.sampling import EXHAUSTIVE, examples

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1_800 if EXHAUSTIVE else 300)]

Records = dict[RID, RawRecord]
SCHEMA = (
    "CREATE CLASS Person EXTENDS V",
    "CREATE CLASS Pilot EXTENDS Person",
    "CREATE CLASS Knows EXTENDS E",
    "CREATE CLASS Note",
    "CREATE PROPERTY Person.code INTEGER",
    "CREATE INDEX Person.code UNIQUE",
)
CLASSES = {"Person": ("Person", "Pilot"), "Pilot": ("Pilot",), "Knows": ("Knows",), "Note": ("Note",)}
GROWTH = ["CREATE VERTEX Pilot SET code = {code}, n = {n}", "INSERT INTO Note SET n = {n}, about = {record}"]
GROWTH += ["CREATE EDGE Knows FROM {vertex} TO {other} SET n = {n}", "CREATE EDGE FROM {vertex} TO {other}", "link"]
ACCIDENTS = ["DELETE VERTEX {vertex}", "DELETE EDGE {edge}", "DELETE FROM {note}", "UPDATE {record} SET n = {n}"] * 2
ACCIDENTS += [
    "UPDATE Person SET n = 9",
    "UPDATE {vertex} SET code = {code}",
    "exchange",
    "move",
    "DELETE VERTEX Person",
]
ACCIDENTS += ["DROP CLASS Pilot UNSAFE", "DROP CLASS Knows UNSAFE", "DROP CLASS Note", "CREATE CLASS Note"]
CHOICES = st.integers(0, 11)


class Case(NamedTuple):
    before: list[tuple[str, int, int]]
    after: list[tuple[str, int, int]]
    classes: list[str]
    record_choices: list[int]
    where: bool
    with_links: int
    on_conflict: str
    # The maximum number of operations per write, or 0 for the production limit.
    write_limit: int


CASES = st.builds(
    Case,
    st.lists(st.tuples(st.sampled_from(GROWTH), CHOICES, CHOICES), min_size=6, max_size=14),
    st.lists(st.tuples(st.sampled_from(ACCIDENTS + GROWTH), CHOICES, CHOICES), min_size=3, max_size=8),
    st.lists(st.sampled_from(["Person", *CLASSES]), max_size=2),
    st.lists(CHOICES, min_size=1, max_size=3),
    st.sampled_from([False, False, True]),
    st.sampled_from([0, 0, 1, 2]),
    st.sampled_from(["overwrite", "overwrite", "skip", "fail"]),
    st.sampled_from([0, 5]),
)


def read_fields(record: RawRecord) -> dict[str, Any]:
    return {name: value for name, value in record.items() if not is_bag(name)}


def select(records: Records, *class_names: str) -> list[RID]:
    return [rid for rid, record in records.items() if record["@class"] in class_names]


def apply_event(site: BackedUpDatabase, action: str, first: int, second: int) -> None:
    records = site.read_all()

    def choose(choice: int, *class_names: str) -> RID:
        ids = select(records, *class_names) or [RID(3, 0)]
        return ids[choice % len(ids)]

    vertex = choose(first, "Person", "Pilot")
    other = choose(second, "Person", "Pilot")
    edge = choose(first, "Knows", "E")

    def change(*changes: tuple[RID, str, Any]) -> None:
        """Update several records in one write. A callable value maps the old links to the new links."""
        documents = {rid: records[rid].document() for rid, _, _ in changes}
        for rid, name, value in changes:
            documents[rid][name] = LinkBag(value(documents[rid].get(name, []))) if callable(value) else value
        site.write([update(rid, document, unsafe=True) for rid, document in documents.items()])

    with contextlib.suppress(QuiesceError, KeyError):
        if action == "link":
            change((vertex, "out_", lambda bag: [*bag, other]), (other, "in_", lambda bag: [*bag, vertex]))
        elif action == "exchange":
            change((vertex, "code", records[other]["code"]), (other, "code", records[vertex]["code"]))
        elif action == "move":
            name = "in_" + records[edge]["@class"].removeprefix("E")
            removal = (records[edge]["in"], name, lambda bag: [link for link in bag if link != edge])
            change((edge, "in", other), removal, (other, name, lambda bag: [*bag, edge]))
        else:
            note, record = choose(first, "Note"), choose(first + second, "Person", "Pilot", "Knows", "Note")
            names = {"vertex": vertex, "other": other, "edge": edge, "note": note, "record": record}
            site.sql(action.format(**names, n=second % 3, code=first + 12 * second))


def find_half_lightweight_edges(records: Records) -> set[tuple[RID, RID]]:
    """Return the lightweight edges that only one of their vertices lists. CHECK DATABASE does not detect them."""
    vertices = select(records, "Person", "Pilot")
    links = {rid: count_links(records[rid]) for rid in vertices}
    return {(a, b) for a in vertices for b in vertices if links[a]["out_", b] != links[b]["in_", a]}


def check_guarantees(case: Case, selected: set[RID], old: Records, before: Records, after: Records) -> None:
    assert after.keys() >= before.keys(), "a record was deleted"
    assert after.keys() <= before.keys() | old.keys()
    edges = set(select(old, "Knows", "E"))
    overwritten = selected if case.on_conflict == "overwrite" else set()
    for rid, record in after.items():
        is_recovered = rid not in before or rid in overwritten
        if rid in edges and not {old[rid]["out"], old[rid]["in"]} <= after.keys():
            assert rid in before, "an edge without an end came back"
            is_recovered = False
        assert read_fields(record) == read_fields((old if is_recovered else before)[rid])
        links = count_links(record)
        live_links = count_links(before.get(rid))
        assert {link for _, link in live_links - links} <= overwritten & edges, "a newer edge was removed"
        for name, link in (links - live_links).keys() - count_links(old.get(rid)).keys():
            assert after[link][name.partition("_")[0]] == rid, "a link was invented"
        if rid in selected and read_fields(record) == read_fields(old[rid]):
            for name, link in count_links(old[rid]) - links:
                has_moved = link in edges and link in after and after[link][name.partition("_")[0]] != rid
                assert has_moved or link not in after, "an old edge is missing"
                ends = {old[link]["out"], old[link]["in"]} if link in edges else {link}
                assert has_moved or (not ends <= after.keys() and not case.with_links), "an old edge is missing"
    assert selected - edges <= after.keys()
    if not case.with_links:
        assert after.keys() - before.keys() <= selected | {
            link for rid in selected for _, link in count_links(old[rid])
        }
    for rid in before:
        if after[rid].version != before[rid].version:
            is_end = count_links(after[rid]) != count_links(before[rid])
            assert is_end or read_fields(after[rid]) != read_fields(before[rid]), "a write without a change"


def recover_and_check(site: BackedUpDatabase, point: RecoveryPoint, old: Records, case: Case) -> None:
    ids = sorted(old)
    named = [ids[choice % len(ids)] for choice in case.record_choices]
    of_classes = select(old, *(name for parent in case.classes for name in CLASSES[parent]))
    has_where = case.where and bool(case.classes)
    selected = {*named, *(rid for rid in of_classes if not has_where or old[rid]["n"] < 2)}
    options: dict[str, Any] = {"where": "n < 2" * has_where, "with_links": case.with_links}
    before = site.read_all()
    definition = site.schema.definition
    broken_edges = site.find_broken_edges()
    half_edges = find_half_lightweight_edges(before)

    def recover(*, dry_run: bool) -> Any:
        try:
            return site.recover(point, *case.classes, *named, on_conflict=case.on_conflict, dry_run=dry_run, **options)
        except NotApplied as error:
            if not isinstance(error, RecordsConflict | UndoConflict):
                raise
            return type(error), error.fields

    planned = recover(dry_run=True)
    changes = site.changes
    assert (site.read_all(), site.schema.definition) == (before, definition), "the dry run has changed something"
    # After each write, because a recovery can be cancelled there. The vertices of a dropped class were broken before.
    broken_ids = {problem.partition(": ")[0] for problem in broken_edges}
    site.after_write = lambda: check_no_new_broken_edge(site, broken_ids)
    assert recover(dry_run=False) == planned
    after = site.read_all()
    if isinstance(planned, tuple):
        event(planned[0].name)
        assert (after, site.schema.definition) == (before, definition)
        return
    event(
        f"writes: {min(site.write_count, 2)}, omitted: {any(change.action == RECORD_ACTION_OMIT for change in changes)}"
    )
    assert site.write_count <= 1 or not planned.atomic
    write_actions = (RECORD_ACTION_PUT_BACK, RECORD_ACTION_OVERWRITE, RECORD_ACTION_RELINK)
    written = {RID.from_proto(change.id): change for change in changes if change.action in write_actions}
    assert written.keys() == {rid for rid in after if rid not in before or after[rid].version != before[rid].version}
    for rid, change in written.items():
        live = before.get(rid, {"@class": after[rid]["@class"]})
        assert {field.name for field in change.fields} == {
            name for name in {*live, *after[rid]} if live.get(name) != after[rid].get(name)
        }
    assert planned.selected == len(selected)
    # Records skipped for a unique key conflict are covered by the model in `tests/robustness/undos`.
    if not any("unique" in record.detail for record in planned.skipped_records):
        check_guarantees(case, selected, old, before, after)
    assert site.find_broken_edges() <= broken_edges
    assert find_half_lightweight_edges(after) <= half_edges | {
        (a, b) for a in after for b in after if {a, b} - before.keys() and "Pilot" not in str(definition.classes)
    }
    # A takeover runs the same request again.
    recover(dry_run=False)
    assert site.read_all() == after


def check_no_new_broken_edge(site: BackedUpDatabase, broken_ids: set[str]) -> None:
    assert {problem.partition(": ")[0] for problem in site.find_broken_edges()} <= broken_ids


@settings(
    max_examples=examples(600 if EXHAUSTIVE else 40),
    deadline=None,
    phases=list(Phase) if EXHAUSTIVE else [Phase.reuse, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
@given(CASES)
def test_recovery_guarantees_hold_for_any_history_and_selection(case: Case) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(BackedUpDatabase(Path(directory))) as site,
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        monkeypatch.setattr(database_check, "MAX_LISTED_PROBLEMS", 10_000)
        site.sql(*SCHEMA, *(f"CREATE VERTEX Person SET code = {code}, n = {code % 3}" for code in range(4)))
        for arguments in case.before:
            apply_event(site, *arguments)
        point = site.back_up()
        old = site.read_all()
        for arguments in case.after:
            apply_event(site, *arguments)
        if case.write_limit:
            limit_writes(monkeypatch, case.write_limit)
        recover_and_check(site, point, old, case)
