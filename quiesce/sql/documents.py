"""Applies INSERT and UPDATE to documents: changes fields, and converts values to the types of the schema."""

from __future__ import annotations

import base64
import binascii
import copy
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from typing import Any

from quiesce.errors import InvalidStatement, StatementNotSupported, UnfitValue
from quiesce.records import (
    RID,
    Byte,
    Document,
    EmbeddedSet,
    Float,
    LinkBag,
    LinkList,
    LinkMap,
    LinkSet,
    Long,
    Short,
)
from quiesce.sql.catalog import Catalog
from quiesce.sql.evaluation import Context, compile_expression
from quiesce.sql.graph import edge_fields
from quiesce.sql.operators import arithmetic
from quiesce.sql.parser import parse
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.syntax import (
    Assignment,
    Change,
    Expression,
    Field,
    Increment,
    Item,
    Member,
    MergeContent,
    RemoveFields,
    ReplaceContent,
    Select,
    SetFields,
)
from quiesce.sql.values import equal, is_collection, is_number, moment, rid_of, text_of
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import PropertyDefinition


def updated_document(element: RecordRow, changes: tuple[Change, ...], context: Context) -> Document:
    """Return the document of a record after the changes of an UPDATE. Each change sees the result of the earlier ones.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property, or a path does not exist.
    """
    document = copy.deepcopy(element.document)
    now = RecordRow(element.rid, element.version, document, element.kind)
    for change in changes:
        match change:
            case SetFields(assignments) | Increment(assignments):
                adds = isinstance(change, Increment)
                for one in assignments:
                    assign(document, one, now, context, adds=adds)
            case RemoveFields(removals):
                for path, value in removals:
                    _remove(
                        document,
                        path,
                        None if value is None else compile_expression(value, context)(now),
                        value,
                        context,
                        now,
                    )
            case MergeContent(content):
                _merge(document, content, context, now)
            case ReplaceContent(content):
                fresh = Document() if document.class_name is None else Document({"@class": document.class_name})
                _merge(fresh, content, context, now)
                kept = _kept(document, fresh, context.catalog)
                document.clear()
                document.update({**fresh, **kept})
    return document


def _kept(document: Document, fresh: Document, catalog: Catalog) -> dict[str, Any]:
    """Return the fields that UPDATE ... CONTENT keeps, as in OrientDB.

    These are the edges of a vertex, both vertices of an edge, and properties with a default value that the new content
    does not mention.
    """
    if document.class_name is None:
        return {}
    lineage = catalog.lineage(document.class_name)
    names = [one.name for definition in lineage for one in definition.properties if one.HasField("default_value")]
    kept = [name for name in names if name not in fresh]
    if catalog.is_a(document.class_name, "E"):
        kept += ["out", "in"]
    for direction in ("out", "in"):
        # An empty list holds no edges. It may be an ordinary field.
        kept += [name for name in edge_fields(document, direction, (), catalog) if document[name]]
    return {name: document[name] for name in kept if name in document}


def assign(document: Document, one: Assignment, row: Row, context: Context, *, adds: bool = False) -> None:
    """Apply one assignment."""
    value = storable_value(compile_expression(one.value, context)(row))
    operator = "+" if adds or one.operator == "+=" else "-" if one.operator == "-=" else ""
    if operator:
        value = arithmetic(operator, compile_expression(one.path, context)(row), value)
    path = one.path
    if isinstance(path, Field):
        document[path.name] = as_property_type(value, document.class_name, path.name, context.catalog)
        return
    if not isinstance(path, Member | Item):
        raise UnfitValue(detail=f"`{path}` cannot be assigned to")
    holder = _holder(document, path.base, context, row)
    if isinstance(path, Member):
        _put(holder, path.name, value)
    else:
        _put(holder, compile_expression(path.key, context)(row), value)


