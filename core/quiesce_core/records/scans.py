"""The source of an export: one consistent scan, of the cluster or of a recovery point.

Its messages stay serialized, because native code formats their records.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Container
from contextlib import aclosing
from typing import Protocol, TypeVar

from quiesce.errors import QuiesceError
from quiesce.records.point_database import PointDatabase
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.v1.records_pb2 import ScanResponse

Writer = TypeVar("Writer")

# A broken scan cannot continue on another node, because it would see a different state. The export starts again.
MAX_ATTEMPTS = 3


class ExportClient(Protocol):
    """The method of `AsyncClient.raw` that an export uses."""

    def scan_packed(self, database: str) -> AsyncGenerator[bytes]: ...  # noqa: D102


class PointExportClient:
    """Offers a database at a recovery point to an export.

    `log_index` is the last log entry that it has. With `cluster_ids`, only these record clusters are read.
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
        pages = [page for page in self._database.list_pages() if page.cluster in self._cluster_ids]
        for records in self._database.read_pages(pages):
            yield ScanResponse(index=self._log_index, records=records).SerializeToString()
            # Ctrl-C cancels the task, and that takes effect only at an `await`.
            await asyncio.sleep(0)


async def write_scan(
    client: ExportClient,
    database: str,
    begin: Callable[[ScanResponse], Writer],
    write: Callable[[Writer, bytes], None],
    restart: Callable[[], bool] = lambda: True,
) -> Writer:
    """Pass all messages of a scan to a writer, and return the writer.

    `begin` creates the writer from the first message, which has the schema. If the scan breaks, `restart` discards the
    output, and a new writer gets a new scan. `restart` returns False if that is not possible.
    """
    for attempt in range(1, MAX_ATTEMPTS + 1):
        writer = None
        try:
            # Otherwise the node continues to send until the garbage collector closes the scan.
            async with aclosing(client.scan_packed(database)) as messages:
                async for message in messages:
                    writer = writer or begin(ScanResponse.FromString(message))
                    write(writer, message)
            break
        except QuiesceError as error:
            # The client has already repeated a scan that did not begin.
            if not (error.retryable and writer and attempt < MAX_ATTEMPTS and restart()):
                raise
    if writer is None:
        raise QuiesceError(detail=f"the scan of `{database}` ended without its definition")
    return writer
