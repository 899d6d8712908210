"""Executes statements and scripts, and prints their results in the wording of OrientDB's console.

EXPORT, IMPORT, BACKUP and RESTORE run the corresponding commands of the shell.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, TypeVar, assert_never, cast

import click

from quiesce import reasons
from quiesce.client import Client
from quiesce.errors import InvalidRequest, QuiesceError, StatementNotSupported, UnfitValue, UnknownRecord
from quiesce.records.schema import Schema
from quiesce.rpc.conversion import stream_protos
from quiesce.sql.execution import StatementResult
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
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.console import display
from quiesce_cli.terminal.console.confirmation import describe_script_loss, describe_statement_loss, is_destructive
from quiesce_cli.terminal.console.display import format_record, format_record_json, format_result_table, row_to_json
from quiesce_cli.terminal.console.session import ConsoleSession, SnapshotSession
from quiesce_cli.terminal.options import LONG_TIMEOUT_S, find_credentials
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source.files import open_user_file
from quiesce_cli.terminal.source.point import Source


class Interpreter:
    """Executes the statements of one session, and prints the results to one output."""

    def __init__(self, session: ConsoleSession, output: Output) -> None:
        self._session = session
        self._output = output

    def run(self, statement: Statement) -> bool:
        """Execute one statement. Return False after EXIT.

        Raises:
            QuiesceError: the statement failed.
            click.Abort: the user did not confirm it.
        """
        self._session.check_statement(statement)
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
                pass
            case _:
                assert_never(statement)

    def _run_control_statement(self, statement: ControlStatement) -> None:
        script = self._session.script
        result = script.execute(statement)
        match statement:
            case Begin():
                self._output.print_result({"transaction": "open"}, "Transaction is running.")
            case Commit():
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
            # A transaction computes all rows at once. One more than the limit shows whether there are more.
            statement = replace(statement, limit=limit + 1)
        self._print_query_result(lambda: self._session.script.stream_query(statement))

    def _print_query_result(self, run_query: Callable[[], Iterator[SqlRow]]) -> None:
        started_s = time.monotonic()
        count, has_more = self._print_rows(run_query())
        seconds = time.monotonic() - started_s
        text = f"\n{count} item(s) found. Query executed in {seconds:.3f} sec(s)."
        if has_more:
            more_text = f"LIMIT EXCEEDED: resultset contains more items not displayed (limit={count})"
            text = f"\n{more_text}; SET LIMIT changes that.{text}"
        self._output.print_result({"rows": count, "more": has_more}, text)

    def _print_returned_rows(self, rows: Sequence[SqlRow]) -> None:
        count, has_more = self._print_rows(iter(rows))
        if has_more:
            self._output.print_text(f"\nLIMIT EXCEEDED: {count} of {len(rows)} rows displayed; SET LIMIT changes that.")

    def _print_rows(self, rows: Iterator[SqlRow]) -> tuple[int, bool]:
        """Show rows up to the limit. Return their number, and whether there are more. Output for programs has all."""
        settings = self._session.settings
        session = self._session
        limit = -1 if self._output.structured else settings.limit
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
        session = self._session
        if isinstance(statement, LoadRecord):
            rows = list(session.script.stream_query(Select(target=RecordTarget((statement.rid,)))))
            if not rows:
                raise UnknownRecord(rid=statement.rid, database=session.database_name)
            session.record = cast("RecordRow", rows[0])
        else:
            if not 0 <= statement.number < len(session.result):
                raise InvalidRequest(
                    detail=f"the last result has {len(session.result)} rows that can be displayed, from 0; "
                    f"none is number {statement.number}"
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
        session = self._session
        match statement:
            case Connect(database) if isinstance(session, SnapshotSession):
                session.use_database(database.name or None)
                json_form = {"database": session.database, **session.opened.identify()}
                self._output.print_result(json_form, f"Current database is: {session.database} ({session.opened})")
            case Connect(database):
                self._warn_ignored_options(database)
                database_name = self._call_on_database_cluster(
                    database, lambda client: client.raw.get_definition(database.name).name if database.name else None
                )
                session.use_database(database_name)
                self._print_current_database("")
            case Disconnect():
                session.use_database(None)
                self._output.print_result({"database": None}, "OK")
            case CreateDatabase(database):
                self._warn_ignored_options(database)
                self._call_on_database_cluster(database, lambda client: client.create_database(database.name))
                session.use_database(database.name)
                self._print_current_database("Database created successfully.\n\n")
            case DropDatabase(dropped):
                self._drop_database(dropped)

    def _call_on_database_cluster(self, database: DatabaseAddress, action: Callable[[Client], Result]) -> Result:
        """Call `action` with a client of the database's cluster. If that is another cluster, move the session to it."""
        return (
            self._session.switch_cluster(database.cluster, action) if database.cluster else action(self._session.client)
        )

    def _drop_database(self, database: DatabaseAddress | None) -> None:
        session = self._session
        name = database.name if database else session.database_name
        in_use = session.database == name
        if database is not None:
            self._warn_ignored_options(database)
        if database is None or not database.cluster:
            cluster = session.cluster
            session.client.drop_database(name)
        else:
            # The session stays at its cluster. Otherwise the next DROP DATABASE would affect the other cluster.
            cluster = database.cluster
            with Client(cluster, timeout=LONG_TIMEOUT_S, **find_credentials(cluster)) as client:
                if in_use:
                    # A client knows the id of its cluster after the first call. Compare the ids before the database is
                    # dropped.
                    client.raw.get_definition(name)
                    session.client.raw.get_definition(name)
                    in_use = client.cluster_id == session.client.cluster_id
                client.drop_database(name)
        if in_use:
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
            self._output.print_message(f"Note: without effect: {'; '.join(database.ignored_parts)}.")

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
        session = self._session
        output = self._output
        match statement.verb, statement.subject:
            case "EXPORT", "DATABASE":
                export_database(session, output, statement.arguments)
            case "EXPORT", "SCHEMA":
                export_schema(session, output, statement.arguments)
            case "EXPORT", _:
                export_record(session, output, statement.arguments)
            case "IMPORT", _:
                import_database(session, output, statement.arguments)
            case "BACKUP", _:
                backup_database(session, output, statement.arguments)
            case "RESTORE", _:
                restore_database(session, output, statement.arguments)
            case _:
                if statement.arguments.lower() not in ("", "-v"):
                    raise InvalidRequest(detail=f"CHECK DATABASE takes no `{statement.arguments}`")
                # Imported here, because it imports all code for OrientDB's files.
                from quiesce_cli.terminal.console.database_check import check_database

                check_database(session, output)

    def _set_or_show_setting(self, statement: SetSetting | ShowSetting) -> None:
        settings = self._session.settings
        if statement.name not in asdict(settings):
            raise UnfitValue(detail=f"there is no setting `{statement.name}`; there are limit and width")
        if isinstance(statement, SetSetting):
            try:
                value = int(statement.value)
            except ValueError:
                raise UnfitValue(detail=f"`{statement.value}` is not a number for {statement.name}") from None
            if value < (-1 if statement.name == "limit" else 40):
                raise UnfitValue(detail=f"{value} is too small for {statement.name}")
            setattr(settings, statement.name, value)
        value = getattr(settings, statement.name)
        self._output.print_result({statement.name: value}, f"{statement.name} = {value}")


