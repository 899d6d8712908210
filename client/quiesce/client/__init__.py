"""The client library: access to a cluster's databases and records, and administration of its nodes and backups.

Start with `AsyncClient` in `client.py`, or `AsyncCoordinator` in `coordinator/`. Each class `AsyncX` has a blocking
counterpart `X`. `calls.py` routes each call to a suitable node and handles retries.

The library never imports the daemons, and raises only the errors of `quiesce.errors`.
"""

from quiesce.client.blocking.cluster import Client, Database
from quiesce.client.blocking.coordinator import Coordinator, JobHandle
from quiesce.client.client import AsyncClient
from quiesce.client.coordinator.client import AsyncCoordinator
from quiesce.client.coordinator.jobs import AsyncJobHandle
from quiesce.client.database import AsyncDatabase
from quiesce.client.results import AsyncScan, GetResult, LookupResult, Matches, Scan, WriteResult, WrittenRecord
from quiesce.client.schema import ClassInfo, DatabaseInfo, IndexInfo
from quiesce.client.watch import WatchedRecord, WatchEvent

__all__ = [
    "AsyncClient",
    "AsyncCoordinator",
    "AsyncDatabase",
    "AsyncJobHandle",
    "AsyncScan",
    "ClassInfo",
    "Client",
    "Coordinator",
    "Database",
    "DatabaseInfo",
    "GetResult",
    "IndexInfo",
    "JobHandle",
    "LookupResult",
    "Matches",
    "Scan",
    "WatchEvent",
    "WatchedRecord",
    "WriteResult",
    "WrittenRecord",
]
