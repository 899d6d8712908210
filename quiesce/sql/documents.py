"""Applies INSERT and UPDATE to documents: changes fields, and converts values to the types of the schema."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

from quiesce.errors import InvalidStatement, StatementNotSupported, UnfitValue
from quiesce.records import (
    RID,
    Document,
    EmbeddedSet,
    LinkBag,
    LinkList,
    LinkMap,
    LinkSet,
)
from quiesce.sql.catalog import Catalog
from quiesce.sql.conversion import SCALAR_TYPES, ValueType, convert, is_collection, to_rid, to_text
from quiesce.sql.evaluation import EvaluationContext, compile_expression
from quiesce.sql.graph import find_edge_fields
from quiesce.sql.operators import apply_arithmetic
from quiesce.sql.parser import parse_statement
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    Assignment,
    Expression,
    Field,
    Increment,
    MemberAccess,
    MergeContent,
    RemoveFields,
    ReplaceContent,
    Select,
    SetFields,
    Subscript,
    UpdateAction,
)
from quiesce.sql.values import are_equal
from quiesce.v1.database_pb2 import PropertyDefinition


def build_updated_document(
    record: RecordRow, changes: tuple[UpdateAction, ...], context: EvaluationContext
) -> Document:
    """Return the document of a record after the changes of an UPDATE. Each change sees the result of the earlier ones.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property, or a path does not exist.
    """
    document = copy.deepcopy(record.document)
    current_row = RecordRow(record.rid, record.version, document, record.kind)
    for change in changes:
        match change:
            case SetFields(assignments) | Increment(assignments):
                is_increment = isinstance(change, Increment)
                for assignment in assignments:
                    apply_assignment(document, assignment, current_row, context, is_increment=is_increment)
            case RemoveFields(removals):
                for path, value in removals:
                    _remove_field_or_item(
                        document,
                        path,
                        None if value is None else compile_expression(value, context)(current_row),
                        value,
                        context,
                        current_row,
                    )
            case MergeContent(content):
                _merge_content(document, content, context, current_row)
            case ReplaceContent(content):
                replacement = Document() if document.class_name is None else Document({"@class": document.class_name})
                _merge_content(replacement, content, context, current_row)
                preserved_fields = _select_preserved_fields(document, replacement, context.catalog)
                document.clear()
                document.update({**replacement, **preserved_fields})
    return document


def _select_preserved_fields(document: Document, replacement: Document, catalog: Catalog) -> dict[str, Any]:
    """Return the fields that UPDATE ... CONTENT keeps, as in OrientDB.

    These are the edges of a vertex, both vertices of an edge, and properties with a default value that the new content
    does not mention.
    """
    if document.class_name is None:
        return {}
    lineage = catalog.list_class_and_superclasses(document.class_name)
    names = [
        declared.name
        for definition in lineage
        for declared in definition.properties
        if declared.HasField("default_value")
    ]
    preserved_names = [name for name in names if name not in replacement]
    if catalog.is_subclass(document.class_name, "E"):
        preserved_names += ["out", "in"]
    for direction in ("out", "in"):
        # An empty list holds no edges. It may be an ordinary field.
        preserved_names += [name for name in find_edge_fields(document, direction, (), catalog) if document[name]]
    return {name: document[name] for name in preserved_names if name in document}


def apply_assignment(
    document: Document, assignment: Assignment, row: Row, context: EvaluationContext, *, is_increment: bool = False
) -> None:
    """Apply one assignment."""
    value = to_storable_value(compile_expression(assignment.value, context)(row))
    operator = "+" if is_increment or assignment.operator == "+=" else "-" if assignment.operator == "-=" else ""
    if operator:
        value = apply_arithmetic(operator, compile_expression(assignment.path, context)(row), value)
    path = assignment.path
    if isinstance(path, Field):
        document[path.name] = convert_to_property_type(value, document.class_name, path.name, context.catalog)
        return
    if not isinstance(path, MemberAccess | Subscript):
        raise UnfitValue(detail=f"`{path}` cannot be assigned to")
    container = _resolve_path(document, path.base, context, row)
    if isinstance(path, MemberAccess):
        _set_item(container, path.name, value)
    else:
        _set_item(container, compile_expression(path.key, context)(row), value)


def _resolve_path(document: Document, path: Expression, context: EvaluationContext, row: Row) -> Any:
    match path:
        case Field(name):
            return document.get(name)
        case MemberAccess(base, name):
            container = _resolve_path(document, base, context, row)
            return container.get(name) if isinstance(container, Mapping) else None
        case Subscript(base, key):
            container, subscript = _resolve_path(document, base, context, row), compile_expression(key, context)(row)
            if isinstance(container, Mapping):
                return container.get(to_text(subscript))
            return container[subscript] if isinstance(container, list) and 0 <= subscript < len(container) else None
    raise UnfitValue(detail=f"`{path}` cannot be assigned to")


def _set_item(container: Any, key: Any, value: Any) -> None:
    if isinstance(container, dict):
        container[to_text(key)] = value
    elif isinstance(container, list) and isinstance(key, int) and 0 <= key <= len(container):
        container[key : key + 1] = [value]
    elif isinstance(container, RID):
        raise StatementNotSupported(
            what="SET on what a link leads to", instead=f": it is in another record, {container}"
        )
    else:
        raise UnfitValue(detail=f"there is no place `{to_text(key)}` to assign to in `{to_text(container)}`")


def _remove_field_or_item(
    document: Document,
    path: Expression,
    value: Any,
    value_expression: Expression | None,
    context: EvaluationContext,
    row: Row,
) -> None:
    if value_expression is not None:
        container = _resolve_path(document, path, context, row)
        if isinstance(container, set):
            container -= {item for item in container if are_equal(item, value)}
        elif isinstance(container, list):
            container[:] = [item for item in container if not are_equal(item, value)]
        elif isinstance(container, dict):
            container.pop(to_text(value), None)
        return
    if isinstance(path, Field):
        document.pop(path.name, None)
        return
    if isinstance(path, MemberAccess | Subscript):
        container = _resolve_path(document, path.base, context, row)
        key = path.name if isinstance(path, MemberAccess) else compile_expression(path.key, context)(row)
        if isinstance(container, dict):
            container.pop(to_text(key), None)
        elif isinstance(container, list) and isinstance(key, int) and 0 <= key < len(container):
            del container[key]


def _merge_content(document: Document, content: Expression, context: EvaluationContext, row: Row) -> None:
    fields = compile_expression(content, context)(row)
    if not isinstance(fields, Mapping):
        raise UnfitValue(detail=f"CONTENT and MERGE take a map, not `{to_text(fields)[:100]}`")
    for name, value in fields.items():
        if name != "@class":
            document[name] = convert_to_property_type(
                to_storable_value(value), document.class_name, name, context.catalog
            )


def build_new_document(
    class_name: str | None, assignments: tuple[Assignment, ...], content: Expression | None, context: EvaluationContext
) -> Document:
    """Return a new document of a class, with the default values of its properties.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property.
    """
    document = Document() if class_name is None else Document({"@class": class_name})
    if content is not None:
        _merge_content(document, content, context, ComputedRow({}))
    for assignment in assignments:
        apply_assignment(document, assignment, ComputedRow(document), context)
    for definition in () if class_name is None else context.catalog.list_class_and_superclasses(class_name):
        for declared in definition.properties:
            if declared.HasField("default_value") and declared.name not in document:
                value = _evaluate_default_value(declared.default_value, context)
                document[declared.name] = convert_to_property_type(value, class_name, declared.name, context.catalog)
    return document


def _evaluate_default_value(text: str, context: EvaluationContext) -> Any:
    """Return the default value of a property: the result if the text is an expression, otherwise the text itself."""
    try:
        statement = parse_statement(f"SELECT {text}")
    except InvalidStatement:
        return text
    if not isinstance(statement, Select) or len(statement.projections) != 1 or statement.target is not None:
        return text
    expression = statement.projections[0].expression
    return text if isinstance(expression, Field) else compile_expression(expression, context)(ComputedRow({}))


def to_storable_value(value: Any) -> Any:
    """Convert a computed value to a value that a field can store."""
    if isinstance(value, RecordRow):
        return value.rid
    if isinstance(value, ComputedRow):
        return dict(value.columns)
    if isinstance(value, dict):
        return type(value)((key, to_storable_value(item)) for key, item in value.items())
    if type(value) is list:
        return [to_storable_value(item) for item in value]
    return value


# --- types


def convert_to_property_type(value: Any, class_name: str | None, name: str, catalog: Catalog) -> Any:
    """Convert a value to the type of its property. Without a declared property, return it unchanged.

    Raises:
        UnfitValue: the value cannot be converted.
    """
    declared = None if class_name is None or value is None else catalog.find_property(class_name, name)
    if declared is None:
        return value
    try:
        return _convert_to_declared_type(value, declared)
    except (ValueError, ArithmeticError, TypeError):
        raise UnfitValue(
            detail=f"`{to_text(value)[:100]}` cannot be converted to {declared.type}, "
            f"the type of property {class_name}.{name}"
        ) from None


def _convert_to_declared_type(value: Any, declared: PropertyDefinition) -> Any:
    type_name = declared.type.upper()
    if type_name in _COLLECTION_CONVERTERS:
        items = list(value) if is_collection(value) else [value]
        if declared.linked_type and type_name.startswith("EMBEDDED"):
            items = [_convert_scalar(item, declared.linked_type.upper(), "") for item in items]
        return _COLLECTION_CONVERTERS[type_name](items)
    if type_name in ("EMBEDDEDMAP", "LINKMAP"):
        if not isinstance(value, Mapping):
            raise TypeError
        return (
            LinkMap((key, _require_rid(item)) for key, item in value.items()) if type_name == "LINKMAP" else dict(value)
        )
    return _convert_scalar(value, type_name, declared.linked_class)


def _convert_scalar(value: Any, type_name: str, linked_class: str) -> Any:
    if value is None:
        return None
    if type_name == "EMBEDDED":
        if not isinstance(value, Mapping):
            raise TypeError
        class_name = {"@class": linked_class} if linked_class and "@class" not in value else {}
        return Document({**class_name, **value})
    return convert(value, ValueType(type_name)) if type_name in SCALAR_TYPES else value


def _require_rid(value: Any) -> RID:
    rid = to_rid(value)
    if rid is None:
        raise ValueError(value)
    return rid


def _to_embedded_set(items: list[Any]) -> Any:
    try:
        unique = set(items)
    except TypeError:
        return EmbeddedSet(items)
    # In Python, 1 and True are equal. In a record they are two values.
    return unique if len({(type(item), item) for item in items}) == len(unique) else EmbeddedSet(items)


_COLLECTION_CONVERTERS: dict[str, Callable[[list[Any]], Any]] = {
    "EMBEDDEDLIST": list,
    "EMBEDDEDSET": _to_embedded_set,
    "LINKLIST": lambda items: LinkList(map(_require_rid, items)),
    "LINKSET": lambda items: LinkSet(map(_require_rid, items)),
    "LINKBAG": lambda items: LinkBag(map(_require_rid, items)),
}
