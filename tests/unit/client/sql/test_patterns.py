"""LIKE and MATCHES mean what they mean in OrientDB, and never backtrack."""

import re
import sys

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce.errors import CoreDistributionMissing, UnfitValue
from quiesce.sql.expressions.patterns import RegexMatcher
from quiesce.sql.expressions.values import matches_like_pattern
from tests.support.sampling import examples


@settings(max_examples=examples(1_000))
@given(st.text("aAbé%?\n\u2028", min_size=1, max_size=6), st.text("aBÉ%%??\n", min_size=1, max_size=6))
@example("a\nb", "a%")
@example("a\nb", "a?b")
@example("a\nb", "%\n?")
@example("aab", "%ab")
@example("ab", "a%%b%")
@example("aba", "ab")
@example("A.b\\c[d]", "a.B\\%[?]")
def test_like_equals_the_regex_that_orientdb_builds(text: str, pattern: str) -> None:
    """See OQueryHelper.like. The regular expression runs in the engine that follows Java."""
    regex = re.sub(r"[][\\{}()|*+$^.]", r"\\\g<0>", pattern.lower()).replace("%", ".*").replace("?", ".")
    assert matches_like_pattern(text, pattern) == RegexMatcher().matches(text.lower(), regex)


@pytest.mark.timeout(60)
def test_patterns_with_catastrophic_backtracking_finish() -> None:
    text = "b" + "a" * 50_000
    assert not RegexMatcher().matches(text, "b(a*)*b")
    assert not matches_like_pattern(text, "%a" * 2_000 + "%?b")
    assert matches_like_pattern(text, "%a" + "?" * 4_000)


def test_unusable_patterns_are_refused() -> None:
    with pytest.raises(UnfitValue, match="look-ahead"):
        RegexMatcher().matches("a", "(?=a)")
    with pytest.raises(UnfitValue, match="4,097 characters"):
        matches_like_pattern("a", "a" * 4_097)


def test_matches_names_the_missing_distribution(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "quiesce_core.schema.patterns", None)
    with pytest.raises(CoreDistributionMissing, match="quiesce-core"):
        RegexMatcher().matches("a", "a")
    assert matches_like_pattern("a", "?")


def test_regular_expressions_of_a_query_share_a_limit_of_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce.sql.expressions.patterns.PATTERN_STEPS", 1_000_000)
    matcher = RegexMatcher()
    # An equal pattern is compiled once.
    assert all(matcher.matches("a", ".{1,1000}") for _ in range(100))
    with pytest.raises(UnfitValue, match="others in this query"):
        all(matcher.matches("a", f".{{1,{length}}}") for length in range(900, 1_000))
    with pytest.raises(UnfitValue, match="too long to compile"):
        RegexMatcher().matches("a", "(.?){900}(a|b)*a(a|b){50}")
