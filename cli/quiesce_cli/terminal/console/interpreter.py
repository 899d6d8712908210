"""Executes statements and scripts, and prints their results in the wording of OrientDB's console.

EXPORT, IMPORT, BACKUP and RESTORE are delegated to the corresponding `quiesce` subcommands.
"""

import contextlib
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, assert_never, cast

import click

from quiesce.client import Client
from quiesce.errors import (
    InvalidRequest,
    InvalidTransaction,
    QuiesceError,
    StatementNotSupported,
    UnfitValue,
    UnknownRecord,
    UnreadableScript,
)
from quiesce.records.schema import Schema
from quiesce.rpc.conversion import stream_protos
from quiesce.sql.execution import StatementResult, WriteStatement
from quiesce.sql.parsing.console_statements import (
    Browse,
    Connect,
    ConsoleStatement,
    CreateDatabase,
    DatabaseAddress,
    Disconnect,
    DisplayRecord,
    DropDatabase,
    Exit,
    Help,
    ListStatement,
    LoadRecord,
    SetSetting,
    ShowInfo,
    ShowSetting,
    UtilityStatement,
)
from quiesce.sql.parsing.parser import Statement, parse_statement, split_script
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.schema_statements import (
    AlterClass,
    AlterCluster,
    AlterProperty,
    CreateClass,
    CreateCluster,
    CreateIndex,
    CreateProperty,
    DropClass,
    DropCluster,
    DropIndex,
    DropProperty,
    SchemaStatement,
)
from quiesce.sql.scripts import check_script
from quiesce.sql.syntax import (
    Begin,
    Commit,
    ControlStatement,
    CreateEdge,
    CreateVertex,
    Delete,
    DeleteEdgesBetween,
    Explain,
    Insert,
    Let,
    RecordStatement,
    RecordTarget,
    Return,
    Rollback,
    Select,
    Truncate,
    Update,
    get_returning,
)
from quiesce.sql.transactions import build_schema_statement_error
from quiesce.sql.variables import walk_syntax_tree
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.console import display
from quiesce_cli.terminal.console.confirmation import describe_script_loss, describe_statement_loss, is_destructive
from quiesce_cli.terminal.console.display import format_record, format_record_json, format_result_table, row_to_json
from quiesce_cli.terminal.console.session import ConsoleSession, SnapshotSession
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source.files import open_user_file
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.target import check_cluster_is_meant, find_credentials, get_long_timeout_s

# Maximum number of rows in one table. A longer result is split into several tables.
_MAX_TABLE_ROWS = 1_000
# Maximum number of new records to show. The total is always shown.
_MAX_LISTED_RECORDS = 20
# The value of SET LIMIT that shows all rows.
_NO_LIMIT = -1
# The smallest value that SET WIDTH accepts.
_MIN_WIDTH = 40


