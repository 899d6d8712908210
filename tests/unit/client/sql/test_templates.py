"""Statements that differ only in their literals share a template, which must not change what they mean."""

from itertools import product
from unittest import mock

import pytest

from quiesce.errors import QuiesceError
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.parsing.tables import get_parser

LITERALS = [
    "0", "7", "010", "09", "2147483648", "5L", "1.5", "1.50f", "1e-5", "-3", "#6:1", "#-1:-1", "''", "'a'", '"a"',
    r"'it\'s'", r"'\q'", "'*/'", "'--'", "'`'", "'1' OR '2'", "'", "'a\nb'", "'?'", "?", "x1", "1x", "٣",
]  # fmt: skip


def parse_or_fail(text: str) -> object:
    try:
        return parse_statement(text, parameters=Parameters([5] * text.count("?")))
    except QuiesceError as error:
        return type(error), str(error)


@pytest.mark.extended
@pytest.mark.parametrize(
    "pattern",
    [
        "SELECT FROM P WHERE a = @ AND b IN [@]",
        "SELECT @, {@: 1} FROM P",
        "SELECT FROM P SKIP @ LIMIT @",
        "SELECT FROM [@] WHERE a = @",
        "SELECT a[@-@] FROM P",
        "SELECT FROM P /* @ */ WHERE a = @",
        "SELECT FROM P -- don't @\nWHERE a = @",
        "SELECT `a @` FROM cluster:@",
        "ALTER PROPERTY P.a MIN @@",
    ],
)
def test_cached_template_gives_the_same_tree_as_a_statement_that_is_too_long_to_cache(pattern: str) -> None:
    before, between, after = pattern.split("@")
    for first, second in product(LITERALS, ["7", "'b'", "?"]):
        for text in (f"{before}{first}{between}{second}{after}", f"{before}{second}{between}{first}{after}"):
            # The padding is on its own line, so that the positions in error messages stay the same.
            expected = parse_or_fail(" " * 3_000 + "\n" + text)
            assert parse_or_fail("\n" + text) == expected, text


def test_statements_that_differ_only_in_literals_are_parsed_once() -> None:
    parser = get_parser()
    with mock.patch.object(parser, "parse", side_effect=parser.parse) as parse:
        for number in range(10):
            parse_statement(f"SELECT FROM Once WHERE a IN [{number}, {number}.5, 'n{number}', #6:{number}] LIMIT 9")
    assert parse.call_count == 1
