"""Schema changes and imports stay within the budget of a write: they are refused, or continue in steps."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from quiesce.indexing import build_index_entries
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce_core.schema import write_budget
from quiesce_node.state import databases, recovery
from tests.robustness.costly_requests.cases import Case
from tests.support.nodes.entries import Replica, alter, new_class, new_index
from tests.support.nodes.restored import new_replica


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = new_replica(tmp_path)
    yield replica
    replica.state.close()


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "reason"),
    [
        (Case("add super-class", "ones", 100_000, records=5, indexes=2, by_item=True), "INVALID_SCHEMA_CHANGE"),
        (Case("add super-class", "ones", 100_000, records=1, indexes=10, by_item=True), "INVALID_DOCUMENT"),
        (Case("fill", "ones", 100_000, operations=1, indexes=10, by_item=True), "INVALID_DOCUMENT"),
        (Case("drop class", records=0, classes=500), "BATCH_TOO_LARGE"),
        (Case("delete", operations=2_000, indexes=1, properties=5_000), "BATCH_TOO_LARGE"),
        (Case("merge", "ones", records=2_000, indexes=1, by_item=True, properties=5_000), "INVALID_SCHEMA_CHANGE"),
        (Case("update", "fractions", 2 << 20, operations=1, constraint="respelled"), "INVALID_DOCUMENT"),
    ],
    ids=str,
)
def test_costly_request_is_refused(replica: Replica, case: Case, reason: str) -> None:
    replica.apply_ok(*case.fit().prepare())
    assert replica.apply_refused(case.fit().build_command())[0] == reason


@pytest.mark.parametrize("command", ["add super-class", "remove super-class", "drop class", "merge"])
def test_refused_change_passes_without_the_index_that_its_error_names(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    case = Case(command, records=200, indexes=1)
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(databases, "SCHEMA_CHANGE_WORK", 1_000_000)
    assert "index `i0`" in replica.apply_refused(case.build_command())[1]["detail"]
    replica.apply_ok(alter(SchemaChange(drop_index="i0")), case.build_command())


def test_large_merge_builds_its_new_indexes_in_steps(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case("merge", records=200)
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(databases, "SCHEMA_CHANGE_WORK", 1_000_000)
    [merged] = replica.apply_ok(alter(*case.build_command().alter_schema.changes, new_index("C0", "k")))
    assert merged.database.indexes[0].HasField("build")
    replica.build_index()
    assert len(replica.read_index("C0.k")) == 200


def test_definition_above_the_budget_can_only_shrink(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.apply_ok(*Case("drop class", records=0, classes=3).prepare())
    monkeypatch.setattr(databases, "SCHEMA_CHANGE_WORK", 0)
    assert replica.apply_refused(alter(new_class("New")))[0] == "DEFINITION_TOO_LARGE"
    replica.apply_ok(alter(SchemaChange(drop_class="C0")))


def test_subclasses_are_visited_once_however_many_paths_lead_to_them(replica: Replica) -> None:
    replica.apply_ok(*Case("scan", records=0, levels=12).prepare())
    schema = replica.state.store.state.databases["people"]
    with mock.patch.object(schema, "subclasses", mock.Mock(wraps=schema.subclasses)) as subclasses:
        assert schema.list_cluster_ids("Base") == [6]
    assert subclasses.get.call_count == len(schema.classes)


def test_key_owners_pay_once_for_each_record(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case("key owners", operations=100, records=2, indexes=1, index_type="DICTIONARY")
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(write_budget, "WRITE_WORK", 0)
    assert replica.apply_refused(case.build_command())[0] == "BATCH_TOO_LARGE"
    with mock.patch.object(recovery, "build_index_entries", wraps=build_index_entries) as build:
        replica.apply_ok(replace(case, records=1).build_command())
    assert build.call_count == 1
