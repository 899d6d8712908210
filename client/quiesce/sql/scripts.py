"""Runs a sequence of statements that share variables and transactions.

`ScriptSession` holds that state for a script, for the console, or for a transaction block in an application. A
transaction stages its writes in the client until COMMIT. The session records the transaction's statements, so that
it can *replay* them on a new view after a conflict (COMMIT RETRY) or, in a script, after a node failure.
"""

import contextlib
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from quiesce.errors import (
    DuplicateKey,
    InvalidTransaction,
    QuiesceError,
    StatementNotSupported,
    TransactionAborted,
    note_interrupt,
    wrap_errors_after_change,
)
from quiesce.records import RID, Document, Record
from quiesce.records.changes import generate_statement_id
from quiesce.records.record import restore_dates
from quiesce.records.schema import Schema
from quiesce.records.screening import OperationScreen
from quiesce.records.temporary_ids import is_generated_temporary_id
from quiesce.sql.database_access import MAX_ATTEMPTS, DatabaseAccess
from quiesce.sql.execution import (
    StatementResult,
    WriteStatement,
    check_calls,
    execute_write_statement,
    run_command,
    run_query,
)
from quiesce.sql.parsing.console_statements import ConsoleStatement
from quiesce.sql.parsing.parser import Statement
from quiesce.sql.reads.planner import MAX_SORT_ROWS, explain_plan, plan_query
from quiesce.sql.reads.queries import MemoryLimits, QueryExecutor
from quiesce.sql.record_writes import CONFLICTS, back_off_after_conflict
from quiesce.sql.rows import ComputedRow, RecordRow, SqlRow
from quiesce.sql.schema_statements import (
    AlterCluster,
    AlterProperty,
    CreateCluster,
    CreateIndex,
    CreateProperty,
    DropCluster,
    DropIndex,
    DropProperty,
    SchemaStatement,
)
from quiesce.sql.syntax import (
    BUILTIN_VARIABLES,
    Begin,
    ClassTarget,
    Commit,
    CreateEdge,
    CreateVertex,
    Explain,
    Field,
    Insert,
    Let,
    Literal,
    Projection,
    QueryVariable,
    RecordTarget,
    Return,
    Rollback,
    Select,
    Subquery,
    Truncate,
    Update,
    get_returning,
)
from quiesce.sql.transactions import StagedTransaction, build_schema_statement_error
from quiesce.sql.variables import Variable, bind_variables, find_variable_names, walk_syntax_tree
from quiesce.sql.writes.changes import StatementProgress
from quiesce.sql.writes.completion import WriteCompletion
from quiesce.sql.writes.operations import OperationPlan
from quiesce.sql.writes.upserts import KeyConflicts
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Operation

# A statement, or a function that reads the database and returns the statement to run.
type ScriptStep = Statement | Callable[[DatabaseAccess], Statement]
_CAMEL_CASE_BOUNDARY = re.compile(r"(?<!^)(?=[A-Z])")


def check_script(statements: Iterable[ScriptStep]) -> None:
    """Validate a script without accessing the database, so that these errors occur before anything is changed.

    Raises:
        InvalidTransaction: a transaction is left open or contains a forbidden statement, a statement follows RETURN,
            or a variable is undefined.
        StatementNotSupported, UnfitValue: a function or method is unknown, or has the wrong number of arguments.
    """
    defined_names: set[str] = set()
    in_transaction = False
    has_returned = False
    for statement in statements:
        if has_returned:
            raise InvalidTransaction(detail="RETURN ends the script, so it must be the last statement")
        _check_statement(statement, in_transaction=in_transaction, defined_names=defined_names)
        check_calls(statement)
        match statement:
            case Let(name):
                defined_names.add(name)
            case Return():
                has_returned = True
            case Begin():
                in_transaction = True
            case Commit() | Rollback():
                in_transaction = False
    if in_transaction:
        raise InvalidTransaction(
            detail="BEGIN has no matching COMMIT or ROLLBACK. Add one before the end of the script"
        )


