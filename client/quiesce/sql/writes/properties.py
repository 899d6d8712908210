"""Applies the schema to written values: converts each value to its property's type, and fills in property defaults."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, date
from typing import Any

from quiesce.caching import cache_once
from quiesce.errors import QuiesceError, StatementNotSupported, UnfitValue
from quiesce.records import RID, Document, EmbeddedSet, LinkBag, LinkList, LinkMap, LinkSet
from quiesce.records.dates import LocalMidnight
from quiesce.records.schema import Schema
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    SCALAR_TYPES,
    RoundedDouble,
    ValueType,
    convert,
    is_collection,
    is_number,
    list_items,
    to_rid,
    to_text,
)
from quiesce.sql.expressions.evaluation import EvaluationContext, compile_expression
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.rows import ComputedRow, SizeMeter
from quiesce.sql.syntax import Expression, Field, Literal, Select, Subquery, walk_expression
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import PropertyDefinition


def _build_embedded_set(items: list[Any]) -> Any:
    unique_items = convert(items, ValueType.SET)
    try:
        python_set = set(unique_items)
    except TypeError:
        return unique_items
    # In Python, 1 and True are equal. In a record they are two values.
    return python_set if len(python_set) == len(unique_items) else EmbeddedSet(unique_items)


# For each collection type, the function that builds a value from its items.
_COLLECTION_BUILDERS: dict[str, Callable[[list[Any]], Any]] = {
    "EMBEDDEDLIST": list,
    "EMBEDDEDSET": _build_embedded_set,
    "LINKLIST": LinkList,
    "LINKSET": lambda items: LinkSet(item for item in items if item is not None),
    "LINKBAG": lambda items: LinkBag(item for item in items if item is not None),
}
_MAP_CLASSES: dict[str, type[dict[str, Any]]] = {"EMBEDDEDMAP": dict, "LINKMAP": LinkMap}
_SCALAR_TYPES_BY_NAME = {value_type.value: value_type for value_type in SCALAR_TYPES}
# OrientDB silently stores 36 for 36.9 in these types, and true for 2.
_EXACT_TYPES = frozenset((*INTEGER_TYPES, ValueType.BOOLEAN))
_INEXACT_REMEDY = (
    ", because a number would change. To accept that, convert it yourself, for example with `.asLong()` in SQL"
)
# Limits nested defaults, because a class whose default embeds a document of the same class would recurse forever.
_MAX_DEFAULT_DEPTH = 20
_CONSTANT_DEFAULTS = {"null": None, "true": True, "false": False}
_NUMBER_DEFAULT = re.compile(r"([+-]?[0-9]{1,19})[lL]?|([+-]?[0-9]*\.?[0-9]+(?:[eE][+-]?[0-9]+)?)[fFdD]?")
_COMPUTED_DEFAULT = re.compile(r"[A-Za-z_]\w*\(.*\).*|\(\s*select\b.*\)", re.IGNORECASE | re.DOTALL)
_COLLECTION_DEFAULT = re.compile(r"\[.*\]|\{.*\}", re.DOTALL)


class _InexactNumber(ValueError):
    """A number could be converted, but would not keep its value."""


def find_declared_property(container: Any, name: str, schema: Schema) -> PropertyDefinition | None:
    """Return a field's declared property, or None unless the container is a document whose class declares it."""
    class_name = container.class_name if isinstance(container, Document) else None
    return schema.find_property(class_name, name) if is_string(class_name) else None


def build_empty_collection(declared: PropertyDefinition) -> Any:
    """Return an empty list, set or map that matches a property's type, or None if it is not a collection type."""
    build = _COLLECTION_BUILDERS.get(declared.type.upper()) or _MAP_CLASSES.get(declared.type.upper())
    return None if build is None else build([])


