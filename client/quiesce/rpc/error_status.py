"""Typed errors in responses.

An error is a google.rpc.Status with ErrorInfo, and with RetryInfo if a retry is useful.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn, cast

import grpc
import grpc.aio
from google.protobuf import any_pb2, duration_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from quiesce import errors, reasons
from quiesce.errors import QuiesceError

DOMAIN = "quiesce"
# A key in the metadata of ErrorInfo, beside the fields of the error. Clients that do not know the reason need it.
_RETRYABLE = "retryable"
_STATUS_KEY = "grpc-status-details-bin"


# The maximum size of an error's fields together, in bytes. They travel as metadata, of which a receiver accepts 8 KiB.
# They are sent twice: as text, where one byte may take three, and as details in base 64.
_MAX_FIELD_BYTES = 1_000


def _to_status_proto(error: QuiesceError) -> status_pb2.Status:
    error = error.kind(**_truncate_error_fields(error.fields))
    metadata = {**error.fields, _RETRYABLE: "true" if error.retryable else "false"}
    details = [_pack_into_any(error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata))]
    if error.retryable:
        delay = duration_pb2.Duration()
        delay.FromMilliseconds(int(error.fields.get("retry_ms", "50")))
        details.append(_pack_into_any(error_details_pb2.RetryInfo(retry_delay=delay)))
    return status_pb2.Status(code=error.status, message=error.message(), details=details)


def _truncate_error_fields(fields: Mapping[str, str]) -> dict[str, str]:
    """Shorten the fields so that they fit into the metadata of an answer. Shortened fields end in `…`."""
    encoded = {name: text.encode(errors="replace") for name, text in fields.items()}
    remaining_bytes = _MAX_FIELD_BYTES
    truncated = {}
    for index, name in enumerate(sorted(encoded, key=lambda name: len(encoded[name]))):
        raw = encoded[name]
        budget_bytes = remaining_bytes // (len(encoded) - index)
        truncated[name] = (
            fields[name] if len(raw) <= budget_bytes else raw[: budget_bytes - 3].decode(errors="ignore") + "…"
        )
        remaining_bytes -= min(len(raw), budget_bytes)
    return {name: truncated[name] for name in fields}


def _pack_into_any(message: Any) -> any_pb2.Any:
    packed = any_pb2.Any()
    packed.Pack(message)
    return packed


def to_grpc_status(error: QuiesceError) -> grpc.Status:
    """Return the complete status with which an error ends a call.

    Code that ends a call keeps only this status. The caller may be slow to receive it, and the traceback of the error
    would keep the request and the answer in memory until then.
    """
    return cast("grpc.Status", rpc_status.to_status(_to_status_proto(error)))


async def abort_call(context: grpc.aio.ServicerContext[Any, Any], status: grpc.Status) -> NoReturn:
    """End a call with a status."""
    await context.abort(status.code, status.details, status.trailing_metadata)
    raise AssertionError  # abort never returns


def from_rpc_error(
    error: grpc.RpcError, *, addresses: str, seconds: float = 0.0, operation: str = "the call"
) -> QuiesceError:
    """Return the typed error that a failed call contains, or else the one that fits its status."""
    rpc_error = cast("grpc.aio.AioRpcError", error)
    for key, value in rpc_error.trailing_metadata() or ():
        if key == _STATUS_KEY:
            for detail in status_pb2.Status.FromString(cast("bytes", value)).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info) and info.domain == DOMAIN:
                    fields = dict(info.metadata)
                    retryable = fields.pop(_RETRYABLE, "") == "true"
                    return reasons.build_error_from_reason(info.reason, fields, retryable=retryable)
    text = rpc_error.details() or rpc_error.code().name
    match rpc_error.code():
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.CANCELLED:
            return errors.Unavailable(addresses=addresses, seconds=f"{seconds:g}", detail=text)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return errors.DeadlineExceeded(operation=operation, seconds=f"{seconds:g}")
        case grpc.StatusCode.RESOURCE_EXHAUSTED | grpc.StatusCode.INVALID_ARGUMENT:
            return errors.InvalidRequest(detail=text)
        case grpc.StatusCode.UNIMPLEMENTED:
            detail = f"{addresses} does not offer this service. Check whether it is a node or a coordinator"
            return errors.InvalidRequest(detail=detail)
        case _:
            return QuiesceError(detail=f"{rpc_error.code().name}: {text}")
