"""The client library: records and databases of a cluster, its nodes, and its coordinator.

Start with `AsyncClient` in `client.py`, or `AsyncCoordinator` in `coordinator/`. Each class `AsyncX` has a blocking
form `X`. `calls.py` sends each call to a suitable node and retries it.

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
