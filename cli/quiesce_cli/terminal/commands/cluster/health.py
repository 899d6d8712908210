"""quiesce health: queries a daemon's standard gRPC health service, for use in probes."""

import asyncio

import click
from grpc_health.v1 import health_pb2

from quiesce.client.connections import split_addresses
from quiesce.errors import InvalidRequest, NotServing
from quiesce_cli.terminal.health_check import SERVING, fetch_serving_status
from quiesce_cli.terminal.options import DURATION
from quiesce_cli.terminal.output import Output, pass_output


@click.command(name="health")
@click.argument("address", metavar="HOST:PORT")
@click.option(
    "--service",
    default="",
    metavar="NAME",
    help="gRPC service to check, for example quiesce.v1.Backups (default: the daemon as a whole).",
)
@click.option(
    "--timeout", "timeout_ms", type=DURATION, default="3s", show_default=True, help="How long to wait for a response."
)
@pass_output
def check_health(output: Output, address: str, service: str, timeout_ms: int) -> None:
    """Check whether a node or coordinator is healthy. The exit code is 0 if it is.

    $ quiesce health 127.0.0.1:7101

    A drained node counts as healthy. To check whether a node serves clients, add --service quiesce.v1.Records.
    """
    addresses = split_addresses(address)
    if len(addresses) > 1:
        raise InvalidRequest(detail=f"`{address}` contains more than one address. Specify a single HOST:PORT")
    status = asyncio.run(fetch_serving_status(addresses[0], service, timeout_ms / 1000))
    if status != SERVING:
        status_name = health_pb2.HealthCheckResponse.ServingStatus.Name(status).lower().replace("_", " ")
        raise NotServing(address=addresses[0], service=service or "the process", detail=status_name)
    output.print_result({"address": addresses[0], "service": service, "serving": True}, f"{addresses[0]} is serving.")