# Maximum number of new records to show. The total is always shown.
_MAX_LISTED_RECORDS = 20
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
    """Execute a statement that changes records. `print_rows` shows the rows of its RETURN.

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
    """Return the JSON and the line which say that a statement needed several writes. They are empty if it did not."""
    if result.batches <= 1:
        return {}, ""
    text = f"\nThe changes were applied in {result.batches} batches. Between BEGIN and COMMIT they are one write."
    return {"batches": result.batches}, text


def _check_allowed_in_transaction(statement: Statement) -> None:
    if isinstance(statement, SchemaStatement):
        raise build_schema_statement_error()
    if isinstance(statement, Connect | Disconnect | CreateDatabase | DropDatabase | UtilityStatement):
        raise reasons.invalid_transaction(
            detail="this command cannot run inside a transaction. COMMIT or ROLLBACK first"
        )


def run_schema_statement(statement: SchemaStatement, session: ConsoleSession, output: Output) -> None:
    """Execute a statement that changes the schema.

    Raises:
        QuiesceError: the statement failed, and the schema was not changed.
    """
    with contextlib.closing(session.client.raw.open_script_session(session.database_name)) as script:
        changed_database = script.execute(statement).database
    if changed_database is None:
        output.print_result({"changed": False}, "Nothing to do.")
        return
    text, details = _describe_schema_change(statement, Schema(changed_database))
    output.print_result({"changed": True, **details}, text)


def _describe_schema_change(statement: SchemaStatement, schema: Schema) -> tuple[str, dict[str, Any]]:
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
    raise InvalidRequest(detail=f"{type(statement).__name__} changes no schema")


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
    _run_click_command(run_export, session, output, [session.database_name, *([file] if file else [])], options)


def export_schema(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute EXPORT SCHEMA [file]: an export without records. It can be imported like any export."""
    file, options = split_file_and_options(arguments)
    if options:
        raise InvalidRequest(detail=f"EXPORT SCHEMA takes a file, and no options: `{options}`")
    name = file or f"{session.database_name}-schema"
    export_database(session, output, f'"{name}" -excludeAll -includeSchema=true')