class PropertyConverter:
    """Converts computed values to the form that a record stores. Collections are always copied, never shared.

    Its methods raise UnfitValue if a value cannot be converted, and StatementNotSupported for an unusable default.
    `keeps_scalar` takes a type name and a scalar value, and returns True to leave that value unconverted.
    """

    def __init__(
        self,
        context: EvaluationContext,
        keeps_scalar: Callable[[str, Any], bool] | None = None,
        *,
        adds_defaults: bool = True,
    ) -> None:
        self._adds_defaults = adds_defaults
        self._keeps_scalar = keeps_scalar
        self._context = context
        self._schema = context.schema
        self._default_depth = 0
        # The scalar defaults that were computed from a literal, by their text and type.
        self._constant_defaults: dict[tuple[str, str], Any] = {}

    def convert_field(self, document: Mapping[str, Any], name: str, value: Any) -> Any:
        """Return the value to store in a field of a document or a map."""
        declared = find_declared_property(document, name, self._schema)
        if declared is None or value is None:
            return self._copy_value(value)
        try:
            return self._convert_to_property(value, declared)
        except ValueError as error:
            target = f"{declared.type}, the type of property {document['@class']}.{name}"
            raise _build_unfit_error(value, target, error) from None

    def convert_item(self, declared: PropertyDefinition | None, value: Any) -> Any:
        """Return the value to store in the list, set or map of a property."""
        if declared is None or build_empty_collection(declared) is None:
            return self._copy_value(value)
        try:
            return self._convert_to_item(value, declared)
        except ValueError as error:
            raise _build_unfit_error(value, f"an item of the {declared.type} property {declared.name}", error) from None

    def _convert_to_property(self, value: Any, declared: PropertyDefinition) -> Any:
        type_name = declared.type.upper()
        if type_name in _COLLECTION_BUILDERS:
            items = [self._convert_to_item(item, declared) for item in _split_into_items(value)]
            return _COLLECTION_BUILDERS[type_name](items)
        if type_name in _MAP_CLASSES:
            fields = _require_map(value).items()
            return _MAP_CLASSES[type_name](
                (key, self._convert_to_item(item, declared)) for key, item in fields if key != "@class"
            )
        return self._convert_to_type(value, type_name, declared.linked_class)

    def _convert_to_item(self, value: Any, declared: PropertyDefinition) -> Any:
        if declared.type.upper().startswith("LINK"):
            link = self._convert_to_type(value, "LINK", "")
            if isinstance(link, dict) or is_collection(link):
                raise ValueError("it is not a link")
            return link
        type_name = "EMBEDDED" if declared.linked_class else declared.linked_type.upper()
        return self._convert_to_type(value, type_name, declared.linked_class)

    def _convert_to_type(self, value: Any, type_name: str, linked_class: str) -> Any:
        if value is None or (type_name == "LINK" and is_collection(value) and not value):
            return None
        if type_name == "EMBEDDED":
            fields = _require_map(value)
            return self._copy_document(fields, fields.get("@class") or linked_class or None)
        scalar_type = _SCALAR_TYPES_BY_NAME.get(type_name)
        if scalar_type is None or (type_name == "DOUBLE" and isinstance(value, RoundedDouble)):
            return self._copy_value(value)
        if self._keeps_scalar and not self._default_depth and self._keeps_scalar(type_name, value):
            return value
        zone = self._schema.time_zone
        converted = convert(value, scalar_type, zone)
        # A default is exempt, because refusing it would block every new record.
        if scalar_type in _EXACT_TYPES and not self._default_depth and _changes_number(value, converted):
            raise _InexactNumber
        # As in OrientDB, a DATE is midnight in the database's zone. A Python `date` would be stored as midnight UTC.
        if type(converted) is date and zone is not UTC:
            return LocalMidnight.from_date(converted, zone)
        return converted

    def _copy_value(self, value: Any) -> Any:
        if isinstance(value, RoundedDouble):
            return float(value)
        if isinstance(value, Document):
            return self._copy_document(value, value.class_name)
        if isinstance(value, dict):
            return type(value)((key, self._copy_value(item)) for key, item in value.items())
        return type(value)(map(self._copy_value, value)) if is_collection(value) else value

    def _copy_document(self, fields: Mapping[str, Any], class_name: Any) -> Document:
        with self.build_document(class_name) as document:
            for name, value in fields.items():
                if name != "@class":
                    document[name] = self.convert_field(document, name, value)
        return document

    @contextmanager
    def build_document(self, class_name: Any) -> Iterator[Document]:
        """Yield a new document that contains its class's default values, for the `with` block to fill in.

        If a default cannot be computed, the error is raised after the block, unless the block has set that field.
        """
        if class_name is not None and not is_string(class_name):
            raise UnfitValue(detail=f"@class must be a class name, not `{to_text(class_name)[:100]}`")
        document = Document() if class_name is None else Document({"@class": class_name})
        errors: dict[str, QuiesceError] = {}
        for declared in self._schema.get_properties(class_name or "").values():
            if self._adds_defaults and declared.HasField("default_value"):
                try:
                    document[declared.name] = self.compute_default(declared)
                except QuiesceError as error:
                    errors[declared.name] = build_default_error(class_name or "", declared, error)
        yield document
        for name, default_error in errors.items():
            if name not in document:
                raise default_error

    def compute_default(self, declared: PropertyDefinition) -> Any:
        """Compute a property's default value for a new document. Raises QuiesceError if that fails."""
        if (constant := self._constant_defaults.get((declared.default_value, declared.type))) is not None:
            return constant
        if self._default_depth >= _MAX_DEFAULT_DEPTH:
            raise UnfitValue(detail="the default contains itself")
        expression = _parse_default(declared.default_value, declared.type.upper())
        value = compile_expression(expression, self._context)(ComputedRow({}))
        self._default_depth += 1
        try:
            converted = None if value is None else self._convert_to_property(value, declared)
        except ValueError as error:
            raise _build_unfit_error(value, declared.type, error) from None
        finally:
            self._default_depth -= 1
        if isinstance(expression, Literal) and not isinstance(converted, dict | list | set):
            self._constant_defaults[declared.default_value, declared.type] = converted
        return converted