def _holder(document: Document, path: Expression, context: Context, row: Row) -> Any:
    match path:
        case Field(name):
            return document.get(name)
        case Member(base, name):
            holder = _holder(document, base, context, row)
            return holder.get(name) if isinstance(holder, Mapping) else None
        case Item(base, key):
            holder, place = _holder(document, base, context, row), compile_expression(key, context)(row)
            if isinstance(holder, Mapping):
                return holder.get(text_of(place))
            return holder[place] if isinstance(holder, list) and 0 <= place < len(holder) else None
    raise UnfitValue(detail=f"`{path}` cannot be assigned to")


def _put(holder: Any, key: Any, value: Any) -> None:
    if isinstance(holder, dict):
        holder[text_of(key)] = value
    elif isinstance(holder, list) and isinstance(key, int) and 0 <= key <= len(holder):
        holder[key : key + 1] = [value]
    elif isinstance(holder, RID):
        raise StatementNotSupported(what="SET on what a link leads to", instead=f": it is in another record, {holder}")
    else:
        raise UnfitValue(detail=f"there is no place `{text_of(key)}` to assign to in `{text_of(holder)}`")


def _remove(
    document: Document, path: Expression, value: Any, given: Expression | None, context: Context, row: Row
) -> None:
    if given is not None:
        holder = _holder(document, path, context, row)
        if isinstance(holder, set):
            holder -= {item for item in holder if equal(item, value)}
        elif isinstance(holder, list):
            holder[:] = [item for item in holder if not equal(item, value)]
        elif isinstance(holder, dict):
            holder.pop(text_of(value), None)
        return
    if isinstance(path, Field):
        document.pop(path.name, None)
        return
    if isinstance(path, Member | Item):
        holder = _holder(document, path.base, context, row)
        key = path.name if isinstance(path, Member) else compile_expression(path.key, context)(row)
        if isinstance(holder, dict):
            holder.pop(text_of(key), None)
        elif isinstance(holder, list) and isinstance(key, int) and 0 <= key < len(holder):
            del holder[key]


def _merge(document: Document, content: Expression, context: Context, row: Row) -> None:
    fields = compile_expression(content, context)(row)
    if not isinstance(fields, Mapping):
        raise UnfitValue(detail=f"CONTENT and MERGE take a map, not `{text_of(fields)[:100]}`")
    for name, value in fields.items():
        if name != "@class":
            document[name] = as_property_type(storable_value(value), document.class_name, name, context.catalog)


def new_document(
    class_name: str | None, assignments: tuple[Assignment, ...], content: Expression | None, context: Context
) -> Document:
    """Return a new document of a class, with the default values of its properties.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property.
    """
    document = Document() if class_name is None else Document({"@class": class_name})
    if content is not None:
        _merge(document, content, context, ComputedRow({}))
    for one in assignments:
        assign(document, one, ComputedRow(document), context)
    for definition in () if class_name is None else context.catalog.lineage(class_name):
        for declared in definition.properties:
            if declared.HasField("default_value") and declared.name not in document:
                value = _default(declared.default_value, context)
                document[declared.name] = as_property_type(value, class_name, declared.name, context.catalog)
    return document


def _default(text: str, context: Context) -> Any:
    """Return the default value of a property: the result if the text is an expression, otherwise the text itself."""
    try:
        statement = parse(f"SELECT {text}")
    except InvalidStatement:
        return text
    if not isinstance(statement, Select) or len(statement.projections) != 1 or statement.target is not None:
        return text
    expression = statement.projections[0].expression
    return text if isinstance(expression, Field) else compile_expression(expression, context)(ComputedRow({}))


def storable_value(value: Any) -> Any:
    """Convert a computed value to a value that a field can store."""
    if isinstance(value, RecordRow):
        return value.rid
    if isinstance(value, ComputedRow):
        return dict(value.columns)
    if isinstance(value, dict):
        return type(value)((key, storable_value(item)) for key, item in value.items())
    if type(value) is list:
        return [storable_value(item) for item in value]
    return value


# --- types


