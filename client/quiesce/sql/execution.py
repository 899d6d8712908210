"""Runs parsed statements: `run_query` runs a SELECT, and `run_command` modifies records or the schema.

Both retry with a new view if a node fails before the statement has returned a row or changed a record.
"""

import contextlib
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from quiesce.errors import (
    ClassClosedForUndo,
    DefinitionOutdated,
    InvalidRequest,
    QuiesceError,
    UnknownRecord,
    UnknownRecordCluster,
    note_interrupt,
)
from quiesce.records import RID, PropertyViolation, expect
from quiesce.sql.database_access import MAX_ATTEMPTS, UNCERTAIN_SCHEMA_CHANGE, DatabaseAccess, retry_on_lost_view
from quiesce.sql.expressions.aggregates import AGGREGATE_NAMES
from quiesce.sql.expressions.functions import get_builtin_function
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.reads.queries import QueryExecutor
from quiesce.sql.record_writes import MAX_CONFLICT_RETRIES, back_off_after_conflict
from quiesce.sql.rows import SqlRow
from quiesce.sql.schema_statements import (
    AlterClass,
    AlterProperty,
    CreateProperty,
    SchemaStatement,
    plan_schema_changes,
)
from quiesce.sql.syntax import (
    CreateEdge,
    CreateVertex,
    Delete,
    DeleteEdgesBetween,
    FunctionCall,
    Insert,
    MethodCall,
    RecordStatement,
    Select,
    Truncate,
    Update,
)
from quiesce.sql.variables import walk_syntax_tree
from quiesce.sql.writes.changes import StatementProgress, WriteExecutor
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database

# Not a `type` alias, because `isinstance` rejects those.
WriteStatement = RecordStatement | SchemaStatement


@dataclass(frozen=True, slots=True)
class StatementResult:
    """The result of a write statement or a script."""

    # The number of records that were created, changed or deleted.
    count: int = 0
    # The new records.
    records: Sequence[SqlRow] = ()
    # The new database definition, if the statement changed the schema.
    database: Database | None = None
    # The number of atomic write batches. With several, other clients and snapshots may have seen a partial result.
    batches: int = 0
    # The rows of RETURN. For a script, the rows of its last statement.
    rows: Sequence[SqlRow] = ()
    # The ids that identify the writes in the change log. A script uses one id for each statement or transaction.
    statement_ids: Sequence[int] = field(default=(), compare=False)
    # The stored records that violate a constraint which the statement has added or tightened.
    violations: Sequence[PropertyViolation] = ()

    @property
    def has_changed(self) -> bool:
        """Whether records or the schema were written."""
        return self.batches > 0 or self.database is not None


def check_calls(statement: object) -> None:
    """Validate all function and method calls up front, so that an invalid call fails even if no record matches.

    Raises:
        StatementNotSupported, UnfitValue: a function or method is unknown, or has the wrong number of arguments.
    """
    nodes = list(walk_syntax_tree(statement))
    # The planner checks the aggregates and `expand` of a query.
    query_functions = (*AGGREGATE_NAMES, "expand") if any(isinstance(node, Select) for node in nodes) else ()
    for call in nodes:
        if isinstance(call, FunctionCall | MethodCall):
            name = to_lower_case(call.name)
            is_method = isinstance(call, MethodCall)
            if name not in GRAPH_FUNCTIONS and (is_method or name not in query_functions):
                get_builtin_function(call.name, len(call.arguments), is_method=is_method)


def run_query(database: DatabaseAccess, select: object) -> Generator[SqlRow]:
    """Yield the rows of a SELECT. The whole query, including links and subqueries, reads one consistent view.

    Raises:
        InvalidRequest: the statement is not a SELECT.
        UnknownClass, UnfitValue, StatementTooLarge, ...: the query failed.
        OutOfService, NoAnswer, ScanStalled: the view was lost after the first row was returned.
    """
    if not isinstance(select, Select):
        raise InvalidRequest(detail="`query` takes a SELECT; use `command` to modify records or the schema")
    return _run_select_with_retries(database, select)


