"""The view History: the statements of a database, each with the command that undoes it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from quiesce import reasons
from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords
from quiesce.errors import InvalidRequest, RepositoryMissing, suppress_errors
from quiesce.records.changes import format_statement_id
from quiesce.rpc.conversion import to_datetime
from quiesce.v1.history_pb2 import GetHistoryResponse, StatementSummary
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.web.headlines import Headline, Urgency


async def fetch_history(records: AsyncSnapshotRecords, database: str, options: Mapping[str, str]) -> dict[str, Any]:
    """Return the newest statements that the options of a request select. The coordinator checks the user's rights."""
    try:
        filters: dict[str, Any] = {name: int(options.get(name) or 0) for name in ("until_ms", "min_records")}
    except ValueError:
        raise InvalidRequest(detail="`until_ms` and `min_records` must be whole numbers") from None
    filters["until"] = to_datetime(filters.pop("until_ms", 0))
    # A user who may only read data cannot see which repository has the archive. The empty name is the main one.
    for name in [options["repository"]] if options.get("repository") else ["", *await records.list_repositories()]:
        with suppress_errors(
            reasons.change_log_off,
            reasons.read_only_cluster,
            reasons.no_archive,
            reasons.unknown_repository,
            RepositoryMissing,
        ):
            history = (
                await records.get_history(database, user=options.get("user", ""), repository=name, **filters)
            ).proto
            return _describe_history(history, name)
    remedy = "It needs a policy with `--continuous`: see `quiesce policies update --help`."
    return {"answer": Headline(Urgency.NOTE, ("There is no history without continuous backup.",), ((remedy,),))}


def _describe_history(history: GetHistoryResponse, repository: str) -> dict[str, Any]:
    parts: tuple[str | int, ...] = ("The archive has no such statement.",)
    if history.statements:
        parts = ("The newest statement in this list is from ", history.statements[0].first_ms, ".")
    statements = [
        to_json_form(statement) | {"command": _format_undo(statement, repository)} for statement in history.statements
    ]
    notes = tuple((warning,) for warning in history.warnings)
    answer = Headline(Urgency.WARN if notes else Urgency.NOTE, parts, notes)
    return {"answer": answer, "statements": statements, "more": history.more}


def _format_undo(statement: StatementSummary, repository: str) -> str:
    """Return the command that brings back the records as they were. Empty: only the schema was changed."""
    words = [format_statement_id(statement.id), "--database", statement.database]
    if repository:
        words += ["--repository", repository]
    if statement.drops_records:
        classes = (word for name in statement.classes for word in ("--class", name))
        return shlex.join(["quiesce", "recover", "--before", *words, *classes])
    return "" if statement.changes_schema else shlex.join(["quiesce", "undo", *words])