class Interpreter:
    """Executes the statements of one session, and prints the results to one output."""

    def __init__(self, session: ConsoleSession, output: Output) -> None:
        self._session = session
        self._output = output

    def run(self, statement: Statement) -> bool:
        """Execute one statement, asking for confirmation if it is destructive. Return False if it was EXIT.

        Raises:
            QuiesceError: the statement failed.
            click.Abort: the user did not confirm it.
        """
        self._session.check_statement(statement)
        if _changes_session_cluster(statement):
            check_cluster_is_meant(self._session.cluster)
        if self._session.in_transaction:
            _check_allowed_in_transaction(statement)
            if isinstance(statement, Exit):
                self._run_control_statement(Rollback())
        if is_destructive(statement):
            self._output.confirm_change(lambda: describe_statement_loss(statement, self._session))

        if isinstance(statement, RecordStatement):
            run_dml_statement(statement, self._session, self._output, self._print_returned_rows)
        elif isinstance(statement, ControlStatement):
            self._run_control_statement(statement)
        elif isinstance(statement, SchemaStatement):
            run_schema_statement(statement, self._session, self._output)
        else:
            self._run_console_statement(statement)
        return not isinstance(statement, Exit)

    def _run_console_statement(self, statement: ConsoleStatement | Select | Explain) -> None:
        """Dispatch a query, or a console command such as CONNECT, LIST or HELP, to its handler."""
        match statement:
            case Select():
                self._run_select(statement)
            case Explain():
                [row] = self._session.script.execute(statement).rows
                lines = row["executionPlanAsString"].split("\n")
                self._output.print_result({"plan": lines}, "\n".join(lines))
            case Connect() | Disconnect() | CreateDatabase() | DropDatabase():
                self._run_database_statement(statement)
            case ListStatement(object_kind):
                self._print_listing(object_kind)
            case ShowInfo(object_kind, name):
                self._print_info(object_kind, name)
            case Browse(target, limit):
                self._run_select(Select(target=target, limit=limit))
            case LoadRecord() | DisplayRecord():
                self._show_record(statement)
            case UtilityStatement():
                self._run_utility_statement(statement)
            case SetSetting() | ShowSetting():
                self._set_or_show_setting(statement)
            case Help(topic):
                self._output.print_result({"help": topic}, display.format_help(topic))
            case Exit():
                # The caller, `run`, handles EXIT.
                pass
            case _:
                assert_never(statement)

    def _run_control_statement(self, statement: ControlStatement) -> None:
        """Execute BEGIN, COMMIT, ROLLBACK, LET or RETURN, and print the outcome."""
        script = self._session.script
        result = script.execute(statement)
        match statement:
            case Begin():
                self._output.print_result({"transaction": "open"}, "Transaction is running.")
            case Commit():
                # Records created inside the transaction had temporary ids until now.
                final_ids = {str(rid): str(final_id) for rid, final_id in script.final_ids.items()}
                lines = [
                    f"{rid} is now {final_id}." for rid, final_id in islice(final_ids.items(), _MAX_LISTED_RECORDS)
                ]
                self._output.print_result(
                    {"transaction": "committed", "count": result.count, "ids": final_ids},
                    "\n".join([*lines, "Transaction has been committed."]),
                )
            case Rollback():
                self._output.print_result({"transaction": "rolled back"}, "Transaction has been rolled back.")
            case Let(name):
                details, batch_text = _describe_batches(result)
                self._output.print_result({"variable": name, **details}, f"Variable {name} is set.{batch_text}")
            case Return():
                self._print_query_result(lambda: iter(result.rows))

    # --- queries

    def _run_select(self, statement: Select) -> None:
        limit = self._session.settings.limit
        if self._session.in_transaction and statement.limit is None and limit >= 0 and not self._output.structured:
            # Inside a transaction all rows are computed up front, so limit the query. The extra row reveals whether
            # the result was truncated.
            statement = replace(statement, limit=limit + 1)
        self._print_query_result(lambda: self._session.script.stream_query(statement))

    def _print_query_result(self, run_query: Callable[[], Iterator[SqlRow]]) -> None:
        started_s = time.monotonic()
        count, has_more = self._print_rows(run_query())
        seconds = time.monotonic() - started_s
        text = f"\n{count} item(s) found. Query executed in {seconds:.3f} sec(s)."
        if has_more:
            more_text = f"LIMIT EXCEEDED: resultset contains more items not displayed (limit={count})"
            text = f"\n{more_text}. Use SET LIMIT to see more.{text}"
        self._output.print_result({"rows": count, "more": has_more}, text)

    def _print_returned_rows(self, rows: Sequence[SqlRow]) -> None:
        count, has_more = self._print_rows(iter(rows))
        if has_more:
            self._output.print_text(
                f"\nLIMIT EXCEEDED: {count} of {len(rows)} rows displayed. Use SET LIMIT to see more."
            )

    def _print_rows(self, rows: Iterator[SqlRow]) -> tuple[int, bool]:
        """Print rows, and return the number printed and whether the result was truncated.

        Text output stops at the session's row limit, and is printed in tables of at most `_MAX_TABLE_ROWS` rows. The
        rows of the first table are kept in `session.result` for DISPLAY RECORD. JSON and YAML output ignores the limit.
        """
        settings = self._session.settings
        session = self._session
        limit = _NO_LIMIT if self._output.structured else settings.limit
        session.result = []
        table: list[SqlRow] = []
        count = 0
        for row in rows:
            if count == limit:
                self._print_result_table(table, count)
                return count, True
            count += 1
            if self._output.structured:
                self._output.print_document(row_to_json(row))
                continue
            table.append(row)
            if len(session.result) < _MAX_TABLE_ROWS:
                session.result.append(row)
            if len(table) == _MAX_TABLE_ROWS:
                self._print_result_table(table, count)
                table = []
        self._print_result_table(table, count)
        return count, False

    def _print_result_table(self, rows: list[SqlRow], rows_so_far: int) -> None:
        if rows:
            self._output.print_text(
                "\n" + format_result_table(rows, rows_so_far - len(rows), width=self._session.settings.width)
            )

    def _show_record(self, statement: LoadRecord | DisplayRecord) -> None:
        """Print a record by id (LOAD RECORD) or by its row number in the last result (DISPLAY RECORD).

        The record becomes the session's current record. A row that is not a record, such as a projection, is only
        printed.
        """
        session = self._session
        if isinstance(statement, LoadRecord):
            rows = list(session.script.stream_query(Select(target=RecordTarget((statement.rid,)))))
            if not rows:
                raise UnknownRecord(rid=statement.rid, database=session.database_name)
            session.record = cast("RecordRow", rows[0])
        else:
            if not 0 <= statement.number < len(session.result):
                raise InvalidRequest(
                    detail=f"row {statement.number} is out of range: the last result has {len(session.result)} rows "
                    "that can be displayed, numbered from 0"
                )
            row = session.result[statement.number]
            if not isinstance(row, RecordRow):
                self._output.print_result(
                    row_to_json(row), "\n".join(f"{name}: {value}" for name, value in row.items())
                )
                return
            session.record = row
        self._output.print_result(row_to_json(session.record), format_record_json(session.record))

    # --- databases

    def _run_database_statement(self, statement: Connect | Disconnect | CreateDatabase | DropDatabase) -> None:
        """Execute CONNECT, DISCONNECT, CREATE DATABASE or DROP DATABASE, and update the session's open database."""
        session = self._session
        match statement:
            case Connect(database) if isinstance(session, SnapshotSession):
                session.use_database(database.name or None)
                json_form = {"database": session.database, "origin": session.opened.origin, **session.opened.identify()}
                self._output.print_result(json_form, f"Current database is: {session.database} ({session.opened})")
            case Connect(database):
                self._warn_ignored_options(database)
                database_name = self._switch_cluster_and_call(
                    database, lambda client: client.raw.get_definition(database.name).name if database.name else None
                )
                session.use_database(database_name)
                self._print_current_database("")
            case Disconnect():
                session.use_database(None)
                self._output.print_result({"database": None}, "OK")
            case CreateDatabase(database):
                self._warn_ignored_options(database)
                self._switch_cluster_and_call(database, lambda client: client.create_database(database.name))
                session.use_database(database.name)
                self._print_current_database("Database created successfully.\n\n")
            case DropDatabase(dropped):
                self._drop_database(dropped)

    def _switch_cluster_and_call[Result](self, database: DatabaseAddress, action: Callable[[Client], Result]) -> Result:
        """Call `action` with a client for the database's cluster. If the address specifies a cluster, switch to it."""
        if database.cluster:
            return self._session.switch_cluster(database.cluster, action)
        return action(self._session.client)

    def _drop_database(self, database: DatabaseAddress | None) -> None:
        """Drop a database (default: the open one), which may be in another cluster.

        If the session was using the dropped database, it is left without an open database.
        """
        session = self._session
        name = database.name if database else session.database_name
        is_open_database = session.database == name
        if database is not None:
            self._warn_ignored_options(database)

        if database is None or not database.cluster:
            cluster = session.cluster
            session.client.drop_database(name)
        else:
            # Use a temporary client. If the session switched clusters, the next DROP DATABASE would also affect the
            # other cluster.
            cluster = database.cluster
            with Client(cluster, timeout=get_long_timeout_s(), **find_credentials(cluster)) as client:
                if is_open_database:
                    # The names match, but it is the same database only if the cluster ids match too. A client learns
                    # its cluster id from its first call, so make one on each client while the database still exists.
                    client.raw.get_definition(name)
                    session.client.raw.get_definition(name)
                    is_open_database = client.cluster_id == session.client.cluster_id
                client.drop_database(name)

        if is_open_database:
            session.use_database(None)
        self._output.print_result({"dropped": name, "cluster": cluster}, f"Database '{name}' deleted successfully")

    def _print_current_database(self, prefix: str) -> None:
        """Print the open database and its cluster."""
        session = self._session
        text = f"Current database is: {session.database}" if session.database else "No database is in use"
        json_form = {"database": session.database, "cluster": session.cluster}
        self._output.print_result(json_form, f"{prefix}{text} (cluster {session.first_address})")

    def _warn_ignored_options(self, database: DatabaseAddress) -> None:
        if database.ignored_parts:
            self._output.print_message(f"Note: ignoring {'; '.join(database.ignored_parts)}.")

    def _print_listing(self, object_kind: str) -> None:
        width = self._session.settings.width
        if object_kind == "DATABASES":
            text, json_form = display.describe_databases(self._session.list_database_names())
        elif object_kind == "PROPERTIES":
            json_form = asdict(self._session.settings)
            text = "\n".join(f"{name} = {value}" for name, value in json_form.items())
        else:
            describe = {
                "CLUSTERS": display.describe_record_clusters,
                "CLASSES": display.describe_classes,
                "INDEXES": display.describe_indexes,
            }[object_kind]
            text, json_form = describe(self._session.fetch_schema(), width)
        self._output.print_result(json_form, text)

    def _print_info(self, object_kind: str, name: str) -> None:
        schema = self._session.fetch_schema()
        width = self._session.settings.width
        match object_kind:
            case "CLASS":
                text, json_form = display.describe_class(schema, name, width)
            case "PROPERTY":
                text, json_form = display.describe_property(schema, name)
            case "CLUSTER":
                text, json_form = display.describe_record_cluster(schema, name)
            case "INDEX":
                text, json_form = display.describe_index(schema, name)
            case _:
                text, json_form = display.describe_database(schema, width)
        self._output.print_result(json_form, text)

    # --- other commands

    def _run_utility_statement(self, statement: UtilityStatement) -> None:
        """Dispatch EXPORT, IMPORT, BACKUP, RESTORE or CHECK DATABASE to its handler."""
        session = self._session
        output = self._output
        match statement.verb, statement.subject:
            case "EXPORT", "DATABASE":
                export_database(session, output, statement.arguments)
            case "EXPORT", "SCHEMA":
                export_schema(session, output, statement.arguments)
            case "EXPORT", _:  # EXPORT RECORD
                export_record(session, output, statement.arguments)
            case "IMPORT", _:
                import_database(session, output, statement.arguments)
            case "BACKUP", _:
                backup_database(session, output, statement.arguments)
            case "RESTORE", _:
                restore_database(session, output, statement.arguments)
            case _:  # CHECK DATABASE. The -v option is accepted but has no effect.
                if statement.arguments.lower() not in ("", "-v"):
                    raise InvalidRequest(detail=f"CHECK DATABASE does not accept `{statement.arguments}`")
                # Imported here, because it pulls in all the code for OrientDB's file formats.
                from quiesce_cli.terminal.console.database_check import check_database

                check_database(session, output)

    def _set_or_show_setting(self, statement: SetSetting | ShowSetting) -> None:
        settings = self._session.settings
        if statement.name not in asdict(settings):
            raise UnfitValue(detail=f"unknown setting `{statement.name}`; the available settings are limit and width")
        if isinstance(statement, SetSetting):
            try:
                value = int(statement.value)
            except ValueError:
                raise UnfitValue(detail=f"{statement.name} must be an integer, not `{statement.value}`") from None
            minimum = _NO_LIMIT if statement.name == "limit" else _MIN_WIDTH
            if value < minimum:
                raise UnfitValue(detail=f"{value} is too small for {statement.name}; the minimum is {minimum}")
            setattr(settings, statement.name, value)
        value = getattr(settings, statement.name)
        self._output.print_result({statement.name: value}, f"{statement.name} = {value}")


