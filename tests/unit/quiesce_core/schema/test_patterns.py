"""Regular expressions mean what Java makes of them, and take time linear in the text."""

from __future__ import annotations

from pathlib import Path

import pytest

from quiesce.v1 import database_pb2 as db
from quiesce_core.orientdb import ImportOptions, import_database
from quiesce_core.schema.patterns import compile_pattern
from tests.unit.nodes.state.entries import Replica, alter, create, new_class, new_database
from tests.unit.nodes.state.entries import write as written
from tests.unit.quiesce_core.orientdb.export_builder import CLUSTERS, INDEXES, SCHEMA, build_record_json, write_export

# The answers are those of `String.matches` in Java 17.
JAVA = [
    ("[a-z&&[^aeiou]]+", ["xyz"], ["xay"]),
    ("[a-d[x-z]]+", ["ax"], ["m"]),
    ("[]a]+", ["]a"], ["b"]),
    ("[a-]+", ["a-"], ["b"]),
    ("[[:alpha:]]+", [":alph"], ["xyz"]),
    ("[a~~b]+", ["~a"], ["c"]),
    ("\\p{Alpha}+", ["Ab"], ["\xe9"]),
    ("\\p{Punct}+", ["$+<|~"], ["a"]),
    ("\\p{L}+", ["A\xe9\u6f22"], ["1"]),
    ("\\PL+", ["12"], ["a"]),
    ("\\p{IsLatin}+", ["A\xe9"], ["\u0436"]),
    ("\\p{IsAlphabetic}+", ["a\u0436"], ["1"]),
    ("\\p{sc=Greek}", ["\u03b1"], ["a"]),
    ("\\w+", ["a_1"], ["\xe9"]),
    ("\\d+", ["12"], ["\u0663"]),
    ("\\s*", [" \t\x0b"], ["\xa0"]),
    ("\\h", ["\xa0"], ["\n"]),
    (".+", ["a b", "a\x0bb"], ["a\nb", "a\u2028b", "a\x85b"]),
    ("(?s).+", ["a\nb"], [""]),
    ("a$", ["a"], ["a\n"]),
    ("a\\Z", ["a"], ["a\n"]),
    ("^a|b$", ["a", "b"], ["ab"]),
    ("x|xy", ["x", "xy"], ["xyz"]),
    ("a|", ["a", ""], ["b"]),
    ("(?i)stra\xdfe[k-s]", ["STRA\xdfEK", "stra\xdfes"], ["STRASSEK", "stra\xdfe\u212a"]),
    ("(?iu)\xe4k", ["\xc4K", "\xe4\u212a"], ["a"]),
    ("(?i)[^a-c]", ["D"], ["B"]),
    ("a(?i)b|c", ["aB", "C"], ["Ab"]),
    ("(a|(?i)b)c", ["Bc"], ["bC"]),
    (".*\\bfoo\\b.*", ["a foo.", "foo"], ["afoo", "\xe9foo"]),
    ("\\Qa.*\\E+", ["a.***"], ["ab"]),
    ("\\x41\\u0042\\x{1F600}\\uD83D\\uDE00\\0101\\cA", ["AB\U0001f600\U0001f600A\x01"], []),
    ("a{2,3}?", ["aa", "aaa"], ["a", "aaaa"]),
    ("}]", ["}]"], []),
    ("(?<n>a)(?:b)", ["ab"], ["a"]),
    (
        "(?:a?){26}b|a{26}",
        ["aaaaaaaaaaaaaaaaaaaaaaaaaa", "aaaaaaaaaaaaaaaaaaaaaaaaab"],
        ["aaaaaaaaaaaaaaaaaaaaaaaaaaa"],
    ),
    ("([01]?\\d\\d?|2[0-4]\\d|25[0-5])(\\.([01]?\\d\\d?|2[0-4]\\d|25[0-5])){3}", ["10.0.255.1"], ["10.0.256.1"]),
]


@pytest.mark.parametrize(("pattern", "matches", "others"), JAVA, ids=[pattern for pattern, _, _ in JAVA])
def test_patterns_match_java_semantics(pattern: str, matches: list[str], others: list[str]) -> None:
    found = compile_pattern(pattern)
    assert [text for text in matches + others if found.matches(text)] == matches


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [
        ("(?=a)a", "look-ahead"),
        ("(?<!a)a", "look-behind"),
        (r"(a)\1", "back references"),
        (r"(?<n>a)\k<n>", "back references"),
        ("a*+", "possessive"),
        ("(?>a)", "atomic"),
        ("(?m)^a$", "flag `m`"),
        (r"a$\n?", "may follow"),
        (r"(a\Z)+", "cannot be repeated"),
        ("[^a[b]]", "negated class"),
        ("[a-z&&[b]c]", "after `&&`"),
        (r"\p{InGreek}", "property `InGreek`"),
        (r"(?i)\p{Lu}", "without case"),
        (r"\y", r"`\\y`"),
        ("a**", "nothing that"),
        ("a{,3}", "number of repetitions"),
        ("a{3,2}", "greater number first"),
        ("[b-a]", "wrong way round"),
        ("(a", "not closed"),
        ("a)", "closes no group"),
        ("[a", "not closed"),
        ("a\\", "single"),
        ("a" * 5_000, "longer than 4096"),
        ("(" * 101 + ")" * 101, "nested more than 100"),
        ("(?:a|b)*a(?:a|b){50}", "too large"),
        ("((a{999}){999}){999}", "too large"),
        ("a{4294967295}", "too large"),
    ],
)
def test_unsupported_pattern_is_refused_with_reason(pattern: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        compile_pattern(pattern)


def test_lone_surrogate_counts_as_character() -> None:
    assert compile_pattern("a.+").matches("a\ud800")


@pytest.mark.timeout(60)
def test_catastrophic_backtracking_pattern_is_fast(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database())
    declared = db.PropertyDefinition(name="p", type="STRING", regexp="(?:a?){26}b|a{26}")
    replica.apply_ok(alter(new_class("A", properties=[declared])))
    replica.apply_ok(written(*[create("A", p="a" * 26)] * 1_000))
    assert replica.apply_refused(written(create("A", p="a" * 27)))[0] == "CONSTRAINT_VIOLATED"


async def test_an_import_reports_patterns_that_are_kept_and_not_enforced(tmp_path: Path) -> None:
    schema = SCHEMA.replace('"name":"code",', '"name":"code","regexp":"(?=.*[0-9]).*",')
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="a"), sections=(CLUSTERS, schema, INDEXES))
    report = await import_database(None, path, "x", ImportOptions(dry_run=True))
    [note] = [note for note in report.notes if "regexp" in note]
    assert "A.code is kept" in note
    assert "not enforced: look-ahead is not supported" in note
