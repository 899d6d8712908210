"""Lets the status page's Data and Query views list snapshots, query them, and compare them with the live data.

In a URL path, `shop@ID@REPOSITORY` refers to database `shop` in a snapshot, where ID may also be a label.
`shop@at:TIME@REPOSITORY` refers to it at a point in time, where TIME is any value that `--at` accepts. The coordinator
checks the user's rights.
"""

import asyncio
import contextlib
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from itertools import islice
from typing import Any, NamedTuple

from quiesce.client.coordinator.snapshot_records import AsyncServedDatabase, AsyncSnapshotRecords, ServedDatabase
from quiesce.client.sql.statements import ClientDatabase, StatementThread
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError, RepositoryMissing
from quiesce.limits import HTTP_STATEMENT_S, STATUS_DIFFERENCES, STATUS_REQUEST_S, STATUS_SNAPSHOTS
from quiesce.records import RID, RawRecord
from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.rpc.conversion import to_protos
from quiesce.sql.point_queries import PointView, query_point_database
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Select
from quiesce.text import escape_to_single_line, format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.web.headlines import Headline, Urgency
from quiesce_cli.web.requests import WebRequest
from quiesce_cli.web.statements import StatementExecution, SubmittedStatement
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.records.display import ChangeTexts, truncate_text
from quiesce_core.recovery.diff import (
    ClassCounts,
    DatabaseDiff,
    RecordDifference,
    format_schema_values,
    open_current_state,
)
from quiesce_core.schema.security import describe_withheld_classes
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST
from quiesce_core.snapshot.origin import format_origin

_SEPARATOR = "@"
_TARGET_PREFIX = "at:"
# The number of fields that are shown for each differing record.
_MAX_FIELDS = 20
_OVERWRITE = ("--on-conflict", "overwrite")


class SnapshotPath(NamedTuple):
    """Identifies a database in a repository, either in a snapshot or at a point in time."""

    database: str
    snapshot_id: str
    repository: str
    # A recovery target in the syntax of `--at`, or empty for the snapshot itself.
    at: str = ""

    @classmethod
    def parse(cls, text: str) -> SnapshotPath | None:
        """Parse a path segment, or return None if it refers to a live database. Raises InvalidRequest."""
        if _SEPARATOR not in text:
            return None
        # The part in the middle may contain the separator, for example in a label.
        database, _, rest = text.partition(_SEPARATOR)
        state, separator, repository = rest.rpartition(_SEPARATOR)
        if not separator:
            raise InvalidRequest(detail=f"expected a database name or DATABASE@SNAPSHOT@REPOSITORY, got `{text[:200]}`")
        if state.startswith(_TARGET_PREFIX):
            return cls(database, LATEST, repository, state.removeprefix(_TARGET_PREFIX) or "?")
        return cls(database, state, repository)

    def resolve(self, database: AsyncServedDatabase) -> SnapshotPath:
        """Return this path with the exact snapshot id and log position at which `database` was opened."""
        if database.point is None:
            return self._replace(snapshot_id=database.snapshot.id)
        point = database.point.proto
        return self._replace(snapshot_id=point.snapshot_id, at=str(ChangePosition.from_message(point.position)))

    def format_command(self, command: str, *options: str) -> str:
        """Return a shell-quoted `quiesce snapshots diff` or `quiesce recover` command for this database."""
        repository = () if self.repository == DEFAULT_REPOSITORY else ("--repository", self.repository)
        state = ("--at", self.at) if self.at else (self.snapshot_id,)
        return shlex.join(("quiesce", *command.split(), *state, *repository, "--database", self.database, *options))