_VERBS: dict[type, str] = {
    Insert: "Inserted record",
    CreateVertex: "Created vertex",
    CreateEdge: "Created edge",
    Update: "Updated",
    Delete: "Delete",
    DeleteEdgesBetween: "Delete",
    Truncate: "Truncated",
}


def run_dml_statement(
    statement: RecordStatement, session: ConsoleSession, output: Output, print_rows: Callable[[Sequence[SqlRow]], None]
) -> None:
    """Execute a statement that modifies records, and print the new records or the number of affected records.

    With a RETURN clause, the returned rows are passed to `print_rows`, followed by the count. Without one, INSERT and
    CREATE list their new records, and all other statements print only the count.

    Raises:
        PartlyApplied: the statement failed after it had changed some records.
        QuiesceError: the statement failed, and no record was changed.
    """
    started_s = time.monotonic()
    result = session.script.execute(statement)
    seconds = f"{time.monotonic() - started_s:.3f} sec(s)."
    verb = _VERBS[type(statement)]
    if get_returning(statement) is not None:
        print_rows(result.rows)
    if isinstance(statement, Insert | CreateVertex | CreateEdge) and get_returning(statement) is None:
        lines = [f"{verb} '{format_record(record)}' in {seconds}" for record in result.records[:_MAX_LISTED_RECORDS]]
        if result.count != 1:
            lines.append(f"{verb}(s) {result.count} in {seconds}")
        records = [
            {key: value for key, value in row_to_json(record).items() if key != "type"} for record in result.records
        ]
        output.print_result({"count": result.count, "records": records}, "\n".join(lines))
    else:
        details, batch_text = _describe_batches(result)
        text = f"{verb} record(s) '{result.count}' in {seconds}{batch_text}"
        output.print_result({"count": result.count, **details}, text)