def as_property_type(value: Any, class_name: str | None, name: str, catalog: Catalog) -> Any:
    """Convert a value to the type of its property. Without a declared property, return it unchanged.

    Raises:
        UnfitValue: the value cannot be converted.
    """
    declared = None if class_name is None or value is None else catalog.find_property(class_name, name)
    if declared is None:
        return value
    try:
        return _of_type(value, declared)
    except (ValueError, ArithmeticError, TypeError, binascii.Error):
        raise UnfitValue(
            detail=f"`{text_of(value)[:100]}` cannot be converted to {declared.type}, "
            f"the type of property {class_name}.{name}"
        ) from None


def _of_type(value: Any, declared: PropertyDefinition) -> Any:
    kind = declared.type.upper()
    if kind in _COLLECTIONS:
        items = list(value) if is_collection(value) else [value]
        if declared.linked_type and kind.startswith("EMBEDDED"):
            items = [_single(item, declared.linked_type.upper(), "") for item in items]
        return _COLLECTIONS[kind](items)
    if kind in ("EMBEDDEDMAP", "LINKMAP"):
        if not isinstance(value, Mapping):
            raise TypeError
        return LinkMap((key, _rid(item)) for key, item in value.items()) if kind == "LINKMAP" else dict(value)
    return _single(value, kind, declared.linked_class)


def _single(value: Any, kind: str, linked_class: str) -> Any:
    if value is None:
        return None
    if kind == "EMBEDDED":
        if not isinstance(value, Mapping):
            raise TypeError
        class_name = {"@class": linked_class} if linked_class and "@class" not in value else {}
        return Document({**class_name, **value})
    make = _SINGLES.get(kind)
    return value if make is None else make(value)


def _integer(make: type[int], bits: int) -> Callable[[Any], int]:
    def integer(value: Any) -> int:
        number = int(value) if is_number(value) else int(text_of(value).strip())
        if not -(1 << bits - 1) <= number < 1 << bits - 1:
            raise ValueError(number)
        return make(number)

    return integer


def _boolean(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    if is_number(value):
        return bool(value != 0)
    found = {"true": True, "false": False}.get(lower_case(text_of(value).strip()))
    if found is None:
        raise ValueError(value)
    return found


def _moment(value: Any) -> Any:
    found = moment(value)
    if found is None:
        raise ValueError(value)
    return found


def _day(value: Any) -> date:
    found: date = _moment(value).date()
    return found


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else base64.b64decode(text_of(value), validate=True)


def _rid(value: Any) -> RID:
    found = rid_of(value)
    if found is None:
        raise ValueError(value)
    return found


def _embedded_set(items: list[Any]) -> Any:
    try:
        unique = set(items)
    except TypeError:
        return EmbeddedSet(items)
    # In Python, 1 and True are equal. In a record they are two values.
    return unique if len({(type(item), item) for item in items}) == len(unique) else EmbeddedSet(items)


_SINGLES: dict[str, Callable[[Any], Any]] = {
    "BOOLEAN": _boolean,
    "BYTE": _integer(Byte, 8),
    "SHORT": _integer(Short, 16),
    "INTEGER": _integer(int, 32),
    "LONG": _integer(Long, 64),
    "FLOAT": lambda value: Float(value if is_number(value) else text_of(value)),
    "DOUBLE": lambda value: float(value if is_number(value) else text_of(value)),
    "DECIMAL": lambda value: Decimal(text_of(value)),
    "STRING": text_of,
    "DATE": _day,
    "DATETIME": _moment,
    "BINARY": _bytes,
    "LINK": _rid,
}
_COLLECTIONS: dict[str, Callable[[list[Any]], Any]] = {
    "EMBEDDEDLIST": list,
    "EMBEDDEDSET": _embedded_set,
    "LINKLIST": lambda items: LinkList(map(_rid, items)),
    "LINKSET": lambda items: LinkSet(map(_rid, items)),
    "LINKBAG": lambda items: LinkBag(map(_rid, items)),
}
