"""The native code for the keys of many records, compared with `build_index_entries`."""

import itertools
import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import InvalidDocument
from quiesce.indexing import KEY_TYPES, IndexPlan, plan_index
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField
from quiesce_core._native import index_keys
from quiesce_node.store import keys
from quiesce_node.store.index_entries import build_key_extractor
from tests.robustness.simulation.engine import SimulatedIterator, Table
from tests.support.sampling import examples

NUMBERS = st.one_of(
    st.integers(-(1 << 70), 1 << 70).map(str),
    st.sampled_from([1 << bits for bits in (7, 15, 31, 53, 63, 64)]).flatmap(
        lambda limit: st.integers(limit - 2, limit + 2).flatmap(lambda n: st.sampled_from([str(n), str(-n)]))
    ),
    st.floats(allow_nan=False, allow_infinity=False).map(repr),
    st.builds(
        "{}{}{}{}".format,
        st.sampled_from(["", "-"]),
        st.integers(0, 1200),
        st.sampled_from(["", ".0", ".00120", ".5"]),
        st.sampled_from(["", "e0", "E+2", "e-04", "e400"]),
    ),
)
TEXTS = st.one_of(
    st.text(st.characters(exclude_categories=["Cs"]), max_size=9),
    st.text("aZß\0İ\\\"'é", max_size=5),
    st.builds("#{}:{}".format, st.integers(0, 40_000), st.integers(0, 1 << 64)),
    st.sampled_from(["#٣:4", "#1:2:3", "#1", "NaN", "-Infinity", "YWJj", "true", "x" * 17_000]),
)
SCALARS = st.one_of(
    NUMBERS, st.sampled_from(["null", "true", "false"]), st.builds(json.dumps, TEXTS, ensure_ascii=st.booleans())
)
SPACES = st.sampled_from(["", " ", "\n\t"])


def lists(items: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    return st.builds(
        lambda found, space: f"[{space}{f'{space},'.join(found)}{space}]", st.lists(items, max_size=4), SPACES
    )


def objects(names: st.SearchStrategy[str], values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Objects in which a name can come twice."""
    pairs = st.lists(
        st.builds(lambda name, space, value: f"{name}{space}:{space}{value}", names, SPACES, values), max_size=4
    )
    return pairs.map(lambda found: "{" + ",".join(found) + "}")


VALUES = SCALARS | lists(SCALARS) | objects(TEXTS.map(json.dumps), SCALARS) | st.just("[[1]]")
NAMES = st.sampled_from(['"a"', '"b"', '"ü"', '"\\u00fc"', '"@class"', '"c"'])
STORED = st.tuples(st.sampled_from([1, 1, 1, 2]), objects(NAMES, VALUES).map(str.encode))
FIELDS = st.builds(
    IndexField,
    name=st.sampled_from(["a", "b", "ü"]),
    by=st.sampled_from([0, 1, 2, 3, -1, 256]),
    key_type=st.sampled_from(sorted(KEY_TYPES)),
    collate=st.sampled_from(["default", "ci"]),
    nulls_ignored=st.booleans(),
)


def planned(kind: str, *fields: IndexField) -> IndexPlan:
    return plan_index(3, IndexDefinition(id=4, name="i", type=kind, fields=fields))


def rows_of(stored: list[tuple[int, bytes]]) -> dict[bytes, bytes]:
    return {
        keys.RECORD.pack(3, 12, place): keys.RECORD_HEADER.pack(1, kind) + body
        for place, (kind, body) in enumerate(stored)
    }


@given(
    st.sampled_from(["UNIQUE", "NOTUNIQUE", "DICTIONARY"]),
    st.lists(FIELDS, min_size=1, max_size=3),
    st.lists(STORED, min_size=1, max_size=3),
)
@settings(max_examples=examples(200))
def test_native_entries_match_reference(kind: str, fields: list[IndexField], stored: list[tuple[int, bytes]]) -> None:
    plan = planned(kind, *fields)
    rows = rows_of(stored)
    reference = build_key_extractor(plan)
    expected = []
    size = 0
    error = None
    for key, value in rows.items():
        try:
            found = reference(key, value)
        except InvalidDocument as refused:
            error = refused
            break
        expected += [(one, key[4:] if plan.unique else b"") for one in found]
        size += len(value) + sum(map(len, found))
    entries: list[tuple[bytes, bytes]] = []
    if error is None:
        taken = index_keys(plan, SimulatedIterator(Table(rows, 0)), 99, 1 << 40, reference, entries)
        assert taken == (len(rows), size, None)
    else:
        with pytest.raises(InvalidDocument) as raised:
            index_keys(plan, SimulatedIterator(Table(rows, 0)), 99, 1 << 40, reference, entries)
        assert str(raised.value) == str(error)
    assert entries == expected


def test_special_bytes_are_found_at_any_offset_of_a_string() -> None:
    """Native code tests eight bytes at once. It must leave escapes and control characters to the reference."""
    plan = planned("UNIQUE", IndexField(name="a", key_type="STRING"))
    for offset, byte in itertools.product(range(17), range(256)):
        text = b"x" * offset + bytes([byte]) + b"n" * 9
        rows = SimulatedIterator(Table(rows_of([(1, b'{"a":"%s"}' % text)]), 0))
        entries: list[tuple[bytes, bytes]] = []
        index_keys(plan, rows, 9, 1 << 40, lambda *_: [], entries)
        is_plain = byte >= ord(" ") and byte not in b'"\\'
        assert [text in key for key, _ in entries] == [True] * is_plain


@pytest.mark.parametrize(
    ("key_type", "value"),
    [
        ("LONG", -5),
        ("DATETIME", 1_700_000_000_123),
        ("DOUBLE", -0.1),
        ("DOUBLE", 7),
        ("DECIMAL", 1.5),
        ("BOOLEAN", True),
        ("STRING", "Zoë"),
        ("LINK", "#12:3"),
        ("ANY", "x"),
        ("ANY", 2),
        ("STRING", None),
        ("STRING", ["a", None, "b", "a"]),
        ("LINK", []),
    ],
)
def test_usual_records_do_not_need_the_reference(key_type: str, value: Any) -> None:
    by = IndexField.BY_ITEM if isinstance(value, list) else IndexField.BY_VALUE
    plan = planned("NOTUNIQUE", IndexField(name="v", by=by, key_type=key_type), IndexField(name="w", key_type="STRING"))
    body = json.dumps({"@class": "A", "other": "\n", "v": value, "w": "x"}, ensure_ascii=False).encode()

    def reference(*_: bytes) -> list[bytes]:
        raise AssertionError

    index_keys(plan, SimulatedIterator(Table(rows_of([(1, body)]), 0)), 9, 1 << 40, reference, [])