def _describe_batches(result: StatementResult) -> tuple[dict[str, int], str]:
    """Return the JSON fields and the notice for a statement that was split into batches. Both are empty otherwise."""
    if result.batches <= 1:
        return {}, ""
    text = f"\nThe changes were applied in {result.batches} batches. Use BEGIN and COMMIT to apply changes atomically."
    return {"batches": result.batches}, text


def _changes_session_cluster(statement: Statement) -> bool:
    """Return whether a statement makes a change, and does not name the cluster for it."""
    match statement:
        case CreateDatabase(address) | DropDatabase(address):
            return address is None or not address.cluster
        case UtilityStatement(verb=verb):
            return verb in ("IMPORT", "RESTORE")
    return any(isinstance(node, WriteStatement) for node in walk_syntax_tree(statement))


def _check_allowed_in_transaction(statement: Statement) -> None:
    if isinstance(statement, SchemaStatement):
        raise build_schema_statement_error()
    if isinstance(statement, Connect | Disconnect | CreateDatabase | DropDatabase | UtilityStatement):
        raise InvalidTransaction(detail="this command cannot run inside a transaction. COMMIT or ROLLBACK first")


def run_schema_statement(statement: SchemaStatement, session: ConsoleSession, output: Output) -> None:
    """Execute a statement that changes the schema.

    Raises:
        QuiesceError: the statement failed, and the schema was not changed.
    """
    with contextlib.closing(session.client.raw.open_script_session(session.database_name)) as script:
        result = script.execute(statement)
    if result.database is None:
        output.print_result({"changed": False}, "Nothing to do.")
        return
    text, details = _describe_schema_change(statement, Schema(result.database))
    if result.violations:
        text += "".join(f"\nWarning: {violation}" for violation in result.violations)
        details["violations"] = result.violations
    output.print_result({"changed": True, **details}, text)


