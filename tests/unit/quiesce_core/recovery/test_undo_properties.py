"""The promises of an undo, for random statements on a graph. The model sees only the states between the statements."""

from __future__ import annotations

import contextlib
import tempfile
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, event, given, settings
from hypothesis import strategies as st

from quiesce.errors import UndoConflict
from quiesce.records import RID, Record
from quiesce.sql import changes as sql_changes
from quiesce.v1 import recovery_pb2
from quiesce_tools.cli.console import database_check
from tests.sampling import EXHAUSTIVE, examples
from tests.unit.quiesce_core.recovery.archived_site import ArchivedSite
from tests.unit.quiesce_core.recovery.test_part import limit_writes
from tests.unit.quiesce_core.recovery.test_part_properties import (
    ACCIDENTS,
    CHOICES,
    GROWTH,
    SCHEMA,
    Records,
    apply_event,
    count_links,
    find_half_lightweight_edges,
    read_fields,
    select,
)

pytestmark = pytest.mark.timeout(1_800 if EXHAUSTIVE else 300)

STATEMENTS = [action for action in ACCIDENTS + GROWTH if " CLASS " not in action]
STATEMENTS += [
    "UPDATE {record} SET m = {n}",
    "UPDATE {record} SET m = 1.5, n = {n}",
    "UPDATE {record} REMOVE n",
    "UPDATE V SET m = {n}",
    "CREATE EDGE Knows FROM {vertex} TO (SELECT FROM Person)",
    "DELETE EDGE Knows",
    "UPDATE V SET n = {n}",
] * 2
Event = tuple[str, int, int]
# With few choices, statements often meet in the same records.
EVENTS = st.tuples(st.sampled_from(STATEMENTS), st.integers(0, 2), st.integers(0, 2))
CONFLICT_ACTIONS = {
    "fail": recovery_pb2.RECORD_ACTION_CONFLICT,
    "skip": recovery_pb2.RECORD_ACTION_SKIP,
    "overwrite": recovery_pb2.RECORD_ACTION_OVERWRITE,
}


class Case(NamedTuple):
    earlier: list[Event]
    # The first of them that changes anything is undone.
    statements: list[Event]
    on_conflict: str
    # Statements and undos then take several writes.
    small_writes: bool


CASES = st.builds(
    Case,
    st.lists(st.tuples(st.sampled_from(GROWTH), CHOICES, CHOICES), min_size=4, max_size=10),
    st.lists(EVENTS, min_size=2, max_size=7),
    st.sampled_from(list(CONFLICT_ACTIONS)),
    st.booleans(),
)


def read_field(records: Records, rid: RID, name: str) -> Any:
    return records[rid].get(name, "no field") if rid in records else "no record"


def describe(records: Records) -> dict[RID, Any]:
    return {rid: (read_fields(record), count_links(record)) for rid, record in records.items()}


def list_ends(record: Record) -> set[RID]:
    return {record[name] for name in ("out", "in") if name in record}


def predict_conflicts(states: list[Records]) -> dict[RID, set[str]]:
    """Return the records with conflicts, and their fields. `states` begins before the statement."""
    old, new, live = states[0], states[1], states[-1]
    conflicts: dict[RID, set[str]] = {}
    for rid in new.keys() & live.keys():
        if rid not in old:
            if live[rid].version != new[rid].version:
                conflicts[rid] = set()
            continue
        for name in {*read_fields(old[rid]), *read_fields(new[rid])}:
            before, *values = (read_field(state, rid, name) for state in states)
            if before not in (values[0], values[-1]) and any(a != b for a, b in pairwise(values)):
                conflicts.setdefault(rid, set()).add(name)
    return conflicts


