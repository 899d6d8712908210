"""Writes that only create documents of one class are applied in native code. The Python code is the reference."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from quiesce.errors import QuiesceError
from quiesce.limits import BATCH_OPERATIONS
from quiesce.v1 import records_pb2
from quiesce_node.api import validation
from quiesce_node.state.writes import applier
from tests.support.nodes.entries import (
    DOCUMENT,
    Replica,
    alter,
    body,
    create,
    create_in,
    delete,
    dump_store,
    new_class,
    new_database,
    new_index,
    write,
)

PLAIN = [b'{"@class":"Item","n":1}', b' {"n":[{"a":"\xc3\xa9\\n"}], "@class" : "Item"} ']
ODD = [
    b'{"@class":"item"}',
    b'{"@class":"Other"}',
    b'{"@class":"Items"}',
    b'{"@class":"Item","@class":"Other"}',
    b'{"\\u0040class":"Item"}',
    b'{"@class":"It\\u0065m"}',
    b'{"n":{"@class":"Item"}}',
    b'{"@class":"Item","n":1e99999}',
    b'{"@class":"Item","n":"\xff"}',
    b'{"@class":"Item"',
    b"{}",
    b"",
]
CLASSES = ["Item", "item", "Other", "Indexed", "Abstract", "Absent", 'Quo"te', "Back\\\\slash"]
bodies = st.sampled_from(PLAIN * 4 + ODD)
creates = st.builds(
    lambda name, raw, kind, position: records_pb2.Create(class_name=name, body=raw, kind=kind, position=position),
    st.sampled_from(CLASSES[:1] * 9 + CLASSES),
    bodies,
    st.sampled_from([DOCUMENT] * 9 + [0, 2]),
    st.sampled_from([None] * 9 + [0, 1]),
).map(lambda made: records_pb2.Operation(create=made))
others = st.sampled_from([delete(6, 0), delete(6, 1, version=1), create_in(6, PLAIN[0]), records_pb2.Operation()])
requests = st.lists(creates | creates | creates | others, max_size=5)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> tuple[Replica, Replica]:
    """Two replicas with the same state."""
    pair = Replica(tmp_path_factory.mktemp("native")), Replica(tmp_path_factory.mktemp("python"))
    classes = [new_class(name) for name in ("Item", "Other", "Indexed")]
    for replica in pair:
        replica.apply_ok(
            new_database(), alter(*classes, new_class("Abstract", abstract=True)), alter(new_index("Indexed", "n"))
        )
        # The declared spelling of each name is known from now on.
        replica.apply_ok(write(create("Item")), write(create("Other")), write(create("Indexed", n="1")))
    return pair


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], deadline=None)
@given(st.lists(requests, min_size=1, max_size=4))
@example([[create("Item")] * 1_100])
@example([[create("Item"), create("Other")], [create("Item"), delete(6, 0)]])
def test_native_code_matches_reference(
    pair: tuple[Replica, Replica], batches: list[list[records_pb2.Operation]]
) -> None:
    native, python = pair
    commands = [write(*operations) for operations in batches]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(applier, "created_records", lambda *_: None)
        expected = python(*commands)
    assert native(*commands) == expected
    assert dump_store(native.state.store, progress=True) == dump_store(python.state.store, progress=True)


def run_validation(operations: list[records_pb2.Operation]) -> object:
    try:
        return validation.validate_and_encode_write(write(*operations).write)
    except QuiesceError as error:
        return error.message()


@given(requests)
def test_native_validation_matches_reference(operations: list[records_pb2.Operation]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(validation, "created_sizes", lambda _: None)
        expected = run_validation(operations)
    assert run_validation(operations) == expected


@pytest.mark.parametrize("kind", ["update", "delete", "put"])
def test_operation_with_several_bodies_counts_once(kind: str) -> None:
    operation = records_pb2.Operation(**{kind: {"cluster": 6}})
    assert isinstance(run_validation([operation] * BATCH_OPERATIONS), bytes)


def test_ordinary_writes_run_in_native_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), alter(new_class("Item")), write(create("Item")))
    create_natively = applier.created_records
    native_results = []

    def record_result(*arguments: Any) -> object:
        native_results.append(create_natively(*arguments))
        return native_results[-1]

    monkeypatch.setattr(applier, "created_records", record_result)
    # A page holds 1,024 positions, so these records cross a page boundary.
    [outcome] = replica.apply_ok(write(*[create("Item", n=number) for number in range(2_000)]))
    assert any(native_results)
    assert outcome.write.written[-1] == records_pb2.Record(cluster=6, position=2_000, version=1, kind=DOCUMENT)
    assert replica.read_bodies(6)[1:] == [body("Item", n=number) for number in range(2_000)]