def _describe_schema_change(statement: SchemaStatement, schema: Schema) -> tuple[str, dict[str, Any]]:
    """Return the success message and JSON fields for a schema statement. `schema` is the state after the change."""
    match statement:
        case CreateClass(name):
            total = len(schema.definition.classes)
            return f"Class created successfully. Total classes in database now: {total}.", {"class": name}
        case AlterClass(name):
            return "Class updated successfully.", {"class": name}
        case DropClass(name):
            return "Class removed successfully.", {"class": name}
        case CreateProperty(class_name, name):
            total = len(schema.get_class(class_name).properties)
            return (
                f"Property created successfully. Total properties in class now: {total}.",
                {"property": f"{class_name}.{name}"},
            )
        case AlterProperty(class_name, name):
            return "Property updated successfully.", {"property": f"{class_name}.{name}"}
        case DropProperty(class_name, name):
            return "Property removed successfully.", {"property": f"{class_name}.{name}"}
        case CreateCluster(name):
            cluster_id = schema.get_cluster(name).id
            return f"Cluster created correctly with id #{cluster_id}.", {"cluster": name, "id": cluster_id}
        case AlterCluster(name):
            return "Cluster updated successfully.", {"cluster": name}
        case DropCluster(name):
            return "Cluster correctly removed.", {"cluster": name}
        case CreateIndex(name):
            return f"Created index '{name}' successfully.", {"index": name}
        case DropIndex(name):
            return f"Removed index '{name}'.", {"index": name}
    raise InvalidRequest(detail=f"{type(statement).__name__} is not a schema statement")


