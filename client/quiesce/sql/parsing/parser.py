"""Parses statements into syntax trees, and splits scripts into statements.

lark does the parsing, from grammar.lark. This module translates lark's errors into short messages for users, and
distinguishes syntax errors from OrientDB features that Quiesce does not support.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from lark import Token
from lark.exceptions import UnexpectedCharacters, UnexpectedEOF, UnexpectedInput, UnexpectedToken

from quiesce.errors import InvalidStatement, QuiesceError, StatementNotSupported
from quiesce.sql.parsing.clause_error import ClauseError
from quiesce.sql.parsing.console_statements import ConsoleStatement
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.tables import get_parser
from quiesce.sql.parsing.templates import build_syntax_tree
from quiesce.sql.schema_statements import SchemaStatement
from quiesce.sql.syntax import ControlStatement, Explain, RecordStatement, Select

type Statement = Select | Explain | RecordStatement | ControlStatement | SchemaStatement | ConsoleStatement

# Maximum length of a statement. Anything longer is most likely data that was pasted by mistake.
MAX_STATEMENT_CHARACTERS = 1 << 20

_USERS_HINT = "manage users with `quiesce users` in your shell"
_FREEZE_HINT = "Quiesce takes backups without freezing the database"
# Unsupported OrientDB statements, by their leading keywords, each with a hint if there is an alternative.
_UNSUPPORTED_STATEMENTS = {
    "MATCH": "use SELECT with out(), in() and both() to follow edges",
    "FIND": "use SELECT FROM [#1:2, #1:3] to read records by id",
    "PROFILE": "use EXPLAIN to see the query plan",
    "MOVE VERTEX": "",
    "CREATE FUNCTION": "",
    "CREATE SEQUENCE": "",
    "CREATE LINK": "",
    "CREATE USER": _USERS_HINT,
    "CREATE ROLE": _USERS_HINT,
    "DROP USER": _USERS_HINT,
    "GRANT": _USERS_HINT,
    "REVOKE": _USERS_HINT,
    "REBUILD INDEX": "indexes are always up to date",
    "OPTIMIZE": "",
    "REPAIR": "use CHECK DATABASE to check the records. To check a node, see `quiesce nodes check --help`",
    "COMPARE": "use quiesce_core.orientdb.compare_exports to compare two exports",
    "FREEZE": _FREEZE_HINT,
    "RELEASE": _FREEZE_HINT,
    "HA": "run `quiesce nodes` in your shell to see the nodes",
    "IF": "",
    "FOREACH": "",
    "WHILE": "",
    "JS": "",
    "CONFIG": "",
    "ALTER DATABASE": "",
    "LOAD SCRIPT": "pass the script file to `quiesce console` instead",
    "LIVE": "",
}
# Unsupported clauses, which can occur anywhere in a statement.
_UNSUPPORTED_CLAUSES = frozenset(
    ("FETCHPLAN", "TIMEOUT", "LOCK", "PARALLEL", "NOCACHE", "RETRY", "PUT", "ADD", "ENGINE", "BATCH", "WHILE",
     "MAXDEPTH", "STRATEGY", "COLLATE", "RUNTIME", "BLOB", "CLUSTERS", "EDGE",)
)  # fmt: skip
# The maximum number of alternatives that a syntax error lists.
_MAX_ALTERNATIVES = 5
# Tokens that a syntax error summarizes as "an expression" or "an operator".
_EXPRESSION_TOKENS = frozenset(
    ("NAME", "ATTRIBUTE", "RID", "INTEGER", "STRING", "NULL", "TRUE", "FALSE", "LPAR", "LSQB", "LBRACE")
)
_OPERATOR_TOKENS = frozenset(
    ("COMPARATOR", "WORD_COMPARATOR", "EQUAL", "IN", "IS", "NOT", "BETWEEN", "CONCAT", "STAR", "SLASH",
     "PERCENT", "DOT", "LPAR", "LSQB")
)  # fmt: skip
# Less common variants and prefixes of other tokens, which a syntax error never lists.
_UNLISTED_TOKENS = frozenset(("QUOTED", "DECIMAL", "PARAMETER", "QMARK", "CLASS_REF", "METADATA_REF", "ASSIGN", "SIGN"))
# The tokens that a syntax error lists first, in this order. All others follow alphabetically.
_PREFERRED_TOKENS = (
    "EXPRESSION", "NAME", "RID", "RPAR", "RSQB", "RBRACE", "SELECT", "INSERT", "UPDATE", "DELETE", "CREATE", "FROM",
    "WHERE", "COMMA", "OPERATOR", "$END", "AND", "ORDER", "LIMIT", "CLASS", "PROPERTY", "INDEX", "VERTEX", "EDGE",
    "SET", "STRING", "INTEGER",
)  # fmt: skip
# How a syntax error describes each token. A keyword that is not listed here is shown as it is.
_TOKEN_DESCRIPTIONS = {
    "EXPRESSION": "an expression",
    "OPERATOR": "an operator",
    "NAME": "a name",
    "RID": "a record id",
    "INTEGER": "a number",
    "STRING": "a quoted string",
    "VARIABLE": "a variable",
    "ATTRIBUTE": "an attribute such as @rid",
    "REST": "an argument",
    "CLUSTER_REF": "cluster:NAME",
    "INDEX_REF": "index:NAME",
    "LISTED": "DATABASES, CLASSES, CLUSTERS or INDEXES",
    "ASCENDING": "ASC",
    "DESCENDING": "DESC",
    "BY_KEY": "KEY",
    "BY_VALUE": "VALUE",
    "GROUP": "GROUP BY",
    "ORDER": "ORDER BY",
    "STAR": "`*`",
    "LPAR": "`(`",
    "RPAR": "`)`",
    "LSQB": "`[`",
    "RSQB": "`]`",
    "LBRACE": "`{`",
    "RBRACE": "`}`",
    "COMMA": "a comma",
    "DOT": "`.`",
    "EQUAL": "`=`",
    "COLON": "`:`",
    "$END": "the end of the statement",
}
# The placeholders of psycopg and other DB-API drivers.
_FORMAT_PLACEHOLDER = re.compile(r"%(\([A-Za-z0-9_]+\))?s")
_MATCH_SUBQUERY = re.compile(r"\(\s*MATCH\s*\{", re.IGNORECASE)
_WORD = re.compile(r"\w+|\S")
_COMMENT = re.compile(r"\s+|/\*.*?\*/|--[^\n]*", re.DOTALL)


def parse_statement(text: str, *, line: int = 1, column: int = 1, parameters: Parameters | None = None) -> Statement:
    """Return the syntax tree of one statement. The text must not include the final semicolon.

    Args:
        text: the statement.
        line: the 1-based line at which the statement starts in its script, so that errors report script positions.
        column: the 1-based column within that line.
        parameters: the values for the statement's placeholders.

    Raises:
        WrongParameters: a parameter has no value, or a value has no parameter.
        InvalidStatement: the syntax is invalid. The error reports the position and what was expected there.
        StatementNotSupported: the statement is valid in OrientDB, but Quiesce does not support it.
    """
    parameters = parameters or Parameters()
    statement = _parse_with_parameters(text, line, column, parameters)
    parameters.check_all_used()
    return statement


def parse_script(script: str, parameters: Parameters | None = None) -> list[Statement]:
    """Parse all statements of a script, which share the parameters. Raises the same errors as `parse_statement`."""
    parameters = parameters or Parameters()
    statements = [
        _parse_with_parameters(piece.text, piece.line, piece.column, parameters) for piece in split_script(script)
    ]
    parameters.check_all_used()
    return statements


def is_script(text: str) -> bool:
    """Return whether the text is a script, which means that it starts with BEGIN or LET.

    Anything else is treated as a single statement, so an interpolated value cannot inject a second statement.
    """
    for token in _SCRIPT_TOKEN.finditer(text):
        if not token["comment"] and token[0].strip():
            return _extract_first_word(token[0]).upper() in ("BEGIN", "LET")
    return False


def _parse_with_parameters(text: str, line: int, column: int, parameters: Parameters) -> Statement:
    if len(text) > MAX_STATEMENT_CHARACTERS:
        raise InvalidStatement(
            line=line, column=column, found=f"{len(text)} characters", expected=f"at most {MAX_STATEMENT_CHARACTERS}"
        )
    try:
        statement: Statement = build_syntax_tree(text, parameters)
    except UnexpectedInput as error:
        raise _translate_syntax_error(error, text, line, column) from None
    except ClauseError as error:
        raise InvalidStatement(line=line, column=None, found=error.found, expected=error.expected) from None
    return statement


def is_incomplete_statement(text: str) -> bool:
    """Return whether the text is valid so far, but needs more input to form a complete statement."""
    try:
        get_parser().parse(text)
    except UnexpectedInput as error:
        if isinstance(error, UnexpectedToken) and error.token.type == "$END":
            return bool(_COMMENT.sub("", text))
        # An unterminated string, quoted name or comment.
        rest = text[error.pos_in_stream or 0 :]
        return rest[:1] in ("'", '"', "`") or rest[:2] == "/*"
    return False


def _translate_syntax_error(error: UnexpectedInput, text: str, first_line: int, first_column: int) -> QuiesceError:
    """Convert a lark error to StatementNotSupported for a known OrientDB feature, or else to InvalidStatement.

    `first_line` and `first_column` are where the statement starts in its script, and offset the reported position.
    """
    unsupported = _detect_unsupported_statement(text)
    # In an expression, the parser takes MATCH for the name of a field, and fails only after that word.
    error_position = error.pos_in_stream or 0
    if unsupported is None and any(
        match.start() <= error_position < match.end() for match in _MATCH_SUBQUERY.finditer(text)
    ):
        unsupported = _detect_unsupported_statement("MATCH")
    if unsupported is not None:
        return unsupported

    if isinstance(error, UnexpectedToken):
        token: Token = error.token
        allowed = error.accepts or error.expected
        if token.type == "$END":
            unexpected = "<end of statement>"
            line, column = _find_end_position(text)
        else:
            # The token can be the whole rest of the line. Report only its first word.
            unexpected = _extract_first_word(str(token))
            line = error.line
            column = error.column
    elif isinstance(error, UnexpectedCharacters):
        unexpected = text[error.pos_in_stream or 0 :][:1]
        allowed = error.allowed or set()
        line = error.line
        column = error.column
    else:
        unexpected = "<end of statement>"
        allowed = set(error.expected) if isinstance(error, UnexpectedEOF) else set()
        line, column = _find_end_position(text)

    if unexpected.upper() in _UNSUPPORTED_CLAUSES:
        return StatementNotSupported(what=unexpected.upper(), instead="")
    expected = _format_expected_tokens(allowed, unexpected)
    # Give a specific hint for `%s` and `%(name)s`, the placeholders of drivers such as psycopg.
    if placeholder := _FORMAT_PLACEHOLDER.match(text, error.pos_in_stream or 0):
        unexpected = placeholder[0]
        expected = "`?` or `:name` as a parameter placeholder"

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


def _format_expected_tokens(allowed: set[str], unexpected: str) -> str:
    """Describe the most useful of the `allowed` tokens, of which there can be dozens.

    Tokens that start like the `unexpected` word come first, because that word may be a misspelled keyword.
    """

    def describe(token: str) -> str:
        return _TOKEN_DESCRIPTIONS.get(token, token)

    tokens = _summarize_tokens(allowed)
    ranked = [token for token in _PREFERRED_TOKENS if token in tokens] + sorted(tokens.difference(_PREFERRED_TOKENS))
    prefix = unexpected[:2].upper()
    ranked.sort(key=lambda token: describe(token)[:2] != prefix)

    shown = ranked[:_MAX_ALTERNATIVES]
    # "… or the end of the statement" reads best at the end of the list.
    shown.sort(key=lambda name: name == "$END")
    if not shown:
        return "something else"
    *others, last = map(describe, shown)
    alternatives = f"{', '.join(others)} or {last}" if others else last
    return alternatives if len(shown) == len(ranked) else f"{alternatives} (among others)"


def _summarize_tokens(allowed: set[str]) -> set[str]:
    """Drop tokens that are not worth listing, and collapse groups into the pseudo-tokens EXPRESSION and OPERATOR."""
    tokens = {token for token in allowed - _UNLISTED_TOKENS if not token.startswith("_")}
    if tokens >= _EXPRESSION_TOKENS:
        return (tokens - _EXPRESSION_TOKENS - {"NOT"}) | {"EXPRESSION"}
    # `||` is allowed after any operand, and nowhere else.
    if "CONCAT" in tokens:
        return (tokens - _OPERATOR_TOKENS) | {"OPERATOR"}
    return tokens


# Keywords that start a statement. A line that begins with one of them can terminate the previous statement.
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
# The RETURN clause of INSERT, UPDATE and DELETE. Unlike a RETURN statement, it continues the previous line.
_RETURN_CLAUSE = re.compile(r"\s*RETURN\s+(?:BEFORE\b|AFTER\b|COUNT\b|@)", re.IGNORECASE)
_LET_CLAUSE = re.compile(r"\s*LET\s+\$", re.IGNORECASE)
# How far to look past a line break for the first word of the next statement.
_LOOKAHEAD_CHARACTERS = 1_000


@dataclass(frozen=True, slots=True)
class ScriptStatement:
    """One statement of a script, with the 1-based line and column at which it starts."""

    text: str
    line: int = 1
    column: int = 1


def split_script(script: str) -> Iterator[ScriptStatement]:
    """Split a script into statements, and yield each with its position.

    A semicolon terminates a statement. As in OrientDB's console, so does a line break, if the statement is complete
    and the next line starts with a statement keyword. Comments are `--` to the end of the line, `/* */`, and lines
    that start with # or //.
    """
    parts: list[str] = []
    line = 1
    column = 1
    for token in _SCRIPT_TOKEN.finditer(script):
        ends_statement = False
        if token["end"] is not None:
            # The semicolon in a URL such as `remote:host1;host2/db` does not end the statement.
            separates_hosts = _HOST.fullmatch("".join(parts)) and _HOSTS.match(script, token.end())
            ends_statement = not separates_hosts
        elif token["line"] is not None:
            lookahead = script[token.end() : token.end() + _LOOKAHEAD_CHARACTERS]
            ends_statement = _ends_at_line_break(parts, lookahead)

        if ends_statement:
            text = "".join(parts)
            yield from _trim_statement(text, line, column)
            line, column = _advance_position(text + token[0], line, column)
            parts = []
        elif token["comment"] is not None:
            # Replace the comment with spaces, so that error positions stay correct.
            parts.append(re.sub(r"[^\n]", " ", token[0]))
        else:
            parts.append(token[0])
    yield from _trim_statement("".join(parts), line, column)


def _ends_at_line_break(parts: list[str], rest: str) -> bool:
    word = None if _RETURN_CLAUSE.match(rest) else _FIRST_WORD.match(rest)
    if word is None or word[1].upper() not in STATEMENT_KEYWORDS:
        return False
    text = "".join(parts)
    if _LET_CLAUSE.match(rest) and _accepts_let_clause(text):
        return False
    return bool(text.strip()) and not is_incomplete_statement(text)


def _accepts_let_clause(text: str) -> bool:
    """Return whether a following LET would be a clause of this query. After a LET statement, it starts a new one."""
    return _extract_first_word(text).upper() in ("SELECT", "EXPLAIN") and is_incomplete_statement(f"{text} LET")


def _advance_position(text: str, line: int, column: int) -> tuple[int, int]:
    """Return the line and column just past `text`, given the position at which it starts."""
    line_breaks = text.count("\n")
    if not line_breaks:
        return line, column + len(text)
    return line + line_breaks, len(text) - text.rfind("\n")


def _trim_statement(text: str, line: int, column: int) -> Iterator[ScriptStatement]:
    if text.strip():
        leading_whitespace = text[: len(text) - len(text.lstrip())]
        yield ScriptStatement(text.strip(), *_advance_position(leading_whitespace, line, column))
