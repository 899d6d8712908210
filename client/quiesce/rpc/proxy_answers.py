"""Explains a call that was ended by a proxy, such as an ingress or a load balancer, rather than by a daemon."""

from __future__ import annotations

import re

import grpc

from quiesce.errors import ProxyLimitExceeded, ProxyRefused, QuiesceError, Unavailable

# grpcio reports these facts only in the text of an error. If the text changes, the status code alone chooses the error.
_HTTP_STATUS = re.compile(r"Received http2 header with status: (\d{3})")
# In a streaming call, grpcio also reports these instead of the HTTP status if the answer arrives very early. "Internal
# error from Core" means that the stream ended while a message was being sent (grpc/grpc#36066).
_STREAM_ENDED = re.compile(r"RST_STREAM|END_STREAM|^Stream removed$|^Internal error from Core$")
# The response had HTTP status 200, but neither a body nor a gRPC status.
_EMPTY_RESPONSE = "No status received"

_ROUTE_REMEDY = "Check that it passes every path of this host to the cluster as gRPC (`grpc_pass` in nginx)"
_ACCESS_REMEDY = "Check its access rules. It must pass the `authorization` header on, and not ask for a login itself"
_LIMIT_REMEDIES = {
    413: "Raise its limit on the size of a request (`client_max_body_size 0` in nginx, whose default is 1 MiB)",
    431: "Raise its limit on the size of headers (`large_client_header_buffers` in nginx)",
}
_REFUSAL_REMEDIES = {
    400: "Check whether it requires a client certificate, or limits the size of headers",
    401: _ACCESS_REMEDY,
    403: _ACCESS_REMEDY,
    407: _ACCESS_REMEDY,
}
_TIMEOUT_REMEDY = "Raise its timeouts (`grpc_read_timeout` and `client_body_timeout` in nginx)"
_FAILURE_REMEDIES = {
    408: _TIMEOUT_REMEDY,
    429: "Raise its limit on the rate of requests",
    502: "It could not reach a server, or lost the connection. Check its log, and that it uses gRPC over TLS",
    503: "It has no healthy server, or is limiting requests. Check its log, its health checks and its limits",
    504: f"The server did not respond to it in time. {_TIMEOUT_REMEDY}",
}


def explain_proxy_answer(code: grpc.StatusCode, text: str, address: str, seconds: float) -> QuiesceError | None:
    """Return the error for a failure that carries no Quiesce error, or None if nothing points to a proxy.

    Only a refusal proves that the call had no effect. After any other answer, the proxy may have passed the call on.
    """
    if match := _HTTP_STATUS.search(text):
        return _explain_http_status(int(match[1]), address, seconds)
    if code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
        # Envoy translates its HTTP statuses to gRPC's. A daemon would have attached its error.
        return ProxyRefused(address=address, answer=f"{code.name} ({text})", remedy=_ACCESS_REMEDY)
    if text == _EMPTY_RESPONSE:
        detail = f"a proxy returned an empty response that is not gRPC. {_ROUTE_REMEDY}"
        return Unavailable(addresses=address, seconds=f"{seconds:g}", detail=detail)
    if code is not grpc.StatusCode.DEADLINE_EXCEEDED and _STREAM_ENDED.search(text):
        detail = (
            "the call was reset, or its response was not gRPC. The server may have stopped. If it is running, check "
            "the log, timeouts and size limit of any proxy (`grpc_read_timeout` and `client_max_body_size` in nginx)"
        )
        return Unavailable(addresses=address, seconds=f"{seconds:g}", detail=detail)
    return None


def _explain_http_status(status: int, address: str, seconds: float) -> QuiesceError:
    answer = f"HTTP status {status}"
    if status in _LIMIT_REMEDIES:
        return ProxyLimitExceeded(address=address, answer=answer, remedy=_LIMIT_REMEDIES[status])
    if 300 <= status < 500 and status not in _FAILURE_REMEDIES:
        return ProxyRefused(address=address, answer=answer, remedy=_REFUSAL_REMEDIES.get(status, _ROUTE_REMEDY))

    remedy = _FAILURE_REMEDIES.get(status, _ROUTE_REMEDY)
    error = Unavailable(addresses=address, seconds=f"{seconds:g}", detail=f"a proxy returned {answer}. {remedy}")
    # A rate limit applies before the call is passed on.
    error.never_sent = status == 429
    return error