_FILE_AND_OPTIONS = re.compile(
    r"""\s*(?:"(?P<double>[^"]*)"|'(?P<single>[^']*)'|(?P<plain>[^\s-]\S*))?\s*(?P<rest>.*)""", re.DOTALL
)
# Options of OrientDB's BACKUP DATABASE. They have no effect here.
_BACKUP_OPTIONS = frozenset(("-incremental", "-compressionlevel", "-buffersize"))
# The options of `quiesce snapshots save`.
_SAVE_OPTIONS = ("-plain", "-overwrite")


def split_file_and_options(arguments: str) -> tuple[str, str]:
    """Split arguments into the file name, with or without quotes, and the options after it."""
    matched = _FILE_AND_OPTIONS.match(arguments)
    if matched is None:
        return "", arguments.strip()
    return matched["double"] or matched["single"] or matched["plain"] or "", matched["rest"].strip()


def export_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute EXPORT DATABASE [file] [-options]."""
    from quiesce_cli.terminal.commands.data.export import run_export

    file, options = split_file_and_options(arguments)
    words = [session.database_name]
    if file:
        words.append(file)
    _run_click_command(run_export, session, output, words, options)


def export_schema(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute EXPORT SCHEMA [file]: an export without records. It can be imported like any export."""
    file, options = split_file_and_options(arguments)
    if options:
        raise InvalidRequest(detail=f"EXPORT SCHEMA accepts only a file name. Remove `{options}`")
    name = file or f"{session.database_name}-schema"
    export_database(session, output, f'"{name}" -excludeAll -includeSchema=true')


