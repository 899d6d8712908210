"""What `TolerantCodec` keeps of a stored document, and what it lets go."""

import base64
from enum import StrEnum
from typing import Annotated, Any, NamedTuple

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.v1.jobs_pb2 import Job
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.unknown_fields.messages import decode_message, encode_message
from quiesce_core.base.unknown_fields.shapes import keyed_by


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    y: int = 0


class Item(msgspec.Struct, frozen=True):
    name: str
    color: Color = Color.RED
    size: int = 0


class Paint(msgspec.Struct, frozen=True):
    color: Color


class Shelf(msgspec.Struct, frozen=True):
    items: Annotated[list[Item], keyed_by("name")] = []
    by_name: dict[str, Paint] = {}
    paint: Paint | None = None
    point: Point | None = None
    pair: tuple[int, str] = (0, "")
    colors: list[Color] = []


CODEC = TolerantCodec(Shelf)
NAMES = st.lists(st.sampled_from("abcde"), unique=True)


@given(NAMES, NAMES)
def test_unknown_fields_follow_their_entries(stored_names: list[str], new_names: list[str]) -> None:
    stored = {
        "items": [{"name": name, "later": name} for name in stored_names],
        "by_name": {name: {"color": "red", "later": name} for name in stored_names},
    }
    shelf = Shelf([Item(name, size=1) for name in new_names], dict.fromkeys(new_names, Paint(Color.BLUE)))
    written = CODEC.encode(shelf, stored)
    assert CODEC.decode(written) == shelf
    expected = [name if name in stored_names else None for name in new_names]
    assert [item.get("later") for item in written["items"]] == expected
    assert [paint.get("later") for paint in written["by_name"].values()] == expected


def test_entries_with_equal_keys_keep_their_own_fields() -> None:
    stored = {"items": [{"name": "a", "later": 1}, {"name": "a", "later": 2}]}
    assert [item["later"] for item in CODEC.encode(CODEC.decode(stored), stored)["items"]] == [1, 2]


def test_removed_part_takes_its_unknown_fields_along() -> None:
    stored = {"paint": {"color": "red", "later": 1}, "point": [1, 2, 3]}
    assert CODEC.encode(Shelf(), stored) == CODEC.encode(Shelf())


@pytest.mark.parametrize(("stored_point", "expected"), [([1], [5, 6]), ([1, 2], [5, 6]), ([1, 2, 3, 4], [5, 6, 3, 4])])
def test_tuple_keeps_its_additional_positions(stored_point: list[int], expected: list[int]) -> None:
    stored = {"point": stored_point, "pair": [1, "a", "later"]}
    assert CODEC.decode(stored) == Shelf(point=Point(*stored_point[:2]), pair=(1, "a"))
    written = CODEC.encode(Shelf(point=Point(5, 6), pair=(2, "b")), stored)
    assert (written["point"], written["pair"]) == (expected, [2, "b", "later"])


def test_unknown_enum_value_is_hidden_and_kept_until_it_is_replaced() -> None:
    stored = {
        "items": [{"name": "a", "color": "green", "size": 0}],
        "by_name": {"a": {"color": "green"}},
        "paint": {"color": "green"},
        "colors": ["red", "green"],
    }
    shelf = CODEC.decode(stored)
    assert shelf == Shelf([Item("a")], colors=[Color.RED])
    assert CODEC.encode(shelf, stored) == CODEC.encode(Shelf()) | stored

    blue = Shelf([Item("a", Color.BLUE)], {"a": Paint(Color.BLUE)}, Paint(Color.BLUE))
    assert CODEC.encode(blue, stored) == CODEC.encode(blue) | {"colors": ["green"]}


def test_unknown_value_of_a_required_field_is_refused() -> None:
    with pytest.raises(ValueError, match="`green` is not one of the values"):
        TolerantCodec(Paint).decode({"color": "green"})


@pytest.mark.parametrize("stored", [[], {"items": 1}, {"items": [{}]}, {"point": {}}, {"pair": [1]}, {"paint": "red"}])
def test_malformed_document_is_refused(stored: Any) -> None:
    with pytest.raises(ValueError, match=r"Expected|missing"):
        CODEC.decode(stored)


@pytest.mark.parametrize(
    ("field_type", "remedy"),
    [
        (list[Item], "keyed_by"),
        (dict[str, tuple[Point, ...]], "keyed_by"),
        (bytes, "serialized"),
        (Item | int, "union"),
    ],
)
def test_type_that_could_lose_unknown_fields_is_refused(field_type: Any, remedy: str) -> None:
    with pytest.raises(TypeError, match=remedy):
        TolerantCodec(msgspec.defstruct("Document", [("field", field_type)]))


def test_copied_message_does_not_repeat_its_unknown_fields() -> None:
    # Field 1000 with the number 7, in protobuf's wire format.
    stored = base64.b64encode(Job(id="a").SerializeToString() + b"\xc0\x3e\x07").decode()
    assert encode_message(decode_message(Job, stored), stored) == stored
