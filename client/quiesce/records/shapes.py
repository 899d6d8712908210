"""A "shape" records the types of the items inside a list, set or map, which OrientDB's export format loses.

Quiesce stores a shape in `@fieldTypes` as an extra entry, `name==SHAPE`. All OrientDB versions ignore entries with two
equals signs. For example, `[*t]` is a list of DATETIMEs. The shape is empty if the JSON already determines the type.
The grammar is in docs/formats/record.md.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from urllib.parse import quote, unquote

# Separates a field's name from its shape.
SHAPE_SEPARATOR = "=="
# The characters that need no percent-encoding in a map key: they are not separators in shapes, @fieldTypes or JSON.
_KEY_SAFE = "".join(map(chr, range(0x21, 0x7F))).translate({ord(character): None for character in '%,=:;*"\\[]{}<>&#?'})
# Matches the nesting limit for record bodies.
MAX_SHAPE_DEPTH = 200
_MAX_CACHED_CHARACTERS = 200


@dataclass(frozen=True, slots=True)
class Shape:
    """The type of a value, and the shapes of its items."""

    # A type code of @fieldTypes; "" if JSON determines the type.
    code: str = ""
    # The shape of every non-null item or map value, if they all have the same shape.
    common: Shape | None = None
    # The shape of each list item. Any further items are plain JSON.
    items: tuple[Shape, ...] = ()
    # The shapes of the values of a map, by key.
    keys: Mapping[str, Shape] = field(default_factory=dict)

    @property
    def plain(self) -> bool:
        """Whether the shape is only a type code, without item shapes."""
        return self.common is None and not self.items and not self.keys

    def get_item_shape(self, index: int) -> Shape:
        """Return the shape of the list or set item at `index`."""
        return self.common or (self.items[index] if index < len(self.items) else PLAIN)

    def get_value_shape(self, key: str) -> Shape:
        """Return the shape of the map value for `key`."""
        return self.common or self.keys.get(key, PLAIN)


PLAIN = Shape()


def parse_field_types(field_types: str, fields: Mapping[str, object]) -> tuple[dict[str, str], dict[str, str]]:
    """Parse a `@fieldTypes` string into two dicts keyed by field name: the type codes and the shapes."""
    codes: dict[str, str] = {}
    shapes: dict[str, str] = {}
    for entry in field_types.split(","):
        name, separator, shape = entry.partition(SHAPE_SEPARATOR)
        if separator and name in fields:
            shapes[name] = shape
        elif entry:
            # Split at the last `=`, because OrientDB 1.7 and earlier allow `=` in field names.
            name, _, code = entry.rpartition("=")
            codes[name] = code
    return codes, shapes


def format_list_shape(code: str, items: Sequence[str | None]) -> str:
    """Return the shape of a list or set from its code and the shapes of its items; None stands for a null."""
    return code + _format_item_shapes("[]", items, items)


def format_map_shape(values: Mapping[str, str | None]) -> str:
    """Return the shape of a map from the shapes of its values; None stands for a null."""
    entries = [f"{quote(key, safe=_KEY_SAFE)}:{shape}" for key, shape in values.items() if shape]
    return _format_item_shapes("{}", list(values.values()), entries)


def _format_item_shapes(brackets: str, shapes: Sequence[str | None], entries: Sequence[str | None]) -> str:
    """Format `*SHAPE` in brackets if all items share a shape, otherwise list `entries`. Return "" for plain JSON."""
    distinct_shapes = {shape for shape in shapes if shape is not None}
    if not distinct_shapes or distinct_shapes == {""}:
        return ""
    if len(distinct_shapes) == 1:
        text = "*" + distinct_shapes.pop()
    else:
        text = ";".join(entry or "" for entry in entries).rstrip(";")
    return brackets[0] + text + brackets[1]


def parse_field_shape(text: str, code: str) -> Shape:
    """Parse a field's shape. If the shape is invalid, fall back to the field's type code."""
    try:
        return parse_shape(text)
    except ValueError:
        return Shape(code)


def parse_shape(text: str) -> Shape:
    """Parse the text of a shape. Raises ValueError."""
    # Cache short shapes only: a class has few of them, but a long shape lists the items of one particular list.
    return _parse_shape_cached(text) if len(text) <= _MAX_CACHED_CHARACTERS else _parse_shape_uncached(text)


def _parse_shape_uncached(text: str) -> Shape:
    parser = _ShapeParser(text)
    shape = parser.parse_shape(0)
    if parser.lookahead:
        raise ValueError(f"`{text}` is not a valid shape")
    return shape


_parse_shape_cached = functools.lru_cache(4096)(_parse_shape_uncached)  # noqa: TID251 - cheap


class _ShapeParser:
    """A recursive descent parser for shapes. Every token is a single character, except for map keys."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._offset = 0

    @property
    def lookahead(self) -> str:
        return self._text[self._offset : self._offset + 1]

    def _expect_token(self, expected: str) -> None:
        if self.lookahead != expected:
            raise ValueError(f"`{self._text}` is not a valid shape: expected `{expected}` at offset {self._offset}")
        self._offset += 1

    def _accept_token(self, token: str) -> bool:
        if self.lookahead != token:
            return False
        self._offset += 1
        return True

    def parse_shape(self, depth: int) -> Shape:
        """Parse a shape, the notation in `@fieldTypes` that describes the types of a value and its nested items.

        A shape is an optional one-letter type code, optionally followed by the shapes of the items. A list is
        `[*SHAPE]` if all items share a shape, otherwise `[SHAPE;SHAPE;...]`. A map is `{*SHAPE}` or `{KEY:SHAPE;...}`.
        `depth` is the current nesting level. Raises ValueError.
        """
        if depth > MAX_SHAPE_DEPTH:
            raise ValueError("a shape is nested too deeply")
        code = ""
        if "a" <= self.lookahead <= "z":
            code = self.lookahead
            self._offset += 1

        shared_item_shape: Shape | None = None
        if self._accept_token("["):
            items: list[Shape] = []
            if self._accept_token("*"):
                shared_item_shape = self.parse_shape(depth + 1)
            else:
                items.append(self.parse_shape(depth + 1))
                while self._accept_token(";"):
                    items.append(self.parse_shape(depth + 1))
            self._expect_token("]")
            return Shape(code, shared_item_shape, items=tuple(items))

        if self._accept_token("{"):
            keys: dict[str, Shape] = {}
            if self._accept_token("*"):
                shared_item_shape = self.parse_shape(depth + 1)
            else:
                self._parse_map_entry(keys, depth)
                while self._accept_token(";"):
                    self._parse_map_entry(keys, depth)
            self._expect_token("}")
            return Shape(code, shared_item_shape, keys=keys)
        return Shape(code)

    def _parse_map_entry(self, keys: dict[str, Shape], depth: int) -> None:
        end = self._text.find(":", self._offset)
        if end < 0:
            raise ValueError(f"`{self._text}` is not a valid shape: expected a key at offset {self._offset}")
        key = unquote(self._text[self._offset : end], errors="strict")
        self._offset = end + 1
        keys[key] = self.parse_shape(depth + 1)
