"""Snapshots in the views Data and Query: which ones a user may read, queries on them, and what differs from now.

In a path, `shop@ID@REPOSITORY` stands for database `shop` in a snapshot, and `shop@at:TIME@REPOSITORY` for the same
database at a value of `--at`. The coordinator checks the rights of the user.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from itertools import islice
from typing import Any, NamedTuple

from quiesce.client.coordinator.snapshot_records import AsyncServedDatabase, AsyncSnapshotRecords, ServedDatabase
from quiesce.client.sql.statements import ClientDatabase, StatementThread
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError, RepositoryMissing, UnknownDatabase
from quiesce.limits import HTTP_STATEMENT_S, STATUS_DIFFERENCES, STATUS_REQUEST_S, STATUS_SNAPSHOTS
from quiesce.records import RID, RawRecord
from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.rpc.conversion import to_protos
from quiesce.sql.point_queries import PointView, query_point_database
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Select
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot
from quiesce_cli.web.headlines import Headline, Urgency
from quiesce_cli.web.requests import WebRequest
from quiesce_cli.web.statements import StatementExecution, SubmittedStatement
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.recovery.diff import ClassCounts, DatabaseDiff, RecordDifference, field_to_json
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST

_SEPARATOR = "@"
_TARGET_PREFIX = "at:"
# For each record that differs.
_MAX_FIELDS = 20
_MAX_VALUE_CHARACTERS = 200
_OVERWRITE = ("--on-conflict", "overwrite")


class SnapshotPath(NamedTuple):
    """A database in a snapshot or at a target, and the name of the repository."""

    database: str
    snapshot_id: str
    repository: str
    # A value of `--at`. Empty: there is none.
    at: str = ""

    @classmethod
    def parse(cls, text: str) -> SnapshotPath | None:
        """Return what a part of a path names; None if it is a live database. Raises InvalidRequest."""
        parts = text.split(_SEPARATOR)
        if len(parts) not in (1, 3):
            raise InvalidRequest(detail=f"`{text[:200]}` is neither a database nor DATABASE@SNAPSHOT@REPOSITORY")
        if len(parts) == 1:
            return None
        database, state, repository = parts
        if state.startswith(_TARGET_PREFIX):
            return cls(database, LATEST, repository, state.removeprefix(_TARGET_PREFIX) or "?")
        return cls(database, state, repository)

    def resolve(self, point: ResolvedTarget | None) -> SnapshotPath:
        """Return the path that has the position in place of the target."""
        if point is None:
            return self
        return self._replace(snapshot_id=point.snapshot_id, at=str(ChangePosition.from_message(point.position)))

    def format_command(self, command: str, *options: str) -> str:
        """Return `quiesce snapshots diff` or `quiesce recover` for this database, as a shell takes it."""
        repository = () if self.repository == DEFAULT_REPOSITORY else ("--repository", self.repository)
        state = ("--at", self.at) if self.at else (self.snapshot_id,)
        return shlex.join(("quiesce", *command.split(), *state, *repository, "--database", self.database, *options))


async def list_readable_snapshots(records: AsyncSnapshotRecords) -> dict[str, Any]:
    """Return the snapshots of all repositories, newest first, and the repositories that cannot be read.

    A snapshot with copies is read from the default repository, if that has it.
    """

    async def list_repository(name: str) -> list[ReadableSnapshot] | None:
        with contextlib.suppress(TimeoutError, QuiesceError):
            try:
                async with asyncio.timeout(STATUS_REQUEST_S / 2):
                    return to_protos(await records.list(name))
            except RepositoryMissing:
                # No backup has created it yet.
                return []
        return None

    names = sorted(await records.list_repositories(), key=lambda name: name != DEFAULT_REPOSITORY)
    listings = dict(zip(names, await asyncio.gather(*map(list_repository, names)), strict=True))
    by_id = {snapshot.id: (name, snapshot) for name in reversed(names) for snapshot in listings[name] or ()}
    newest = sorted(by_id.values(), key=lambda entry: (entry[1].log_position.time_ms, entry[1].id), reverse=True)
    return {
        "snapshots": [
            {
                "id": snapshot.id,
                "repository": name,
                "time_ms": snapshot.log_position.time_ms,
                "databases": list(snapshot.databases),
            }
            for name, snapshot in newest[:STATUS_SNAPSHOTS]
        ],
        "unreadable": [name for name, snapshots in listings.items() if snapshots is None],
    }


class SnapshotExecution(StatementExecution):
    """One run of a query on a snapshot, in its thread."""

    def __init__(
        self, request: WebRequest, thread: StatementThread, submitted: SubmittedStatement, database: AsyncServedDatabase
    ) -> None:
        super().__init__(request, thread, submitted, read_only=True)
        self._database = ServedDatabase(database, thread)
        self._view = PointView(self._database)

    def _execute_select(self, select: Select) -> Iterator[SqlRow]:
        return query_point_database(self._database, select)

    def _fetch_schema(self) -> Schema:
        return self._view.schema

    def _get_records(self, rids: Sequence[RID]) -> Iterable[RawRecord]:
        return self._view.get(rids)


async def compare_with_now(
    request: WebRequest, path: SnapshotPath, database: AsyncServedDatabase, lineage: Lineage | None, class_name: str
) -> dict[str, Any]:
    """Return what differs between a snapshot and the live database, with the commands that recover it.

    With `class_name`, return the first records of that class that differ. Otherwise return the counts of all classes.
    """
    request.read_only = True
    path = path.resolve(database.point.proto if database.point else None)

    def compare(thread: StatementThread) -> dict[str, Any]:
        with contextlib.ExitStack() as stack:
            view = None
            with contextlib.suppress(UnknownDatabase):
                view = stack.enter_context(
                    ClientDatabase(request.session.client.raw, thread, path.database).open_view()
                )
            served = ServedDatabase(database, thread)
            diff = DatabaseDiff(PointView(served), view, [class_name] if class_name else [])
            # Otherwise old ids may name other records, and `quiesce recover` refuses a part.
            can_recover_part = (
                diff.is_same_database and lineage is not None and lineage.includes(database.snapshot.proto)
            )
            if class_name:
                records = (record for record in diff.iter_records() if record.class_name == class_name)
                return _describe_records(path, records, can_recover_part=can_recover_part)
            # Without a live database, the definition has all counts.
            for _ in () if view is None else diff.iter_records():
                pass
        if view is None:
            answer = Headline(Urgency.WARN, (f"The cluster has no database `{path.database}` now.",))
            return {"answer": answer, "classes": [], "schema": [], "commands": _build_commands(path, exists=False)}
        return _describe_diff(path, Schema(database.definition), diff, can_recover_part=can_recover_part)

    try:
        return await request.run_in_thread(compare)
    except DeadlineExceeded:
        text = f"The comparison takes more than {HTTP_STATEMENT_S} s. Run it in a shell."
        command = {"title": "Compare it", "text": path.format_command("snapshots diff")}
        return {"answer": Headline(Urgency.NOTE, (text,)), "classes": [], "schema": [], "commands": [command]}


def _describe_diff(path: SnapshotPath, schema: Schema, diff: DatabaseDiff, *, can_recover_part: bool) -> dict[str, Any]:
    summary = diff.summarize()

    def describe_class(counts: ClassCounts) -> dict[str, Any]:
        # A recovery of a class includes its sub-classes, and never deletes the records that were added.
        family = schema.get_subclass_names(counts.name)
        has_conflicts = any(other.changed for other in diff.counts.values() if to_lower_case(other.name) in family)
        command = path.format_command("recover", "--class", counts.name, *(_OVERWRITE if has_conflicts else ()))
        is_recoverable = can_recover_part and family and (counts.removed or counts.changed)
        is_class = not counts.name.startswith("cluster:")
        return {**asdict(counts), "is_class": is_class, "command": command if is_recoverable else ""}

    if not diff.total:
        return {"answer": Headline(Urgency.GOOD, ("Nothing differs.",)), "classes": [], "schema": [], "commands": []}
    text = (
        f"{format_amount(summary['removed'], 'records')} removed, {summary['changed']:,} changed, "
        f"{summary['added']:,} added. {format_amount(len(diff.schema), 'changes')} of the schema."
    )
    note = "The database was replaced since, or belongs to another cluster. It can only be recovered as a whole."
    return {
        "answer": Headline(Urgency.NOTE, (text,), () if can_recover_part else ((note,),)),
        "classes": [describe_class(counts) for counts in diff.counts.values() if counts.differences],
        "schema": list(map(_shorten_values, summary["schema"][:STATUS_DIFFERENCES])),
        "commands": _build_commands(path, exists=True),
    }


def _build_commands(path: SnapshotPath, *, exists: bool) -> list[dict[str, str]]:
    if not exists:
        return [{"title": "Recover it", "text": path.format_command("recover")}]
    return [
        {"title": "List all differences", "text": path.format_command("snapshots diff", "--fields")},
        {
            "title": "Recover the whole database. The present one stays under another name",
            "text": path.format_command("recover", "--replace"),
        },
    ]


def _describe_records(
    path: SnapshotPath, differences: Iterator[RecordDifference], *, can_recover_part: bool
) -> dict[str, Any]:
    records = []
    for difference in islice(differences, STATUS_DIFFERENCES):
        options = ("--record", str(difference.rid), *(_OVERWRITE if difference.after else ()))
        fields = difference.list_fields()[:_MAX_FIELDS]
        records.append(
            {
                "change": difference.change,
                "rid": str(difference.rid),
                "fields": [_shorten_values(field_to_json(field)) for field in fields],
                "command": path.format_command("recover", *options) if can_recover_part and difference.before else "",
            }
        )
    return {"records": records}


def _shorten_values(json_form: dict[str, str | None]) -> dict[str, str | None]:
    return {
        name: text if text is None or len(text) <= _MAX_VALUE_CHARACTERS else f"{text[:_MAX_VALUE_CHARACTERS]}…"
        for name, text in json_form.items()
    }
