"""Feeds an export from a single consistent scan of either the live cluster or a recovery point.

The scan's messages stay serialized, because native code formats their records.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Container
from contextlib import aclosing
from typing import Protocol

from quiesce.errors import QuiesceError
from quiesce.records.point_database import PointDatabase
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.v1.records_pb2 import ScanResponse

# An interrupted scan cannot resume on another node, where it would see a different state, so the export starts over.
MAX_ATTEMPTS = 3


class ExportClient(Protocol):
    """The method of `AsyncClient.raw` that an export uses."""

    def scan_packed(self, database: str) -> AsyncGenerator[bytes]: ...  # noqa: D102


class PointExportClient:
    """An `ExportClient` that reads a database at a recovery point.

    `log_index` is the last log entry that the recovery point includes. `cluster_ids` optionally limits the scan to
    the given record clusters.
    """

    def __init__(self, database: PointDatabase, log_index: int, cluster_ids: Container[int] | None = None) -> None:
        self._cluster_ids = range(MAX_CLUSTER_ID + 1) if cluster_ids is None else cluster_ids
        self._database = database
        self._log_index = log_index

    async def scan_packed(self, database: str) -> AsyncGenerator[bytes]:  # noqa: ARG002
        """Yield the database as `AsyncRawClient.scan_packed` does. It blocks the event loop while it reads."""
        first_response = ScanResponse(index=self._log_index, database=self._database.definition)
        first_response.database.ClearField("allocation")
        yield first_response.SerializeToString()
        closed_clusters = set(self._database.definition.closed_clusters)
        pages = [
            page
            for page in self._database.list_pages()
            if page.cluster in self._cluster_ids and page.cluster not in closed_clusters
        ]
        for records in self._database.read_pages(pages):
            yield ScanResponse(index=self._log_index, records=records).SerializeToString()
            # Ctrl-C cancels the task, and that takes effect only at an `await`.
            await asyncio.sleep(0)


async def write_scan[Writer](
    client: ExportClient,
    database: str,
    begin: Callable[[ScanResponse], Writer],
    write: Callable[[Writer, bytes], None],
    restart: Callable[[], bool] = lambda: True,
) -> Writer:
    """Scan a database and pass every message to a writer, starting over after a retryable error.

    Args:
        client: the source of the scan.
        database: the name of the database.
        begin: creates a writer from a scan's first message, which contains the schema. Each attempt gets a new one.
        write: passes a serialized message, including the first, to the writer.
        restart: discards the output of a failed attempt. If it returns False, the scan is not retried.

    Returns:
        The writer of the attempt that succeeded.
    """
    for attempt in range(1, MAX_ATTEMPTS + 1):
        writer = None
        try:
            # Close the scan explicitly, or the node keeps sending until the generator is garbage-collected.
            async with aclosing(client.scan_packed(database)) as messages:
                async for message in messages:
                    if not writer:
                        writer = begin(ScanResponse.FromString(message))
                    write(writer, message)
            break
        except QuiesceError as error:
            # Without a writer, the scan never started, and the client has already retried it.
            may_retry = error.retryable and writer and attempt < MAX_ATTEMPTS
            if not may_retry or not restart():
                raise
    if writer is None:
        raise QuiesceError(detail=f"the scan of `{database}` ended without sending the database definition")
    return writer
