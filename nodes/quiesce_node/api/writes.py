"""Checks and proposes the writes of clients, for calls of `Write` and of `Combine` alike."""

from __future__ import annotations

from functools import partial

from quiesce.v1.access_pb2 import RIGHT_RESTORE
from quiesce.v1.records_pb2 import Operation, Put, WriteRequest, WriteResponse
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import Authorizer, MethodAccess
from quiesce_core.server.calls import Context
from quiesce_node.api.validation import validate_and_encode_write
from quiesce_node.api.views import ViewProvider
from quiesce_node.serving.calls import ClientCalls, get_remaining_timeout_s
from quiesce_node.serving.proposals import Proposer, WriteId, raise_on_failure

_MAX_RESERVE_WRITE_BYTES = 256 << 10
# The retry of a write of this size gets the outcome of the earlier attempt, and does not enter the log. On a busy
# cluster, such a write may take longer than a client's attempt. Each further copy would then make the cluster slower
# and add to its user's debt, so that no attempt would ever get its answer.
_LARGE_WRITE_BYTES = 64 << 10
# The tag of the field `put`, without its length.
_PUT_TAG = Operation(put=Put()).SerializeToString()[:-1]


def needs_restore_right(request: WriteRequest) -> bool:
    """Return whether a write puts records back, or claims to be an undo. `WriteHandler.execute` checks its right."""
    return bool(request.undoes) or any(operation.HasField("put") for operation in request.operations)


def may_use_reserve(request: WriteRequest) -> bool:
    """Return whether a write is accepted on a full disk: a small one of a coordinator, or one without operations.

    The latter only settles a sequence number, and its client waits for that.
    """
    return not request.operations or is_control_write(request)


def is_control_write(request: WriteRequest) -> bool:
    """Return whether a write is a small one of a coordinator. All others count against their user."""
    return request.database == SYSTEM and request.ByteSize() <= _MAX_RESERVE_WRITE_BYTES


class WriteHandler:
    """The checks that every write must pass before it gets into the log."""

    def __init__(
        self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer, authorizer: Authorizer | None = None
    ) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals
        self._put_access = MethodAccess(authorizer, "/quiesce.v1.Records/Put", RIGHT_RESTORE)

    def admit_call(self, context: Context) -> None:
        """Check a call with writes. This does not need its message, which may be large.

        Raises:
            WrongCluster, NotLeader, NoLeader, NodeOverloaded: it would be refused.
        """
        self._calls.check_cluster_id(context)
        self._proposals.check_accepts_writes()

    def validate_and_encode(self, request: WriteRequest) -> bytes:
        """Check the session and the operations of a write. Return its bytes for the log."""
        self._reads.check_session_owner(request)
        return validate_and_encode_write(request)

    async def execute(self, request: WriteRequest, context: Context) -> WriteResponse:
        """Check one write of an admitted call, propose it, and return its result.

        Raises:
            NotAllowed: it puts records back or claims to be an undo, and the caller may not do that.
        """
        await self._reads.wait_for_session(request.session_id, context)
        encoded = self.validate_and_encode(request)
        # The search is much faster than the loop over the operations.
        is_ordinary = _PUT_TAG not in encoded and not request.undoes
        if is_ordinary or not needs_restore_right(request):
            return await self._propose_write(encoded, request, context)
        self._put_access.authorize_request(request, context)
        propose_with_audit = self._put_access.wrap_with_audit(partial(self._propose_write, encoded))
        response: WriteResponse = await propose_with_audit(request, context)
        return response

    async def _propose_write(self, encoded: bytes, request: WriteRequest, context: Context) -> WriteResponse:
        write_id = None
        if request.session_id and len(encoded) >= _LARGE_WRITE_BYTES:
            write_id = WriteId(request.session_id, request.sequence)
            await self._proposals.wait_for_write(write_id, get_remaining_timeout_s(context))
            if (stored_outcome := self._reads.find_stored_outcome(request)) is not None:
                return raise_on_failure(stored_outcome).write
        (outcome,) = await self._proposals.propose_writes(
            [encoded],
            may_use_reserve=may_use_reserve(request),
            is_control=is_control_write(request),
            timeout_s=get_remaining_timeout_s(context),
            write_id=write_id,
        )
        return raise_on_failure(outcome).write