def _check_statement(statement: ScriptStep, *, in_transaction: bool, defined_names: Container[str]) -> None:
    if unknown_names := [name for name in find_variable_names(statement) if name not in defined_names]:
        raise InvalidTransaction(detail=f"variable {min(unknown_names)} is not defined. Define it with LET first")
    match statement:
        case Begin() if in_transaction:
            raise InvalidTransaction(detail="a transaction is already open. End it with COMMIT or ROLLBACK")
        case Commit() | Rollback() if not in_transaction:
            raise InvalidTransaction(detail="no transaction is open. Start one with BEGIN")
        case Let(name) if name in BUILTIN_VARIABLES:
            raise InvalidTransaction(detail=f"{name} is a built-in variable. Choose a different name")
    if in_transaction and isinstance(statement, SchemaStatement):
        raise build_schema_statement_error()


def run_script(database: DatabaseAccess, steps: Sequence[ScriptStep]) -> StatementResult:
    """Run a script that passed `check_script`. Return its combined changes, and the rows of its last statement.

    Raises:
        FailedAfterChange, PartlyApplied: a statement failed, and changes that were already committed remain.
        QuiesceError: a statement failed, and nothing was changed.
    """
    result = _run_steps(database, steps)
    if isinstance(steps[-1], Commit | Rollback):
        return replace(result, rows=[ComputedRow({"operation": to_lower_case(type(steps[-1]).__name__)})])
    return result


def run_as_transaction(database: DatabaseAccess, steps: Sequence[ScriptStep]) -> StatementResult:
    """Run a script like `run_script`, but atomically. Any transactions within the script are merged into one.

    Raises:
        InvalidTransaction: the script changes the schema, or rolls back only some of its changes.
    """
    end_positions = [index for index, step in enumerate(steps) if isinstance(step, Commit | Rollback)]
    is_single_transaction = (
        len(end_positions) == 1
        and isinstance(steps[0], Begin)
        and all(isinstance(step, Select | Return) for step in steps[end_positions[0] + 1 :])
    )
    if is_single_transaction:
        return run_script(database, steps)

    if any(isinstance(step, Rollback) for step in steps):
        raise InvalidTransaction(detail="ROLLBACK cannot discard only part of a transaction")
    if any(isinstance(step, SchemaStatement) for step in steps):
        raise build_schema_statement_error()
    retries = max((step.retries for step in steps if isinstance(step, Commit)), default=0)
    body = [step for step in steps if not isinstance(step, Begin | Commit)]
    return _run_steps(database, [Begin(), *body, Commit(retries)])


def _run_steps(database: DatabaseAccess, steps: Sequence[ScriptStep]) -> StatementResult:
    """Run the steps in a new session. Return the totals of all committed changes, and the rows of the last step."""
    if any(isinstance(step, ConsoleStatement) for step in steps):
        raise StatementNotSupported(what="A console command in this script", instead=": run it with `quiesce console`")
    committed: list[StatementResult] = []
    result = StatementResult()
    with contextlib.closing(ScriptSession(database, interactive=False)) as session:
        for step in steps:
            with wrap_errors_after_change("The database was changed", has_changed=bool(committed)):
                result = session.execute(step)
            if result.has_changed:
                committed.append(replace(result, rows=()))
    return StatementResult(
        count=sum(change.count for change in committed),
        records=[record for change in committed for record in change.records],
        database=next((change.database for change in reversed(committed) if change.database is not None), None),
        batches=sum(change.batches for change in committed),
        rows=result.rows,
        statement_ids=[statement_id for change in committed for statement_id in change.statement_ids],
        violations=[violation for change in committed for violation in change.violations],
    )


