"""quiesce web."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click
from click.core import ParameterSource

from quiesce.addresses import is_loopback
from quiesce_cli.terminal.options import cluster_option, coordinator_option, find_credentials
from quiesce_cli.terminal.output import Output, pass_output

EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(name="web")
@click.option(
    "--listen", default="127.0.0.1:2480", show_default=True, metavar="HOST:PORT", help="Address to listen on."
)
@click.option("--grpc", metavar="HOST:PORT", help="Also serve SQL for gRPC clients at this address.")
@click.option(
    "--studio",
    type=EXISTING_FILE,
    metavar="FILE",
    help="Archive of OrientDB Studio, to be served at /studio/index.html.",
)
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="HOST",
    help="Host name that browsers may use for this server, besides localhost and IP addresses. Repeatable.",
)
@click.option(
    "--certificate",
    type=EXISTING_FILE,
    metavar="FILE",
    help="Certificate of this server, for HTTPS. It needs --key too.",
)
@click.option("--key", type=EXISTING_FILE, metavar="FILE", help="Private key of the certificate.")
@click.option(
    "--insecure",
    is_flag=True,
    help="Accept connections from other machines without HTTPS, for example behind a proxy.",
)
@cluster_option
@coordinator_option
@pass_output
def run_web_server(
    output: Output,
    listen: str,
    grpc: str | None,
    studio: Path | None,
    names: tuple[str, ...],
    certificate: Path | None,
    key: Path | None,
    insecure: bool,
    cluster: str,
    coordinator: str,
) -> None:
    """Serve a status page and OrientDB's HTTP interface for a cluster. Ctrl-C stops it.

    $ quiesce web

    The status page shows nodes, backups and data. HTTP clients of OrientDB, and OrientDB Studio, work on the cluster.
    All of them log in with the name and the password of a user.
    """
    from quiesce.addresses import parse_address
    from quiesce_cli.web.server import create_https_context, serve_web
    from quiesce_core.daemon.process import configure_logs

    if (certificate is None) is not (key is None):
        raise click.UsageError("--certificate and --key belong together.")
    address = parse_address("--listen", listen)
    grpc = grpc and parse_address("--grpc", grpc)
    https = None if certificate is None or key is None else create_https_context(certificate, key)
    if https is None and not insecure and not (is_loopback(address) and is_loopback(grpc or address)):
        raise click.UsageError(
            "Other machines would get records and passwords in plain text. Add --certificate and --key, or --insecure."
        )
    url = f"{'https' if https else 'http'}://{address}/"
    lines = [f"OrientDB's HTTP interface is at {url}", "Open this address in a browser for the status page."]
    if grpc:
        lines.append(f"SQL for gRPC clients is at {grpc}")
    if studio is not None:
        lines.append(f"OrientDB Studio is at {url}studio/")
    get_source = click.get_current_context().get_parameter_source
    if get_source("cluster") is not ParameterSource.DEFAULT and get_source("coordinator") is ParameterSource.DEFAULT:
        # The context may belong to another cluster, whose backups the page would show.
        coordinator = ""
        lines.append("Without --coordinator, the status page shows no backups.")

    def announce_ready() -> None:
        output.print_result({"address": address, "studio": studio is not None}, "\n".join(lines))

    # Limits the lines about refused gRPC calls, which anyone can cause.
    configure_logs(log_format="console", level="warning")
    asyncio.run(
        serve_web(
            cluster,
            address,
            credentials=find_credentials(cluster),
            coordinator=coordinator,
            names=frozenset(names),
            studio=studio,
            https=https,
            grpc=grpc or "",
            certificate=None if certificate is None or key is None else (key.read_bytes(), certificate.read_bytes()),
            ready=announce_ready,
        )
    )
