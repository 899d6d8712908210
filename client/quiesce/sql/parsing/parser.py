"""Parses the text of a statement into its syntax tree, and splits scripts into statements."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

from lark import ParseTree, Token
from lark.exceptions import UnexpectedCharacters, UnexpectedEOF, UnexpectedInput, UnexpectedToken

from quiesce.errors import InvalidStatement, QuiesceError, StatementNotSupported
from quiesce.sql.parsing.console_statements import ConsoleStatement
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.syntax_builder import SyntaxBuilder, build_syntax_tree
from quiesce.sql.parsing.tables import get_parser
from quiesce.sql.schema_statements import SchemaStatement
from quiesce.sql.syntax import ControlStatement, Explain, RecordStatement, Select

Statement: TypeAlias = Select | Explain | RecordStatement | ControlStatement | SchemaStatement | ConsoleStatement

# Maximum length of a statement. A longer text is most likely data that was pasted by mistake.
MAX_STATEMENT_CHARACTERS = 1 << 20
# Longer texts contain their data, so they do not repeat.
_MAX_CACHED_CHARACTERS = 2_000

# Statements of OrientDB that Quiesce does not support, by their first words, with the alternative.
_UNSUPPORTED_STATEMENTS = {
    "MATCH": "SELECT with out(), in() and both() goes along edges",
    "FIND": "SELECT FROM [#1:2, #1:3] reads records by their ids",
    "PROFILE": "EXPLAIN shows how a query is answered",
    "MOVE VERTEX": "",
    "CREATE FUNCTION": "",
    "CREATE SEQUENCE": "",
    "CREATE LINK": "",
    "CREATE USER": "the shell's `quiesce users` manages users",
    "CREATE ROLE": "the shell's `quiesce users` manages users",
    "DROP USER": "the shell's `quiesce users` manages users",
    "GRANT": "the shell's `quiesce users` manages users",
    "REVOKE": "the shell's `quiesce users` manages users",
    "REBUILD INDEX": "indexes are always up to date",
    "OPTIMIZE": "",
    "REPAIR": "CHECK DATABASE examines the records; for a node, see the shell's `quiesce nodes check --help`",
    "COMPARE": "quiesce_core.orientdb.compare_exports compares two exports",
    "FREEZE": "a backup needs no freeze here",
    "RELEASE": "a backup needs no freeze here",
    "HA": "the shell's `quiesce nodes` shows the nodes",
    "IF": "",
    "FOREACH": "",
    "WHILE": "",
    "JS": "",
    "CONFIG": "",
    "ALTER DATABASE": "",
    "LOAD SCRIPT": "give the file of the script to `quiesce console`",
    "LIVE": "",
}
# Unsupported clauses, which can occur anywhere in a statement.
_UNSUPPORTED_CLAUSES = frozenset(
    ("FETCHPLAN", "TIMEOUT", "LOCK", "PARALLEL", "NOCACHE", "RETRY", "PUT", "ADD", "ENGINE", "BATCH", "WHILE",
     "MAXDEPTH", "STRATEGY", "COLLATE", "RUNTIME", "BLOB", "CLUSTERS", "EDGE",)
)  # fmt: skip
_TOKEN_DESCRIPTIONS = {
    "NAME": "a name",
    "QUOTED": "",
    "RID": "a record id",
    "INTEGER": "a number",
    "DECIMAL": "",
    "STRING": "a text in quotes",
    "PARAMETER": "",
    "VARIABLE": "a variable",
    "QMARK": "",
    "ATTRIBUTE": "@rid, @class or @version",
    "REST": "the rest of the command",
    "CLASS_REF": "",
    "CLUSTER_REF": "cluster:NAME",
    "INDEX_REF": "index:NAME",
    "METADATA_REF": "",
    "COMPARATOR": "a comparison",
    "WORD_COMPARATOR": "LIKE, CONTAINS or the like",
    "SIGN": "+ or -",
    "CONCAT": "",
    "SLASH": "/",
    "PERCENT": "",
    "STAR": "*",
    "LISTED": "DATABASES, CLASSES, CLUSTERS or INDEXES",
    "ASCENDING": "ASC",
    "DESCENDING": "DESC",
    "BY_KEY": "KEY",
    "BY_VALUE": "VALUE",
    "ASSIGN": "",
    "$END": "the end",
}
_PUNCTUATION = {"LPAR": "(", "RPAR": ")", "LSQB": "[", "RSQB": "]", "LBRACE": "{", "RBRACE": "}", "COMMA": ",",
    "DOT": ".",
          "EQUAL": "=", "COLON": ":"}  # fmt: skip
# The placeholders of psycopg and other DB-API drivers.
_FORMAT_PLACEHOLDER = re.compile(r"%(\([A-Za-z0-9_]+\))?s")
_WORD = re.compile(r"\w+|\S")
_COMMENT = re.compile(r"\s+|/\*.*?\*/|--[^\n]*", re.DOTALL)


@lru_cache(maxsize=256)
def _parse_with_cache(text: str) -> ParseTree:
    """Parse a statement. Programs repeat the same few texts with other parameters, so the results are kept."""
    return get_parser().parse(text)


def parse_statement(text: str, *, line: int = 1, column: int = 1, parameters: Parameters | None = None) -> Statement:
    """Return the syntax tree of one statement. The text must not include the final semicolon.

    Args:
        text: the statement.
        line: line in the script at which the statement begins, from 1. Errors report positions in the script.
        column: column in that line, from 1.
        parameters: the values for the parameters in the statement.

    Raises:
        WrongParameters: a parameter has no value, or a value has no parameter.
        InvalidStatement: the syntax is invalid. The error names the position and what is expected there.
        StatementNotSupported: the statement is valid in OrientDB, but Quiesce does not support it.
    """
    parameters = parameters or Parameters()
    statement = _parse_with_parameters(text, line, column, parameters)
    parameters.check_all_used()
    return statement


def parse_script(script: str, parameters: Parameters | None = None) -> list[Statement]:
    """Return the statements of a script. They share the parameters. The errors are those of `parse_statement`."""
    parameters = parameters or Parameters()
    statements = [
        _parse_with_parameters(piece.text, piece.line, piece.column, parameters) for piece in split_script(script)
    ]
    parameters.check_all_used()
    return statements


def is_script(text: str) -> bool:
    """Return whether a text begins with BEGIN or LET.

    Other texts are one statement. So a value that a program has pasted into such a text cannot add a statement.
    """
    first_token = next(
        (token[0] for token in _SCRIPT_TOKEN.finditer(text) if not token["comment"] and token[0].strip()), ""
    )
    return _extract_first_word(first_token).upper() in ("BEGIN", "LET")


def _parse_with_parameters(text: str, line: int, column: int, parameters: Parameters) -> Statement:
    if len(text) > MAX_STATEMENT_CHARACTERS:
        raise InvalidStatement(
            line=1, column=1, found=f"{len(text)} characters", expected=f"{MAX_STATEMENT_CHARACTERS} at most"
        )
    try:
        tree = _parse_with_cache(text) if len(text) <= _MAX_CACHED_CHARACTERS else get_parser().parse(text)
        statement: Statement = build_syntax_tree(tree, SyntaxBuilder(parameters))
    except UnexpectedInput as error:
        raise _translate_syntax_error(error, text, line, column) from None
    return statement


def is_incomplete_statement(text: str) -> bool:
    """Return whether the text is the beginning of a statement: it has no error, but it ends too early."""
    try:
        get_parser().parse(text)
    except UnexpectedInput as error:
        if isinstance(error, UnexpectedToken) and error.token.type == "$END":
            return bool(_COMMENT.sub("", text))
        # An unclosed text, name or comment.
        rest = text[error.pos_in_stream or 0 :]
        return rest[:1] in ("'", '"', "`") or rest[:2] == "/*"
    return False


def _translate_syntax_error(error: UnexpectedInput, text: str, first_line: int, first_column: int) -> QuiesceError:
    unsupported = _detect_unsupported_statement(text)
    if unsupported is not None:
        return unsupported
    if isinstance(error, UnexpectedToken):
        token: Token = error.token
        # The token can be the whole rest of the line. Report only its first word.
        unexpected = "the end" if token.type == "$END" else _extract_first_word(str(token))
        allowed = error.accepts or error.expected
        line, column = (error.line, error.column) if token.type != "$END" else _find_end_position(text)
    elif isinstance(error, UnexpectedCharacters):
        unexpected = text[error.pos_in_stream or 0 :][:1]
        allowed = error.allowed or set()
        line = error.line
        column = error.column
    else:
        unexpected = "the end"
        allowed = set(error.expected) if isinstance(error, UnexpectedEOF) else set()
        line, column = _find_end_position(text)
    if unexpected.upper() in _UNSUPPORTED_CLAUSES:
        return StatementNotSupported(what=unexpected.upper(), instead="")
    expected = _format_expected_tokens(allowed)
    if placeholder := _FORMAT_PLACEHOLDER.match(text, error.pos_in_stream or 0):
        unexpected = placeholder[0]
        expected = "`?` or `:name` as the placeholder of a parameter"
    if line == 1:
        column += first_column - 1
    line += first_line - 1
    return InvalidStatement(line=line, column=column, found=unexpected, expected=expected)


def _detect_unsupported_statement(text: str) -> StatementNotSupported | None:
    words = _COMMENT.sub(" ", text).upper().split()[:2]
    for name in (" ".join(words), words[0] if words else ""):
        if name in _UNSUPPORTED_STATEMENTS:
            alternative = _UNSUPPORTED_STATEMENTS[name]
            return StatementNotSupported(what=name, instead=f": {alternative}" if alternative else "")
    return None


def _extract_first_word(text: str) -> str:
    match = _WORD.search(text)
    return match[0] if match else text


def _find_end_position(text: str) -> tuple[int, int]:
    lines = text.split("\n")
    return len(lines), len(lines[-1]) + 1


def _format_expected_tokens(allowed: set[str]) -> str:
    """Return the allowed tokens in words. Keywords come last."""
    descriptions = [
        description
        for name, description in (_TOKEN_DESCRIPTIONS | _PUNCTUATION).items()
        if name in allowed and description
    ]
    keywords = sorted(
        name
        for name in allowed
        if name not in _TOKEN_DESCRIPTIONS and name not in _PUNCTUATION and not name.startswith("_")
    )
    choices = [*descriptions, *keywords]
    if not choices:
        return "something else"
    return choices[0] if len(choices) == 1 else f"{', '.join(choices[:-1])} or {choices[-1]}"


# First words of statements. A line that begins with one of them can end the statement above it.
STATEMENT_KEYWORDS = frozenset(
    ("ALTER", "BACKUP", "BROWSE", "CHECK", "CLASSES", "CLUSTERS", "CONNECT", "CREATE", "DATABASES", "DELETE",
     "DISCONNECT", "DISPLAY", "DROP", "EXIT", "EXPLAIN", "EXPORT", "GET", "HELP", "IMPORT", "INDEXES", "INFO", "INSERT",
     "LIST", "LOAD", "QUIT", "RESTORE", "SELECT", "TRAVERSE", "MATCH", "TRUNCATE", "UPDATE", "USE",
     "BEGIN", "COMMIT", "ROLLBACK", "LET", "RETURN")
)  # fmt: skip
_QUOTED = r"'(?:[^'\\]|\\.)*'?|\"(?:[^\"\\]|\\.)*\"?|`[^`]*`?"
_SCRIPT_TOKEN = re.compile(
    rf"(?P<quoted>{_QUOTED})|(?P<comment>/\*.*?(?:\*/|\Z)|--[^\n]*|(?:(?<=\n)|\A)[ \t]*(?:#(?!-?\d+:)|//)[^\n]*)"
    r"|(?P<end>;)|(?P<line>\n)|(?P<text>[^'\"`/;\n#-]+|.)",
    re.DOTALL,
)
# OrientDB separates hosts with semicolons: `CONNECT remote:one;two/shop`.
_HOST = re.compile(r"\s*(?:CONNECT|CREATE\s+DATABASE|DROP\s+DATABASE)\s+remote:[^\s/]+", re.IGNORECASE)
_HOSTS = re.compile(r"[^\s/;]+(?:;[^\s/;]+)*/")
_FIRST_WORD = re.compile(r"\s*([A-Za-z]+)")
# OrientDB's clause of INSERT, UPDATE and DELETE. It belongs to the line above.
_RETURN_CLAUSE = re.compile(r"\s*RETURN\s+(?:BEFORE\b|AFTER\b|COUNT\b|@)", re.IGNORECASE)
_LET_CLAUSE = re.compile(r"\s*LET\s+\$", re.IGNORECASE)
# Number of characters after a line end that are searched for the first word of the next statement.
_LOOKAHEAD_CHARACTERS = 1_000


@dataclass(frozen=True, slots=True)
class ScriptStatement:
    """A statement of a script, with the line and column of its beginning, from 1."""

    text: str
    line: int = 1
    column: int = 1


def split_script(script: str) -> Iterator[ScriptStatement]:
    """Yield the statements of a script.

    A semicolon ends a statement. As in OrientDB's console, the end of a line also ends it, if the statement is complete
    and the next line begins with the first word of a statement. Comments are `--` to the end of the line, `/* */`, and
    lines that begin with # or //.
    """
    text: list[str] = []
    line = 1
    column = 1
    for token in _SCRIPT_TOKEN.finditer(script):
        if token["end"] is not None and _HOST.fullmatch("".join(text)) and _HOSTS.match(script, token.end()):
            text.append(token[0])
        elif token["end"] is not None or (
            token["line"] is not None
            and _ends_at_line_break(text, script[token.end() : token.end() + _LOOKAHEAD_CHARACTERS])
        ):
            yield from _trim_statement("".join(text), line, column)
            line, column = _advance_position("".join(text) + token[0], line, column)
            text = []
        elif token["comment"] is not None:
            # Replace the comment with spaces, so that positions in the text stay correct.
            text.append(re.sub(r"[^\n]", " ", token[0]))
        else:
            text.append(token[0])
    yield from _trim_statement("".join(text), line, column)


def _ends_at_line_break(parts: list[str], rest: str) -> bool:
    word = None if _RETURN_CLAUSE.match(rest) else _FIRST_WORD.match(rest)
    if word is None or word[1].upper() not in STATEMENT_KEYWORDS:
        return False
    text = "".join(parts)
    if _LET_CLAUSE.match(rest) and _accepts_let_clause(text):
        return False
    return bool(text.strip()) and not is_incomplete_statement(text)


def _accepts_let_clause(text: str) -> bool:
    """Return whether a text is a query that LET can continue. After the LET of a script, another one follows."""
    return _extract_first_word(text).upper() in ("SELECT", "EXPLAIN") and is_incomplete_statement(f"{text} LET")


def _advance_position(text: str, line: int, column: int) -> tuple[int, int]:
    """Return the line and column after a text that begins at the given line and column."""
    lines = text.count("\n")
    return line + lines, len(text) - text.rfind("\n") if lines else column + len(text)


def _trim_statement(text: str, line: int, column: int) -> Iterator[ScriptStatement]:
    if text.strip():
        yield ScriptStatement(text.strip(), *_advance_position(text[: len(text) - len(text.lstrip())], line, column))
