"""The native editor of vertices changes only their links, however a client has spelled the JSON."""

import json
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.records import RID, LinkBag, LinkList, decode_document, encode_document
from quiesce.records.changes import apply_link_change
from quiesce.v1.changes_pb2 import LinkChange
from quiesce_core._native import LinkTable, keep_edge_fields
from quiesce_node.store.keys import ENTRY_RID
from tests.support.sampling import examples

EDGE_FIELDS = ["out_", "in_", "out_Knows", 'in_Ä"😀']
links = st.builds(RID, st.just(7), st.integers(8, 11))
link_values = st.none() | links | st.lists(links | st.none()).map(LinkBag) | st.lists(links).map(LinkList)
other_values = st.sampled_from([1.5, '"]', ["#7:8"], ["#]", "x"], {"out_": LinkBag([RID(7, 8)])}, None])


@st.composite
def vertex_bodies(draw: st.DrawFn) -> bytes:
    fields = draw(st.dictionaries(st.sampled_from(EDGE_FIELDS), link_values))
    fields |= draw(st.dictionaries(st.sampled_from(["name", "in_stock"]), other_values))
    shuffled = dict(draw(st.permutations(list(json.loads(encode_document(fields)).items()))))
    layout = draw(st.sampled_from([{"separators": (",", ":")}, {"separators": (" , ", " : "), "indent": 1}]))
    return json.dumps(shuffled, ensure_ascii=draw(st.booleans()), **layout).encode()


def list_links(value: Any) -> list[RID | None]:
    return [value] if isinstance(value, RID) else list(value or ())


def pack(pairs: list[tuple[str, RID]]) -> list[tuple[str, bytes]]:
    return [(name, ENTRY_RID.pack(*link.parts)) for name, link in pairs]


@settings(max_examples=examples(300), deadline=None)
@given(
    vertex_bodies(),
    st.lists(st.tuples(st.sampled_from(EDGE_FIELDS), links), unique=True),
    st.lists(st.tuples(st.sampled_from(["out", "in"]), links)),
)
def test_links_change_as_in_a_decoded_document(
    body: bytes, added: list[tuple[str, RID]], removed: list[tuple[str, RID]]
) -> None:
    expected = decode_document(body)
    expected_changes = {}
    for name in EDGE_FIELDS:
        old_links = list_links(expected.get(name))
        lost = [link for link in old_links if (name.partition("_")[0], link) in removed]
        gained = [link for field, link in added if field == name]
        if lost or gained:
            collection = LinkList if type(expected.get(name)) is LinkList else LinkBag
            expected[name] = collection([link for link in old_links if link not in lost] + gained)
            expected_changes[name] = (gained, lost)

    vertex = ENTRY_RID.pack(6, 0)
    table = LinkTable()
    for name, link in pack(added) * 2:
        table.add(vertex, name, link)
    for direction, link in pack(removed):
        table.remove(vertex, direction, link)
    edited = table.edit_vertex(vertex, body, b"", {})

    assert bool(edited) == bool(expected_changes)
    if edited:
        new_body = edited[0]
        change = LinkChange.FromString(edited[1])
        assert_same_fields(decode_document(new_body), expected)
        assert {field.name: (field.added, field.removed) for field in change.fields} == expected_changes
        replayed = bytearray(body)
        apply_link_change(replayed, change)
        assert replayed == new_body


@settings(deadline=None)
@given(vertex_bodies())
def test_update_keeps_exactly_the_edge_fields(body: bytes) -> None:
    edge_fields = {
        name: value for name, value in decode_document(body).items() if name in EDGE_FIELDS and value is not None
    }
    assert_same_fields(decode_document(keep_edge_fields(b"{ }", body, EDGE_FIELDS.__contains__)), edge_fields)
    assert keep_edge_fields(body, body, EDGE_FIELDS.__contains__) == body


def assert_same_fields(actual: dict[str, Any], expected: dict[str, Any]) -> None:
    assert actual == expected
    assert all(type(actual[name]) is type(value) for name, value in expected.items())
