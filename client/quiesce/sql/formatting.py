"""Converts the syntax tree back to text, for column names and query plans. The result can be parsed again."""

import json
import re
from typing import Any

from quiesce.records import RID, Float, Long
from quiesce.records.types import is_string
from quiesce.sql import syntax

_PLAIN_NAME = re.compile(r"[^\W\d][\w$]*\Z|\$[\w$]+\Z")
# Words that cannot be a name at the start of an expression. Elsewhere the parser accepts them as names.
_RESERVED = frozenset(
    ("NOT", "NULL", "TRUE", "FALSE", "SELECT", "FROM", "WHERE", "GROUP", "ORDER", "SKIP", "OFFSET", "LIMIT", "DISTINCT")
)  # fmt: skip
# Operator precedence, lowest first. An operand with a lower precedence gets parentheses.
_OR, _AND, _NOT, _COMPARISON, _CONCAT, _SUM, _PRODUCT, _SIGN, _POSTFIX = range(9)
_ARITHMETIC_PRECEDENCE = {"||": _CONCAT, "+": _SUM, "-": _SUM, "*": _PRODUCT, "/": _PRODUCT, "%": _PRODUCT}


def quote_identifier(name: str) -> str:
    """Format a name for a position where no keyword is allowed. Names with special characters get backticks."""
    return name if name[:1] == "@" or _PLAIN_NAME.match(name) else f"`{name}`"


def quote_identifier_or_keyword(name: str) -> str:
    """Like `quote_identifier`, but also quote reserved words, for a position where a keyword is allowed."""
    return f"`{name}`" if name.upper() in _RESERVED else quote_identifier(name)


def format_literal(value: Any) -> str:
    """Format a value as an SQL literal."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if is_string(value):
        escaped = value.replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n").replace("\r", "\\r")
        return f"'{escaped}'"
    if isinstance(value, RID):
        return str(value)
    if isinstance(value, Float):
        text = value.format_shortest()
        return f"{text}f" if "e" in text and "." not in text else text
    if isinstance(value, float):
        return f"{value!r}d"
    if isinstance(value, Long) and value < 1 << 31:
        return f"{int(value)}L"
    return str(value)


def format_expression(expression: syntax.Expression) -> str:
    """Format an expression as SQL."""
    text, _ = _format_with_precedence(expression)
    return text


def _format_with_precedence(expression: syntax.Expression) -> tuple[str, int]:  # noqa: C901  one case for each form
    """Return an expression's SQL, and the precedence of its outermost operator so that callers can parenthesize it."""
    match expression:
        case syntax.Literal(value, parameter):
            return parameter or format_literal(value), _POSTFIX
        case syntax.ListLiteral(items):
            return f"[{', '.join(map(format_expression, items))}]", _POSTFIX
        case syntax.MapLiteral(entries):
            members = (f"{json.dumps(key, ensure_ascii=False)}: {format_expression(value)}" for key, value in entries)
            return f"{{{', '.join(members)}}}", _POSTFIX
        case syntax.Field(name):
            return quote_identifier_or_keyword(name), _POSTFIX
        case syntax.Star():
            return "*", _POSTFIX
        case syntax.MemberAccess(base, name):
            return f"{_format_operand(base, _POSTFIX)}.{quote_identifier(name)}", _POSTFIX
        case syntax.Subscript(base, key):
            return f"{_format_operand(base, _POSTFIX)}[{format_expression(key)}]", _POSTFIX
        case syntax.FunctionCall(name, arguments):
            return f"{quote_identifier(name)}({', '.join(map(format_expression, arguments))})", _POSTFIX
        case syntax.MethodCall(base, name, arguments):
            receiver = _format_operand(base, _POSTFIX)
            argument_list = ", ".join(map(format_expression, arguments))
            return f"{receiver}.{quote_identifier(name)}({argument_list})", _POSTFIX
        case syntax.Subquery(select):
            return f"({format_select(select)})", _POSTFIX
        case syntax.Arithmetic(operator, left, right):
            precedence = _ARITHMETIC_PRECEDENCE[operator]
            left_text = _format_operand(left, precedence)
            # The operators are left-associative, so `a - (b - c)` must keep its parentheses.
            right_text = _format_operand(right, precedence + 1)
            return f"{left_text} {operator} {right_text}", precedence
        case syntax.Negative(operand):
            return f"- {_format_operand(operand, _SIGN)}", _SIGN
        case syntax.Comparison(comparator, left, right):
            return f"{_format_operand(left, _CONCAT)} {comparator} {_format_operand(right, _CONCAT)}", _COMPARISON
        case syntax.Between(operand, low, high):
            bounds = f"{_format_operand(low, _CONCAT)} AND {_format_operand(high, _CONCAT)}"
            return f"{_format_operand(operand, _CONCAT)} BETWEEN {bounds}", _COMPARISON
        case syntax.IsNull(operand, negated):
            keywords = "IS NOT NULL" if negated else "IS NULL"
            return f"{_format_operand(operand, _CONCAT)} {keywords}", _COMPARISON
        case syntax.IsDefined(operand, negated):
            keywords = "IS NOT DEFINED" if negated else "IS DEFINED"
            return f"{_format_operand(operand, _CONCAT)} {keywords}", _COMPARISON
        case syntax.ContainsWhere(operand, condition):
            return f"{_format_operand(operand, _CONCAT)} CONTAINS ({format_expression(condition)})", _COMPARISON
        case syntax.Not(operand):
            return f"NOT {_format_operand(operand, _NOT)}", _NOT
        case syntax.And(operands):
            return " AND ".join(_format_operand(operand, _NOT) for operand in operands), _AND
        case syntax.Or(operands):
            return " OR ".join(_format_operand(operand, _AND) for operand in operands), _OR
    raise AssertionError(expression)


