"""Shapes: the types of the items inside lists, sets and maps, as Quiesce's own entries in `@fieldTypes`.

OrientDB's export does not keep these types. Quiesce adds an entry `name==SHAPE`; every OrientDB engine ignores entries
with two equals signs. The grammar is in docs/formats/record.md. The shape is empty if JSON already determines the type.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from urllib.parse import quote, unquote

# Separates a field's name from its shape.
MARK = "=="
# Characters that are not separators in a shape, in @fieldTypes, or in JSON.
_KEY_SAFE = "".join(map(chr, range(0x21, 0x7F))).translate({ord(one): None for one in '%,=:;*"\\[]{}<>&#?'})
# The same limit as for the nesting of a body.
DEEPEST = 200
_REMEMBERED_CHARACTERS = 200


@dataclass(frozen=True, slots=True)
class Shape:
    """The type of a value, and the shapes of its items."""

    # A type code of @fieldTypes; "" if JSON determines the type.
    code: str = ""
    # The common shape of all items or values that are not null.
    every: Shape | None = None
    # The shape of each item. Items beyond the end have the type that JSON determines.
    items: tuple[Shape, ...] = ()
    # The shapes of the values of a map, by key.
    keys: Mapping[str, Shape] = field(default_factory=dict)

    @property
    def plain(self) -> bool:
        """Whether the shape has only a code, and no shapes of items."""
        return self.every is None and not self.items and not self.keys

    def item(self, place: int) -> Shape:
        """Return the shape of the item at a place of a list or set."""
        return self.every or (self.items[place] if place < len(self.items) else PLAIN)

    def value(self, key: str) -> Shape:
        """Return the shape of the value at a key of a map."""
        return self.every or self.keys.get(key, PLAIN)


PLAIN = Shape()


def types_of(field_types: str, fields: Mapping[str, object]) -> tuple[dict[str, str], dict[str, str]]:
    """Return type codes and shapes by field. In exports up to 1.7, names may contain `=`, so the last `=` separates."""
    codes: dict[str, str] = {}
    shapes: dict[str, str] = {}
    for entry in field_types.split(","):
        name, mark, shape = entry.partition(MARK)
        if mark and name in fields:
            shapes[name] = shape
        elif entry:
            name, _, codes[name] = entry.rpartition("=")
    return codes, shapes


def list_shape(code: str, items: Sequence[str | None]) -> str:
    """Return the shape of a list or set from its code and the shapes of its items; None stands for a null."""
    return code + _inside("[]", items, items)


def map_shape(values: Mapping[str, str | None]) -> str:
    """Return the shape of a map from the shapes of its values; None stands for a null."""
    named = [f"{quote(key, safe=_KEY_SAFE)}:{shape}" for key, shape in values.items() if shape]
    return _inside("{}", list(values.values()), named)


def _inside(brackets: str, shapes: Sequence[str | None], written: Sequence[str | None]) -> str:
    kinds = {shape for shape in shapes if shape is not None}
    if not kinds or kinds == {""}:
        return ""
    text = "*" + kinds.pop() if len(kinds) == 1 else ";".join(one or "" for one in written).rstrip(";")
    return brackets[0] + text + brackets[1]


def field_shape(text: str, code: str) -> Shape:
    """Parse the shape of a field. If it is invalid, only `code`, the type code of the field, applies."""
    try:
        return parse_shape(text)
    except ValueError:
        return Shape(code)


def parse_shape(text: str) -> Shape:
    """Parse the text of a shape. Raises ValueError."""
    # Cache short shapes only: a class has few of them, but a long shape lists the items of one particular list.
    return _remembered(text) if len(text) <= _REMEMBERED_CHARACTERS else _parsed(text)


def _parsed(text: str) -> Shape:
    tokens = _Tokens(text)
    shape = tokens.shape(0)
    if tokens.next:
        raise ValueError(f"`{text}` is no shape of a value")
    return shape


_remembered = lru_cache(4096)(_parsed)


class _Tokens:
    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0

    @property
    def next(self) -> str:
        return self._text[self._at : self._at + 1]

    def _take(self, expected: str) -> None:
        if self.next != expected:
            raise ValueError(f"`{self._text}` is no shape of a value: `{expected}` expected at {self._at}")
        self._at += 1

    def _skip(self, token: str) -> bool:
        found = self.next == token
        self._at += found
        return found

    def shape(self, depth: int) -> Shape:
        if depth > DEEPEST:
            raise ValueError("a shape is nested too deeply")
        code = ""
        if "a" <= self.next <= "z":
            code = self.next
            self._at += 1
        every: Shape | None = None
        if self._skip("["):
            items: list[Shape] = []
            if self._skip("*"):
                every = self.shape(depth + 1)
            else:
                items.append(self.shape(depth + 1))
                while self._skip(";"):
                    items.append(self.shape(depth + 1))
            self._take("]")
            return Shape(code, every, tuple(items))
        if self._skip("{"):
            keys: dict[str, Shape] = {}
            if self._skip("*"):
                every = self.shape(depth + 1)
            else:
                self._key(keys, depth)
                while self._skip(";"):
                    self._key(keys, depth)
            self._take("}")
            return Shape(code, every, (), keys)
        return Shape(code)

    def _key(self, keys: dict[str, Shape], depth: int) -> None:
        end = self._text.find(":", self._at)
        if end < 0:
            raise ValueError(f"`{self._text}` is no shape of a value: a key expected at {self._at}")
        key = unquote(self._text[self._at : end], errors="strict")
        self._at = end + 1
        keys[key] = self.shape(depth + 1)