async def list_readable_snapshots(records: AsyncSnapshotRecords) -> dict[str, Any]:
    """Return the latest snapshots across all repositories, newest first, and the names of unreadable repositories.

    A snapshot with several copies is listed once, preferably under the default repository.
    """

    async def list_repository(name: str) -> list[ReadableSnapshot] | None:
        """Return a repository's snapshots, or None if it is unreadable."""
        try:
            # Use only half of the request's time limit, so that one slow repository does not fail the whole listing.
            async with asyncio.timeout(STATUS_REQUEST_S / 2):
                return to_protos(await records.list(name))
        except RepositoryMissing:
            # No backup has created it yet.
            return []
        except TimeoutError, QuiesceError:
            return None

    names = sorted(await records.list_repositories(), key=lambda name: name != DEFAULT_REPOSITORY)
    listings = dict(zip(names, await asyncio.gather(*map(list_repository, names)), strict=True))

    by_id: dict[str, dict[str, Any]] = {}
    # The default repository is visited last, so its entries overwrite the other copies.
    for name in reversed(names):
        for snapshot in listings[name] or ():
            by_id[snapshot.id] = {
                "id": snapshot.id,
                "label": snapshot.label,
                "repository": name,
                "time_ms": snapshot.log_position.time_ms,
                "databases": list(snapshot.databases),
            }
    newest_first = sorted(by_id.values(), key=lambda entry: (entry["time_ms"], entry["id"]), reverse=True)
    return {
        "snapshots": newest_first[:STATUS_SNAPSHOTS],
        "unreadable": [name for name, snapshots in listings.items() if snapshots is None],
    }


def describe_origin(database: AsyncServedDatabase) -> dict[str, Any]:
    """Return the JSON that states where the data comes from. The page shows its field `text`."""
    origin = database.origin.proto
    return {**to_json_form(origin), "text": format_origin(origin)}


class SnapshotExecution(StatementExecution):
    """Executes one query against a snapshot instead of the live database. Runs in a worker thread."""

    def __init__(
        self, request: WebRequest, thread: StatementThread, submitted: SubmittedStatement, database: AsyncServedDatabase
    ) -> None:
        super().__init__(request, thread, submitted, read_only=True)
        self._database = ServedDatabase(database, thread)
        self._view = PointView(self._database)
        self.origin = describe_origin(database)

    def _execute_select(self, select: Select) -> Iterator[SqlRow]:
        return query_point_database(self._database, select)

    def _fetch_schema(self) -> Schema:
        return self._view.schema

    def _get_records(self, rids: Sequence[RID]) -> Iterable[RawRecord]:
        return self._view.get(rids)


async def compare_with_now(
    request: WebRequest,
    records: AsyncSnapshotRecords,
    path: SnapshotPath,
    database: AsyncServedDatabase,
    lineage: Lineage | None,
    class_name: str,
) -> dict[str, Any]:
    """Compare a `database` from a snapshot with the live one, and return the differences with recovery commands.

    With `class_name`, list the first differing records in that class. Otherwise, return counts for every class. If the
    comparison times out, return a command to run it in a shell instead. Commands are only suggested, never run.

    `path` identifies the snapshot and database in the request URL. `lineage` identifies the live cluster and its
    ancestors, and is used to check that the snapshot belongs to this cluster's history. `records` opens the end of the
    archive, which replaces the live database if continuous backup covers the time between.
    """
    # This allows the comparison to be cancelled if the client disconnects.
    request.read_only = True
    # Use the exact id or log position, so that the suggested commands refer to the data that was compared.
    path = path.resolve(database)

    def compare(thread: StatementThread) -> dict[str, Any]:
        """Diff the snapshot against the live database, if it still exists, and return JSON for the status page."""
        with contextlib.ExitStack() as stack:
            live_database = ClientDatabase(request.session.client.raw, thread, path.database)
            current = open_current_state(
                lambda: ServedDatabase(thread.run(records.open_current(path.database, database.snapshot)), thread),
                lambda: stack.enter_context(live_database.open_view()),
            )
            live_view = current.view
            snapshot_view = PointView(ServedDatabase(database, thread))
            diff = DatabaseDiff(snapshot_view, live_view, [class_name] if class_name else [])

            # `quiesce recover` only recovers single classes or records if both databases share a history. Otherwise,
            # the snapshot's record ids may now refer to unrelated records.
            can_recover_part = (
                diff.is_same_database and lineage is not None and lineage.includes(database.snapshot.proto)
            )
            if class_name:
                # The diff includes subclasses, but the page lists each class separately.
                differences = (record for record in diff.iter_records() if record.class_name == class_name)
                return _describe_records(path, differences, diff.display_schema, can_recover_part=can_recover_part)
            if live_view is not None:
                # The diff counts the differences as they are iterated.
                for _ in diff.iter_records():
                    pass

        if live_view is None:
            answer = Headline(Urgency.WARN, (f"Database `{path.database}` does not currently exist in the cluster.",))
            return {"answer": answer, "classes": [], "schema": [], "commands": _build_commands(path, exists=False)}
        description = _describe_diff(path, Schema(database.definition), diff, can_recover_part=can_recover_part)
        method = current.describe_method()
        if diff.omitted_classes:
            method += f" Note: {describe_withheld_classes(diff.omitted_classes)}."
        return description | {"method": method}

    try:
        return await request.run_in_thread(compare) | {"origin": describe_origin(database)}
    except DeadlineExceeded:
        text = f"The comparison timed out after {HTTP_STATEMENT_S} s. Run it in a shell instead."
        command = {"title": "Compare it", "text": path.format_command("snapshots diff")}
        return {"answer": Headline(Urgency.NOTE, (text,)), "classes": [], "schema": [], "commands": [command]}


