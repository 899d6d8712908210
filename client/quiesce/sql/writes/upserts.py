"""Validation and conflict handling for UPDATE ... UPSERT.

If two clients both find no record and try to create it, a unique index must reject one of them. An UPSERT without such
an index is refused even if a record matches, because it would pass in tests and then create duplicates under load.
"""

from dataclasses import dataclass

from quiesce.errors import DuplicateKey, InvalidRequest, StatementNotSupported, UnfitValue
from quiesce.records import Document
from quiesce.records.schema import Schema
from quiesce.records.undo_marker import check_class_open
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.formatting import format_expression
from quiesce.sql.reads.index_choice import split_conjuncts
from quiesce.sql.syntax import (
    Assignment,
    ClassTarget,
    Comparator,
    Comparison,
    Expression,
    Field,
    MemberAccess,
    Or,
    Subscript,
    Update,
    walk_expression,
)
from quiesce.sql.writes.documents import build_new_document, build_upserted_document
from quiesce.v1.databases_pb2 import IndexField


@dataclass(frozen=True, slots=True)
class UpsertPlan:
    """An UPSERT whose condition specifies one complete key of a unique index."""

    statement: Update
    class_name: str
    # The conditions `path = value`. A new record gets these values.
    equalities: tuple[Assignment, ...]
    # The subset of `equalities` that forms the index key.
    key: tuple[Assignment, ...]

    def build_document(self, context: EvaluationContext) -> Document:
        """Return the document of the new record.

        Raises:
            UnfitValue: a key field is null before or after the changes, or a value does not fit its property.
        """
        key = build_new_document(None, self.key, None, context)
        for name, value in key.items():
            # No record matches `name = null`, so each call would create another one.
            if value in (None, []):
                raise UnfitValue(detail=f"UPSERT key field `{name}` must not be null or empty")
        document = build_upserted_document(self.class_name, self.equalities, self.statement.changes, context)
        for name in key:
            if document.get(name) in (None, []):
                raise UnfitValue(
                    detail=f"UPSERT would create a record without its key field `{name}`. Keep that field in the update"
                )
        return document


def plan_upsert(statement: Update, schema: Schema) -> UpsertPlan:
    """Validate an UPSERT, and find a unique index whose fields are all fixed to constants by its WHERE clause.

    UPSERT creates the record if none matches, and the unique index keeps two clients from both creating it.
    No records are read here, so the outcome does not depend on whether a record matches.

    Raises:
        StatementNotSupported: the target is not a document or vertex class, or the condition contains OR.
        InvalidRequest: the condition does not specify the key of a unique index.
        ClassClosedForUndo: there is no such index while an undo has closed the class.
    """
    if not isinstance(statement.target, ClassTarget):
        raise StatementNotSupported(what="UPSERT on this kind of target", instead=": specify a class name")
    class_name = schema.get_class(statement.target.name).name
    if schema.is_subclass(class_name, "E"):
        raise StatementNotSupported(
            what="UPSERT of an edge", instead=": use CREATE EDGE, which also updates the vertices"
        )

    equalities = _list_equalities(statement.where)
    constant_equalities = {
        equality.path: equality
        for equality in equalities
        if not any(isinstance(part, Field) for part in walk_expression(equality.value))
    }
    for index in schema.definition.indexes:
        # The equality that fixes each index field, or None. An equality cannot fix a field indexed by item or map key.
        key_equalities = [
            constant_equalities.get(Field(part.name)) if part.by == IndexField.BY_VALUE else None
            for part in index.fields
        ]
        # An index that is not maintained exists only as a definition, and does not enforce uniqueness.
        is_unique = index.maintained and index.type.upper().startswith("UNIQUE")
        if is_unique and all(key_equalities) and schema.is_subclass(class_name, index.class_name):
            return UpsertPlan(statement, class_name, equalities, tuple(filter(None, key_equalities)))
    # The undo may be about to bring the index back.
    check_class_open(schema, class_name)
    raise InvalidRequest(
        detail=f"UPSERT needs a unique index on class `{class_name}`, and `field = value` in WHERE for each indexed "
        "field. Otherwise two clients could both create the record. Create the index, or wait until it is built"
    )


def _list_equalities(where: Expression | None) -> tuple[Assignment, ...]:
    equalities = []
    for condition in split_conjuncts(where):
        match condition:
            case Or():
                raise StatementNotSupported(what="UPSERT with OR", instead="")
            case Comparison(Comparator.EQUAL, path, value) if _is_path(path):
                equalities.append(Assignment(path, value))
            case Comparison(Comparator.EQUAL):
                raise StatementNotSupported(
                    what=f"UPSERT with `{format_expression(condition)[:100]}`", instead=": put a field before `=`"
                )
    return tuple(equalities)


def _is_path(expression: Expression) -> bool:
    if isinstance(expression, MemberAccess | Subscript):
        return _is_path(expression.base)
    return isinstance(expression, Field) and not expression.name.startswith(("@", "$"))


class KeyConflicts:
    """Distinguishes a lost race for a unique key from a duplicate that the statement itself causes."""

    def __init__(self) -> None:
        self._holders: set[tuple[str, str]] = set()

    def register_conflict(self, error: DuplicateKey) -> bool:
        """Record a conflict, and return whether to retry. Retrying is futile if the same record conflicted before."""
        holder = str(error.fields["index"]), str(error.fields["rid"])
        is_new = holder not in self._holders
        self._holders.add(holder)
        return is_new
