"""The variables of a script. Before a statement runs, each variable in its syntax tree is replaced by its value."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, TypeVar, cast

from quiesce.errors import UnfitValue
from quiesce.records import RID, Document
from quiesce.sql.queries import MemoryLimits
from quiesce.sql.rows import RecordRow, Row
from quiesce.sql.syntax import (
    Arithmetic,
    Assignment,
    Between,
    ClassTarget,
    Comparison,
    Expression,
    Field,
    FunctionCall,
    ListLiteral,
    Literal,
    MemberAccess,
    Negative,
    Projection,
    QueryTarget,
    RecordTarget,
    Select,
    Subquery,
    Subscript,
    Target,
)

SyntaxNode = TypeVar("SyntaxNode")
# In these nodes, a subquery with one row can stand for a single value.
_SINGLE_VALUE_PARENTS = (Comparison, Between, Arithmetic, Negative, Assignment)


@dataclass(frozen=True, slots=True)
class Variable:
    """The rows of a statement. If `rows` is None, the value of an expression."""

    rows: Sequence[Row] | None = None
    value: Any = None

    def estimate_bytes(self) -> int:
        """Return the approximate size of the content."""
        return len(repr(self.value)) + sum(row.size if row.rid else len(repr(row)) for row in self.rows or ())


class VariableStore:
    """Variables by their names. Together they have the memory limits of one query."""

    def __init__(self, variables: Mapping[str, Variable]) -> None:
        self.by_name: dict[str, Variable] = {}
        # The rows and the bytes of each variable when it was stored, and their sums.
        self._sizes: dict[str, tuple[int, int]] = {}
        self._row_count = self._size_bytes = 0
        for name, variable in variables.items():
            self.store(name, variable)

    def store(self, name: str, variable: Variable) -> None:
        """Add or replace a variable. Raises StatementTooLarge."""
        old_rows, old_bytes = self._sizes.get(name, (0, 0))
        new_rows, new_bytes = len(variable.rows or ()), variable.estimate_bytes()
        row_count, size_bytes = self._row_count + new_rows - old_rows, self._size_bytes + new_bytes - old_bytes
        MemoryLimits().check(row_count, size_bytes)
        self.by_name[name], self._sizes[name] = variable, (new_rows, new_bytes)
        self._row_count, self._size_bytes = row_count, size_bytes


def walk_syntax_tree(node: Any) -> Iterator[Any]:
    """Yield a statement and all of its parts, also those of its subqueries."""
    if type(node) is tuple:
        for item in node:
            yield from walk_syntax_tree(item)
    elif is_dataclass(node):
        yield node
        for node_field in () if isinstance(node, Literal | RecordTarget) else fields(node):
            yield from walk_syntax_tree(getattr(node, node_field.name))


def find_variable_names(statement: object) -> set[str]:
    """Return the variables that a statement uses, with their `$`."""
    names = (node.name for node in walk_syntax_tree(statement) if isinstance(node, Field | ClassTarget))
    return {name for name in names if name.startswith("$")}


def bind_variables(node: SyntaxNode, variables: Mapping[str, Variable], parent: object = None) -> SyntaxNode:
    """Return a syntax tree in which the variables are replaced by their values.

    Raises:
        UnfitValue: a variable is a target, and holds neither rows nor record ids.
    """
    bound: object
    match node:
        case Field(name) if name in variables:
            bound = _build_expression(name, variables[name], is_operand=isinstance(parent, _SINGLE_VALUE_PARENTS))
        case ClassTarget(name) if name in variables:
            bound = _build_target(name, variables[name])
        case MemberAccess(base, name):
            bound = MemberAccess(_bind_member_base(base, variables), name)
        case Literal() | RecordTarget():
            bound = node
        case tuple():
            bound = tuple(bind_variables(item, variables) for item in node)
        case _ if is_dataclass(node) and not isinstance(node, type):
            children = {
                child.name: bind_variables(getattr(node, child.name), variables, node) for child in fields(node)
            }
            bound = replace(node, **children)
        case _:
            bound = node
    return cast("SyntaxNode", bound)


def _bind_member_base(base: Expression, variables: Mapping[str, Variable]) -> Expression:
    """Bind `$a` in `$a.name` or `$a[0].name`. The fields come from its rows: the records may have changed since."""
    match base:
        case Field(name) if name in variables and (rows := variables[name].rows) is not None:
            return Literal(list(map(_row_to_document, rows)), name)
        case Subscript(container, key):
            return Subscript(_bind_member_base(container, variables), bind_variables(key, variables))
    return bind_variables(base, variables)


def _row_to_document(row: Row) -> Document:
    if not isinstance(row, RecordRow):
        return Document(row.items())
    return Document(row.document | {"@rid": row.rid, "@this": row.rid, "@version": row.version})


def _build_expression(name: str, variable: Variable, *, is_operand: bool) -> Expression:
    if variable.rows is None:
        # As for a parameter: an index can look up the items of a list.
        is_list = type(variable.value) is list and is_operand
        return ListLiteral(tuple(map(Literal, variable.value))) if is_list else Literal(variable.value, name)
    if is_operand:
        return Subquery(Select(target=_build_target(name, variable)))
    return Literal([row.rid or Document(row.items()) for row in variable.rows], name)


def _build_target(name: str, variable: Variable) -> Target:
    if variable.rows is None:
        items = list(variable.value) if isinstance(variable.value, list | set) else [variable.value]
        if not all(isinstance(item, RID | None) for item in items):
            raise UnfitValue(detail=f"{name} cannot be a target, because it holds neither rows nor record ids")
        return RecordTarget(tuple(item for item in items if item is not None))
    if all(isinstance(row, RecordRow) for row in variable.rows):
        return RecordTarget(tuple(row.rid for row in variable.rows if row.rid is not None))
    documents = Literal([Document(row.items()) for row in variable.rows], name)
    return QueryTarget(Select((Projection(FunctionCall("expand", (documents,))),)))