def export_record(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute EXPORT RECORD json: print the record that was last loaded or displayed."""
    if arguments.lower() not in ("", "json"):
        raise StatementNotSupported(what=f"EXPORT RECORD {arguments}", instead=": json is the only available format")
    if session.record is None:
        raise InvalidRequest(detail="there is no current record. Load one first, for example with LOAD RECORD #12:3")
    text = format_record_json(session.record)
    output.print_result({"rid": str(session.record.rid), "json": text}, text)


def import_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute IMPORT DATABASE file [-options] into the open database.

    Without -merge=true, the database must be empty. It is replaced only after the whole file has been imported and
    checked, so a failed import leaves it unchanged.
    """
    from quiesce_cli.terminal.commands.data.import_ import run_import
    from quiesce_core.orientdb.options import parse_import_options

    file, options = split_file_and_options(arguments)
    if not file:
        raise InvalidRequest(detail="IMPORT DATABASE requires a file name")
    replace_flags = [] if parse_import_options(options).merge else ["--replace-empty"]
    words = [file, "--database", session.database_name, *replace_flags]
    _run_click_command(run_import, session, output, words, options)


def backup_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute BACKUP DATABASE [file] [-options].

    The coordinator takes a snapshot of the open database in its repository. If a file is specified, the snapshot is
    then also saved to that file. OrientDB's own backup options are accepted, but ignored with a notice.
    """
    from quiesce_cli.terminal.commands.backups.backup import follow_backup
    from quiesce_cli.terminal.commands.backups.snapshot_save import prepare_save, save_new_snapshot

    file, options = split_file_and_options(arguments)
    flags = options.lower().split()
    plain = "-plain" in flags
    overwrite = "-overwrite" in flags
    # -plain and -overwrite (`_SAVE_OPTIONS`) require a file. Any other option must be one of OrientDB's.
    ignored = [option for option in options.split() if not file or option.lower() not in _SAVE_OPTIONS]
    for option in ignored:
        if option.partition("=")[0].lower() not in _BACKUP_OPTIONS:
            raise InvalidRequest(detail=f"BACKUP DATABASE does not accept `{option}`")
    if ignored:
        output.print_message(
            f"Note: ignoring {' '.join(ignored)}. Snapshots are always incremental and compressed, and a snapshot "
            "file always contains a full backup."
        )
    if file and not overwrite and Path(file).exists():
        raise InvalidRequest(detail=f"`{file}` already exists. Choose another name, or add -overwrite")
    if file.lower().endswith(".zip"):
        output.print_message(
            f"Note: `{file}` will be a snapshot file, not a ZIP archive. For a file that OrientDB can read, use "
            "EXPORT DATABASE."
        )

    # After CONNECT, the session may use a cluster that the coordinator does not manage, so send the cluster id with the
    # request. Fetching the schema makes the client learn that id, and checks that the database exists.
    session.fetch_schema()
    coordinator = connect_coordinator(session.coordinator)
    passphrase = prepare_save(coordinator, None, session.passphrase_file, plain=plain) if file else ""
    backup = coordinator.backups.create(databases=[session.database_name], cluster_id=session.client.cluster_id or "")
    snapshot_id = follow_backup(output, session.coordinator, stream_protos(backup.watch())).snapshot_id

    if file:
        source = Source(coordinator=session.coordinator, passphrase_file=session.passphrase_file, snapshot=snapshot_id)
        save_new_snapshot(
            output, source, Path(file), [session.database_name], passphrase, plain=plain, overwrite=overwrite
        )


def restore_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute RESTORE DATABASE: replace the open database from a snapshot file. The old one is renamed, not deleted."""
    from quiesce_cli.terminal.commands.backups.recover import run_recovery

    file, options = split_file_and_options(arguments)
    if not file or options:
        raise InvalidRequest(detail="RESTORE DATABASE requires a file name and accepts no options")
    path = Path(file)
    target = session.database_name
    # Only the database names are needed here, so skip verifying the file's data.
    point = open_user_file(path, session.passphrase_file, check_packs=False)
    names = [database.name for database in point.manifest.databases]
    run_recovery(
        output,
        Source(coordinator=session.coordinator, passphrase_file=session.passphrase_file),
        path,
        # As in OrientDB, a file with a single database is restored regardless of that database's name.
        database=names[0] if len(names) == 1 else target,
        target_database=target,
        replace=True,
        # The session may have switched to a cluster that this coordinator does not manage.
        expected_cluster_id=session.client.admin.members().cluster_id,
    )
    # Reopen the database to discard the session's last result and current record, which came from the old one.
    session.use_database(target)


def _run_click_command(
    command: click.Command, session: ConsoleSession, output: Output, words: Sequence[str], options: str
) -> None:
    """Run a `quiesce` subcommand with the arguments `words` on the session's cluster. `options` use OrientDB's syntax.

    Raises:
        QuiesceError: the command failed.
        InvalidRequest: the arguments are wrong.
    """
    arguments = list(words)
    if options:
        arguments += ["--options", options]
    arguments += ["--cluster", session.cluster]
    try:
        command.main(arguments, prog_name=f"quiesce {command.name}", obj=output, standalone_mode=False)
    except click.ClickException as error:
        raise InvalidRequest(detail=error.format_message()) from None


MAX_SCRIPT_BYTES = 64 << 20


def read_script(path: Path | None) -> str:
    """Return the text of a script. Without a path, read standard input.

    Raises:
        UnreadableScript: the script cannot be read, is not UTF-8, or is too large.
    """
    name = "standard input" if path is None else str(path)
    try:
        if path is None:
            content = sys.stdin.buffer.read(MAX_SCRIPT_BYTES + 1)
        else:
            with path.open("rb") as file:
                content = file.read(MAX_SCRIPT_BYTES + 1)
        if len(content) > MAX_SCRIPT_BYTES:
            raise UnreadableScript(path=name, detail=f"it is larger than {MAX_SCRIPT_BYTES >> 20} MiB")
        return content.decode()
    except OSError as error:
        raise UnreadableScript(path=name, detail=error.strerror or error) from None
    except UnicodeDecodeError as error:
        raise UnreadableScript(path=name, detail=f"byte {error.start} is not valid UTF-8") from None


def run_script(script: str, session: ConsoleSession, output: Output) -> None:
    """Validate a whole script, confirm its destructive statements, then run it until EXIT or the first error.

    Raises:
        ConfirmationRequired: a statement is destructive, `--yes` was not specified, and there is no terminal.
            Nothing has been executed.
        click.Abort: the user declined. Nothing has been executed.
        InvalidStatement, InvalidTransaction: the script is not valid. Nothing has been executed.
        QuiesceError: a statement failed. The statements before it have been executed, except for an open transaction.
    """
    statement_sources = list(split_script(script))
    # Statements are parsed here and again when they run, because a long script's syntax trees would not fit in memory.
    statements = (parse_statement(source.text, line=source.line, column=source.column) for source in statement_sources)
    statements_before_exit = takewhile(lambda statement: not isinstance(statement, Exit), statements)
    check_script(map(session.check_statement, statements_before_exit))

    # A single statement is instead confirmed when it runs, because the prompt can then show exactly what it destroys.
    if len(statement_sources) > 1:
        output.confirm_change(lambda: describe_script_loss(statement_sources))
        # The user confirmed the whole script, so do not ask again for each statement.
        output.confirmed = True

    interpreter = Interpreter(session, output)
    for source in statement_sources:
        statement = parse_statement(source.text, line=source.line, column=source.column)
        try:
            if not interpreter.run(statement):
                return
        except QuiesceError:
            if len(statement_sources) > 1:
                output.print_message(f"The statement in line {source.line} failed:")
            raise
