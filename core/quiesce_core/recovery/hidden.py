"""Naming and cleanup of the hidden databases into which whole databases are recovered.

Each attempt loads its own hidden database. Dropping that database fences the attempt, which can then neither write
nor publish. The database stores the job id as its `request_id` even after it is published, so the job can find out
whether an interrupted attempt succeeded.
"""

import contextlib
from collections.abc import Iterable

from quiesce.client import AsyncClient
from quiesce.client.coordinator.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import UnknownDatabase
from quiesce.v1.databases_pb2 import Database, DatabaseState
from quiesce.v1.recovery_job_pb2 import RecoverRequest, RecoveryReport, WholeDatabaseReport
from quiesce.v1.users_pb2 import User
from quiesce_core.schema.grants import list_displaced_users

_HIDDEN_PREFIX = f"${RECOVERY_ID_PREFIX}"


def get_target_database(request: RecoverRequest) -> str:
    """Return the name of the database that a recovery writes."""
    return request.target_database or request.database


def is_hidden_name(name: str) -> bool:
    """Return whether a database name comes from `format_hidden_name`."""
    return name.startswith(_HIDDEN_PREFIX)


def is_whole_database(request: RecoverRequest) -> bool:
    """Return whether a request recovers a whole database, as opposed to a partial recovery or an undo."""
    return not request.HasField("selection") and not request.HasField("undo")


def format_hidden_name(job_id: str, attempt_number: int) -> str:
    """Return the name of an attempt's hidden database."""
    return f"{_HIDDEN_PREFIX}{job_id.removeprefix(RECOVERY_ID_PREFIX)}-{attempt_number}"


def format_replaced_name(target: str, job_id: str) -> str:
    """Return the new name of the database that a job replaces. It is at most 128 characters long."""
    suffix = job_id.removeprefix(RECOVERY_ID_PREFIX).replace("-", "_")
    return f"{target[:90]}_replaced_{suffix}"


async def list_hidden_names(client: AsyncClient) -> set[str]:
    """Return the names of the hidden databases of all recoveries."""
    return {
        database.name
        for database in await client.raw.list_databases(all=True)
        if is_hidden_name(database.name) and database.state == DatabaseState.DATABASE_STATE_IMPORTING
    }


async def drop_hidden_databases(client: AsyncClient, names: Iterable[str]) -> None:
    """Drop hidden databases. A database that was published in the meantime is safe, because it has been renamed."""
    for name in sorted(names):
        with contextlib.suppress(UnknownDatabase):
            await client.drop_database(name)


async def settle_attempts(
    client: AsyncClient, request: RecoverRequest, job_id: str, last_number: int
) -> RecoveryReport | None:
    """Fence a job's attempts up to `last_number`. If one of them already published its database, return the report."""
    names = {format_hidden_name(job_id, number) for number in range(1, last_number + 1)}
    await drop_hidden_databases(client, names & await list_hidden_names(client))
    databases = {database.name: database for database in await client.raw.list_databases()}
    target = get_target_database(request)
    published = databases.get(target)
    if published is None or published.request_id != job_id:
        return None
    replaced = databases.get(format_replaced_name(target, job_id))
    users = await fetch_users(client) if replaced else []
    return build_report(published, count_records(published), replaced, users)


async def fetch_users(client: AsyncClient) -> list[User]:
    """Return all users, with their resolved grants."""
    return [user.proto for user in await client.users.list()]


def count_records(database: Database) -> int:
    """Return the number of records that clients see in a database."""
    return sum(cluster.records for cluster in database.clusters if not cluster.importing)


def build_report(recovered: Database, records: int, replaced: Database | None, users: Iterable[User]) -> RecoveryReport:
    """Return the report of a whole-database recovery. `replaced` is the database that previously had the name."""
    whole = WholeDatabaseReport()
    if replaced is not None:
        whole.replaced_database = replaced.name
        whole.replaced_records = count_records(replaced)
        whole.suspended_users.extend(list_displaced_users(users, replaced, recovered))
    return RecoveryReport(database=recovered.name, records=records, whole_database=whole)
