"""Responses fit into what a client accepts, and errors of gRPC and of Quiesce reach the client."""

from typing import Any, cast

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc.aio import AioRpcError, Metadata
from grpc_status import rpc_status

from quiesce.errors import (
    DeadlineExceeded,
    InvalidRequest,
    MaxResponseBytesExceeded,
    NodeOverloaded,
    NoLeader,
    QuiesceError,
    Unavailable,
    UnknownClass,
    UnrecognizedError,
)
from quiesce.limits import MESSAGE_BYTES, RESPONSE_BYTES
from quiesce.rpc import from_rpc_error
from quiesce.v1 import node_pb2, node_pb2_grpc
from quiesce.v1.databases_pb2 import Database, GetDatabaseRequest, ListDatabasesRequest, ListDatabasesResponse
from quiesce_core.server.admission import get_max_response_bytes, paginate
from quiesce_core.server.server import RpcServer

DATABASES = [Database(name=f"d{number}", preserved={"x": bytes(100 * number)}) for number in range(30)]


def list_page(request: ListDatabasesRequest) -> ListDatabasesResponse:
    found, token = paginate(request, DATABASES, lambda database: database.name)
    return ListDatabasesResponse(databases=found, next_page_token=token)


@pytest.mark.parametrize(("allowed", "limit"), [(0, RESPONSE_BYTES), (7, 7), ((1 << 32) - 1, MESSAGE_BYTES)])
def test_response_limit_comes_from_request_or_grpc_default(allowed: int, limit: int) -> None:
    assert get_max_response_bytes(GetDatabaseRequest(max_response_bytes=allowed)) == limit


@pytest.mark.parametrize("limit", [3_100, 5_000, 10_000, 100_000])
def test_pages_contain_each_item_once_and_fit(limit: int) -> None:
    request = ListDatabasesRequest(max_response_bytes=limit)
    found = []
    pages = 0
    while True:
        answer = list_page(request)
        assert answer.ByteSize() <= limit
        found += answer.databases
        pages += 1
        if not answer.next_page_token:
            break
        request.page_token = answer.next_page_token
    assert found == DATABASES
    assert (pages == 1) == (limit == 100_000)


def test_an_item_that_fits_no_page_is_an_error_that_names_the_field() -> None:
    with pytest.raises(MaxResponseBytesExceeded, match=r"max_response_bytes.*MaxCallRecvMsgSize"):
        list_page(ListDatabasesRequest(max_response_bytes=1_000, page_token="d20"))  # noqa: S106 - no password


def test_an_unknown_page_token_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="page_token"):
        list_page(ListDatabasesRequest(page_token="d99"))  # noqa: S106 - no password


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (grpc.StatusCode.UNAVAILABLE, Unavailable),
        (grpc.StatusCode.DEADLINE_EXCEEDED, DeadlineExceeded),
        (grpc.StatusCode.UNIMPLEMENTED, InvalidRequest),
        (grpc.StatusCode.DATA_LOSS, QuiesceError),
    ],
)
def test_status_without_details_maps_to_typed_error(code: grpc.StatusCode, kind: type[QuiesceError]) -> None:
    failed = AioRpcError(code, Metadata(), Metadata(), details="why")
    assert type(from_rpc_error(failed, addresses="10.0.0.1:7100", seconds=2)) is kind


def test_unimplemented_service_error_names_address() -> None:
    failed = AioRpcError(grpc.StatusCode.UNIMPLEMENTED, Metadata(), Metadata(), details="Method not found!")
    assert "10.0.0.1:7100" in str(from_rpc_error(failed, addresses="10.0.0.1:7100"))


class FailingServicer(node_pb2_grpc.NodeServicer):
    def __init__(self, error: QuiesceError) -> None:
        self.error = error

    async def GetStatus(self, _: node_pb2.GetStatusRequest, context: Any) -> node_pb2.NodeStatus:  # noqa: N802
        raise self.error


async def call_failing_server(error: QuiesceError) -> AioRpcError:
    """Return what a caller without our client library gets."""
    server = RpcServer("127.0.0.1:0")
    node_pb2_grpc.add_NodeServicer_to_server(FailingServicer(error), server.grpc)
    port = await server.start(["quiesce.v1.Node"])
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            with pytest.raises(AioRpcError) as failed:
                await node_pb2_grpc.NodeStub(channel).GetStatus(node_pb2.GetStatusRequest())
            return failed.value
    finally:
        await server.stop(0)


@pytest.mark.parametrize("retry_ms", [1, 100, 1000, 2500])
async def test_overload_status_has_retry_info(retry_ms: int) -> None:
    failed = await call_failing_server(NodeOverloaded(node_id=1, detail="busy", retry_ms=retry_ms))
    assert failed.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    status = rpc_status.from_call(cast("grpc.Call", failed))
    assert status is not None
    info = error_details_pb2.ErrorInfo()
    retry = error_details_pb2.RetryInfo()
    assert status.details[0].Unpack(info)
    assert status.details[1].Unpack(retry)
    assert info.metadata["retry_ms"] == str(retry_ms)
    assert retry.retry_delay.ToMilliseconds() == retry_ms
    # A protobuf Duration is invalid if `nanos` amounts to a second or more.
    assert retry.retry_delay.nanos < 1_000_000_000


@pytest.mark.parametrize("name", ["x" * 1_000_000, "\N{SNOWMAN}" * 5_000, "a\0b" * 3_000])
async def test_error_with_any_field_values_reaches_client(name: str) -> None:
    # The details are sent as metadata, which clients limit to 8 KiB.
    found = from_rpc_error(await call_failing_server(UnknownClass(class_name=name, database="shop")), addresses="a")
    assert type(found) is UnknownClass
    assert found.fields["database"] == "shop"
    assert name.startswith(found.fields["class_name"].removesuffix("…"))


@pytest.mark.parametrize("error", [NoLeader(), UnknownClass(database="d", class_name="c")])
async def test_unknown_error_keeps_retryable_flag(error: QuiesceError) -> None:
    failed = await call_failing_server(error)
    reason = error.reason
    # A newer server sends a reason that this client does not know.
    newer_reason = reason[::-1]
    key = "grpc-status-details-bin"
    status = failed.trailing_metadata()[key].replace(reason.encode(), newer_reason.encode())
    found = from_rpc_error(
        AioRpcError(failed.code(), Metadata(), Metadata((key, status)), failed.details()), addresses="n:1"
    )
    assert type(found) is UnrecognizedError
    assert (str(found), found.status) == (str(error), error.status)
    assert found.retryable is error.retryable
    assert found.reason == newer_reason
