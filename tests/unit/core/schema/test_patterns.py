"""Regular expressions follow Java's semantics, and match in linear time."""

import json
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.errors import InvalidSchemaChange
from quiesce.limits import PATTERN_STEPS
from quiesce.v1 import databases_pb2 as db
from quiesce_core.orientdb import ImportOptions, import_database
from quiesce_core.schema.patterns import build_pattern, check_pattern_steps, compile_pattern, list_new_patterns
from quiesce_core.server.shares import AdmissionController
from quiesce_node.api.databases import DatabasesService
from tests.support.core.export_builder import CLUSTERS, INDEXES, SCHEMA, build_record_json, write_export
from tests.support.core.patterns import COSTLY_PATTERNS, JAVA_MATCHES
from tests.support.nodes.entries import Replica, alter, create, new_class, new_database
from tests.support.nodes.entries import write as written

ABOVE_THE_LIMIT = "[" + r"\pL" * 1_350 + "]{1,3}|(1?){250}2(3*){700}"


@pytest.mark.parametrize(
    ("pattern", "matches", "others"), JAVA_MATCHES, ids=[pattern for pattern, _, _ in JAVA_MATCHES]
)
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
        (r"(?i)\p{Lu}", "case-insensitive"),
        (r"\y", r"`\\y`"),
        ("a**", "nothing to repeat"),
        ("a{,3}", "number of repetitions"),
        ("a{3,2}", "exceeds its maximum"),
        ("[b-a]", "out of order"),
        ("(a", "not closed"),
        ("a)", "unmatched"),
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


def test_unicode_case_of_a_range_is_that_of_its_characters() -> None:
    pattern = compile_pattern("(?iu)[j-k\u03a0-\u03a3\u2160-\u2161\U0001e921-\U0010ffff]")
    assert all(map(pattern.matches, "JK\u212a\u03c0\u03d6\u03c2\u2171\U0001e900\U0001e943"))
    assert not any(map(pattern.matches, "iL\u03c4\u2172"))


def declare(*regexps: str, name: str = "A") -> db.SchemaChange:
    properties = [db.PropertyDefinition(name=f"p{n}", type="STRING", regexp=text) for n, text in enumerate(regexps)]
    return new_class(name, properties=properties)


def test_steps_of_each_stage_are_counted_and_never_change() -> None:
    """Replicas of different versions must refuse the same patterns. Other numbers need a new cluster level."""
    thousands = [build_pattern(pattern, 64 << 10, PATTERN_STEPS)[1] // 1_000 for pattern in COSTLY_PATTERNS.values()]
    assert thousands == [3_301, 4_387, 45_489, 31_748, 8_554, 9_627, 55_668, 12_078, 924, 872, 1_279, 10_442, 30_803]


def test_a_thousand_ordinary_patterns_fit_the_limit() -> None:
    check_pattern_steps("d", (rf"[A-Z]{{2}}-{number}-\d{{4}}" for number in range(1_000)))
    check_pattern_steps("d", [pattern for pattern, _, _ in JAVA_MATCHES] + ["(?=a)", "(a|b)*a(a|b){50}"] * 99)
    # The longer ones are too large. An import keeps them.
    check_pattern_steps("d", (f".{{1,{length}}}" for length in range(100, 4_000, 100)))


def test_patterns_are_found_in_every_kind_of_change() -> None:
    def list_variants(descriptor: Any) -> list[dict[str, Any]]:
        if descriptor is db.PropertyDefinition.DESCRIPTOR:
            return [{"regexp": "a"}]
        return [
            {field.name: [value] if field.is_repeated else value}
            for field in descriptor.fields
            # An expectation is only compared.
            if field.message_type is not None and field.name != "expected"
            for value in list_variants(field.message_type)
        ]

    changes = [db.SchemaChange(**fields) for fields in list_variants(db.SchemaChange.DESCRIPTOR)]
    # An altered class keeps its properties.
    assert [change.WhichOneof("change") for change in changes if not list_new_patterns([change])] == ["alter_class"]


def test_patterns_of_a_database_share_the_limit(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database())
    # An old snapshot may have such a class.
    with mock.patch("quiesce_node.state.databases.check_pattern_steps"):
        replica.apply_ok(alter(declare(ABOVE_THE_LIMIT, name="Old")))
    replica.reopen()
    replica.apply_ok(written(create("Old", p0="aaa")))
    assert replica.apply_refused(written(create("Old", p0="aaaa")))[0] == "CONSTRAINT_VIOLATED"
    replica.apply_ok(alter(new_class("WithoutPatterns")))
    assert replica.apply_refused(alter(declare("a")))[0] == "INVALID_SCHEMA_CHANGE"
    replica.apply_ok(alter(db.SchemaChange(drop_class="Old"), declare(COSTLY_PATTERNS["intersections"])))
    more = declare(COSTLY_PATTERNS["intersections"] + "?", name="B")
    check_pattern_steps("d", list_new_patterns([more]))
    assert replica.apply_refused(alter(more))[0] == "INVALID_SCHEMA_CHANGE"


async def test_costly_patterns_do_not_reach_the_log() -> None:
    node = mock.Mock(create_pool=AdmissionController("").create_pool, **{"admit_change.return_value": 10.0})
    request = db.AlterSchemaRequest(database="d", changes=[declare(ABOVE_THE_LIMIT)])
    with pytest.raises(InvalidSchemaChange, match="steps to compile"):
        await DatabasesService(node, node, node, node).AlterSchema(request, node)
    node.propose.assert_not_called()


async def test_import_refuses_costly_patterns(tmp_path: Path) -> None:
    schema = SCHEMA.replace('"name":"code",', '"name":"code","regexp":' + json.dumps(ABOVE_THE_LIMIT) + ",")
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="a"), sections=(CLUSTERS, schema, INDEXES))
    with pytest.raises(InvalidSchemaChange, match="steps to compile"):
        await import_database(None, path, "x", ImportOptions(dry_run=True))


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


async def test_an_import_reports_patterns_that_are_kept_and_unsupported(tmp_path: Path) -> None:
    schema = SCHEMA.replace('"name":"code",', '"name":"code","regexp":"(?=.*[0-9]).*",')
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="a"), sections=(CLUSTERS, schema, INDEXES))
    report = await import_database(None, path, "x", ImportOptions(dry_run=True))
    [note] = [note for note in report.notes if "regexp" in note]
    assert "A.code is preserved" in note
    assert "refused until you replace it: look-ahead is not supported" in note