class VariableStore:
    """A script's variables, by name. Together they are subject to the memory limits of a single query."""

    def __init__(self, variables: Mapping[str, Variable]) -> None:
        self.by_name: dict[str, Variable] = {}
        # The row count and byte size of each variable at the time it was stored.
        self._sizes: dict[str, tuple[int, int]] = {}
        self._row_count = 0
        self._size_bytes = 0
        for name, variable in variables.items():
            self.store(name, variable)

    def store(self, name: str, variable: Variable) -> None:
        """Add or replace a variable. Raises StatementTooLarge."""
        old_rows, old_bytes = self._sizes.get(name, (0, 0))
        new_rows = len(variable.rows or ())
        new_bytes = variable.estimate_bytes()
        row_count = self._row_count + new_rows - old_rows
        size_bytes = self._size_bytes + new_bytes - old_bytes
        MemoryLimits().check(row_count, size_bytes)
        self.by_name[name] = variable
        self._sizes[name] = (new_rows, new_bytes)
        self._row_count = row_count
        self._size_bytes = size_bytes


@dataclass(slots=True)
class _OpenTransaction:
    """An open transaction, and the state needed to replay it."""

    staged: StagedTransaction
    variables_at_begin: dict[str, Variable]
    steps: list[ScriptStep] = field(default_factory=list)
    count: int = 0
    created: list[SqlRow] = field(default_factory=list)
    last_rows: Sequence[SqlRow] = ()
    # The error that was raised when the transaction's view was lost.
    view_error: QuiesceError | None = None


