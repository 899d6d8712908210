"""Text is read and compared as Python 3.11 does, because that behaviour is part of the format (decision 0088)."""

import datetime as dt
import itertools
import sys
from collections.abc import Iterator
from decimal import Decimal

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce import unicode
from quiesce.indexing import InvalidKeyValue, KeyField, encode_value
from quiesce.v1.databases_pb2 import ClassDefinition
from quiesce_core.schema import constraints
from tests.support.pythons import Evaluate, start_evaluator
from tests.support.sampling import examples

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def python_3_11() -> Iterator[Evaluate]:
    """The reference for the format: this Python has Unicode 14.0, and the first clusters used its parsers."""
    with start_evaluator("3.11") as evaluate:
        yield evaluate


@pytest.mark.long
def test_every_character_is_treated_as_in_python_3_11(python_3_11):
    characters = "".join(map(chr, range(sys.maxunicode + 1)))
    without_sigma = characters.replace("Σ", "")
    assert unicode.fold_case(characters) == python_3_11("text.casefold()", characters)
    assert unicode.to_upper_case(characters) == python_3_11("text.upper()", characters)
    assert unicode.to_lower_case(without_sigma) == python_3_11("text.lower()", without_sigma)
    assert unicode.split_at_spaces(characters) == python_3_11("text.split()", characters)
    replace_digits = r"re.sub(r'\d', lambda digit: str(int(digit[0])), text)"
    assert unicode.to_ascii_digits(characters) == python_3_11(replace_digits, characters)
    printable = set(python_3_11("''.join(filter(str.isprintable, text))", characters))
    assert unicode.is_printable("".join(printable))
    edges = [pair for pair in itertools.pairwise(characters) if (pair[0] in printable) != (pair[1] in printable)]
    assert all(unicode.is_printable(character) == (character in printable) for pair in edges for character in pair)


@given(text=st.text("ΣΣaΑ1 .'\u0301ʰİ"))
def test_sigma_at_the_end_of_a_word(python_3_11, text):
    assert unicode.to_lower_case(text) == python_3_11("text.lower()", text)


@given(
    value=st.recursive(st.text() | st.text("\\xu0a7'\"é\xa0\U0001fae8\U0001f600"), st.lists), length=st.integers(2, 60)
)
@settings(max_examples=examples(200))
def test_short_repr(python_3_11, value, length):
    text = python_3_11("repr(text)", value)
    assert unicode.format_short_repr(value, length) == (text if len(text) <= length else text[: length - 1] + "…")


def read_bound(type_name: str, text: str) -> Decimal | None:
    definition = ClassDefinition(name="A", properties=[{"name": "a", "type": type_name, "min": text}])
    [constraint] = constraints.compile_constraints([definition])
    return constraint.min


def numbers(*usual: str) -> st.SearchStrategy[str]:
    return st.sampled_from(usual) | st.sampled_from(usual) | st.text("01236 ٣\U00011f53", max_size=2)


DATES = st.tuples(
    st.sampled_from(["2026-", "2024-", "0000-", "٢٠٢٦-", "26-"]), numbers("2", "02", "12"), st.just("-"),
    numbers("1", " 1", "29", "1٣", "31"), st.sampled_from([" ", "\u2003\t", "T"]), numbers("0", "23", "24", "٣"),
    st.just(":"), numbers("5", "59"), st.just(":"), numbers("0", "59", "60", "61"), st.just(":"),
    numbers("5", "999", "123456", "1234567"),
).flatmap(lambda parts: st.sampled_from([4, 10, 11, 12]).map(lambda count: "".join(parts[:count])))  # fmt: skip


@given(text=DATES)
@example(text="2026-12-31 23:59:59:5")
def test_dates_are_read_as_by_python_3_11(python_3_11, text):
    expected = None
    for form in ("%Y-%m-%d %H:%M:%S:%f", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"):
        if moment := python_3_11(f"datetime.datetime.strptime(text, {form!r})", text):
            expected = round(moment.replace(tzinfo=dt.UTC).timestamp() * 1000)
    assert read_bound("DATETIME", text) == expected


@given(text=st.text("1٣\U00011f53._e- \u2003\x1c", max_size=5))
def test_bounds_are_read_as_by_python_3_11(python_3_11, text):
    assert read_bound("DECIMAL", text) == python_3_11("decimal.Decimal(text)", text)


def test_base64_is_read_as_by_python_3_11(python_3_11):
    texts = ["".join(text) for length in range(10) for text in itertools.product("B=", repeat=length)]
    for text in (*texts, "BBBB\n", "BB B", "BBBé", "+/+/"):
        decoded = python_3_11("base64.b64decode(text, validate=True)", text)
        if decoded is None:
            with pytest.raises(InvalidKeyValue):
                encode_value(KeyField("BINARY"), text)
        else:
            expected = b"\x02" + decoded.replace(b"\x00", b"\x00\xff") + b"\x00\x00"
            assert encode_value(KeyField("BINARY"), text) == expected
