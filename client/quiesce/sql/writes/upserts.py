"""The rules of UPDATE ... UPSERT. A unique index decides between two callers that both find no record.

Without such an index the statement is refused, even if a record matches. Otherwise it would pass in a test, and create
duplicates under load.
"""

from __future__ import annotations

from dataclasses import dataclass

from quiesce.errors import DuplicateKey, InvalidRequest, StatementNotSupported, UnfitValue
from quiesce.records import Document
from quiesce.records.schema import Schema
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
    """An UPSERT whose condition names one key of a unique index."""

    statement: Update
    class_name: str
    # The conditions `path = value`. A new record gets these values.
    equalities: tuple[Assignment, ...]
    # Those of them that give the key.
    key: tuple[Assignment, ...]

    def build_document(self, context: EvaluationContext) -> Document:
        """Return the document of the new record.

        Raises:
            UnfitValue: a part of the key is null, also after the changes, or a value does not fit its property.
        """
        key = build_new_document(None, self.key, None, context)
        for name, value in key.items():
            # No record matches `name = null`, so each call would create another one.
            if value in (None, []):
                raise UnfitValue(detail=f"the key of UPSERT has no value for `{name}`")
        document = build_upserted_document(self.class_name, self.equalities, self.statement.changes, context)
        for name in key:
            if document.get(name) in (None, []):
                raise UnfitValue(detail=f"the new record of UPSERT would lose its key `{name}`. Keep it in the changes")
        return document


def plan_upsert(statement: Update, schema: Schema) -> UpsertPlan:
    """Check an UPSERT. The result does not depend on whether a record matches.

    Raises:
        StatementNotSupported: the target is not a class of documents or vertices, or the condition has OR.
        InvalidRequest: the condition does not give the key of a unique index.
    """
    if not isinstance(statement.target, ClassTarget):
        raise StatementNotSupported(what="UPSERT of this target", instead=": name a class")
    class_name = schema.get_class(statement.target.name).name
    if schema.is_subclass(class_name, "E"):
        raise StatementNotSupported(what="UPSERT of an edge", instead=": CREATE EDGE also changes its vertices")
    equalities = _list_equalities(statement.where)
    constants = {
        equality.path: equality
        for equality in equalities
        if not any(isinstance(part, Field) for part in walk_expression(equality.value))
    }
    for index in schema.definition.indexes:
        key = [constants.get(Field(part.name)) if part.by == IndexField.BY_VALUE else None for part in index.fields]
        is_unique = index.maintained and index.type.upper().startswith("UNIQUE")
        if is_unique and all(key) and schema.is_subclass(class_name, index.class_name):
            return UpsertPlan(statement, class_name, equalities, tuple(filter(None, key)))
    raise InvalidRequest(
        detail=f"UPSERT needs a unique index of class `{class_name}`, and `field = value` in WHERE for each field of "
        "this index. Otherwise two clients could both create the record. Create the index, or wait until it is built"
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
    """Tells a lost race for a key from a duplicate that the statement itself causes."""

    def __init__(self) -> None:
        self._holders: set[tuple[str, str]] = set()

    def note_race(self, error: DuplicateKey) -> bool:
        """Return whether to run again. That is useless if the last run has already seen the record that has the key."""
        holder = str(error.fields["index"]), str(error.fields["rid"])
        is_new = holder not in self._holders
        self._holders.add(holder)
        return is_new
