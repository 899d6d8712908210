"""The shipped tables of the SQL parser."""

import json
from collections.abc import Iterator

import lark
import pytest

from quiesce.sql.parsing import tables


@pytest.fixture(autouse=True)
def no_cached_parser() -> Iterator[None]:
    tables.get_parser.cache_clear()
    yield
    tables.get_parser.cache_clear()


def list_transitions(parser: lark.Lark) -> list[tuple[int, str, object]]:
    """Number the states in the order of a search from the start, because lark's own numbers differ in each run."""
    automaton = parser.parse_interactive("").parser_state.parse_conf
    states = [automaton.start_state]
    transitions = []
    for number, state in enumerate(states):
        for symbol, (_, target) in sorted(automaton.states[state].items()):
            is_shift = isinstance(target, int)
            if is_shift and target not in states:
                states.append(target)
            transitions.append((number, symbol, states.index(target) if is_shift else target))
    return transitions


@pytest.mark.extended
def test_shipped_tables_are_those_of_the_grammar() -> None:
    loaded = tables.load_parser()
    built = tables.build_parser()
    assert loaded is not None, "run: make generate"
    assert list_transitions(loaded) == list_transitions(built)
    for loaded_rule, built_rule in zip(loaded.rules, built.rules, strict=True):
        assert json.dumps(loaded_rule.serialize()) == json.dumps(built_rule.serialize())
    assert {*map(repr, loaded.terminals)} == {*map(repr, built.terminals)}


def test_first_statement_does_not_compute_the_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(tables, "build_parser")
    assert tables.get_parser().parse("SELECT FROM City")


@pytest.mark.extended
def test_other_version_of_lark_computes_its_own_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lark, "__version__", "99.0")
    assert tables.load_parser() is None
    assert tables.get_parser().parse("SELECT FROM City")
