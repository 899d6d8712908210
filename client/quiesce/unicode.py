"""String functions that follow Unicode 14.0, regardless of the Python version.

The methods of `str` follow the Unicode version of the interpreter. Replicas, restores and clients must agree on names
and index keys, so they use these functions instead. See docs/decisions/0088.

ASCII behaves the same in all versions, so only non-ASCII strings need the tables, which are decoded on first use.
"""

import re
from collections.abc import Iterator

from quiesce import unicode_tables as tables
from quiesce.caching import cache_once

_ESCAPE = re.compile(r"\\(?:\\|x([0-9a-f]{2})|u([0-9a-f]{4})|U([0-9a-f]{8}))")
# The length of `\U0001f600`.
_LONGEST_ESCAPE = 10


def fold_case(text: str) -> str:
    """Return the full case folding of a string, like `str.casefold`."""
    return text.lower() if text.isascii() else text.translate(_decode_mapping(tables.CASE_FOLDING))


def to_lower_case(text: str) -> str:
    """Convert a string to lowercase, like `str.lower`.

    A capital sigma is left unchanged if the string contains an unprintable character. Its lowercase form depends on its
    neighbours, which may be letters in a later Unicode version. This way, names that are distinct in that version
    remain distinct here.
    """
    if text.isascii():
        return text.lower()
    if "Σ" not in text:
        return text.translate(_decode_mapping(tables.LOWER_CASE))
    if not is_printable(text):
        return "Σ".join(part.translate(_decode_mapping(tables.LOWER_CASE)) for part in text.split("Σ"))
    return _compile_final_sigma_regex().sub(r"\1ς", text).translate(_decode_mapping(tables.LOWER_CASE))


def to_upper_case(text: str) -> str:
    """Convert a string to uppercase, like `str.upper`."""
    return text.upper() if text.isascii() else text.translate(_decode_mapping(tables.UPPER_CASE))


def is_printable(text: str) -> bool:
    """Like `str.isprintable`, except that characters added after Unicode 14.0 are never printable."""
    return text.isprintable() if text.isascii() else _compile_printable_regex().fullmatch(text) is not None


def strip_spaces(text: str) -> str:
    """Remove leading and trailing whitespace, like `str.strip`."""
    return text.strip(_decode_space_characters())


def split_at_spaces(text: str) -> list[str]:
    """Split a string on whitespace, like `str.split`."""
    return re.findall(f"[^{_decode_space_characters()}]+", text)


def to_ascii_digits(text: str) -> str:
    """Replace the decimal digits of other scripts with the ASCII digits 0 to 9."""
    return text if text.isascii() else text.translate(_decode_mapping(tables.DIGITS))


def build_digit_regex() -> str:
    """Return a regular expression for a decimal digit of any script."""
    return f"[0-9{''.join(map(chr, _decode_mapping(tables.DIGITS)))}]"


def build_space_regex() -> str:
    """Return a regular expression for a whitespace character."""
    return f"[{_decode_space_characters()}]"


def format_short_repr(value: object, max_length: int) -> str:
    """Return the `repr` of a string, list or dict, truncated with `…` if it exceeds `max_length` characters."""
    beginning = _keep_first_items(value, iter(range(max_length + 1)))
    text = _ESCAPE.sub(_unescape_printable, ascii(beginning)[: (max_length + 1) * _LONGEST_ESCAPE])
    return text if len(text) <= max_length else text[: max_length - 1] + "…"


def _keep_first_items(value: object, allowance: Iterator[int]) -> object:
    """Truncate nested lists and dicts, because formatting millions of items takes seconds.

    Each item that is kept, at any depth, consumes one element of `allowance`.
    """
    if type(value) is list:
        return [_keep_first_items(item, allowance) for item, _ in zip(value, allowance, strict=False)]
    if type(value) is dict:
        return {name: _keep_first_items(value[name], allowance) for name, _ in zip(value, allowance, strict=False)}
    return value


def _unescape_printable(escape: re.Match[str]) -> str:
    if escape.lastindex is None:
        return escape[0]
    character = chr(int(escape[escape.lastindex], 16))
    return character if is_printable(character) else escape[0]


@cache_once()
def _decode_mapping(table: str) -> dict[int, str]:
    mapping = {}
    for run in table.split():
        first, last, step, start, *rest = (int(number, 16) for number in re.split("[-/:+]", run))
        for code in range(first, last + 1, step):
            mapping[code] = "".join(map(chr, (start + code - first, *rest)))
    return mapping


def _decode_ranges(table: str) -> list[tuple[int, int]]:
    return [(int(first, 16), int(last, 16)) for first, last in (item.split("-") for item in table.split())]


def _build_character_class(table: str) -> str:
    return "[" + "".join(rf"\U{first:08x}-\U{last:08x}" for first, last in _decode_ranges(table)) + "]"


@cache_once()
def _decode_space_characters() -> str:
    return "".join(chr(code) for first, last in _decode_ranges(tables.SPACES) for code in range(first, last + 1))


@cache_once()
def _compile_printable_regex() -> re.Pattern[str]:
    return re.compile(_build_character_class(tables.PRINTABLE) + "*+")


@cache_once()
def _compile_final_sigma_regex() -> re.Pattern[str]:
    """Compile the Final_Sigma condition from table 3-17 of the Unicode Standard."""
    cased = _build_character_class(tables.CASED)
    ignorable = _build_character_class(tables.CASE_IGNORABLE)
    return re.compile(f"({cased}{ignorable}*+)Σ(?!{ignorable}*+{cased})")
