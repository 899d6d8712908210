"""The gRPC service `Audit`: reads the audit log, and proposes the entries of all daemons."""
# ruff: noqa: N802

from __future__ import annotations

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

# Reading them takes some milliseconds, and other calls wait meanwhile.
_PAGE_ENTRIES = 500
# More than the rest of an answer needs.
_STATE_BYTES = 100


class AuditService(audit_pb2_grpc.AuditServicer, audit_log_pb2_grpc.AuditLogServicer):
    """Implements `Audit`, and the internal service `AuditLog`."""

    def __init__(self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals

    async def List(
        self, request: audit_pb2.ListAuditEntriesRequest, context: Context
    ) -> audit_pb2.ListAuditEntriesResponse:
        """Return a part of a chain."""
        async with self._calls.admit_read(context) as timeout_s:
            with await self._reads.open_view(READ_CONSISTENCY_LINEARIZABLE, timeout_s) as view:
                entries, state = view.read_audit_entries(request.chain, request.before, _PAGE_ENTRIES)
        bytes_left = get_max_response_bytes(request) - _STATE_BYTES - sum(entry.ByteSize() + 5 for entry in entries)
        while bytes_left < 0 and len(entries) > 1:
            bytes_left += entries.pop(0).ByteSize() + 5
        return audit_pb2.ListAuditEntriesResponse(entries=entries, state=state)

    async def Append(
        self, request: audit_log_pb2.AppendAuditEntriesRequest, context: Context
    ) -> audit_log_pb2.AppendAuditEntriesResponse:
        """Propose entries of the daemon that calls."""
        timeout_s = self._calls.admit_change(context, request)
        caller = CALLER.get()
        for entry in request.entries:
            entry.daemon = caller.name if caller is not None else ""
        # Nodes of different versions may have other limits. The limits in the command are the same for all replicas.
        request.maximum = AUDIT_ENTRIES
        request.maximum_per_user = AUDIT_USER_ENTRIES
        request.delete_before_ms = max(0, self._proposals.calendar_ms() - AUDIT_DAYS * DAY_MS)
        await self._proposals.propose(timeout_s=timeout_s, append_audit_entries=request)
        return audit_log_pb2.AppendAuditEntriesResponse()