def export_record(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute EXPORT RECORD json: print the record that was last loaded or displayed."""
    if arguments.lower() not in ("", "json"):
        raise StatementNotSupported(what=f"EXPORT RECORD {arguments}", instead=": json is the only form")
    if session.record is None:
        raise InvalidRequest(detail="there is no current record: LOAD RECORD #12:3 makes one the current one")
    text = format_record_json(session.record)
    output.print_result({"rid": str(session.record.rid), "json": text}, text)


def import_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute IMPORT DATABASE file [-options] into the open database.

    Without -merge=true, the database must have no records. The import replaces it after the whole file is imported and
    checked. Until then, and if the import fails, the database stays as it is.
    """
    from quiesce_cli.terminal.commands.data.import_ import run_import
    from quiesce_core.orientdb.options import parse_import_options

    file, options = split_file_and_options(arguments)
    if not file:
        raise InvalidRequest(detail="IMPORT DATABASE takes the name of a file")
    replace_flags = [] if parse_import_options(options).merge else ["--replace-empty"]
    words = [file, "--database", session.database_name, *replace_flags]
    _run_click_command(run_import, session, output, words, options)


def backup_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute BACKUP DATABASE [file] [-options]: take a snapshot of the database, and save it to the file."""
    from quiesce_cli.terminal.commands.backups.backup import follow_backup
    from quiesce_cli.terminal.commands.backups.snapshot_save import save_snapshot

    file, options = split_file_and_options(arguments)
    plain, overwrite = (flag in options.lower().split() for flag in _SAVE_OPTIONS)
    ignored = [option for option in options.split() if not file or option.lower() not in _SAVE_OPTIONS]
    for option in ignored:
        if option.partition("=")[0].lower() not in _BACKUP_OPTIONS:
            raise InvalidRequest(detail=f"BACKUP DATABASE takes no `{option}`")
    if ignored:
        output.print_message(
            f"Note: without effect: {' '.join(ignored)}. Snapshots are always incremental and compressed, and a file "
            "is always complete."
        )
    if file and not overwrite and Path(file).exists():
        raise InvalidRequest(detail=f"`{file}` exists. Choose another name, or add -overwrite")
    # The session may have moved to another cluster. Check that the database exists there, and learn the id of the
    # cluster.
    session.fetch_schema()
    backups = connect_coordinator(session.coordinator).backups
    backup = backups.create(databases=[session.database_name], cluster_id=session.client.cluster_id or "")
    snapshot_id = follow_backup(output, session.coordinator, stream_protos(backup.watch()))
    if file:
        source = Source(coordinator=session.coordinator, passphrase_file=session.passphrase_file, snapshot=snapshot_id)
        names = [session.database_name]
        try:
            save_snapshot(output, source, Path(file), names, plain=plain, overwrite=overwrite)
        except QuiesceError:
            command = shlex.join(("quiesce", "snapshots", "save", snapshot_id, file, "--database", *names))
            output.print_message(f"The snapshot is in the repository, but the file is not written. Use: {command}")
            raise


def restore_database(session: ConsoleSession, output: Output, arguments: str) -> None:
    """Execute RESTORE DATABASE file: replace the open database. It stays under another name."""
    from quiesce_cli.terminal.commands.backups.recover import run_recovery

    file, options = split_file_and_options(arguments)
    if not file or options:
        raise InvalidRequest(detail="RESTORE DATABASE takes the name of a file, and no options")
    path = Path(file)
    target = session.database_name
    point = open_user_file(path, session.passphrase_file, check_packs=False)
    names = [database.name for database in point.manifest.databases]
    run_recovery(
        output,
        Source(coordinator=session.coordinator, passphrase_file=session.passphrase_file),
        path,
        # As in OrientDB, the name in a file of one database does not matter.
        database=names[0] if len(names) == 1 else target,
        target_database=target,
        replace=True,
        # The session may have moved to another cluster than that of the coordinator.
        expected_cluster_id=session.client.admin.members().cluster_id,
    )
    session.use_database(target)


def _run_click_command(
    command: click.Command, session: ConsoleSession, output: Output, words: Sequence[str], options: str
) -> None:
    """Run a command of the shell on the session's cluster. `options` are in OrientDB's syntax.

    Raises:
        QuiesceError: the command failed.
        InvalidRequest: the arguments are wrong.
    """
    arguments = [*words, *(["--options", options] if options else []), "--cluster", session.cluster]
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
            raise reasons.unreadable_script(path=name, detail=f"it has over {MAX_SCRIPT_BYTES >> 20} MiB")
        return content.decode()
    except OSError as error:
        raise reasons.unreadable_script(path=name, detail=error.strerror or error) from None
    except UnicodeDecodeError as error:
        raise reasons.unreadable_script(path=name, detail=f"byte {error.start} is not valid UTF-8") from None


def run_script(script: str, session: ConsoleSession, output: Output) -> None:
    """Run the statements of a script until EXIT or the first error.

    Raises:
        ConfirmationRequired: a statement is destructive, there was no `--yes`, and there is no terminal to ask on.
            Nothing has been executed.
        click.Abort: the answer was not yes. Nothing has been executed.
        InvalidStatement, InvalidTransaction: the script is not valid. Nothing has been executed.
        QuiesceError: a statement failed. The statements before it have been executed, except for an open transaction.
    """
    pieces = list(split_script(script))
    # The trees of a long script would not fit into memory, so each statement is parsed twice.
    statements = (parse_statement(piece.text, line=piece.line, column=piece.column) for piece in pieces)
    check_script(map(session.check_statement, takewhile(lambda statement: not isinstance(statement, Exit), statements)))
    # A single statement is confirmed when it runs, because only then it is known what it destroys.
    if len(pieces) > 1:
        output.confirm_change(lambda: describe_script_loss(pieces))
        output.confirmed = True
    interpreter = Interpreter(session, output)
    for piece in pieces:
        statement = parse_statement(piece.text, line=piece.line, column=piece.column)
        try:
            if not interpreter.run(statement):
                return
        except QuiesceError:
            if len(pieces) > 1:
                output.print_message(f"The statement in line {piece.line} failed:")
            raise


# Maximum number of rows in one table. A longer result is split into several tables.
_MAX_TABLE_ROWS = 1_000
Result = TypeVar("Result")
