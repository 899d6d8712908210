"""The client library: records and databases of a cluster, its nodes, and its coordinator.

Start with `AsyncClient` in `client.py`. Each class `AsyncX` has a blocking form `X`. `calls.py` sends each call to a
suitable node and retries it.

The library never imports the daemons, and raises only the errors of `quiesce.errors`.
"""

from quiesce.client.admin import AsyncAdmin, AsyncAuditLog, AsyncUsers
from quiesce.client.blocking import (
    Admin,
    AuditLog,
    Backups,
    Client,
    Drills,
    OrientDbFiles,
    Policies,
    Recoveries,
    Retention,
    SnapshotRecords,
    Snapshots,
    Users,
)
from quiesce.client.client import AsyncClient
from quiesce.client.coordinator import (
    AsyncBackups,
    AsyncDrills,
    AsyncOrientDbFiles,
    AsyncPolicies,
    AsyncRetention,
    AsyncSnapshots,
)
from quiesce.client.recoveries import AsyncRecoveries
from quiesce.client.results import AsyncScan, GetResult, LookupResult, Matches, Scan, WriteResult, WrittenRecord
from quiesce.client.snapshot_records import AsyncServedDatabase, AsyncSnapshotRecords, ServedDatabase
from quiesce.client.watch import WatchedRecord, WatchEvent

__all__ = [
    "Admin",
    "AsyncAdmin",
    "AsyncAuditLog",
    "AsyncBackups",
    "AsyncClient",
    "AsyncDrills",
    "AsyncOrientDbFiles",
    "AsyncPolicies",
    "AsyncRecoveries",
    "AsyncRetention",
    "AsyncScan",
    "AsyncServedDatabase",
    "AsyncSnapshotRecords",
    "AsyncSnapshots",
    "AsyncUsers",
    "AuditLog",
    "Backups",
    "Client",
    "Drills",
    "GetResult",
    "LookupResult",
    "Matches",
    "OrientDbFiles",
    "Policies",
    "Recoveries",
    "Retention",
    "Scan",
    "ServedDatabase",
    "SnapshotRecords",
    "Snapshots",
    "Users",
    "WatchEvent",
    "WatchedRecord",
    "WriteResult",
    "WrittenRecord",
]