def check_default(declared: PropertyDefinition, schema: Schema) -> None:
    """Raise a QuiesceError if a property's default value cannot be computed."""
    meter = SizeMeter()
    links = LinkCache(find_no_records, meter)
    links.compute_with_links(
        lambda: PropertyConverter(EvaluationContext(links, meter, schema)).compute_default(declared)
    )


def has_constant_default(declared: PropertyDefinition) -> bool:
    """Return whether a usable default has the same value in every document."""
    return isinstance(_parse_default(declared.default_value, declared.type.upper()), Literal)


def build_default_error(class_name: str, declared: PropertyDefinition, cause: QuiesceError) -> StatementNotSupported:
    """Return the error for a new document that needs a default that cannot be computed."""
    return StatementNotSupported(
        what=f"The default `{declared.default_value[:100]}` of property {class_name}.{declared.name}",
        instead=f": set the field explicitly, or change the default. {cause.message().removesuffix('.')}",
    )


def _build_unfit_error(value: Any, target: str, cause: ValueError) -> UnfitValue:
    remedy = _INEXACT_REMEDY if isinstance(cause, _InexactNumber) else ""
    return UnfitValue(detail=f"`{to_text(value)[:100]}` cannot be converted to {target}{remedy}")


def _changes_number(value: Any, converted: int) -> bool:
    """Return whether a conversion has changed a number, which may be the only value that a subquery returned."""
    while isinstance(value, Document) or is_collection(value):
        [value] = value.values() if isinstance(value, Document) else value
    return is_number(value) and value != converted


def _require_map(value: Any) -> Mapping[str, Any]:
    """Return a value as a map or document, unwrapping a one-row subquery result. Raises ValueError otherwise."""
    fields = value[0] if type(value) is list and len(value) == 1 else value
    if not isinstance(fields, Mapping):
        raise ValueError("it is not a map")  # noqa: TRY004  the same error type as `convert`
    return fields


def _split_into_items(value: Any) -> list[Any]:
    """Split a value into collection items. As in OrientDB, a string is split at commas, and a map yields its values."""
    if is_string(value):
        return value.rstrip(",").split(",") if value.rstrip(",") else []
    if isinstance(value, dict) and not isinstance(value, Document):
        return list(value.values())
    return list_items(value) if is_collection(value) else [value]


@cache_once(1_024)
def _parse_default(default: str, type_name: str) -> Expression:
    """Parse a default value. As in OrientDB's OSQLHelper, only calls and collections are evaluated as expressions."""
    text = default.strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        return Literal(text[1:-1])
    if (keyword := to_lower_case(text)) in _CONSTANT_DEFAULTS:
        return Literal(_CONSTANT_DEFAULTS[keyword])
    is_text = type_name == "STRING"
    if _COMPUTED_DEFAULT.fullmatch(text) or (_COLLECTION_DEFAULT.fullmatch(text) and not is_text):
        return _parse_default_expression(text)
    if not is_text and (number := _NUMBER_DEFAULT.fullmatch(text)):
        integer_digits, decimal_digits = number.groups()
        if integer_digits:
            return Literal(int(integer_digits))
        # A DECIMAL stays a string until it is converted, because a float would lose digits.
        return Literal(decimal_digits if type_name == "DECIMAL" else float(decimal_digits))
    rid: RID | None = to_rid(text) if text.startswith("#") and not is_text else None
    return Literal(rid or default)


def _parse_default_expression(text: str) -> Expression:
    statement = parse_statement(f"SELECT {text}")
    if isinstance(statement, Select) and len(statement.projections) == 1 and statement.target is None:
        expression = statement.projections[0].expression
        if not any(isinstance(part, Field | Subquery) for part in walk_expression(expression)):
            return expression
    raise UnfitValue(detail="a default value cannot reference fields or records")
