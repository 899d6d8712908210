"""Queries a daemon's standard gRPC health service, for `quiesce health` and `quiesce doctor`."""

import asyncio

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quiesce.errors import QuiesceError
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.connect_errors import explain_connect_error
from quiesce_cli.terminal.target import find_credentials

SERVING = health_pb2.HealthCheckResponse.SERVING


def is_service_reachable(address: str, service: str, timeout_s: float = 2.0) -> bool:
    """Return whether the daemon at `address` provides this gRPC service, even if it is currently not serving."""
    try:
        status = asyncio.run(fetch_serving_status(address, service, timeout_s))
    except QuiesceError:
        return False
    return status in (SERVING, health_pb2.HealthCheckResponse.NOT_SERVING)


async def fetch_serving_status(
    address: str, service: str, timeout_s: float
) -> health_pb2.HealthCheckResponse.ServingStatus:
    """Return the health status of a daemon's gRPC service. Raises QuiesceError if the daemon does not respond."""
    credentials = find_credentials(address)
    channel = open_channel(address, credentials)
    try:
        response = await health_pb2_grpc.HealthStub(channel).Check(
            health_pb2.HealthCheckRequest(service=service), timeout=timeout_s
        )
    except grpc.aio.AioRpcError as rpc_error:
        if rpc_error.code() == grpc.StatusCode.NOT_FOUND:
            # `Check` reports an unknown service as an error. Convert it to the status that `Watch` would report.
            return health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
        error = from_rpc_error(rpc_error, addresses=address, seconds=timeout_s, operation="asking for health")
        raise explain_connect_error(error, credentials) from None
    finally:
        await channel.close()
    return response.status
