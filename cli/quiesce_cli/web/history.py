"""The status page's History view, which lists a database's statements with the commands that undo them."""

import contextlib
import shlex
from collections.abc import Mapping
from typing import Any

from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords
from quiesce.errors import (
    ChangeLogOff,
    InvalidRequest,
    NoArchive,
    ReadOnlyCluster,
    RepositoryMissing,
    UnknownRepository,
)
from quiesce.records.changes import format_statement_id
from quiesce.rpc.conversion import to_datetime
from quiesce.v1.history_pb2 import GetHistoryResponse, StatementSummary
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.web.headlines import Headline, Sentence, Urgency


async def fetch_history(records: AsyncSnapshotRecords, database: str, options: Mapping[str, str]) -> dict[str, Any]:
    """Return a database's latest statements as JSON, filtered by the request's query parameters in `options`.

    Unless `options` specifies a repository, use the first one that contains an archive. If none does, return a headline
    that explains how to enable continuous backup. The coordinator checks the user's rights.
    """
    try:
        filters: dict[str, Any] = {name: int(options.get(name) or 0) for name in ("until_ms", "min_records")}
    except ValueError:
        raise InvalidRequest(detail="`until_ms` and `min_records` must be integers") from None
    filters["until"] = to_datetime(filters.pop("until_ms", 0))

    # Try every repository by default, because a user who may only read data cannot look up where the archive is.
    # The empty name selects the default repository.
    requested = options.get("repository")
    repositories = [requested] if requested else ["", *await records.list_repositories()]
    for name in repositories:
        # These errors mean that this repository cannot provide a history, so try the next one.
        with contextlib.suppress(
            ChangeLogOff,
            ReadOnlyCluster,
            NoArchive,
            UnknownRepository,
            RepositoryMissing,
        ):
            history = await records.get_history(database, user=options.get("user", ""), repository=name, **filters)
            return _describe_history(history.proto, name)

    remedy = "To enable continuous backup, add `--continuous` to a policy. See `quiesce policies update --help`."
    return {"answer": Headline(Urgency.NOTE, ("There is no history without continuous backup.",), ((remedy,),))}


def _describe_history(history: GetHistoryResponse, repository: str) -> dict[str, Any]:
    parts: Sentence = ("The archive contains no matching statements.",)
    if history.statements:
        parts = ("The newest statement in this list is from ", history.statements[0].first_ms, ".")
    statements = [
        to_json_form(statement) | {"command": _format_undo(statement, repository)} for statement in history.statements
    ]
    notes = tuple((warning,) for warning in history.warnings)
    answer = Headline(Urgency.WARN if notes else Urgency.NOTE, parts, notes)
    points = [to_json_form(point) for point in history.restore_points]
    return {
        "answer": answer,
        "statements": statements,
        "more": history.more,
        "restore_points": points,
        "repository": repository,
    }


def _format_undo(statement: StatementSummary, repository: str) -> str:
    """Return the command that reverts a statement, or "" if there is none, as for an import."""
    words = [format_statement_id(statement.id), "--database", statement.database]
    if repository:
        words += ["--repository", repository]
    if not statement.irreversible:
        return shlex.join(["quiesce", "undo", *words])
    # The only irreversible statement that drops records is the drop of the whole database.
    return shlex.join(["quiesce", "recover", "--before", *words]) if statement.drops_records else ""
