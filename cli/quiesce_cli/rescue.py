"""Reads the databases of a node whose data directory was deleted, and which still has its files open."""

from collections.abc import AsyncGenerator, Callable
from functools import partial

from quiesce.client import AsyncClient
from quiesce.client.calls import fetch_pages
from quiesce.durations import NODE_STATUS_TIMEOUT_S
from quiesce.errors import QuiesceError
from quiesce.limits import MESSAGE_BYTES
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce.v1.records_pb2 import READ_CONSISTENCY_STALE, ScanRequest
from quiesce_core.records.scans import ExportClient


class NodeExportClient:
    """An `ExportClient` that reads what the node at `address` has applied, without asking a leader."""

    def __init__(self, client: AsyncClient, address: str) -> None:
        self._calls = client.raw.calls
        self._address = address

    def scan_packed(self, database: str) -> AsyncGenerator[bytes]:
        """Yield the database as `AsyncRawClient.scan_packed` does."""
        request = ScanRequest(
            database=database, whole_database=True, consistency=READ_CONSISTENCY_STALE, max_response_bytes=MESSAGE_BYTES
        )
        attempts = self._calls.new_retry_state("the scan", Idempotency.READ_ONLY)
        return self._calls.watchdog.stream(self._address, attempts, lambda node: node.packed_scan, request)


async def choose_rescue_source(client: AsyncClient, print_message: Callable[[str], None]) -> ExportClient:
    """Return the source with the newest data, and tell the user which it is, and what it may lack."""
    if address := await _choose_rescue_node(client, print_message):
        return NodeExportClient(client, address)
    print_message("The cluster has a leader, or no node with a deleted data directory, so this is an ordinary export.")
    return client.raw


async def list_rescuable_databases(
    client: AsyncClient, print_message: Callable[[str], None], *, everything: bool
) -> list[Database] | None:
    """Return the databases of the node that a rescue export would read, or None if there is no such node."""
    address = await _choose_rescue_node(client, print_message)
    if not address:
        return None
    calls = client.raw.calls
    call = rpc.Databases.List(all=everything, stale=True, max_response_bytes=MESSAGE_BYTES)
    pages = await fetch_pages(partial(calls.connections.call, address, timeout_s=calls.timeout_s), call)
    return [database for page in pages for database in page.databases]


async def _choose_rescue_node(client: AsyncClient, print_message: Callable[[str], None]) -> str:
    """Return the address of the newest node with a deleted directory, or "" if there is none, or if a node leads.

    A leader applies a write before it acknowledges it. So if all nodes respond, the node that has applied the most
    entries has every acknowledged write.
    """
    answers = await client.admin.statuses(timeout=min(NODE_STATUS_TIMEOUT_S, client.raw.calls.timeout_s))
    statuses = [answer.proto for _, answer in answers if not isinstance(answer, QuiesceError)]
    candidates = [status for status in statuses if status.data_deleted and status.node_id not in status.diverged_nodes]
    if not candidates or any(status.role == NODE_ROLE_LEADER for status in statuses):
        return ""

    source = max(candidates, key=lambda status: status.applied_index)
    print_message(f"Reading from node {source.node_id}, whose data directory was deleted.")
    for member, answer in answers:
        if isinstance(answer, QuiesceError):
            print_message(f"Warning: node {member.node_id} did not respond, and may have newer writes.")
        elif answer.applied_index > source.applied_index:
            print_message(
                f"Warning: node {member.node_id} has newer writes, up to log index {answer.applied_index}. "
                "See docs/runbooks/majority-lost.md"
            )
    return source.address
