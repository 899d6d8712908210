"""Builds the documents for INSERT and UPDATE, by applying SET, INCREMENT, REMOVE, MERGE and CONTENT in memory.

An unsupported form, such as a path into another record, raises an error instead of silently having no effect.
"""

import copy
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import RID, Document, LinkBag
from quiesce.records.record import check_read_version
from quiesce.records.schema import Schema
from quiesce.records.temporary_ids import NO_TARGET
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    SCALAR_TYPES,
    ValueType,
    get_type,
    is_collection,
    list_items,
    to_hashable,
    to_text,
    unwrap_column,
)
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_condition, compile_expression, item_matches
from quiesce.sql.expressions.graph import find_edge_fields
from quiesce.sql.expressions.values import is_multi_value
from quiesce.sql.formatting import format_expression
from quiesce.sql.rows import ComputedRow, RecordRow, SqlRow
from quiesce.sql.syntax import (
    CONDITIONS,
    Arithmetic,
    Assignment,
    Expression,
    Field,
    Increment,
    MemberAccess,
    MergeContent,
    RemoveFields,
    ReplaceContent,
    SetFields,
    Subquery,
    Subscript,
    UpdateAction,
)
from quiesce.sql.writes.properties import PropertyConverter, build_empty_collection, find_declared_property
from quiesce.v1.databases_pb2 import PropertyDefinition

# Assigning past the end of a list pads it with at most this many nulls.
MAX_LIST_GAP = 1_000
# CONTENT and MERGE do not store these keys, so that they accept a record as it was read.
_RECORD_ATTRIBUTES = ("@class", "@rid", "@version", "@type")


def build_new_document(
    class_name: str | None, assignments: tuple[Assignment, ...], content: Expression | None, context: EvaluationContext
) -> Document:
    """Build a new document from its class's property defaults, then `content`, then the assignments.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property, or a path does not exist.
        StatementNotSupported: a default that is needed cannot be computed.
    """
    with PropertyConverter(context).build_document(class_name) as document:
        editor = _DocumentEditor(document, ComputedRow(document), context)
        if content is not None:
            document.update(editor.evaluate_content(content))
        for assignment in assignments:
            editor.assign(assignment)
    return document


def build_updated_document(
    record: RecordRow, changes: tuple[UpdateAction, ...], context: EvaluationContext
) -> tuple[Document, set[str]]:
    """Return a copy of a record's document with an UPDATE applied, and the top-level fields that it has assigned.

    Each change sees the result of the earlier ones.

    Raises:
        UnfitValue: a value cannot be converted to the type of its property, or a path does not exist.
        StatementNotSupported: a path leads into another record.
        StaleVersion: the map of CONTENT or MERGE was read from another version of the record.
    """
    document = copy.deepcopy(record.document)
    return document, _apply_changes(RecordRow(record.rid, record.version, document, record.kind), changes, context)


def build_upserted_document(
    class_name: str, equalities: tuple[Assignment, ...], changes: tuple[UpdateAction, ...], context: EvaluationContext
) -> Document:
    """Build the document that UPSERT creates: from the defaults, then the WHERE equalities, then the changes.

    Raises:
        UnfitValue, StatementNotSupported: see `build_new_document` and `build_updated_document`.
    """
    with PropertyConverter(context).build_document(class_name) as document:
        _apply_changes(_UnsavedRecordRow(NO_TARGET, 0, document), (SetFields(equalities), *changes), context)
    return document


def list_target_fields(changes: Iterable[UpdateAction]) -> list[str]:
    """Return the top-level fields that SET, INCREMENT and REMOVE change, such as `tags` for `SET tags[0] = 1`."""
    paths: list[Expression] = []
    for change in changes:
        if isinstance(change, SetFields | Increment):
            paths += [assignment.path for assignment in change.assignments]
        elif isinstance(change, RemoveFields):
            paths += [path for path, _ in change.removals]
    return list(map(_get_root_field, paths))


def _get_root_field(path: Expression) -> str:
    while isinstance(path, MemberAccess | Subscript):
        path = path.base
    return path.name if isinstance(path, Field) else ""


class _UnsavedRecordRow(RecordRow):
    """A record that has no id yet. As in INSERT, `@rid` is null."""

    def get(self, name: str, default: Any = None) -> Any:
        return default if name in ("@rid", "@this") else super().get(name, default)


def _apply_changes(record: RecordRow, changes: tuple[UpdateAction, ...], context: EvaluationContext) -> set[str]:
    """Apply the clauses of an UPDATE, in order, to the record's document in place. Return the assigned fields."""
    document = record.document
    editor = _DocumentEditor(document, record, context)
    assigned_names = set(list_target_fields(changes))
    for change in changes:
        match change:
            case SetFields(assignments):
                for assignment in assignments:
                    editor.assign(assignment)
            case Increment(assignments):
                for assignment in assignments:
                    editor.assign(Assignment(assignment.path, assignment.value, "+="))
            case RemoveFields(removals):
                for path, value in removals:
                    editor.remove(path, value)
            case MergeContent(content):
                fields = editor.evaluate_content(content)
                assigned_names.update(fields)
                document.update(fields)
            case ReplaceContent(content, unchanged_names):
                fields = editor.evaluate_content(content, unchanged_names)
                # As in OrientDB, some fields survive CONTENT, such as the links between vertices and edges.
                preserved_fields = _select_preserved_fields(document, fields, context.schema)
                assigned_names.update(fields.keys() - preserved_fields.keys() - unchanged_names)
                for name in document.keys() - {"@class"}:
                    del document[name]
                document.update(fields | preserved_fields)
    return assigned_names


