"""The gRPC service `Audit`: reads the audit log, and proposes the entries of all daemons."""
# ruff: noqa: N802

from __future__ import annotations

from nodes.service.requests import ClientCalls, Context, Proposals, Reads
from quiesce.limits import AUDIT_DAYS, AUDIT_ENTRIES
from quiesce.rpc import response_limit
from quiesce.rpc.access import CALLER
from quiesce.text import DAY_MS
from quiesce.v1 import audit_pb2, audit_pb2_grpc
from quiesce.v1.record_pb2 import READ_CONSISTENCY_LINEARIZABLE

# Reading them takes some milliseconds, and other calls wait meanwhile.
_PAGE = 500
# More than the rest of an answer needs.
_STATE_BYTES = 100


class AuditService(audit_pb2_grpc.AuditServicer):
    """Implements `Audit` of audit.proto."""

    def __init__(self, calls: ClientCalls, reads: Reads, proposals: Proposals) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals

    async def List(
        self, request: audit_pb2.ListAuditEntriesRequest, context: Context
    ) -> audit_pb2.ListAuditEntriesResponse:
        """Return a part of a chain."""
        async with self._calls.read(context) as timeout_s:
            with await self._reads.view(READ_CONSISTENCY_LINEARIZABLE, timeout_s) as view:
                entries, state = view.audit_entries(request.chain, request.before, _PAGE)
        left = response_limit(request) - _STATE_BYTES - sum(entry.ByteSize() + 5 for entry in entries)
        while left < 0 and len(entries) > 1:
            left += entries.pop(0).ByteSize() + 5
        return audit_pb2.ListAuditEntriesResponse(entries=entries, state=state)

    async def Append(
        self, request: audit_pb2.AppendAuditEntriesRequest, context: Context
    ) -> audit_pb2.AppendAuditEntriesResponse:
        """Propose entries of the daemon that calls."""
        timeout_s = self._calls.change(context, request)
        caller = CALLER.get()
        for entry in request.entries:
            entry.daemon = caller.name if caller is not None else ""
        # Nodes of different versions may have other limits. The limits in the command are the same for all replicas.
        request.maximum = AUDIT_ENTRIES
        request.delete_before_ms = max(0, self._proposals.calendar_ms() - AUDIT_DAYS * DAY_MS)
        await self._proposals.propose(timeout_s=timeout_s, append_audit_entries=request)
        return audit_pb2.AppendAuditEntriesResponse()
