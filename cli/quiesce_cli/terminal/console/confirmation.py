"""Detects destructive statements, such as DROP or DELETE without WHERE, and describes what would be lost.

The console shows this description when it asks for confirmation.
"""

import re

from quiesce.client import Client
from quiesce.errors import QuiesceError
from quiesce.records.schema import Schema
from quiesce.sql.parsing.console_statements import DropDatabase, UtilityStatement
from quiesce.sql.parsing.parser import ScriptStatement, Statement, parse_statement
from quiesce.sql.reads.planner import plan_target
from quiesce.sql.schema_statements import DropClass, DropCluster, DropIndex, DropProperty, plan_schema_changes
from quiesce.sql.syntax import (
    ClassTarget,
    ClusterTarget,
    Delete,
    IndexTarget,
    Let,
    QueryTarget,
    Target,
    Truncate,
    Update,
)
from quiesce.text import escape_to_single_line, format_amount
from quiesce_cli.terminal.commands.data.databases import describe_database_loss
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_cli.terminal.target import find_credentials, get_long_timeout_s


def is_destructive(statement: Statement) -> bool:
    """Return whether a statement drops something, or deletes or changes all records of its target."""
    match statement:
        case DropDatabase() | DropClass() | DropCluster() | DropIndex() | DropProperty():
            return True
        case Let(source=source):
            return isinstance(source, Truncate | Update | Delete) and is_destructive(source)
        case Truncate(target=target) | Update(target=target, where=None) | Delete(target=target, where=None):
            return _selects_all_records(target)
    return False


def _selects_all_records(target: Target) -> bool:
    if isinstance(target, QueryTarget):
        return (
            target.select.where is None
            and target.select.target is not None
            and _selects_all_records(target.select.target)
        )
    if isinstance(target, ClassTarget):
        # A variable refers to specific records, not to a whole class.
        return not target.name.startswith("$")
    return isinstance(target, ClusterTarget | IndexTarget)


def describe_statement_loss(statement: Statement, session: ConsoleSession) -> str:
    """Describe the data that a destructive statement would delete or overwrite, for the confirmation prompt.

    This only reads the schema, and executes nothing. An empty string means that nothing would be lost.

    Raises:
        QuiesceError: the statement refers to an object that does not exist.
    """
    match statement:
        case Let(source=Truncate() | Update() | Delete() as source):
            # `LET x = DELETE ...` destroys the same data as its inner statement.
            return describe_statement_loss(source, session)
        case DropDatabase(address) if address is not None and address.cluster:
            # The statement specifies node addresses, which may belong to a different cluster than the session's.
            with Client(address.cluster, timeout=get_long_timeout_s(), **find_credentials(address.cluster)) as client:
                loss = describe_database_loss(client.raw.get_definition(address.name))
                return f"{loss} The database is in cluster {address.cluster}."
        case DropDatabase(address):
            database = session.client.raw.get_definition(address.name if address else session.database_name)
            return f"{describe_database_loss(database)} The database is in cluster {session.cluster}."

    schema = session.fetch_schema()
    if isinstance(statement, DropClass | DropCluster | DropIndex | DropProperty):
        # With IF EXISTS there may be nothing to drop.
        return _describe_drop(statement, schema) if plan_schema_changes(statement, schema) else ""
    if not isinstance(statement, Update | Delete | Truncate):
        raise TypeError(statement)

    # This raises an error if the target does not exist.
    plan_target(statement.target, None, schema)
    verb = "changes" if isinstance(statement, Update) else "deletes"
    limit = None if isinstance(statement, Truncate) else statement.limit
    limit_text = "" if limit is None else f"up to {limit:,} of "
    return f"This {verb} {limit_text}{_describe_target(statement.target, schema)}."


def _describe_drop(statement: DropClass | DropCluster | DropIndex | DropProperty, schema: Schema) -> str:
    match statement:
        case DropClass(name):
            records = format_amount(schema.count_records(schema.list_cluster_ids(name)), "records")
            return f"This deletes class `{name}` with {records}."
        case DropCluster(name):
            records = format_amount(schema.get_cluster(name).records, "records")
            return f"This deletes record cluster `{name}` with {records}."
        case DropIndex(name):
            return f"This deletes index `{name}`. The records are kept."
        case DropProperty(class_name, name):
            return f"This deletes property `{class_name}.{name}` and its constraints. Existing field values are kept."


def _describe_target(target: Target, schema: Schema) -> str:
    match target:
        case ClassTarget(name):
            return f"{format_amount(schema.count_records(schema.list_cluster_ids(name)), 'records')} of class `{name}`"
        case ClusterTarget(name):
            return f"{format_amount(schema.get_cluster(name).records, 'records')} of record cluster `{name}`"
        case IndexTarget(name):
            return f"all records of index `{name}`"
        case _:
            return "all records that the subquery returns"


# A quick filter that avoids parsing statements that cannot be destructive.
_DESTRUCTIVE = re.compile("DROP|DELETE|UPDATE|TRUNCATE|LET|RESTORE", re.IGNORECASE)
_MAX_LISTED_LOSSES = 10


def describe_script_loss(pieces: list[ScriptStatement]) -> str:
    """List a script's destructive statements, one per line, so that the user can confirm them all before it runs."""
    losses = []
    for piece in pieces:
        if not _DESTRUCTIVE.match(piece.text):
            continue
        try:
            statement = parse_statement(piece.text)
            if is_destructive(statement):
                losses.append(f"Line {piece.line} destroys data: `{escape_to_single_line(piece.text)}`.")
            # `is_destructive` excludes RESTORE, because at the prompt the recovery asks for confirmation itself.
            elif isinstance(statement, UtilityStatement) and statement.verb == "RESTORE":
                losses.append(f"Line {piece.line} replaces a database: `{escape_to_single_line(piece.text)}`.")
        except QuiesceError:
            # The error is reported when execution reaches this statement.
            continue

    lines = losses[:_MAX_LISTED_LOSSES]
    if len(losses) > _MAX_LISTED_LOSSES:
        lines.append(f"{len(losses) - _MAX_LISTED_LOSSES:,} more statements destroy data.")
    return "\n".join(lines)
