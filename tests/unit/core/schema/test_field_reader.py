"""Large lists and maps are not decoded for constraints. That must not change any result."""

import json
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import UNSET, Raw

from quiesce.errors import ConstraintViolated
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition
from quiesce_core.schema.bodies import decode_fully, make_field_reader
from quiesce_core.schema.constraints import check_constraints, check_read_only_unchanged, compile_constraints

VALUES = st.recursive(
    st.sampled_from([None, True, 1, 1.0, 2.5, 1 << 70, "", "[", "é\n"]),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(st.sampled_from("ab"), items),
    max_leaves=4,
)


def find_violation(definition: PropertyDefinition, old_body: bytes, new_body: bytes, further_values: int) -> str:
    constraints = compile_constraints([ClassDefinition(name="A", properties=[definition])])
    padding = b'{"other":%b,' % json.dumps([0] * further_values).encode()
    old_body = padding + old_body[1:]
    new_body = padding + new_body[1:]
    read = make_field_reader(["k", "absent"], {"k"})
    for body in (old_body, new_body):
        class_name, (value, absent) = read(body)
        assert (class_name, decode_fully(value), absent) == ("A", json.loads(body, parse_float=Decimal)["k"], UNSET)
    try:
        check_constraints(constraints, read(new_body)[1], {"k": 0})
        check_read_only_unchanged(constraints, read(old_body)[1], read(new_body)[1], {"k": 0})
    except ConstraintViolated as error:
        return error.message()
    return ""


@settings(max_examples=40)
@given(VALUES, VALUES, st.booleans(), st.sampled_from(["ANY", "EMBEDDEDLIST", "EMBEDDEDMAP", "STRING"]))
def test_both_decoders_find_the_same_violations(old: Any, other: Any, is_changed: bool, kind: str) -> None:
    definition = PropertyDefinition(name="k", type=kind, max="2", read_only=True)
    old_body = json.dumps({"@class": "A", "k": old}).encode()
    # The last value of a repeated name counts.
    new_body = f'{{"k":[0],"@class":"A","k": {json.dumps(other if is_changed else old, indent=1)} }}'.encode()
    assert find_violation(definition, old_body, new_body, 0) == find_violation(definition, old_body, new_body, 1_000)


@pytest.mark.parametrize("absent_name", ["plain", "needs\\escape"])
def test_long_list_is_decoded_only_for_an_index(absent_name: str) -> None:
    body = json.dumps({"checked": [0.5] * 100, "indexed": [0.5] * 100}).encode()
    class_name, (checked, indexed, absent) = make_field_reader(["checked", "indexed", absent_name], {"checked"})(body)
    assert (class_name, type(checked), indexed, absent) == (None, Raw, [Decimal("0.5")] * 100, UNSET)
