"""quiesce health: asks the standard gRPC health service of a daemon, for probes."""

from __future__ import annotations

import asyncio

import click
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quiesce.client.connections import split_addresses
from quiesce.errors import InvalidRequest, NotServing, QuiesceError
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.tls import resolve_credentials
from quiesce_tools.cli.options import DURATION
from quiesce_tools.cli.output import Output, pass_output

SERVING = health_pb2.HealthCheckResponse.SERVING


@click.command(name="health")
@click.argument("address", metavar="HOST:PORT")
@click.option(
    "--service",
    default="",
    metavar="NAME",
    help="Name of a gRPC service, for example quiesce.v1.Backups (default: the whole process).",
)
@click.option(
    "--timeout", "timeout_ms", type=DURATION, default="3s", show_default=True, help="Maximum wait for the answer."
)
@pass_output
def check_health(output: Output, address: str, service: str, timeout_ms: int) -> None:
    """Check whether a node or a coordinator serves. The exit code is 0 if it does.

    $ quiesce health 127.0.0.1:7101

    A drained node is healthy: its process serves, but its service quiesce.v1.Records does not.
    """
    addresses = split_addresses(address)
    if len(addresses) > 1:
        raise InvalidRequest(detail=f"`{address}` is more than one address")
    status = asyncio.run(_fetch_serving_status(addresses[0], service, timeout_ms / 1000))
    if status != SERVING:
        status_name = health_pb2.HealthCheckResponse.ServingStatus.Name(status).lower().replace("_", " ")
        raise NotServing(address=addresses[0], service=service or "the process", detail=status_name)
    output.print_result({"address": addresses[0], "service": service, "serving": True}, f"{addresses[0]} serves.")


def is_service_reachable(address: str, service: str, timeout_s: float = 2.0) -> bool:
    """Return whether a daemon with this gRPC service answers at an address, also if the service refuses calls now."""
    try:
        status = asyncio.run(_fetch_serving_status(address, service, timeout_s))
    except QuiesceError:
        return False
    return status in (SERVING, health_pb2.HealthCheckResponse.NOT_SERVING)


async def _fetch_serving_status(
    address: str, service: str, timeout_s: float
) -> health_pb2.HealthCheckResponse.ServingStatus:
    channel = open_channel(address, resolve_credentials(address))
    try:
        response = await health_pb2_grpc.HealthStub(channel).Check(
            health_pb2.HealthCheckRequest(service=service), timeout=timeout_s
        )
    except grpc.aio.AioRpcError as rpc_error:
        if rpc_error.code() == grpc.StatusCode.NOT_FOUND:
            # `Check` reports an unknown service by this error code. `Watch` reports it by the status.
            return health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
        raise from_rpc_error(rpc_error, addresses=address, seconds=timeout_s, operation="asking for health") from None
    finally:
        await channel.close()
    return response.status