def _format_operand(expression: syntax.Expression, min_precedence: int) -> str:
    text, precedence = _format_with_precedence(expression)
    return text if precedence >= min_precedence else f"({text})"


def format_select(select: syntax.Select) -> str:
    """Format a parsed SELECT statement as SQL."""
    parts = ["SELECT"]
    if select.distinct:
        parts.append("DISTINCT")
    if select.projections:
        parts.append(", ".join(map(format_projection, select.projections)))
    if select.target is not None:
        parts.append(f"FROM {format_target(select.target)}")
    if select.lets:
        parts.append(format_lets(select.lets))
    if select.where is not None:
        parts.append(f"WHERE {format_expression(select.where)}")
    if select.group_by:
        parts.append(f"GROUP BY {', '.join(map(format_expression, select.group_by))}")
    if select.order_by:
        items = (
            format_expression(ordering.expression) + (" DESC" if ordering.descending else "")
            for ordering in select.order_by
        )
        parts.append(f"ORDER BY {', '.join(items)}")
    if select.unwind:
        parts.append(f"UNWIND {', '.join(map(quote_identifier, select.unwind))}")
    if select.skip:
        parts.append(f"SKIP {select.skip}")
    if select.limit is not None:
        parts.append(f"LIMIT {select.limit}")
    return " ".join(parts)


def format_lets(lets: tuple[syntax.QueryVariable, ...]) -> str:
    """Format a query's LET clause as SQL."""
    return "LET " + ", ".join(f"{quote_identifier(let.name)} = {format_expression(let.expression)}" for let in lets)


def format_projection(projection: syntax.Projection) -> str:
    """Format one column of the SELECT list as SQL."""
    text = format_expression(projection.expression)
    return text if projection.alias is None else f"{text} AS {quote_identifier_or_keyword(projection.alias)}"


def get_column_name(projection: syntax.Projection) -> str:
    """Return the name of a result column: its alias or, as in OrientDB, the text of its expression."""
    if projection.alias is not None:
        return projection.alias
    expression = projection.expression
    return expression.name if isinstance(expression, syntax.Field) else format_expression(expression)


def format_target(target: syntax.Target) -> str:
    """Format the target of a FROM clause as SQL."""
    match target:
        case syntax.ClassTarget(name):
            return quote_identifier_or_keyword(name)
        case syntax.ClusterTarget(name):
            return f"cluster:{name}"
        case syntax.IndexTarget(name):
            return f"index:{name}"
        case syntax.MetadataTarget(name):
            return f"metadata:{name}"
        case syntax.ValueTarget(value):
            return format_expression(value)
        case syntax.RecordTarget(ids):
            return str(ids[0]) if len(ids) == 1 else f"[{', '.join(map(str, ids))}]"
        case syntax.QueryTarget(select):
            return f"({format_select(select)})"
        case syntax.TraverseTarget(steps, start):
            return f"(TRAVERSE {', '.join(map(format_expression, steps))} FROM {format_target(start)})"
