"""The hidden databases that recoveries of whole databases fill, and how a job finds out what became of them.

Each attempt has its own hidden database. Dropping it fences the attempt: its writes and its publication fail. The
database keeps the id of the job as `request_id`, also after it is published.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from quiesce.client import AsyncClient
from quiesce.client.coordinator.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import UnknownDatabase
from quiesce.v1.databases_pb2 import Database, DatabaseState
from quiesce.v1.recovery_job_pb2 import RecoverRequest, RecoveryReport, WholeDatabaseReport

_HIDDEN_PREFIX = f"${RECOVERY_ID_PREFIX}"


def get_target_database(request: RecoverRequest) -> str:
    """Return the name of the database that a recovery writes."""
    return request.target_database or request.database


def is_whole_database(request: RecoverRequest) -> bool:
    """Return whether a request is for a whole database, and neither for a part nor for an undo."""
    return not request.HasField("selection") and not request.HasField("undo")


def format_hidden_name(job_id: str, attempt_number: int) -> str:
    """Return the name of the hidden database of an attempt."""
    return f"{_HIDDEN_PREFIX}{job_id.removeprefix(RECOVERY_ID_PREFIX)}-{attempt_number}"


def format_replaced_name(target: str, job_id: str) -> str:
    """Return the name that a job gives to the database that it replaces. It has at most 128 characters."""
    return f"{target[:90]}_replaced_{job_id.removeprefix(RECOVERY_ID_PREFIX).replace('-', '_')}"


async def list_hidden_names(client: AsyncClient) -> set[str]:
    """Return the names of the hidden databases of all recoveries."""
    return {
        database.name
        for database in await client.raw.list_databases(all=True)
        if database.name.startswith(_HIDDEN_PREFIX) and database.state == DatabaseState.DATABASE_STATE_IMPORTING
    }


async def drop_hidden_databases(client: AsyncClient, names: Iterable[str]) -> None:
    """Drop hidden databases. One that was published meanwhile has another name, and stays."""
    for name in sorted(names):
        with contextlib.suppress(UnknownDatabase):
            await client.drop_database(name)


async def settle_attempts(
    client: AsyncClient, request: RecoverRequest, job_id: str, last_number: int
) -> RecoveryReport | None:
    """Fence the attempts of a job up to `last_number`. Return the report if one has published its database."""
    names = {format_hidden_name(job_id, number) for number in range(1, last_number + 1)}
    await drop_hidden_databases(client, names & await list_hidden_names(client))
    databases = {database.name: database for database in await client.raw.list_databases()}
    target = get_target_database(request)
    published = databases.get(target)
    if published is None or published.request_id != job_id:
        return None
    return build_report(target, count_records(published), databases.get(format_replaced_name(target, job_id)))


def count_records(database: Database) -> int:
    """Return the number of records that clients see in a database."""
    return sum(cluster.records for cluster in database.clusters if not cluster.importing)


def build_report(target: str, records: int, replaced: Database | None) -> RecoveryReport:
    """Return the report about a whole database. `replaced` is the database that had its name."""
    whole = WholeDatabaseReport()
    if replaced is not None:
        whole.replaced_database, whole.replaced_records = replaced.name, count_records(replaced)
    return RecoveryReport(database=target, records=records, whole_database=whole)
