"""quiesce health: asks the standard gRPC health service of a daemon, for probes."""

from __future__ import annotations

import asyncio

import click
from grpc_health.v1 import health_pb2

from quiesce import reasons
from quiesce.client.connections import split_addresses
from quiesce.errors import InvalidRequest
from quiesce_cli.terminal.health_check import SERVING, fetch_serving_status
from quiesce_cli.terminal.options import DURATION
from quiesce_cli.terminal.output import Output, pass_output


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
    status = asyncio.run(fetch_serving_status(addresses[0], service, timeout_ms / 1000))
    if status != SERVING:
        status_name = health_pb2.HealthCheckResponse.ServingStatus.Name(status).lower().replace("_", " ")
        raise reasons.not_serving(address=addresses[0], service=service or "the process", detail=status_name)
    output.print_result({"address": addresses[0], "service": service, "serving": True}, f"{addresses[0]} serves.")
