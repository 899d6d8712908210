"""The client library: records and databases of a cluster, its nodes, and its coordinator.

Start with `AsyncClient` in `client.py`; `Client` is its blocking form. `calls.py` sends each call to a suitable node
and retries it. The library never imports the daemons, and raises only the errors of `quiesce.errors`.
"""

from quiesce.client.admin import Admin, AuditLog, Users
from quiesce.client.blocking import (
    BlockingAdmin,
    BlockingAuditLog,
    BlockingBackups,
    BlockingDrills,
    BlockingPolicies,
    BlockingRetention,
    BlockingSnapshots,
    BlockingUsers,
    Client,
)
from quiesce.client.client import AsyncClient
from quiesce.client.coordinator import Backups, Drills, Policies, Retention, Snapshots, Transfers
from quiesce.client.results import BlockingScan, GetResult, LookupResult, Matches, Scan, WriteResult, WrittenRecord

__all__ = [
    "Admin",
    "AsyncClient",
    "AuditLog",
    "Backups",
    "BlockingAdmin",
    "BlockingAuditLog",
    "BlockingBackups",
    "BlockingDrills",
    "BlockingPolicies",
    "BlockingRetention",
    "BlockingScan",
    "BlockingSnapshots",
    "BlockingUsers",
    "Client",
    "Drills",
    "GetResult",
    "LookupResult",
    "Matches",
    "Policies",
    "Retention",
    "Scan",
    "Snapshots",
    "Transfers",
    "Users",
    "WriteResult",
    "WrittenRecord",
]