class ScriptSession:
    """The variables and the open transaction of a sequence of statements. The caller must close it.

    Args:
        database: the database to run the statements against.
        interactive: whether a user or program sees each result before choosing the next statement. If so, losing the
            view aborts the transaction. Otherwise the transaction is replayed on a new view.
    """

    def __init__(self, database: DatabaseAccess, *, interactive: bool = True) -> None:
        self._database = database
        self._interactive = interactive
        self._variables = VariableStore({})
        self._transaction: _OpenTransaction | None = None
        # Maps the temporary ids of the records created by the last commit to their permanent ids.
        self.final_ids: dict[RID, RID] = {}

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._transaction is not None

    @property
    def has_state(self) -> bool:
        """Whether the session has variables or an open transaction."""
        return self.in_transaction or bool(self._variables.by_name)

    def close(self) -> None:
        """Roll the open transaction back, if there is one."""
        transaction = self._transaction
        self._transaction = None
        if transaction is not None:
            transaction.staged.close()

    def execute(self, step: ScriptStep) -> StatementResult:
        """Run a statement. If it fails inside a transaction, it has no effect, and the transaction stays open.

        COMMIT closes the transaction even if it fails. Its result contains all of the transaction's changes, and the
        rows of the preceding statement.

        Raises:
            InvalidTransaction: the statement is not allowed in this transaction state, or a variable is undefined.
            TransactionAborted: the transaction's view was lost.
        """
        _check_statement(step, in_transaction=self.in_transaction, defined_names=self._variables.by_name)
        match step:
            case Begin():
                self._transaction = _OpenTransaction(StagedTransaction(self._database), dict(self._variables.by_name))
            case Commit(retries):
                try:
                    return self._commit(retries)
                finally:
                    self.close()
            case Rollback():
                self.close()
            case _ if self.in_transaction:
                return self._run_in_transaction(lambda transaction: self._stage_step(transaction, step))
            case _:
                return self._run_step(step)
        return StatementResult()

    def stream_query(self, select: Select) -> Iterator[SqlRow]:
        """Yield the rows of a query. Inside a transaction, all rows are computed first."""
        if self.in_transaction:
            return iter(self.execute(select).rows)
        return run_query(self._database, self._bind_variables(select))

    # --- transactions

    @property
    def claims_keys(self) -> bool:
        """Whether the open transaction assumes that a unique key is unused, so that DuplicateKey may be a lost race."""
        transaction = self._get_transaction()
        return any(map(_is_upsert, transaction.steps)) or any(
            operation.expect.HasField("free_key") for operation in transaction.staged.expectations
        )

    def read_records(self, rids: Sequence[RID]) -> list[Record]:
        """Read records as the open transaction sees them, skipping missing ones."""

        def read(transaction: _OpenTransaction) -> list[Record]:
            with transaction.staged.open_view() as view:
                return [restore_dates(record.decode(), view.schema) for record in view.get(rids)]

        return self._run_in_transaction(read)

    def stage_operations(self, operations: Sequence[Operation]) -> list[tuple[RID, int]]:
        """Add record operations to the open transaction. COMMIT RETRY does not repeat them."""

        def stage(transaction: _OpenTransaction) -> list[tuple[RID, int]]:
            staged = transaction.staged
            with staged.savepoint():
                with staged.open_view() as view:
                    incomplete = OperationScreen(view.schema).find_incomplete(operations)
                    completion = WriteCompletion(view.schema, operations, incomplete)
                    plan = OperationPlan(view, completion.finish(view.get(completion.needed_rids)))
                staged.write_records(plan.writes, statement_id=0)
                # Resolve edge endpoints afterwards, because a key may refer to a vertex that was just created.
                with staged.open_view() as view:
                    keyed_edges = plan.resolve_keyed_edges(view)
                staged.write_records(keyed_edges, statement_id=0, expectations=plan.expectations)
            return plan.results

        return self._run_in_transaction(stage)

    def _run_in_transaction[Result](
        self, action: Callable[[_OpenTransaction], Result], *, replay: bool = False
    ) -> Result:
        """Call `action` with the open transaction. If `replay` is set, first rerun its statements on a new view.

        If the view is lost, a non-interactive session replays the transaction and tries again. TransactionAborted is
        raised when the attempts run out, or immediately in an interactive session.
        """
        attempts = 1 if self._interactive else MAX_ATTEMPTS
        for _ in range(attempts):
            transaction = self._get_transaction()
            if transaction.view_error is not None and self._interactive:
                break
            try:
                if replay or transaction.view_error:
                    transaction = self._replay(transaction)
                return action(transaction)
            except QuiesceError as error:
                if not self._database.is_view_lost(error):
                    raise
                self._get_transaction().view_error = error
        view_error = self._get_transaction().view_error
        raise TransactionAborted(cause=str(view_error).removesuffix(".")) from view_error

    def _get_transaction(self) -> _OpenTransaction:
        if self._transaction is None:
            raise AssertionError
        return self._transaction

    def _replay(self, previous: _OpenTransaction) -> _OpenTransaction:
        previous.staged.close()
        self._variables = VariableStore(previous.variables_at_begin)
        transaction = _OpenTransaction(StagedTransaction(self._database), previous.variables_at_begin)
        self._transaction = transaction
        try:
            for step in previous.steps:
                self._stage_step(transaction, step)
        finally:
            # If this view is lost too, the next replay needs all steps.
            transaction.steps = previous.steps
        return transaction

    def _stage_step(self, transaction: _OpenTransaction, step: ScriptStep) -> StatementResult:
        with transaction.staged.savepoint():
            result = self._run_step(step)
        transaction.steps.append(step)
        transaction.count += result.count
        transaction.created += result.records
        transaction.last_rows = result.rows
        return result

    def _commit(self, retries: int) -> StatementResult:
        """Commit the open transaction. After a conflict, replay it and try again, at most `retries` times."""
        key_conflicts = KeyConflicts()
        for retry in range(retries):
            try:
                return self._run_in_transaction(self._commit_once, replay=retry > 0)
            except (*CONFLICTS, DuplicateKey) as error:
                steps = self._get_transaction().steps
                if isinstance(error, DuplicateKey) and not (
                    self.claims_keys and key_conflicts.register_conflict(error)
                ):
                    raise
                # A replay assigns different temporary ids, which would break statements that use the old ones.
                if any(map(_uses_temporary_id, steps)):
                    raise
            back_off_after_conflict(retry)
        return self._run_in_transaction(self._commit_once, replay=retries > 0)

    def _commit_once(self, transaction: _OpenTransaction) -> StatementResult:
        """Commit the staged writes, then update variables and result rows with their final ids and versions."""
        staged = transaction.staged
        if self._interactive:
            # Do not let an abandoned transaction commit after its view has expired.
            staged.check_view_open()
        statement_id = generate_statement_id()
        with note_interrupt("The transaction may or may not have been committed"):
            has_written = staged.commit(statement_id)

        self.final_ids = staged.final_ids
        variables = self._variables.by_name
        variables.update({name: self._refresh_variable(variable) for name, variable in variables.items()})
        # Update these rows in place, because the caller already holds references to them.
        for row, final in zip(transaction.created, staged.refresh_value(transaction.created), strict=True):
            if isinstance(row, RecordRow):
                row.rid = final.rid
                row.version = final.version
                row.document = final.document

        # A record that still has a temporary id was deleted again before the commit.
        created = [row for row in transaction.created if row.rid and not is_generated_temporary_id(row.rid)]
        rows = staged.refresh_value(list(transaction.last_rows))
        return StatementResult(
            count=transaction.count,
            records=created,
            batches=int(has_written),
            rows=rows,
            statement_ids=(statement_id,) if has_written else (),
        )

    # --- statements

    def _run_step(self, step: ScriptStep) -> StatementResult:
        """Run any statement except BEGIN, COMMIT and ROLLBACK.

        Writes are staged if a transaction is open, and committed immediately otherwise.
        """
        database = self._database if self._transaction is None else self._transaction.staged
        # A step can also be a function that reads the database to build its statement.
        statement = step(database) if callable(step) else step
        match statement:
            case Let(name, source):
                variable, result = self._evaluate_source(source)
                # In `LET x = INSERT …`, a failure to store the variable must not claim that nothing was changed.
                with wrap_errors_after_change("The database was changed", has_changed=result.has_changed):
                    self._variables.store(name, variable)
                return replace(result, rows=())
            case Return(source):
                variable, _ = self._evaluate_source(source or Literal(None))
                return StatementResult(rows=self._to_rows(variable))
            case Explain(select):
                with database.open_view() as view:
                    return StatementResult(rows=[build_plan_row(self._bind_variables(select), view.schema)])
            case Select():
                return StatementResult(rows=self._collect_rows(statement))

        statement = self._bind_variables(statement)
        if self._transaction is None:
            result = run_command(database, statement)
        else:
            result = execute_write_statement(database, statement, StatementProgress())
        return replace(result, rows=build_result_rows(statement, result))

    def _collect_rows(self, select: Select) -> list[SqlRow]:
        select = self._bind_variables(select)
        if self._transaction is None:
            with contextlib.closing(run_query(self._database, select)) as rows:
                return MemoryLimits().collect_rows(rows)
        with self._transaction.staged.open_view() as view:
            return MemoryLimits().collect_rows(QueryExecutor(view).execute_select(select))

    # --- variables

    def _evaluate_source(self, source: Any) -> tuple[Variable, StatementResult]:
        """Evaluate the operand of LET or RETURN. Return its value, and the result of any statement that it ran."""
        match source:
            case Field(name) if name in self._variables.by_name:
                return self._refresh_variable(self._variables.by_name[name]), StatementResult()
            case Subquery(select):
                source = select
        if isinstance(source, Select | WriteStatement):
            result = self._run_step(source)
            return Variable(result.rows), result
        [row] = self._collect_rows(Select((Projection(source, "value"),)))
        return Variable(value=row["value"]), StatementResult()

    def _to_rows(self, variable: Variable) -> Sequence[SqlRow]:
        """Convert a RETURN value to rows. As in OrientDB, a link yields its record, and a document its fields."""
        if variable.rows is not None:
            return variable.rows
        if isinstance(variable.value, Document):
            return [ComputedRow(dict(variable.value))]
        if not isinstance(variable.value, RID):
            return [ComputedRow({"value": variable.value})]
        # Prefer a copy held in a variable, because other clients may have changed the record since the commit.
        rows = (row for stored in reversed(self._variables.by_name.values()) for row in stored.rows or ())
        row = next((row for row in rows if row.rid == variable.value), None)
        return self._collect_rows(Select(target=RecordTarget((variable.value,)))) if row is None else [row]

    def _bind_variables(self, statement: Any) -> Any:
        variables = self._variables.by_name
        if not variables:
            return statement
        # A LET clause must not shadow a script variable. Include its names, so that `bind_variables` rejects them.
        own_names = {node.name for node in walk_syntax_tree(statement) if isinstance(node, QueryVariable)}
        names = (find_variable_names(statement) | own_names) & variables.keys()
        if not names:
            return statement
        return bind_variables(statement, {name: self._refresh_variable(variables[name]) for name in names})

    def _refresh_variable(self, variable: Variable) -> Variable:
        if self._transaction is None:
            return variable
        refresh = self._transaction.staged.refresh_value
        rows = None if variable.rows is None else refresh(list(variable.rows))
        return Variable(rows, refresh(variable.value))


