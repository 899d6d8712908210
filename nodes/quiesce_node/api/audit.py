"""The `Audit` gRPC service. The audit log is replicated state, so all daemons send their entries to the leader."""
# ruff: noqa: N802

from quiesce.internal.v1 import audit_log_pb2, audit_log_pb2_grpc
from quiesce.limits import AUDIT_DAYS, AUDIT_ENTRIES, AUDIT_USER_ENTRIES
from quiesce.text import DAY_MS
from quiesce.v1 import audit_pb2, audit_pb2_grpc
from quiesce.v1.records_pb2 import READ_CONSISTENCY_LINEARIZABLE
from quiesce_core.server.access import CALLER
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context
from quiesce_node.api.views import ViewProvider
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer

# Reading this many entries blocks the event loop for a few milliseconds.
_PAGE_ENTRIES = 500
# An upper bound for the size of a response without its entries.
_STATE_BYTES = 100
# The protobuf tag and length of one entry.
_ENTRY_OVERHEAD_BYTES = 5


class AuditService(audit_pb2_grpc.AuditServicer, audit_log_pb2_grpc.AuditLogServicer):
    """Implements `Audit`, and the internal service `AuditLog`."""

    def __init__(self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals

    async def List(
        self, request: audit_pb2.ListAuditEntriesRequest, context: Context
    ) -> audit_pb2.ListAuditEntriesResponse:
        """Return a page of entries from one audit chain. Omit the oldest ones if the response would be too large."""
        async with self._calls.admit_audit_read(context) as timeout_s:
            with await self._reads.open_view(READ_CONSISTENCY_LINEARIZABLE, timeout_s) as view:
                entries, state = view.read_audit_entries(request.chain, request.before, _PAGE_ENTRIES)

        entries_bytes = sum(entry.ByteSize() + _ENTRY_OVERHEAD_BYTES for entry in entries)
        bytes_left = get_max_response_bytes(request) - _STATE_BYTES - entries_bytes
        while bytes_left < 0 and len(entries) > 1:
            bytes_left += entries.pop(0).ByteSize() + _ENTRY_OVERHEAD_BYTES
        return audit_pb2.ListAuditEntriesResponse(entries=entries, state=state)

    async def Append(
        self, request: audit_log_pb2.AppendAuditEntriesRequest, context: Context
    ) -> audit_log_pb2.AppendAuditEntriesResponse:
        """Append the calling daemon's entries to the audit log."""
        timeout_s = self._calls.admit_change(context, request)
        caller = CALLER.get()
        for entry in request.entries:
            entry.daemon = caller.name if caller is not None else ""
        # The command carries the limits, so that replicas that run different versions still apply it identically.
        request.maximum = AUDIT_ENTRIES
        request.maximum_per_user = AUDIT_USER_ENTRIES
        request.delete_before_ms = max(0, self._proposals.calendar_ms() - AUDIT_DAYS * DAY_MS)
        await self._proposals.propose(timeout_s=timeout_s, append_audit_entries=request)
        return audit_log_pb2.AppendAuditEntriesResponse()
