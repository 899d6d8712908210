"""Converts between Quiesce errors and gRPC statuses, so that a client raises the same error as the server did.

An error is sent as a google.rpc.Status with an ErrorInfo detail, plus a RetryInfo detail if it is retryable.
"""

from collections.abc import Mapping
from typing import Any, NoReturn, cast

import grpc
import grpc.aio
from google.protobuf import any_pb2, duration_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from quiesce import errors
from quiesce.errors import QuiesceError, build_error_from_reason
from quiesce.rpc.proxy_answers import explain_proxy_answer

DOMAIN = "quiesce"
# An extra key in the ErrorInfo metadata, which lets a client decide whether to retry an error with an unknown reason.
_RETRYABLE = "retryable"
_STATUS_KEY = "grpc-status-details-bin"


# The maximum total size of an error's fields. They are sent as gRPC metadata, which receivers limit to 8 KiB, and they
# appear twice: in the message, where escaping can triple their size, and in the base64-encoded details.
_MAX_FIELD_BYTES = 1_000


def _to_status_proto(error: QuiesceError) -> status_pb2.Status:
    error = error.with_fields(**_truncate_error_fields(error.fields))
    metadata = {**error.fields, _RETRYABLE: "true" if error.retryable else "false"}
    details = [_pack_into_any(error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata))]
    if error.retryable:
        delay = duration_pb2.Duration()
        delay.FromMilliseconds(int(error.fields.get("retry_ms", "50")))
        details.append(_pack_into_any(error_details_pb2.RetryInfo(retry_delay=delay)))
    return status_pb2.Status(code=error.status, message=error.message(), details=details)


def _truncate_error_fields(fields: Mapping[str, str]) -> dict[str, str]:
    """Truncate the fields to fit into the response metadata. A truncated field ends in `…`."""
    encoded = {name: text.encode(errors="replace") for name, text in fields.items()}
    remaining_bytes = _MAX_FIELD_BYTES
    truncated = {}
    # Each field gets an equal share of the remaining bytes. Going from short to long passes unused bytes on.
    for index, name in enumerate(sorted(encoded, key=lambda name: len(encoded[name]))):
        raw = encoded[name]
        budget_bytes = remaining_bytes // (len(encoded) - index)
        if len(raw) <= budget_bytes:
            truncated[name] = fields[name]
        else:
            # The ellipsis takes three bytes in UTF-8.
            truncated[name] = raw[: budget_bytes - 3].decode(errors="ignore") + "…"
        remaining_bytes -= min(len(raw), budget_bytes)
    return {name: truncated[name] for name in fields}


def _pack_into_any(message: Any) -> any_pb2.Any:
    packed = any_pb2.Any()
    packed.Pack(message)
    return packed


def to_grpc_status(error: QuiesceError) -> grpc.Status:
    """Convert an error to the gRPC status with which a server aborts the call.

    Handlers should keep only this status and drop the error. The client may be slow to receive the status, and the
    error's traceback would keep the request and the response in memory until then.
    """
    return cast("grpc.Status", rpc_status.to_status(_to_status_proto(error)))


async def abort_call(context: grpc.aio.ServicerContext[Any, Any], status: grpc.Status) -> NoReturn:
    """Abort a call with the given status, keeping any trailing metadata that its handler has set."""
    await context.abort(status.code, status.details, (*(context.trailing_metadata() or ()), *status.trailing_metadata))
    raise AssertionError  # abort never returns


def from_rpc_error(
    error: grpc.RpcError, *, addresses: str, seconds: float = 0.0, operation: str = "the call"
) -> QuiesceError:
    """Convert a failed gRPC call to a Quiesce error.

    If the server attached a typed error to the trailing metadata, rebuild that error. Otherwise, choose an error from
    the status code, and use `addresses`, `seconds` and `operation` in its message.
    """
    rpc_error = cast("grpc.aio.AioRpcError", error)
    for key, value in rpc_error.trailing_metadata() or ():
        if key == _STATUS_KEY:
            for detail in status_pb2.Status.FromString(cast("bytes", value)).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info) and info.domain == DOMAIN:
                    fields = dict(info.metadata)
                    retryable = fields.pop(_RETRYABLE, "") == "true"
                    server_error = build_error_from_reason(
                        info.reason,
                        fields,
                        message=rpc_error.details() or "",
                        status=errors.Status(rpc_error.code().value[0]),
                        retryable=retryable,
                    )
                    if isinstance(server_error, errors.Unavailable):
                        server_error.is_from_server = True
                    return server_error

    text = rpc_error.details() or rpc_error.code().name
    if proxy_error := explain_proxy_answer(rpc_error.code(), text, addresses, seconds):
        return proxy_error
    match rpc_error.code():
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.CANCELLED:
            return errors.Unavailable(addresses=addresses, seconds=f"{seconds:g}", detail=text)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return errors.DeadlineExceeded(operation=operation, seconds=f"{seconds:g}")
        case grpc.StatusCode.RESOURCE_EXHAUSTED | grpc.StatusCode.INVALID_ARGUMENT:
            return errors.InvalidRequest(detail=text)
        case grpc.StatusCode.UNIMPLEMENTED:
            detail = (
                f"{addresses} does not offer this service. Check that node and coordinator addresses are not swapped, "
                "and that the daemon is not older than this client"
            )
            return errors.InvalidRequest(detail=detail)
        case _:
            return QuiesceError(detail=f"{rpc_error.code().name}: {text}")