def _run_select_with_retries(database: DatabaseAccess, select: Select) -> Generator[SqlRow]:
    for retries_left in reversed(range(MAX_ATTEMPTS)):
        delivered = False
        try:
            with database.open_view() as view:
                for row in QueryExecutor(view).execute_select(select):
                    delivered = True
                    yield row
            return
        except QuiesceError as error:
            if delivered or not retries_left or not database.is_view_lost(error):
                raise


def run_command(database: DatabaseAccess, statement: object) -> StatementResult:
    """Run a statement that changes records or the schema.

    Raises:
        InvalidRequest: the statement is not a write statement.
        PartlyApplied: the statement failed after changing some records.
        QuiesceError: the statement failed, and nothing was changed.
    """
    if not isinstance(statement, WriteStatement):
        raise InvalidRequest(detail="`command` takes a statement that changes records or the schema; use `query`")

    def run_attempt() -> StatementResult:
        with StatementProgress() as progress:
            result = execute_write_statement(database, statement, progress)
        statement_ids = (progress.statement_id,) if progress.batches else ()
        return replace(result, batches=progress.batches, statement_ids=statement_ids)

    try:
        return retry_on_lost_view(database, run_attempt)
    except ClassClosedForUndo as error:
        # A write that the nodes have refused was already retried until its timeout.
        if error.is_remote:
            raise
        _wait_until_open(database, int(error.fields["cluster"]))
    return retry_on_lost_view(database, run_attempt)


def _wait_until_open(database: DatabaseAccess, cluster: int) -> None:
    """Wait as long as a write would, by sending one that changes nothing. Raises ClassClosedForUndo at its timeout."""
    with contextlib.suppress(UnknownRecord, UnknownRecordCluster):
        database.write_records([], statement_id=0, expectations=[expect(RID(cluster, 0))])


def execute_write_statement(
    database: DatabaseAccess, statement: WriteStatement, progress: StatementProgress
) -> StatementResult:
    """Run a write statement without retrying it after a lost view, and count its writes in `progress`."""
    check_calls(statement)
    if isinstance(statement, SchemaStatement):
        for retry in range(MAX_CONFLICT_RETRIES):
            try:
                return _change_schema(database, statement)
            except DefinitionOutdated:
                back_off_after_conflict(retry)
        return _change_schema(database, statement)
    executor = WriteExecutor(database, progress)
    result = _change_records(executor, statement)
    return replace(result, rows=executor.compute_returned_rows() or ())


def _change_schema(database: DatabaseAccess, statement: SchemaStatement) -> StatementResult:
    if isinstance(statement, CreateProperty | AlterProperty | AlterClass) and not statement.unsafe:
        # Deferred, because most programs never change a schema.
        from quiesce.sql.checked_changes import apply_checked_change

        # Setting a type again repeats the check, in case a client died before its second scan.
        sets_type = isinstance(statement, AlterProperty) and statement.attribute == "TYPE"
        plan = partial(plan_schema_changes, statement)
        definition, violations = apply_checked_change(database, plan, rechecks_type=sets_type)
        return StatementResult(database=definition, violations=violations)
    with database.open_view() as view:
        changes = plan_schema_changes(statement, view.schema)
    with note_interrupt(UNCERTAIN_SCHEMA_CHANGE):
        return StatementResult(database=database.alter_schema(changes) if changes else None)


def _change_records(executor: WriteExecutor, statement: RecordStatement) -> StatementResult:
    match statement:
        case Insert():
            return _build_creation_result(executor.insert(statement))
        case CreateVertex():
            return _build_creation_result(executor.create_vertex(statement))
        case CreateEdge():
            return _build_creation_result(executor.create_edge(statement))
        case Update(upsert=True):
            count, new_records = executor.upsert(statement)
            return StatementResult(count, new_records)
        case Update():
            return StatementResult(executor.update(statement))
        case Delete():
            return StatementResult(executor.delete(statement))
        case DeleteEdgesBetween():
            return StatementResult(executor.delete_edges_between(statement))
        case Truncate():
            return StatementResult(executor.truncate(statement))


def _build_creation_result(records: Sequence[SqlRow]) -> StatementResult:
    return StatementResult(len(records), records)
