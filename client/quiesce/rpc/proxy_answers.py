"""Explains a call that was ended by a proxy, such as an ingress or a load balancer, rather than by a daemon.

The remedies for HTTP statuses also apply to a proxy in front of a bucket.
"""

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
_ACCESS_REMEDY = (
    "Check the proxy's access rules. It must not ask for a login, or change `authorization` or other request headers"
)
_TIMEOUT_REMEDY = "Raise the proxy's timeouts (`{timeout_directive}` and `client_body_timeout` in nginx)"
THROTTLING_REMEDY = "It is throttling requests. Check its load and its rate limits"
_HEALTH_REMEDY = "Check the server's health, and the proxy's log, health checks and limits"
_REMEDIES = {
    400: "Check whether the proxy requires TLS or a client certificate, or limits the size of headers",
    401: _ACCESS_REMEDY,
    403: _ACCESS_REMEDY,
    407: _ACCESS_REMEDY,
    408: _TIMEOUT_REMEDY,
    413: "Raise the proxy's limit on the size of a request (`client_max_body_size 0` in nginx, whose default is 1 MiB)",
    429: THROTTLING_REMEDY,
    431: "Raise the proxy's limit on the size of headers (`large_client_header_buffers` in nginx)",
    502: "The proxy could not reach the server, or lost the connection. Check the proxy's log, the server's health, "
    "and that the proxy uses the server's protocol, with TLS if the server requires it",
    504: f"The server did not respond to the proxy in time. {_TIMEOUT_REMEDY}",
}
_SIZE_LIMIT_STATUSES = (413, 431)
# Unlike after the other statuses below 500, a retry may succeed.
_TRANSIENT_STATUSES = (408, 429)


def get_proxy_remedy(status: int, *, route_remedy: str, timeout_directive: str) -> str:
    """Return the remedy for an HTTP status that a proxy has returned, without a final period.

    Args:
        status: the HTTP status.
        route_remedy: the remedy for a status that suggests a wrong route, such as 301 or 404.
        timeout_directive: nginx's name for the read timeout, which depends on the server's protocol.
    """
    if status in _REMEDIES:
        return _REMEDIES[status].format(timeout_directive=timeout_directive)
    return _HEALTH_REMEDY if status >= 500 else route_remedy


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
    remedy = get_proxy_remedy(status, route_remedy=_ROUTE_REMEDY, timeout_directive="grpc_read_timeout")
    if status in _SIZE_LIMIT_STATUSES:
        return ProxyLimitExceeded(address=address, answer=answer, remedy=remedy)
    if 300 <= status < 500 and status not in _TRANSIENT_STATUSES:
        return ProxyRefused(address=address, answer=answer, remedy=remedy)

    error = Unavailable(addresses=address, seconds=f"{seconds:g}", detail=f"a proxy returned {answer}. {remedy}")
    # A rate limit applies before the call is passed on.
    error.never_sent = status == 429
    return error
