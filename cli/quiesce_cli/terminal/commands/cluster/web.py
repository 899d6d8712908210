"""quiesce web: runs the web server for the status page and the OrientDB-compatible HTTP API."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from quiesce.addresses import is_loopback
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import ServerCommand, cluster_option, coordinator_option, find_credentials

if TYPE_CHECKING:
    from quiesce_cli.web.origins import PublicUrl

EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


def _parse_public_url(_ctx: click.Context, _param: click.Parameter, text: str | None) -> PublicUrl | None:
    if not text:
        return None
    from quiesce_cli.web.origins import PublicUrl
    from quiesce_cli.web.server import ENDPOINTS

    return PublicUrl.parse(text, reserved_segments=ENDPOINTS)


public_url_option = click.option(
    "--public-url",
    envvar="QUIESCE_WEB_PUBLIC_URL",
    show_envvar=True,
    callback=_parse_public_url,
    metavar="URL",
    help="Address of the status page behind a reverse proxy, as browsers see it, such as https://example.com/quiesce/.",
)


@click.command(name="web", cls=ServerCommand)
@click.option(
    "--listen", default="127.0.0.1:2480", show_default=True, metavar="HOST:PORT", help="Address to listen on."
)
@click.option("--grpc", metavar="HOST:PORT", help="Also accept SQL queries over gRPC on this address.")
@click.option(
    "--studio",
    type=EXISTING_FILE,
    metavar="FILE",
    help="Serve OrientDB Studio from this archive file at /studio/index.html.",
)
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="HOST",
    help="Host name that browsers may use to reach this server, besides localhost and IP addresses. Can be repeated.",
)
@public_url_option
@click.option(
    "--certificate",
    type=EXISTING_FILE,
    metavar="FILE",
    help="TLS certificate for serving HTTPS. Requires --key.",
)
@click.option("--key", type=EXISTING_FILE, metavar="FILE", help="Private key for the TLS certificate.")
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
    public_url: PublicUrl | None,
    certificate: Path | None,
    key: Path | None,
    insecure: bool,
    cluster: str,
    coordinator: str,
) -> None:
    """Serve a status page and an OrientDB-compatible HTTP API. Press Ctrl-C to stop.

    $ quiesce web

    The status page shows the cluster's nodes, backups and data. The API lets you use OrientDB Studio and other OrientDB
    HTTP clients with the cluster. Log in with the name and password of a cluster user. In a terminal, this command
    also prints a code that logs you in to the status page once, as the user of your context.
    """
    from quiesce.addresses import parse_address
    from quiesce_cli.terminal.commands.cluster.status_page import create_login_codes
    from quiesce_cli.web.connections import create_https_context
    from quiesce_cli.web.server import serve_web
    from quiesce_core.daemon.process import configure_logs
    from quiesce_core.server.server import open_listening_socket

    if (certificate is None) is not (key is None):
        raise click.UsageError("--certificate and --key must be used together.")
    address = parse_address("--listen", listen)
    grpc = parse_address("--grpc", grpc) if grpc else ""
    https = None if certificate is None or key is None else create_https_context(certificate, key)
    certificate_pair = None if certificate is None or key is None else (key.read_bytes(), certificate.read_bytes())
    if https is None and not insecure and not (is_loopback(address) and is_loopback(grpc or address)):
        raise click.UsageError(
            "Refusing to serve remote clients without HTTPS, because records and passwords would be sent in plain "
            "text. Add --certificate and --key, or --insecure."
        )

    scheme = "https" if https else "http"
    url = str(public_url or f"{scheme}://{address}/")
    lines = [f"The status page is at {url}", "OrientDB's HTTP interface is at the same address."]
    if public_url is not None:
        lines.append(f"The proxy must pass requests on to {scheme}://{address}")
    if grpc:
        lines.append(f"SQL for gRPC clients is at {grpc}")
    if studio is not None:
        lines.append(f"OrientDB Studio is at {url}studio/")
    get_source = click.get_current_context().get_parameter_source
    if get_source("cluster") is not ParameterSource.DEFAULT and get_source("coordinator") is ParameterSource.DEFAULT:
        # Ignore the context's coordinator: it may belong to another cluster, whose backups the page would then show.
        coordinator = ""
        lines.append("Without --coordinator, the status page shows no backups.")

    credentials = find_credentials(cluster)
    codes = create_login_codes(output, url, address, credentials)

    def announce_ready() -> None:
        output.print_result({"address": address, "studio": studio is not None}, "\n".join(lines))
        if codes is not None:
            codes.print_code()

    async def serve_until_signal() -> None:
        stop = asyncio.Event()
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
        with open_listening_socket(address) as listener:
            await serve_web(
                cluster,
                address,
                listener,
                stop,
                credentials=credentials,
                coordinator=coordinator,
                codes=codes,
                names=frozenset(names),
                public_url=public_url,
                studio=studio,
                https=https,
                grpc=grpc,
                certificate=certificate_pair,
                ready=announce_ready,
            )

    # Our logging setup is rate-limited. Without it, anyone could flood the log by sending gRPC calls that we reject.
    configure_logs(log_format="console", level="warning")
    asyncio.run(serve_until_signal())