def _is_upsert(step: ScriptStep) -> bool:
    return any(isinstance(node, Update) and node.upsert for node in walk_syntax_tree(step))


def _uses_temporary_id(step: ScriptStep) -> bool:
    nodes = list(walk_syntax_tree(step))
    rids = [rid for node in nodes if isinstance(node, RecordTarget) for rid in node.ids]
    rids += [node.value for node in nodes if isinstance(node, Literal) and isinstance(node.value, RID)]
    return any(map(is_generated_temporary_id, rids))


# --- result rows in OrientDB's format


def build_plan_row(select: Select, schema: Schema) -> SqlRow:
    """Return the result row of EXPLAIN."""
    lines = explain_plan(plan_query(select, schema), schema, sort_rows=MAX_SORT_ROWS)
    if not schema.has_index_entries:
        lines.append("(A snapshot has no indexes. Only conditions on @rid avoid a scan.)")
    text = "\n".join(lines)
    plan = {"type": "QueryExecutionPlan", "prettyPrint": text}
    return ComputedRow({"executionPlan": plan, "executionPlanAsString": text})


def build_result_rows(statement: WriteStatement, result: StatementResult) -> list[SqlRow]:
    """Return the result rows of a write statement, in the form that OrientDB uses."""
    if isinstance(statement, SchemaStatement):
        return [] if result.database is None else [ComputedRow(_describe_schema_operation(statement, result.database))]
    if isinstance(statement, Truncate) and isinstance(statement.target, ClassTarget):
        name = statement.target.name
        return [ComputedRow({"operation": "truncate class", "className": name, "count": result.count})]
    if get_returning(statement) is not None:
        return list(result.rows)
    if isinstance(statement, Insert | CreateVertex | CreateEdge):
        return list(result.records)
    return [ComputedRow({"count": result.count})]


def _describe_schema_operation(statement: SchemaStatement, database: Database) -> dict[str, Any]:
    description: dict[str, Any] = {"operation": to_lower_case(_CAMEL_CASE_BOUNDARY.sub(" ", type(statement).__name__))}
    match statement:
        case CreateProperty(class_name, name) | AlterProperty(class_name, name) | DropProperty(class_name, name):
            return description | {"className": class_name, "propertyName": name}
        case CreateCluster(name):
            return description | {"clusterName": name, "finalId": Schema(database).get_cluster(name).id}
        case AlterCluster(name) | DropCluster(name):
            return description | {"clusterName": name}
        case CreateIndex(name):
            return description | {"name": name}
        case DropIndex(name):
            return description | {"indexName": name}
    return description | {"className": statement.name}