def _select_preserved_fields(document: Document, content: Mapping[str, Any], schema: Schema) -> dict[str, Any]:
    """Return the fields that survive when UPDATE ... CONTENT replaces a document, as in OrientDB.

    These are a vertex's edge fields, an edge's endpoints, the ORestricted fields, and any property that has a default
    value and is missing from the new content.
    """
    class_name = document.class_name or ""
    names = [
        declared.name
        for declared in schema.get_properties(class_name).values()
        if declared.HasField("default_value") and declared.name not in content
    ]
    if schema.is_subclass(class_name, "ORestricted"):
        names += [declared.name for declared in schema.get_properties("ORestricted").values()]
    if schema.is_subclass(class_name, "E"):
        names += ["out", "in"]
    for direction in ("out", "in"):
        # An empty list may be an ordinary field.
        edge_fields = find_edge_fields(document, direction, (), schema)
        names += [name for name in edge_fields if document[name] or isinstance(document[name], LinkBag)]
    return {name: document[name] for name in names if name in document}


class _DocumentEditor:
    """Changes a document in place. Expressions read it through `row`."""

    def __init__(self, document: Document, row: SqlRow, context: EvaluationContext) -> None:
        self._document = document
        self._row = row
        self._context = context
        self._converter = PropertyConverter(context)

    def _evaluate(self, expression: Expression) -> Any:
        return self._context.meter.count_value(compile_expression(expression, self._context)(self._row))

    def evaluate_content(self, content: Expression, unchanged_names: Container[str] = ()) -> dict[str, Any]:
        """Evaluate the argument of CONTENT or MERGE, and convert its changed fields to their property types."""
        fields = self._evaluate(content)
        if not isinstance(fields, Mapping):
            raise UnfitValue(detail=f"CONTENT and MERGE take a map, not `{to_text(fields)[:100]}`")
        row = self._row
        if isinstance(row, RecordRow) and row.rid.position >= 0:
            check_read_version(fields, row.rid, row.version)
        return {
            name: value if name in unchanged_names else self._converter.convert_field(self._document, name, value)
            for name, value in fields.items()
            if name not in _RECORD_ATTRIBUTES
        }

    # --- paths

    def _split_path(self, path: Expression) -> tuple[Expression | None, Any]:
        """Split a path into its parent path and last key. The parent is None for a top-level field."""
        match path:
            case Field(name):
                return None, name
            case MemberAccess(base, name):
                return base, name
            case Subscript(base, key) if not isinstance(key, CONDITIONS):
                return base, self._evaluate(key)
        raise StatementNotSupported(what=f"Changing `{format_expression(path)[:100]}`", instead="")

    def _resolve_path(self, path: Expression | None) -> tuple[Any, PropertyDefinition | None]:
        """Return the value at a path and its declared property. Either is None if it does not exist."""
        if path is None:
            return self._document, None
        base, key = self._split_path(path)
        container, _ = self._resolve_path(base)
        if isinstance(container, dict):
            return container.get(to_text(key)), find_declared_property(container, to_text(key), self._context.schema)
        if container is None:
            return None, None
        if not _is_list_position(container, key):
            raise _build_path_error(path, container)
        item = container[key] if key < len(container) else None
        return item, None

    # --- SET

    def _evaluate_assigned_value(self, assignment: Assignment) -> Any:
        path = assignment.path
        expression = assignment.value
        if assignment.operator != "=":
            expression = Arithmetic(assignment.operator[0], path, expression)
        is_compound = isinstance(expression, Arithmetic) and expression.operator != "||" and expression.left == path
        if is_compound and is_multi_value(self._evaluate(path)):
            # OrientDB would overwrite the collection with a string or null.
            raise UnfitValue(
                detail=f"`{format_expression(path)[:100]}` is a collection: add items with `||`, and remove them with "
                "REMOVE"
            )
        return self._evaluate(expression)

    def assign(self, assignment: Assignment) -> None:
        """Apply `SET path = value` to a field, map entry or list item, converting the value to the declared type.

        The path is split into a container and a key: `tags[2]` is key 2 of the list `tags`, and a plain `name` is a
        key of the document itself. The container is modified in place.
        """
        path = assignment.path
        container_path, key = self._split_path(path)
        value = self._evaluate_assigned_value(assignment)
        container, declared_property = self._resolve_path(container_path)
        if container is None and isinstance(container_path, Field):
            # As in OrientDB, create a missing collection from its property type.
            # If the field is not a declared property, `name[key]` creates a map.
            if declared_property:
                container = build_empty_collection(declared_property)
            elif isinstance(path, Subscript):
                container = {}
            self._document[container_path.name] = container

        if isinstance(container, dict) and (is_string(key) or isinstance(key, int)):
            name = to_text(key)
            if name == "@class":
                raise StatementNotSupported(what="Changing @class", instead="")
            if isinstance(container, Document):
                if isinstance(assignment.value, Subquery) and assignment.operator == "=":
                    # A subquery returns a list of rows, but the property may take a single value.
                    value = _unwrap_subquery(value, find_declared_property(container, name, self._context.schema))
                container[name] = self._converter.convert_field(container, name, value)
            else:
                container[name] = self._converter.convert_item(declared_property, value)
        elif _is_list_position(container, key) and key <= len(container) + MAX_LIST_GAP:
            # Assigning past the end of a list pads it with nulls.
            container.extend([None] * (key + 1 - len(container)))
            container[key] = self._converter.convert_item(declared_property, value)
        else:
            raise _build_path_error(path, container)

    # --- REMOVE

    def remove(self, path: Expression, value: Expression | None) -> None:
        """Apply `REMOVE path` or `REMOVE path = value`. Removing something that does not exist is not an error."""
        if value is not None:
            self._remove_value(path, self._evaluate(value))
        elif isinstance(path, Subscript) and isinstance(path.key, CONDITIONS):
            predicate = compile_condition(path.key, self._context)
            container, _ = self._resolve_path(path.base)
            if is_collection(container):
                items = self._context.links.prefetch(container)
                matching_ids = {id(item) for item in items if item_matches(item, predicate, self._context)}
                _remove_items(container, lambda item: id(item) in matching_ids)
            elif container is not None:
                raise _build_path_error(path, container)
        else:
            self._remove_key(path)

    def _remove_key(self, path: Expression) -> None:
        base, key = self._split_path(path)
        container, _ = self._resolve_path(base)
        if key == "@class":
            raise StatementNotSupported(what="Changing @class", instead="")
        if isinstance(container, dict) and is_string(key):
            container.pop(key, None)
        elif _is_list_position(container, key):
            del container[key : key + 1]
        elif is_collection(container) and isinstance(path, Subscript) and isinstance(key, str | RID):
            _remove_first_item(container, key)
        elif container is not None:
            raise _build_path_error(path, container)

    def _remove_value(self, path: Expression, value: Any) -> None:
        container, _ = self._resolve_path(path)
        # A one-column subquery row matches either as a whole, or by its column value.
        values = [*value, *map(unwrap_column, value)] if is_collection(value) else [value]
        if get_type(container) is ValueType.MAP:
            for key in values:
                if is_string(key):
                    container.pop(key, None)
        elif is_collection(container) and is_collection(value):
            keys = set(map(to_hashable, values))
            _remove_items(container, lambda item: to_hashable(item) in keys)
        elif is_collection(container):
            _remove_first_item(container, value)
        elif container is not None:
            raise UnfitValue(
                detail=f"REMOVE with a value needs a list, a set or a map, but `{format_expression(path)[:100]}` is a "
                f"{get_type(container)}"
            )


