"""Recognises the differences from OrientDB that docs/sql.md lists for changes.

As in sql_differences.py, a rule looks at one clause and at the values that it meets in some record of T.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from quiesce.errors import QuiesceError
from quiesce.records import Document
from quiesce.records.schema import Schema
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import SCALAR_TYPES, get_type, is_collection, is_number, to_hashable
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.expressions.values import is_multi_value
from quiesce.sql.syntax import (
    CONDITIONS,
    Arithmetic,
    Assignment,
    ClassTarget,
    ContainsWhere,
    Delete,
    Expression,
    Field,
    FunctionCall,
    Literal,
    MapLiteral,
    MemberAccess,
    MergeContent,
    Projection,
    RemoveFields,
    ReplaceContent,
    Select,
    Subquery,
    Subscript,
    Update,
    get_returning,
    walk_expression,
)
from quiesce.sql.variables import walk_syntax_tree
from quiesce.v1.databases_pb2 import PropertyDefinition
from tests.compat.interop import sql_differences
from tests.compat.interop.sql_differences import (
    RunSelect,
    find_known_differences,
    flatten_value,
    has_own_text,
    is_unordered,
    may_have_extra_digits,
)

# Each name is the first cell of a row in docs/sql.md.
OWN_CHANGES = "links and subqueries in an UPDATE or DELETE of several records"
NEW_RECORDS = "a document with a class, or in a collection, in a field without a property"
SINGLE_ITEMS = "a single value other than a string for a list or set property"
ITEM_TYPES = "`SET map.key = …` and `SET list[0] = …` on a property with a linked type"
PATH_INCREMENTS = "`+=` and `-=` on a path, such as `map.key`"
REPEATED_ITEMS = "`REMOVE list = [a, b]`"
REMOVED_DOCUMENTS = "REMOVE of a document, a number or a row of columns from a collection"
FILTERED_SETS = "`REMOVE links[condition]` on a LINKSET"
GRAPH_VALUES = "`SET links = out()`, and other functions that follow edges"
RETURNED_DAYS = "a DATE in RETURN"
CHANGE_DIFFERENCES = (
    OWN_CHANGES, NEW_RECORDS, SINGLE_ITEMS, ITEM_TYPES, PATH_INCREMENTS, REPEATED_ITEMS, REMOVED_DOCUMENTS,
    FILTERED_SETS, GRAPH_VALUES, RETURNED_DAYS,
)  # fmt: skip
_WHOLE_RECORD = ((), (Projection(Field("@this")),))


def find_change_differences(statement: Any, run_select: RunSelect, schema: Schema) -> set[str]:
    """Return the documented differences that can change what a statement stores."""
    differences = find_known_differences(statement, run_select)
    for assignment in _list_assignments(statement):
        name = _get_root_name(assignment.path)
        declared = schema.find_property(_find_class_name(statement), name) or PropertyDefinition()
        differences.update(_inspect_assignment(assignment, declared, run_select))
        returning = get_returning(statement)
        if declared.type == "DATE" and returning and not returning.before and returning.projections in _WHOLE_RECORD:
            differences.add(RETURNED_DAYS)
    for node in walk_syntax_tree(statement):
        for path, expression in node.removals if isinstance(node, RemoveFields) else ():
            for container, value in _evaluate_on_records(run_select, path, expression) if expression else ():
                differences.update(_inspect_removal(container, value))
            if isinstance(path, Subscript) and path.base == Field("peers") and isinstance(path.key, CONDITIONS):
                differences.add(FILTERED_SETS)
    if _may_read_own_changes(statement):
        differences.add(OWN_CHANGES)
    return differences


def _get_root_name(path: Expression) -> str:
    return next(part.name for part in walk_expression(path) if isinstance(part, Field))


def _evaluate_on_records(run_select: RunSelect, *expressions: Expression) -> list[list[Any]]:
    columns = tuple(Projection(expression, str(position)) for position, expression in enumerate(expressions))
    try:
        return [[value for _, value in row.items()] for row in run_select(Select(columns, ClassTarget("T")))]
    except QuiesceError:
        return []


def _inspect_assignment(assignment: Assignment, declared: PropertyDefinition, run_select: RunSelect) -> Iterator[str]:
    path = assignment.path
    expression = assignment.value
    if assignment.operator != "=":
        expression = Arithmetic(assignment.operator[0], path, expression)
        yield from find_known_differences(expression, run_select)
        if not isinstance(path, Field):
            yield PATH_INCREMENTS
    if (
        isinstance(expression, Subquery)
        and declared.type
        and (expression.select.projections or not declared.type.startswith("LINK"))
    ):
        yield sql_differences.SUBQUERIES
    if sql_differences.follows_edges(expression) and declared.type:
        yield GRAPH_VALUES
    for [value] in _evaluate_on_records(run_select, expression):
        if isinstance(path, Field):
            yield from _inspect_stored_value(declared.type, declared.linked_type, value)
        elif declared.linked_type and value is not None and get_type(value) != declared.linked_type:
            yield ITEM_TYPES
        else:
            yield from _inspect_stored_value("", "", [value])


def _find_class_name(statement: Any) -> str:
    target = getattr(statement, "target", None)
    return getattr(statement, "class_name", None) or (target.name if isinstance(target, ClassTarget) else "T")


def _list_assignments(statement: Any) -> Iterator[Assignment]:
    content = getattr(statement, "content", None) or ()
    contents = list(content) if isinstance(content, tuple) else [content]
    for node in walk_syntax_tree(statement):
        if isinstance(node, Assignment):
            yield node
        elif isinstance(node, MergeContent | ReplaceContent):
            contents.append(node.content)
    for content in contents:
        assert isinstance(content, MapLiteral)
        yield from (Assignment(Field(name), value) for name, value in content.entries)


def _inspect_stored_value(type_name: str, item_type: str, value: Any) -> Iterator[str]:
    if value is None:
        return
    if not type_name and any(
        isinstance(part, Document) and (part is not value or part.class_name) for part in flatten_value(value)
    ):
        yield NEW_RECORDS
    if type_name.endswith(("LIST", "SET")):
        if not is_multi_value(value) and not is_string(value):
            yield SINGLE_ITEMS
        if type_name.endswith("LIST") and is_unordered(value):
            yield sql_differences.ORDER_OF_SETS
        for item in value if item_type and is_collection(value) else ():
            yield from _inspect_stored_value(item_type, "", item)
    if type_name == "STRING" and has_own_text(value):
        yield sql_differences.TEXT_OF_OBJECTS
    if type_name in ("STRING", "DOUBLE", "DECIMAL") and type_name != get_type(value) and may_have_extra_digits(value):
        yield sql_differences.EXTRA_DIGITS
    if type_name in SCALAR_TYPES and (is_collection(value) or isinstance(value, Document)) and len(value) == 1:
        yield sql_differences.SUBQUERIES
    if type_name in ("DATE", "DATETIME") and is_string(value) and sql_differences.OTHER_TIME_TEXT.fullmatch(value):
        yield sql_differences.TIME_TEXTS


def _inspect_removal(container: Any, value: Any) -> Iterator[str]:
    if not is_collection(container):
        return
    values = list(value) if is_collection(value) else [value]
    if is_collection(value) and max(Counter(map(to_hashable, container)).values(), default=0) > 2:
        yield REPEATED_ITEMS
    item_types = set(map(get_type, container))
    if any(isinstance(item, dict) or (is_number(item) and item_types != {get_type(item)}) for item in values):
        yield REMOVED_DOCUMENTS


def _may_read_own_changes(statement: Any) -> bool:
    """Return whether a statement reads other records in a way that its own changes can affect."""
    if not isinstance(statement, Update | Delete):
        return False
    changed_names = {
        _get_root_name(path)
        for node in walk_syntax_tree(statement)
        for path in (
            [node.path] if isinstance(node, Assignment) else [path for path, _ in getattr(node, "removals", ())]
        )
    } | {assignment.path.name for assignment in _list_assignments(statement) if isinstance(assignment.path, Field)}
    changes_all = isinstance(statement, Delete) or any(isinstance(node, ReplaceContent) for node in statement.changes)
    for node in walk_syntax_tree((statement.where, getattr(statement, "changes", ()))):
        if isinstance(statement, Delete) and (
            (isinstance(node, FunctionCall) and node.name.lower() in GRAPH_FUNCTIONS)
            or node in (Field("out_L"), Field("peers"))
        ):
            return True
        if isinstance(node, MemberAccess) and (changes_all or node.name in changed_names):
            return True
        if isinstance(node, Subquery | Subscript | ContainsWhere) and (
            changes_all or changed_names & _list_read_names(node)
        ):
            return True
    return False


def _list_read_names(node: Subquery | Subscript | ContainsWhere) -> set[Any]:
    """Return the fields that a subquery, or the key or condition after a link, reads."""
    inner = node.select if isinstance(node, Subquery) else node.key if isinstance(node, Subscript) else node.condition
    parts = list(walk_syntax_tree(inner))
    return {part.name for part in parts if isinstance(part, Field)} | {
        part.value for part in parts if isinstance(part, Literal) and isinstance(part.value, str)
    }