def check_promises(case: Case, states: list[Records], after: Records, omitted: set[RID]) -> None:
    old, new, live = states[0], states[1], states[-1]
    conflicts = predict_conflicts(states)
    staying = conflicts if case.on_conflict == "skip" else {}
    created, edges = new.keys() - old.keys(), set(select({**old, **live}, "Knows", "E"))
    deleted = (created - staying.keys()) & live.keys()
    deleted |= {rid for rid in edges & live.keys() if list_ends(live[rid]) & deleted}
    assert live.keys() - after.keys() == deleted
    assert after.keys() - live.keys() == old.keys() - new.keys() - omitted
    for rid in omitted & (old.keys() - new.keys()):
        assert not list_ends(old[rid]) <= after.keys(), "an edge is omitted although it has both ends"
    for rid, record in after.items():
        for name in {*read_fields(record), *(read_fields(old[rid]) if rid in old else ())}:
            was_changed = rid in old and read_field(old, rid, name) != read_field(new, rid, name)
            is_reverted = was_changed and name not in staying.get(rid, ()) and rid not in omitted
            assert read_field(after, rid, name) == read_field(old if is_reverted else live, rid, name)
        # CHECK DATABASE compares bags with edges. So only the lightweight ones are left.
        counts = [count_links(state.get(rid)) for state in (*states, after)]
        for link in {link for count in counts for link in count if link[1] in after.keys() - edges}:
            before, *later, now = (count[link] for count in counts)
            if before == later[0]:
                assert now == later[-1], "a lightweight edge of another statement has changed"
            elif later == sorted(later):
                assert now == before + later[-1] - later[0]


def undo_and_check(site: ArchivedSite, statement_id: int, states: list[Records], case: Case) -> None:
    live = states[-1]

    def undo(undone_id: int, on_conflict: str, *, dry_run: bool = False) -> Any:
        try:
            return site.undo(undone_id, on_conflict, dry_run=dry_run)
        except UndoConflict as error:
            return type(error)

    def list_ids(action: int) -> set[RID]:
        return {RID.from_proto(change.id) for change in changes if change.action == action}

    def check_graph() -> None:
        assert not site.find_broken_edges()
        assert not find_half_lightweight_edges(site.read_all())

    plan = undo(statement_id, case.on_conflict, dry_run=True)
    changes, conflicts = site.changes, predict_conflicts(states)
    assert site.read_all() == live, "the dry run has changed something"
    assert list_ids(CONFLICT_ACTIONS[case.on_conflict]) == conflicts.keys()
    written_since = {rid for a, b in pairwise(states[1:]) for rid in a.keys() | b.keys() if a.get(rid) != b.get(rid)}
    assert list_ids(recovery_pb2.RECORD_ACTION_WRITTEN_SINCE) == written_since
    # After each write, because an undo can be cancelled there.
    site.after_write = check_graph
    report, after = undo(statement_id, case.on_conflict), site.read_all()
    event(str(report) if isinstance(report, type) else f"conflicts: {bool(conflicts)}, atomic: {report.part.atomic}")
    assert (report is UndoConflict) == (bool(conflicts) and case.on_conflict == "fail")
    if isinstance(report, type):
        assert (plan, after) == (report, live)
        return
    assert site.write_count <= 1 or not report.part.atomic
    written = {rid for rid in live.keys() | after.keys() if live.get(rid) != after.get(rid)}
    names = ("PUT_BACK", "REVERT", "DELETE", "RELINK")
    assert written == set().union(*(list_ids(getattr(recovery_pb2, f"RECORD_ACTION_{name}")) for name in names))
    check_promises(case, states, after, list_ids(recovery_pb2.RECORD_ACTION_OMIT))
    # A takeover runs the same request again.
    assert not undo(statement_id, case.on_conflict).statement_id
    if report.statement_id:
        assert undo(report.statement_id, "fail").statement_id
        assert describe(site.read_all()) == describe(live), "the undo of the undo has another result"


@settings(
    max_examples=examples(1_000 if EXHAUSTIVE else 40),
    deadline=None,
    phases=list(Phase) if EXHAUSTIVE else [Phase.reuse, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
@given(CASES)
def test_an_undo_reverts_its_statement_and_keeps_or_names_each_later_write(case: Case) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(ArchivedSite(Path(directory))) as site,
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        monkeypatch.setattr(database_check, "MAX_LISTED_PROBLEMS", 10_000)
        site.sql(*SCHEMA, *(f"CREATE VERTEX Person SET code = {code}, n = {code % 3}" for code in range(4)))
        for arguments in case.earlier:
            apply_event(site, *arguments)
        states, statement_ids = [site.read_all()], []
        with monkeypatch.context() as patch:
            patch.setattr(sql_changes, "BATCH_RECORDS", 3 if case.small_writes else sql_changes.BATCH_RECORDS)
            for arguments in case.statements:
                if statement_id := site.run(partial(apply_event, site, *arguments)):
                    statement_ids.append(statement_id)
                    states.append(site.read_all())
        if case.small_writes:
            limit_writes(monkeypatch, 12)
        if statement_ids:
            undo_and_check(site, statement_ids[0], states, case)