def _is_list_position(container: Any, key: Any) -> bool:
    return get_type(container) is ValueType.LIST and get_type(key) in INTEGER_TYPES and key >= 0


def _unwrap_subquery(rows: list[Any], declared: PropertyDefinition | None) -> Any:
    """Adapt a subquery's rows to a property's type. A single-valued property gets the only row, or null if none."""
    if declared is not None and is_collection(build_empty_collection(declared)):
        # A column that contains collections is flattened.
        items: list[Any] = []
        for row in rows:
            column = unwrap_column(row)
            items += list_items(column) if is_collection(column) else [row]
        return items
    if declared is None or declared.type.upper() not in (*SCALAR_TYPES, "EMBEDDED"):
        return rows
    if len(rows) > 1:
        raise UnfitValue(detail=f"property {declared.name} takes one value, but the subquery returned {len(rows)} rows")
    row = next(iter(rows), None)
    column = unwrap_column(row)
    return row if declared.type.upper() == "EMBEDDED" and not isinstance(column, dict | None) else column


def _remove_items(collection: Any, is_removed: Callable[[Any], bool]) -> None:
    remaining_items = [item for item in collection if not is_removed(item)]
    collection.clear()
    if isinstance(collection, set):
        collection.update(remaining_items)
    else:
        collection.extend(remaining_items)


def _remove_first_item(collection: Any, value: Any) -> None:
    key = to_hashable(value)
    for position, item in enumerate(collection):
        if to_hashable(item) == key:
            if isinstance(collection, set):
                collection.remove(item)
            else:
                del collection[position]
            return


def _build_path_error(path: Expression, container: Any) -> StatementNotSupported | UnfitValue:
    text = format_expression(path)[:100]
    if isinstance(container, RID):
        return StatementNotSupported(
            what=f"Changing `{text}`", instead=f": it belongs to another record. Update {container} directly"
        )
    return UnfitValue(detail=f"cannot change `{text}`, because `{to_text(container)[:100]}` has no such field or item")