def _describe_diff(path: SnapshotPath, schema: Schema, diff: DatabaseDiff, *, can_recover_part: bool) -> dict[str, Any]:
    """Return a completed diff as JSON: a headline, counts per class, schema changes, and recovery commands.

    `schema` is the snapshot's schema. Commands to recover a single class are offered only if `can_recover_part` is set.
    """
    summary = diff.summarize()

    def describe_class(counts: ClassCounts) -> dict[str, Any]:
        # Recovering a class includes its subclasses, so a changed record in any of them must be overwritten.
        family = schema.get_subclass_names(counts.name)
        has_conflicts = any(other.changed for other in diff.counts.values() if to_lower_case(other.name) in family)
        conflict_options = _OVERWRITE if has_conflicts else ()
        command = path.format_command("recover", "--class", counts.name, *conflict_options)
        # `family` is empty if the class is not in the snapshot. Added records do not count, because recovery
        # never deletes them.
        is_recoverable = can_recover_part and family and (counts.removed or counts.changed)
        # Records without a class are counted under the name of their record cluster.
        is_class = not counts.name.startswith("cluster:")
        return {**asdict(counts), "is_class": is_class, "command": command if is_recoverable else ""}

    if not diff.total:
        return {"answer": Headline(Urgency.GOOD, ("No differences.",)), "classes": [], "schema": [], "commands": []}
    text = (
        f"{format_amount(summary['removed'], 'records')} removed, {summary['changed']:,} changed, "
        f"{summary['added']:,} added. {format_amount(len(diff.schema), 'changes')} to the schema."
    )
    note = "The database has since been replaced or belongs to another cluster, so it can only be recovered as a whole."
    return {
        "answer": Headline(Urgency.NOTE, (text,), () if can_recover_part else ((note,),)),
        "classes": [describe_class(counts) for counts in diff.counts.values() if counts.differences],
        "schema": [
            entry | _describe_values(difference.path, format_schema_values(difference))
            for entry, difference in zip(summary["schema"][:STATUS_DIFFERENCES], diff.schema, strict=False)
        ],
        "commands": _build_commands(path, exists=True),
    }


def _build_commands(path: SnapshotPath, *, exists: bool) -> list[dict[str, str]]:
    if not exists:
        return [{"title": "Recover it", "text": path.format_command("recover")}]
    return [
        {"title": "List all differences", "text": path.format_command("snapshots diff", "--fields")},
        {
            "title": "Recover the whole database. The existing database is renamed, not deleted",
            "text": path.format_command("recover", "--replace"),
        },
    ]


def _describe_records(
    path: SnapshotPath, differences: Iterator[RecordDifference], schema: Schema, *, can_recover_part: bool
) -> dict[str, Any]:
    """Return the first differing records as JSON, each with a command to recover it where that is possible."""
    records = []
    for difference in islice(differences, STATUS_DIFFERENCES):
        options = ("--record", str(difference.rid), *(_OVERWRITE if difference.after else ()))
        fields = difference.format_fields(schema)[:_MAX_FIELDS]
        records.append(
            {
                "change": difference.change,
                "rid": str(difference.rid),
                "fields": [_describe_values(field_path, texts) for field_path, texts in fields],
                "command": path.format_command("recover", *options) if can_recover_part and difference.before else "",
            }
        )
    return {"records": records}


def _describe_values(path: str, texts: ChangeTexts) -> dict[str, str | None]:
    """Return a difference as the page shows it. A browser would hide control characters, or obey them."""
    before, after = (escape_to_single_line(text) or None for text in texts.shorten())
    return {"path": escape_to_single_line(truncate_text(path)), "before": before, "after": after}
