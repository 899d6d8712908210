"""Converts parse trees to syntax trees, and caches the work for statements that differ only in their values.

A *template* is a function that builds the syntax tree of a statement from its parameters and literals. The parts of
the tree that contain neither are built only once. `WHERE id = 1` and `WHERE id = 2` share a template, so a program
that writes values into its statements is parsed as rarely as one that uses parameters.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from lark import ParseTree, Token
from lark.exceptions import UnexpectedInput

from quiesce.caching import cache_once
from quiesce.errors import QuiesceError
from quiesce.sql.parsing.clause_error import ClauseError
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.syntax_builder import SyntaxBuilder
from quiesce.sql.parsing.tables import get_parser

_CACHED_TEMPLATES = 256
# Longer statements usually contain inline data, so they are unlikely to be repeated.
_MAX_CACHED_CHARACTERS = 2_000
# All later stages walk the tree recursively, and must stay below Python's recursion limit.
_MAX_SYNTAX_DEPTH = 150
_PARAMETER_RULES = ("named_parameter", "next_parameter")
# Finds the common forms of literals. It may be wrong, for example in a comment, so the parser confirms each match.
_LITERAL = re.compile(
    r"""(?=['"#0-9])"""  # Only makes the search faster.
    r"""((?<!\\)(?:'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")|#[0-9]+:[0-9]+|(?<![\w$.])[0-9]++(?:\.[0-9]++)?(?![\w.]))""",
    re.DOTALL,
)
# For each terminal of the grammar, the literal that stands for all others while a template is parsed.
_SAMPLES = {"STRING": "''", "RID": "#0:0", "DECIMAL": "0.0", "INTEGER": "0"}


@dataclass(frozen=True, slots=True)
class _Template:
    """A syntax node that depends on parameters or literals, and so must be built for each statement."""

    build: Callable[[SyntaxBuilder, Sequence[Token]], Any]


def build_syntax_tree(text: str, parameters: Parameters) -> Any:
    """Return the syntax tree of one statement.

    Raises:
        lark.exceptions.UnexpectedInput: the text does not match the grammar.
        ClauseError, QuiesceError: a parameter, literal or clause is invalid.
    """
    literals: list[Token] = []
    if len(text) > _MAX_CACHED_CHARACTERS:
        root = _parse_template((text,), ())
    else:
        pieces = _LITERAL.split(text)
        literals = [Token(_get_terminal(literal), literal) for literal in pieces[1::2]]
        terminals = tuple([literal.type for literal in literals])
        root = _find_shared_template(tuple(pieces[::2]), terminals) or _get_exact_template(text)
    return root.build(SyntaxBuilder(parameters), literals) if type(root) is _Template else root


def _get_terminal(literal: str) -> str:
    if literal[0] in "'\"":
        return "STRING"
    if literal[0] == "#":
        return "RID"
    return "DECIMAL" if "." in literal else "INTEGER"


@cache_once(_CACHED_TEMPLATES)
def _find_shared_template(fragments: tuple[str, ...], terminals: tuple[str, ...]) -> Any:
    """Return the template for all statements with these fragments between their literals, or None if there is none."""
    try:
        return _parse_template(fragments, terminals)
    except UnexpectedInput, ClauseError, QuiesceError:
        # The caller parses the real text, so that an error quotes its literals and positions.
        return None


@cache_once(_CACHED_TEMPLATES)
def _get_exact_template(text: str) -> Any:
    return _parse_template((text,), ())


def _parse_template(fragments: Sequence[str], terminals: Sequence[str]) -> Any:
    """Parse the fragments with a sample literal between each two, and return a template or a finished syntax tree.

    Return None if the parser does not read each sample as one token of its own, as in `cluster:0`.
    """
    text = fragments[0]
    # The number of each literal, by the position, terminal and text of its sample.
    unseen_samples: dict[tuple[int | None, str, str], int] = {}
    for number, terminal in enumerate(terminals):
        unseen_samples[len(text), terminal, _SAMPLES[terminal]] = number
        text += _SAMPLES[terminal] + fragments[number + 1]
    constant_builder = SyntaxBuilder(Parameters())

    def convert_node(node: ParseTree | Token, depth: int) -> Any:
        # The grammar wraps every expression in an OR and an AND node. Skip them if they have only one operand.
        while not isinstance(node, Token) and len(node.children) == 1 and node.data in ("or_", "and_"):
            node = node.children[0]
        if isinstance(node, Token):
            number = unseen_samples.pop((node.start_pos, node.type, node.value), None)
            return node if number is None else _Template(lambda _, literals: literals[number])
        if depth > _MAX_SYNTAX_DEPTH:
            raise ClauseError(found="an expression", expected="one that is nested less deeply")
        children = [convert_node(child, depth + 1) for child in node.children]
        if node.data in _PARAMETER_RULES or _Template in map(type, children):
            return _defer_rule(str(node.data), children)
        return getattr(constant_builder, node.data)(*children)

    root = convert_node(get_parser().parse(text), 0)
    return None if unseen_samples else root


def _defer_rule(rule: str, children: Sequence[Any]) -> _Template:
    """Return a template that builds the children from left to right, which is the order of `?`, and then the node."""
    templates = [(position, child.build) for position, child in enumerate(children) if type(child) is _Template]

    def build_node(builder: SyntaxBuilder, literals: Sequence[Token]) -> Any:
        arguments = list(children)
        for position, build_child in templates:
            arguments[position] = build_child(builder, literals)
        return getattr(builder, rule)(*arguments)

    return _Template(build_node)
