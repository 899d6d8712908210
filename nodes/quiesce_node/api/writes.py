"""Validates and proposes client writes, for both `Write` and `Combine` calls.

This code runs on the leader's event loop. It passes the encoded write to `Proposer`, and waits for the outcome that
the state machine produces when it applies the committed log entry.
"""

from functools import partial

from quiesce.v1.access_pb2 import RIGHT_RESTORE
from quiesce.v1.records_pb2 import Operation, Put, WriteRequest, WriteResponse
from quiesce_core.recovery.undo_ids import is_undo
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import Authorizer, MethodAccess
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_node.api.validation import validate_and_encode_write
from quiesce_node.api.views import ViewProvider
from quiesce_node.levels import get_write_level
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer, WriteId, raise_on_failure

_MAX_RESERVE_WRITE_BYTES = 256 << 10
# When a write of at least this size is retried, the retry waits for the earlier attempt instead of entering the log
# again. On a busy cluster, such a write can outlast the client's timeout. Each duplicate would then slow down the
# cluster and add to the user's pacing debt, so that no attempt would ever finish in time.
_LARGE_WRITE_BYTES = 64 << 10
# The protobuf tag of the `put` field, without the length byte.
_PUT_TAG = Operation(put=Put()).SerializeToString()[:-1]


def needs_restore_right(request: WriteRequest) -> bool:
    """Return whether a write needs the `restore` right, because it contains a `put` or is marked as an undo."""
    return _is_marked_as_undo(request) or any(operation.HasField("put") for operation in request.operations)


def _is_marked_as_undo(request: WriteRequest) -> bool:
    # The id counts too, because it lets a write of an unfinished undo skip constraints and enter closed classes.
    has_undo_id = request.statement_id != 0 and is_undo(request.statement_id)
    return has_undo_id or bool(request.undoes) or request.HasField("undoes_period")


def may_use_reserve(request: WriteRequest) -> bool:
    """Return whether a write is accepted on a full disk. Only control writes and empty writes are.

    An empty write just settles the outcome of a sequence number, which its client is waiting for.
    """
    return not request.operations or is_control_write(request)


def is_control_write(request: WriteRequest) -> bool:
    """Return whether this is a small write by a coordinator. All other writes are charged to their user."""
    return request.database == SYSTEM and request.ByteSize() <= _MAX_RESERVE_WRITE_BYTES


class WriteHandler:
    """Validates and authorizes writes, and proposes them to the Raft log."""

    def __init__(
        self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer, authorizer: Authorizer | None
    ) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals
        self._put_access = MethodAccess(authorizer, "/quiesce.v1.Records/Put", RIGHT_RESTORE)

    def admit_call(self, context: Context) -> None:
        """Check that this node can accept writes. This can run before the request, which may be large, is received.

        Raises:
            WrongCluster, NotLeader, NoLeader, NodeOverloaded: the write would be rejected.
        """
        self._calls.check_cluster_id(context)
        self._proposals.check_accepts_writes()

    def validate_and_encode(self, request: WriteRequest) -> bytes:
        """Validate the session and the operations of a write, and return it encoded for the Raft log."""
        self._reads.check_session_owner(request)
        if request.value_rules_digest:
            self._reads.check_value_rules(request)
            # The field stays out of the log, so it needs no cluster level.
            request.ClearField("value_rules_digest")
        return validate_and_encode_write(request)

    async def execute(self, request: WriteRequest, context: Context) -> WriteResponse:
        """Validate and propose one write, and return its result once it is applied. Call `admit_call` first.

        Raises:
            NotAllowed: the write needs the `restore` right, which the caller does not have.
        """
        await self._reads.wait_for_session(request.session_id, context)
        encoded = self.validate_and_encode(request)
        # Fast path: searching the bytes for the tag is much cheaper than looping over the operations.
        is_ordinary = _PUT_TAG not in encoded and not _is_marked_as_undo(request)
        if is_ordinary or not needs_restore_right(request):
            return await self._propose_write(encoded, request, context)

        self._put_access.authorize_request(request, context)
        propose_with_audit = self._put_access.wrap_with_audit(partial(self._propose_write, encoded))
        response: WriteResponse = await propose_with_audit(request, context)
        return response

    async def _propose_write(self, encoded: bytes, request: WriteRequest, context: Context) -> WriteResponse:
        """Propose a write and wait for its result. A retry of a large write reuses the earlier attempt's outcome."""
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
            level=get_write_level(request),
            zone_names=self._reads.list_local_zones([request]),
        )
        return raise_on_failure(outcome).write
